"""A framework that runs one command: hello.py COMMAND [ROLE]. Needs Python 3.11."""

import http.client
import json
import os
import pathlib
import ssl
import sys
import time
import tomllib

if len(sys.argv) < 2 or "MESARCH_CONFIG" not in os.environ:
    sys.exit("usage: MESARCH_CONFIG=FILE hello.py COMMAND [ROLE]; `mesarch user add NAME --config` prints the file")
config = tomllib.loads(pathlib.Path(os.environ["MESARCH_CONFIG"]).read_text())
masters = config["master"].split(",")
tls = ssl.create_default_context(cadata=config["ca"])
headers = {"Authorization": "Bearer " + config["token"], "Content-Type": "application/json"}
info = {
    "name": "hello",
    "user": "",
    "roles": sys.argv[2:] or ["*"],
    "capabilities": [{"type": "MULTI_ROLE"}],
    "checkpoint": True,
    "failover_timeout": 60,
}
needs = {"cpus": 0.1, "mem": 32}
task = {
    "name": "hello",
    "task_id": {"value": "hello"},
    "command": {"value": sys.argv[1]},
    "resources": [{"name": name, "type": "SCALAR", "scalar": {"value": needs[name]}} for name in needs],
}


def call(kind, **fields):
    connection = http.client.HTTPSConnection(master, context=tls, timeout=45)  # three heartbeats
    body = {"type": kind, "framework_id": info.get("id"), kind.lower(): fields or None}
    connection.request("POST", "/api/v1/scheduler", json.dumps(body), headers)
    response = connection.getresponse()
    if response.status in (400, 401):
        sys.exit(f"{kind}: {response.status} {response.read().decode()}")
    if response.status == 307 and (leader := response.headers["Location"].split("/")[2]) not in masters:
        masters.append(leader)
    if response.status >= 300:  # 307: another master leads; 503: none does
        raise ConnectionError(f"{response.status} {response.reason}")
    return response


def handle(event):
    if event["type"] == "SUBSCRIBED":
        info["id"] = event["subscribed"]["framework_id"]
        if "agent_id" in task:  # The launch may have been lost with the old leader.
            call("RECONCILE", tasks=[{"task_id": task["task_id"]}])
    for offer in event.get("offers", {}).get("offers", []):
        free = {part["name"]: part["scalar"]["value"] for part in offer["resources"] if "scalar" in part}
        if "agent_id" in task or any(free.get(name, 0) < needs[name] for name in needs):
            call("DECLINE", offer_ids=[offer["id"]])
        else:
            task["agent_id"] = offer["agent_id"]
            call("ACCEPT", offer_ids=[offer["id"]], operations=[{"type": "LAUNCH", "launch": {"task_infos": [task]}}])
    if status := event.get("update", {}).get("status"):
        print(status["state"], flush=True)
        if status["state"] not in ("TASK_STAGING", "TASK_STARTING", "TASK_RUNNING"):
            call("TEARDOWN")
            sys.exit(0 if status["state"] == "TASK_FINISHED" else status.get("message", 1))
        if "uuid" in status:
            call("ACKNOWLEDGE", agent_id=status["agent_id"], task_id=status["task_id"], uuid=status["uuid"])
    if event["type"] == "ERROR":
        sys.exit(event["error"]["message"])


while True:
    masters.append(master := masters.pop(0))
    try:
        headers.pop("Mesos-Stream-Id", None)
        stream = call("SUBSCRIBE", framework_info=info)
        headers["Mesos-Stream-Id"] = stream.headers["Mesos-Stream-Id"]
        while length := stream.readline():  # Each event is a line with its length, and then JSON.
            handle(json.loads(stream.read(int(length))))
    except (OSError, http.client.HTTPException) as error:
        print(f"{master}: {error}; trying the next master", file=sys.stderr)
        time.sleep(0.2)
