"""Adds squares on three preemptible workers, of which shared_cluster.sh takes two: dask_job.py SIGNALS"""

import sys
import time
from pathlib import Path

from distributed import Client, wait

from mesarch import Task
from mesarch.dask import MesarchCluster

signals = Path(sys.argv[1])


def wait_for(what, condition):
    deadline = time.monotonic() + 600
    while not condition():
        assert time.monotonic() < deadline, f"waited in vain for {what}"
        time.sleep(0.2)


def worker_ids(dask_scheduler):
    # A new worker can have the name and the address of its predecessor.
    return [worker.server_id for worker in dask_scheduler.workers.values()]


def square_at_the_end(number):
    wait_for("the end of the faults", (signals / "finish").exists)
    return number * number


with MesarchCluster(n_workers=3, worker=Task([sys.executable], mem=512), preemptible=True) as cluster, Client(cluster) as client:
    client.wait_for_workers(3, timeout=300)
    first_workers = set(client.run_on_scheduler(worker_ids))

    # Each worker has results and a running task, so a preemption destroys both.
    numbers = client.map(abs, range(100))
    wait(numbers, timeout=300)
    assert all(client.has_what().values())
    total = client.submit(sum, client.map(square_at_the_end, numbers))
    wait_for("a task on each worker", lambda: all(client.processing().values()))
    (signals / "dask-computes").touch()

    wait_for("two new workers", lambda: len(set(client.run_on_scheduler(worker_ids)) - first_workers) == 2)
    assert len(client.nthreads()) == 3
    (signals / "dask-has-new-workers").touch()

    assert total.result(timeout=300) == 328350
