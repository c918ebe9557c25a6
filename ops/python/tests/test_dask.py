"""Real Dask in a secure cluster."""

import asyncio
import base64
import os
import subprocess
import sys
import urllib.error
import urllib.request
from concurrent.futures import CancelledError
from signal import SIGCONT, SIGSTOP

import dask
import pytest
from dev_cluster import WAIT_SECONDS, DevCluster, wait_until
from distributed import Client, Security

from mesarch import MesarchError, Pool, Task
from mesarch.dask import MesarchCluster


def test_workers_scale_and_adapt(cluster):
    with MesarchCluster(n_workers=2) as workers, Client(workers) as client:
        client.wait_for_workers(2)
        # The second worker fetches its input from the first.
        number = client.submit(abs, -3, workers=[0])
        assert client.submit(pow, number, 2, workers=[1]).result() == 9
        del number

        workers.scale(0)
        wait_until(lambda: not cluster.get("tasks"))

        workers.adapt(maximum=1, interval="200ms")
        assert client.submit(os.getuid).result() != os.getuid()
        wait_until(lambda: not cluster.get("tasks"))
    assert not cluster.get("frameworks")


def test_workers_get_their_template_and_the_configuration_of_dask(cluster):
    template = Task(
        f"export SHELL_STEP=done; exec {sys.executable}",
        name="analysis",
        cpus=1.5,
        mem=300,
        env={"PLAIN": "one", "DASK_BUCKET__REGION": "west"},
        secret_env={"PASSWORD": "two"},
    )
    settings = {"bucket.region": "east", "bucket.key": "three", "distributed.worker.resources": {"licence": 1}, "not-json": object()}
    with dask.config.set(settings), MesarchCluster(n_workers=1, worker=template) as workers, Client(workers) as client:
        variables = client.submit(lambda: dict(os.environ), resources={"licence": 1}).result(timeout=WAIT_SECONDS)
        assert [variables[name] for name in ["SHELL_STEP", "PLAIN", "PASSWORD", "OMP_NUM_THREADS"]] == ["done", "one", "two", "1"]
        assert client.submit(dask.config.get, "bucket").result() == {"region": "west", "key": "three"}

        [worker] = client.scheduler_info()["workers"].values()
        assert (worker["nthreads"], worker["memory_limit"]) == (2, 300 * 2**20)
        assert "analysis" in [task["name"] for task in cluster.get("tasks")]


@pytest.mark.parametrize(("threads", "env", "expected"), [(None, {}, "1"), (2, {}, "3"), (9, {}, "1"), (2, {"OMP_NUM_THREADS": "5"}, "5")])
def test_the_threads_of_a_worker_share_its_cpus(cluster, threads, env, expected):
    with MesarchCluster(worker=Task("python3", cpus=6, mem=512, env=env), threads_per_worker=threads) as workers:
        options = workers.new_spec["options"]
        assert options["nthreads"] == (threads or 6)
        assert options["task"].env["OMP_NUM_THREADS"] == expected


def test_workers_that_could_never_compute_are_refused():
    with pytest.raises(ValueError, match="at least 256 MB, but is 128"):
        MesarchCluster(worker=Task("python3"))
    with pytest.raises(ValueError, match="threads_per_worker"):
        MesarchCluster(threads_per_worker=0)


@pytest.mark.long
def test_each_worker_gets_its_own_gpu():
    template = Task([sys.executable], mem=512, gpus=1)
    with (
        DevCluster("--masters=1", agent_resources="cpus:2;mem:1024;gpus:2") as cluster,
        MesarchCluster(n_workers=2, worker=template, config=cluster.config()) as workers,
        Client(workers) as client,
    ):
        client.wait_for_workers(2)
        assert sorted(client.run(os.getenv, "CUDA_VISIBLE_DEVICES").values()) == ["0", "1"]


def test_an_asynchronous_cluster_computes_and_scales(cluster):
    async def compute():
        async with MesarchCluster(n_workers=1, asynchronous=True) as workers, Client(workers, asynchronous=True) as client:
            assert await client.submit(abs, -1) == 1
            await workers.scale(2)
            await client.wait_for_workers(2)

    asyncio.run(compute())
    assert not cluster.get("frameworks")


@pytest.mark.long
def test_an_asynchronous_cluster_does_not_block_the_event_loop_while_the_master_is_silent(cluster):
    [master] = cluster.ready["masters"]

    async def despite_a_pause(operation):
        cluster.signal(master, SIGSTOP)
        try:
            running = asyncio.ensure_future(operation)
            # An operation that blocks the loop would be done, after its own timeout of 30 s.
            await asyncio.wait([running], timeout=1)
            assert not running.done()
        finally:
            cluster.signal(master, SIGCONT)
        await running

    async def start_and_close():
        workers = MesarchCluster(asynchronous=True)
        await despite_a_pause(workers)
        await despite_a_pause(workers.close())

    asyncio.run(start_and_close())
    assert not cluster.get("frameworks")


def test_a_refused_framework_is_raised_by_the_start(cluster):
    async def start():
        async with MesarchCluster(role="shop", asynchronous=True):
            pass

    with pytest.raises(MesarchError, match="shop"):
        asyncio.run(start())
    with pytest.raises(MesarchError, match="shop"):
        MesarchCluster(role="shop")


def test_a_program_that_does_not_close_its_cluster_ends_and_leaves_nothing(cluster):
    program = "from mesarch.dask import MesarchCluster; workers = MesarchCluster(n_workers=1); workers.wait_for_workers(1)"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=2 * WAIT_SECONDS)
    assert not cluster.get("frameworks")


def test_the_scheduler_imports_from_no_directory_that_another_user_has_created(cluster, tmp_path):
    planted = tmp_path / "dask-scratch-space"
    planted.mkdir()
    planted.chmod(0o777)
    with dask.config.set({"temporary-directory": str(tmp_path)}), MesarchCluster():
        assert [path for path in sys.path if path.startswith(str(planted))] == []


def test_preempted_and_crashed_workers_return(cluster):
    cpus = cluster.agent_cpus()
    with (
        dask.config.set({"distributed.deploy.lost-worker-timeout": "1ms"}),
        MesarchCluster(n_workers=1, preemptible=True) as workers,
        Client(workers) as client,
    ):
        client.wait_for_workers(1)
        with Pool("owner", config=cluster.config("bob")) as owner:
            starts = cluster.new_file()
            futures = [owner.submit(Task(f"echo >>{starts}; sleep 600", cpus=cpus)) for _ in cluster.ready["agents"]]
            wait_until(lambda: starts.read_text().count("\n") == len(futures))
            wait_until(lambda: not client.nthreads())
            for future in futures:
                future.cancel()

        os.kill(client.submit(os.getpid).result(), 9)
        assert client.submit(abs, -1).result() == 1


def files_with(patterns, folder):
    # The exit status is ignored, because a temporary file can vanish during the search.
    return subprocess.run(["grep", "-rlF", *patterns, folder], stdout=subprocess.PIPE).stdout


def test_strangers_get_no_key_no_connection_and_no_page(cluster):
    with MesarchCluster(n_workers=1) as workers:
        workers.wait_for_workers(1)
        key = workers.security.tls_worker_key
        patterns = ["-e", key.splitlines()[2], "-e", base64.b64encode(key.encode()).decode()[100:160]]
        master_folder = os.path.dirname(os.path.dirname(cluster.ready["config"]))
        assert files_with(["-e", "dask-worker"], master_folder)
        assert not files_with(patterns, master_folder)
        assert key.splitlines()[2] not in cluster.run("describe", "task", cluster.get("tasks")[0]["id"], "-o", "json")

        dask_config = workers.new_spec["options"]["task"].secret_env["DASK_INTERNAL_INHERIT_CONFIG"]
        assert not files_with(["-e", dask_config[:100]], master_folder)

        stranger = Security.temporary()
        stranger.tls_ca_file = workers.security.tls_ca_file
        with pytest.raises(OSError):
            Client(workers.scheduler_address, security=stranger, timeout=1)

        for server in [workers.scheduler_info, *workers.scheduler_info["workers"].values()]:
            for path in ["info/main/logs.html", "metrics"]:
                with pytest.raises(urllib.error.HTTPError, match="404"):
                    urllib.request.urlopen(f"http://127.0.0.1:{server['services']['dashboard']}/{path}")


def script(cluster, text):
    path = cluster.new_file()
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)
    return str(path)


def test_a_worker_that_cannot_reach_the_client_says_so(cluster):
    python = script(cluster, f'exec unshare --net sh -c \'ip link set lo up; exec "$@"\' - {sys.executable} "$@"')
    with MesarchCluster(worker=Task([python], mem=512), config=cluster.config()) as workers:
        # Dask's setting for this timeout would also limit the connections that must succeed.
        workers.new_spec["options"]["death_timeout"] = 1
        workers.scale(1)
        with pytest.raises(MesarchError, match=f"cannot reach the scheduler in this process at {workers.scheduler_address}"):
            workers.wait_for_workers(1)


def test_a_missing_python_is_named(cluster):
    with MesarchCluster(n_workers=1, worker=Task(["/no/python"], mem=512)) as workers, pytest.raises(MesarchError, match="/no/python"):
        workers.wait_for_workers(1)


def test_computations_raise_the_error_if_no_worker_ever_starts_and_work_after_a_repair(cluster):
    python = script(cluster, "exit 5")
    with MesarchCluster(worker=Task([python], mem=512)) as workers, Client(workers) as client:
        workers.adapt(minimum=0, maximum=2, interval="200ms")
        total = client.submit(sum, client.map(abs, range(20)))
        with pytest.raises(MesarchError, match="cannot start on .* status 5"):
            total.result(timeout=WAIT_SECONDS)

        wait_until(lambda: not workers.workers)
        os.replace(script(cluster, f'exec {sys.executable} "$@"'), python)
        assert client.submit(abs, -100).result(timeout=WAIT_SECONDS) == 100


@pytest.mark.long
def test_after_a_first_worker_failed_starts_are_repeated_with_growing_pauses(cluster):
    # The starts 2, 3 and 4 fail. Without the first start, that would fail the computation.
    starts = cluster.new_file()
    python = script(cluster, f'date +%s.%N >>{starts}; case $(wc -l <{starts}) in [234]) exit 1; esac; exec {sys.executable} "$@"')
    with MesarchCluster(n_workers=1, worker=Task([python], mem=512)) as workers, Client(workers) as client:
        client.wait_for_workers(1)
        workers.scale(0)
        wait_until(lambda: not client.nthreads())

        workers.adapt(minimum=0, maximum=1, interval="200ms")
        assert client.submit(abs, -2).result(timeout=2 * WAIT_SECONDS) == 2

    times = [float(line) for line in starts.read_text().split()]
    for index, pause in [(1, 1), (2, 2), (3, 4)]:
        assert times[index + 1] - times[index] >= pause


@pytest.mark.long
def test_a_slow_worker_is_awaited_while_another_keeps_failing(cluster):
    # The first task waits until the other worker has failed more often than the limit.
    failures = cluster.new_file()
    python = script(
        cluster,
        f"""
        mkdir {cluster.folder}/slow-worker || {{ echo >>{failures}; exit 1; }}
        until [ $(wc -l <{failures}) -ge 4 ]; do sleep 0.2; done
        exec {sys.executable} "$@"
        """,
    )
    with MesarchCluster(n_workers=2, worker=Task([python], mem=512)) as workers, Client(workers) as client:
        assert client.submit(abs, -1).result(timeout=2 * WAIT_SECONDS) == 1


def test_computations_end_when_the_framework_is_removed(cluster):
    with MesarchCluster(n_workers=1, worker=Task([sys.executable], cpus=10_000, mem=512)) as workers, Client(workers) as client:
        future = client.submit(abs, -1)
        cluster.run("teardown", "dask", "--yes")
        with pytest.raises(MesarchError, match="removed"):
            workers.wait_for_workers(1)
        with pytest.raises(CancelledError):
            future.result(timeout=30)
