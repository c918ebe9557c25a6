"""A framework that stays subscribed, and launches short tasks. Prints `TIME framework_task ok|failed` for each task that ends.

    [WARM_UP_TASKS=N] framework.py TOKEN MASTER...

The first N tasks on node1 are launched in batches, to fill the bounded histories of its agent early.
"""

import collections
import http.client
import itertools
import json
import os
import ssl
import sys
import time
import uuid

# Minimum time between two launches on one agent.
PAUSE_SECONDS = 1.5
NEEDS = {"cpus": 0.1, "mem": 32}
# Maximum number of tasks in one launch of the warm-up.
WARM_UP_BATCH = 10

token, *masters = sys.argv[1:]
# The CA changes during the run.
unverified = ssl._create_unverified_context()
headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
info = {
    "name": "batch",
    "user": "",
    "roles": ["shop"],
    "capabilities": [{"type": "MULTI_ROLE"}],
    "checkpoint": True,
    "failover_timeout": 3600,
}
next_launch = {}
warm_up_tasks = collections.Counter(node1=int(os.environ.get("WARM_UP_TASKS", 0)))


def call(master, kind, **fields):
    connection = http.client.HTTPSConnection(master, context=unverified, timeout=45)
    body = {"type": kind, "framework_id": info.get("id"), kind.lower(): fields}
    connection.request("POST", "/api/v1/scheduler", json.dumps(body), headers)
    response = connection.getresponse()
    if response.status >= 300:
        raise ConnectionError(f"{kind}: {response.status} {response.read().decode()}")
    return response


def new_task(offer):
    resources = [{"name": name, "type": "SCALAR", "scalar": {"value": value}} for name, value in NEEDS.items()]
    task = {"name": "short", "task_id": {"value": str(uuid.uuid4())}, "agent_id": offer["agent_id"], "resources": resources}
    return task | {"command": {"value": "true"}}


def launch(master, offer):
    host = offer["hostname"]
    free = {part["name"]: part["scalar"]["value"] for part in offer["resources"] if "scalar" in part}
    fitting = min(int(free.get(name, 0) / value) for name, value in NEEDS.items())
    count = min(fitting, WARM_UP_BATCH if warm_up_tasks[host] > 0 else 1)
    operations = []
    if count > 0 and time.monotonic() >= next_launch.get(host, 0):
        next_launch[host] = time.monotonic() + PAUSE_SECONDS
        warm_up_tasks[host] -= count
        operations.append({"type": "LAUNCH", "launch": {"task_infos": [new_task(offer) for _ in range(count)]}})
    call(master, "ACCEPT", offer_ids=[offer["id"]], operations=operations, filters={"refuse_seconds": 1})


def handle(master, event):
    if event["type"] == "SUBSCRIBED":
        info["id"] = event["subscribed"]["framework_id"]
    for offer in event.get("offers", {}).get("offers", []):
        launch(master, offer)
    if status := event.get("update", {}).get("status"):
        if status["state"] not in ("TASK_STAGING", "TASK_STARTING", "TASK_RUNNING"):
            result = "ok" if status["state"] == "TASK_FINISHED" else "failed"
            sys.stdout.write(f"{int(time.time())} framework_task {result}\n")
            sys.stdout.flush()
            if result == "failed":
                print(status["state"], status.get("message"), file=sys.stderr)
        if "uuid" in status:
            call(master, "ACKNOWLEDGE", agent_id=status["agent_id"], task_id=status["task_id"], uuid=status["uuid"])


for master in itertools.cycle(masters):
    try:
        headers.pop("Mesos-Stream-Id", None)
        stream = call(master, "SUBSCRIBE", framework_info=info)
        headers["Mesos-Stream-Id"] = stream.headers["Mesos-Stream-Id"]
        while length := stream.readline():
            handle(master, json.loads(stream.read(int(length))))
    except (OSError, ValueError, http.client.HTTPException) as error:
        print(f"{master}: {error}", file=sys.stderr)
        time.sleep(0.5)
