"""Runs the scenarios on a new cluster for each system and repetition. run.sh starts this in namespaces of its own.

The systems take turns, so a change in the load of the machine affects all of them. A scenario that fails or misses its deadline
ends the repetition, and appears in the report.
"""

import json
import os
import platform
import shutil
import sys
import time
from pathlib import Path

import machines
import options as command_line
import report
import workload
from machines import Failure, Machine, wait_until
from scenarios import CONDITIONS, SCENARIOS, Cluster
from systems import SYSTEMS

STARTED = time.monotonic()


def say(text):
    print(f"{time.monotonic() - STARTED:4.0f} s  {text}", flush=True)


def describe_machine():
    models = [line.split(": ")[1] for line in Path("/proc/cpuinfo").read_text().splitlines() if line.startswith("model name")]
    processor = models[0] if models else platform.machine()
    engine = machines.run("dockerd", "--version").split(",")[0]
    return f"{os.cpu_count()} cores ({processor}), Linux {platform.release()}, {engine}, load {os.getloadavg()[0]:.1f} at the start"


def repeat_once(name, run, options, results):
    folder = machines.WORK / f"{name}-{run}"
    logs = options.output / "logs" / folder.name
    masters = [Machine(f"master{number}", 10 + number, folder, logs) for number in (1, 2, 3)]
    workers = [Machine(f"worker{number}", 20 + number, folder, logs) for number in (1, 2, 3)]
    system = SYSTEMS[name](folder, masters, workers)
    observer = workload.Observer(workers)
    cluster = Cluster(system, observer)
    step = "start"
    try:
        say(f"{system.title}, run {run}: starting a cluster")
        system.start()
        wait_until("three ready masters and workers", system.is_ready)
        system.contact = system.leader()
        for step in options.scenarios:
            # Nomad and Mesarch delete unused images.
            for worker in workers:
                worker.docker("pull", workload.IMAGE)
            for row, seconds in SCENARIOS[step](cluster).items():
                say(f"{system.title}, run {run}: {row}: {seconds:.2f} s")
                results["rows"].setdefault(row, {}).setdefault(system.title, []).append(round(seconds, 3))
    except Failure as failure:
        say(f"{system.title}, run {run}: {step} FAILED: {failure}; see {logs}")
        results["failures"].append(f"{system.title}, run {run}, {step}: {failure}")
    finally:
        (logs / "instances.json").write_text(observer.history())
        for machine in masters + workers:
            machine.power_off()
        observer.close()
    shutil.rmtree(folder)
    # The next system must not wait for these writes.
    os.sync()


def main():
    options = command_line.parse()
    # Variables of the caller would configure the systems.
    path = f"{options.programs}:{os.environ['PATH']}"
    os.environ.clear()
    os.environ.update(HOME=str(machines.WORK), PATH=path)
    shutil.rmtree(options.output / "logs", ignore_errors=True)
    options.output.mkdir(parents=True, exist_ok=True)

    systems = [SYSTEMS[name] for name in options.systems]
    results = {
        "machine": describe_machine(),
        "runs": options.runs,
        "conditions": CONDITIONS,
        "systems": {system.title: {"version": system.version(), "notes": system.notes} for system in systems},
        "rows": {},
        "failures": [],
    }
    workload.publish_image()
    for run in range(1, options.runs + 1):
        for name in options.systems:
            repeat_once(name, run, options, results)
            (options.output / "results.json").write_text(json.dumps(results, indent=2) + "\n")
    print("\n" + report.write(options.output))
    say(f"{options.output} has results.json, results.md and chart.svg")
    return 1 if results["failures"] else 0


if __name__ == "__main__":
    sys.exit(main())
