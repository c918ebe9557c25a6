"""Measures the cluster of soak.sh from its folder until it is killed, and prints lines `TIME QUANTITY SUBJECT VALUE`.

    sample.py TOKEN DURATION

A probe that fails prints nothing, because a machine may be down. The plateau rule notices if too many samples are missing.
"""

import glob
import json
import os
import subprocess
import sys
import time
from pathlib import Path

SAMPLES_PER_RUN = 480
INTERVAL_SECONDS_MIN = 6
MASTERS = (1, 2, 3)
NODES = (1, 2)

token, duration = sys.argv[1:]


def output(*command):
    return subprocess.run(command, capture_output=True, text=True, timeout=30, check=True).stdout


def get(*arguments):
    return output("curl", "--silent", "--fail", "--insecure", *arguments)


def probe(quantity, subject, measure, *arguments):
    try:
        print(int(time.time()), quantity, subject, measure(*arguments), flush=True)
    except (OSError, KeyError, ValueError, subprocess.SubprocessError) as error:
        print(quantity, subject, type(error).__name__, file=sys.stderr)


def processes():
    """Returns the folder in /proc of the oldest process of each kind on each machine."""
    nodes = {os.stat(f"/run/netns/a{node}").st_ino: node for node in NODES}
    found = []
    for folder in Path("/proc").glob("[0-9]*"):
        try:
            words = (folder / "cmdline").read_text().split("\0")
            name = (folder / "comm").read_text().strip()
            node = nodes.get((folder / "ns/net").stat().st_ino)
            started = int((folder / "stat").read_text().rpartition(")")[2].split()[19])
        except OSError:
            continue
        if words[:2] == ["mesarch", "master"]:
            found.append((started, "master" + words[2].removeprefix("--node-id="), folder))
        elif words[:2] == ["mesarch", "agent"]:
            found.append((started, f"agent{node}", folder))
        elif node and name == "mesarch-forward":
            found.append((started, f"forwarder{node}", folder))
        elif node and name == "mesarch-exec":
            found.append((started, f"executor{node}", folder))
    return {subject: folder for _, subject, folder in sorted(found, reverse=True)}


def status(folder, field):
    fields = dict(line.split(":", 1) for line in (folder / "status").read_text().splitlines())
    return int(fields[field].split()[0])


def memory(folder):
    # The kernel loads and drops the pages of the program's file as it likes.
    return status(folder, "RssAnon") / 1024


def disk(folder):
    # The database grows with the orders. `du` also fails if a file vanishes, and then still prints the sum.
    du = subprocess.run(["du", "-sk", "--exclude=shop.shop_data", folder], capture_output=True, text=True, timeout=60)
    return int(du.stdout.partition("\t")[0]) / 1024


def control_groups(node):
    # The groups of all agents of this machine share one parent. Their names have the inode of the work directory.
    pattern = f"mesarch/*-{os.stat(f'a{node}').st_ino:x}-*"
    runs = glob.glob(f"/sys/fs/cgroup/{pattern}") + glob.glob(f"/sys/fs/cgroup/*/{pattern}")
    return len({os.path.basename(run) for run in runs})


def engine_objects(node, path, field=None):
    answer = json.loads(get("--unix-socket", f"docker{node}.sock", f"http://engine/{path}"))
    return len((answer[field] if field else answer) or [])


def packet_rules(node):
    """Counts the tables, chains, rules, sets and elements of nftables, and the rules of the legacy iptables."""
    enter = ["nsenter", f"--net=/run/netns/a{node}"]
    items = [body for item in json.loads(output(*enter, "nft", "--json", "list", "ruleset"))["nftables"] for body in item.values()]
    return sum(1 + len(body.get("elem", [])) for body in items) + output(*enter, "iptables-legacy-save").count("\n-A ")


def metric_series(address):
    lines = get("--oauth2-bearer", token, f"https://{address}/metrics").splitlines()
    return sum(1 for line in lines if line and not line.startswith("#"))


def sample():
    for subject, folder in processes().items():
        probe("memory", subject, memory, folder)
        probe("descriptors", subject, lambda path: len(os.listdir(path)), folder / "fd")
        probe("threads", subject, status, folder, "Threads")
    for master in MASTERS:
        probe("disk", f"data-dir{master}", disk, f"m{master}")
        probe("metric_series", f"master{master}", metric_series, f"10.0.0.{master}:5050")
    for node in NODES:
        probe("disk", f"work-dir{node}", disk, f"a{node}")
        probe("disk", f"engine{node}", disk, f"docker{node}")
        probe("metric_series", f"agent{node}", metric_series, f"10.0.0.1{node}:5051")
        probe("control_groups", f"node{node}", control_groups, node)
        probe("containers", f"node{node}", engine_objects, node, "containers/json?all=1")
        probe("images", f"node{node}", engine_objects, node, "images/json?all=1")
        probe("volumes", f"node{node}", engine_objects, node, "volumes", "Volumes")
        probe("packet_rules", f"node{node}", packet_rules, node)


interval = max(INTERVAL_SECONDS_MIN, int(duration) / SAMPLES_PER_RUN)
while True:
    due = time.monotonic() + interval
    sample()
    time.sleep(max(0, due - time.monotonic()))
