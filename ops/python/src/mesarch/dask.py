"""Runs the workers of Dask as the tasks of a pool. This module needs `mesarch[dask]`."""

import asyncio
import dataclasses
import functools
import inspect
import json
import logging
import math
import pickle
import shlex
import sys
import tempfile
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

import dask.config
from dask.utils import parse_timedelta
from distributed import Scheduler, Security, SpecCluster
from distributed.comm.addressing import get_address_host
from distributed.deploy.cluster import Cluster
from distributed.deploy.spec import ProcessInterface
from distributed.utils import get_ip
from tornado.ioloop import IOLoop

from . import Config, MesarchError, Pool, Task, TaskResult, _dask_worker
from ._session import race

__all__ = ["MesarchCluster"]

log = logging.getLogger("mesarch")
# Dask's HTTP servers have no authentication, and their usual routes would show logs and the names of tasks to other teams.
NO_WORKER_ROUTES = {"DASK_DISTRIBUTED__WORKER__HTTP__ROUTES": "[]"}
NO_SCHEDULER_ROUTES = {"distributed.scheduler.http.routes": ["distributed.http.health"]}
# The pause after a failed start doubles from the first value to the second.
RESTART_PAUSE_MIN_SECONDS = 1
RESTART_PAUSE_MAX_SECONDS = 60
# If no worker has ever connected, callers get an error when each worker has failed so many times.
FAILED_STARTS_MAX = 3
# An idle worker can need 100 MB. It accepts no work while it uses 80 % of its memory.
WORKER_MEM_MIN_MB = 256


class MesarchCluster(SpecCluster):
    """A Dask cluster whose scheduler runs in this process, and whose workers are tasks. All of them use TLS with a new key.

        with MesarchCluster(n_workers=2) as cluster, Client(cluster) as client:
            print(client.submit(sum, [1, 2]).result())

    A worker that ends is replaced. A worker that cannot start is tried again after a growing pause. If none has ever started, and each
    has failed three times, `wait_for_workers` and the waiting computations raise `MesarchError`.

    Args:
        n_workers: The initial number of workers. `scale` and `adapt` change it.
        worker: The template of the workers' tasks. Its command must start Python, and gets further arguments. The default is
            `Task([sys.executable], mem=1024)`. Workers also get the configuration that Dask has now.
        threads_per_worker: The number of functions that a worker runs at a time. The default is its CPUs, rounded up.
        role: The role that gets the resources. The default is the user's team, or else `*`.
        preemptible: Lets the workers borrow idle resources, which regular work can take back.
        host: The address on which the scheduler listens. The default is the one from which this machine reaches the masters.
        port: The port of the scheduler. The default is a free one.
        config: The Mesarch cluster. The default is `Config.find()`.
        asynchronous: Lets the cluster run in the caller's event loop. It then starts with `await` or `async with`.
        loop: The event loop in which the cluster runs.
    """

    scheduler: Scheduler

    def __init__(
        self,
        n_workers: int = 0,
        *,
        worker: Task | None = None,
        threads_per_worker: int | None = None,
        role: str | None = None,
        preemptible: bool = False,
        host: str | None = None,
        port: int = 0,
        config: Config | None = None,
        asynchronous: bool = False,
        loop: IOLoop | None = None,
    ) -> None:
        template = worker or Task([sys.executable], mem=1024)
        threads = math.ceil(template.cpus) if threads_per_worker is None else threads_per_worker
        if threads < 1:
            raise ValueError(f"threads_per_worker must be at least 1, but is {threads}")
        if template.mem < WORKER_MEM_MIN_MB:
            raise ValueError(f"the mem of a Dask worker must be at least {WORKER_MEM_MIN_MB} MB, but is {template.mem}")

        security = Security.temporary()
        task = _worker_task(template, threads, security)
        self._has_had_worker = False
        self._pool_failure: MesarchError | None = None
        self._is_asynchronous = asynchronous
        self._create_pool = functools.partial(Pool, "dask", role=role, preemptible=preemptible, config=config or Config.find())
        self._pool_creation: asyncio.Task[Pool] | None = None

        worker_options = {
            "submit": lambda task: self._pool.submit(task),
            "task": task,
            "replace": self._replace,
            "abort": self._abort,
            "report_failed_start": self._fail_computations_if_no_worker_starts,
            "nthreads": threads,
            "memory_limit": int(task.mem * 2**20),
            "death_timeout": parse_timedelta(dask.config.get("distributed.comm.timeouts.connect")),
        }
        # The scheduler imports modules from its directory. Dask's default is below a fixed name in /tmp, which any user can create.
        self._scheduler_directory = tempfile.TemporaryDirectory(prefix="mesarch-dask-", ignore_cleanup_errors=True)
        scheduler_options = {"local_directory": self._scheduler_directory.name, "security": security, "host": host, "port": port}
        worker_spec = {"cls": _Worker, "options": worker_options}

        try:
            super().__init__(
                scheduler={"cls": self._create_scheduler, "options": scheduler_options},
                worker=worker_spec,
                workers=dict.fromkeys(range(n_workers), worker_spec),
                security=security,
                asynchronous=asynchronous,
                loop=loop,
            )
        except Exception:
            # This ends the thread that Dask has started.
            self.close()
            raise

    async def _start(self) -> None:
        if self._pool_creation is None:
            self._pool_creation = asyncio.create_task(asyncio.to_thread(self._create_pool))
        # The thread continues if the caller is cancelled, so `_close` still needs its result.
        self._pool = await asyncio.shield(self._pool_creation)
        await super()._start()

    def _create_scheduler(self, host: str | None, **options: Any) -> Scheduler:
        host = host or get_ip(get_address_host(self._pool.leader))
        with dask.config.set(NO_SCHEDULER_ROUTES):
            return Scheduler(protocol="tls", host=host, dashboard=False, dashboard_address="127.0.0.1:0", **options)

    def _replace(self, name: int) -> None:
        if name in self.worker_spec:
            # The successor gets a new name, because the scheduler may still list a lost worker.
            self.worker_spec.update(self.new_worker_spec())
            del self.worker_spec[name]
            self._correct_state()

    def _abort(self, error: MesarchError) -> None:
        if self._pool_failure is None:
            self._pool_failure = error
            log.error("closing the Dask cluster: %s", error)
            self._aborting = asyncio.create_task(self._close())

    def _start_failure(self) -> MesarchError | None:
        # Failures prove little while another worker still pulls its image or waits for room.
        workers = list(self.workers.values())
        if self._has_had_worker or not workers or any(worker.failed_starts < FAILED_STARTS_MAX for worker in workers):
            return None
        return MesarchError(workers[0].failure)

    def _fail_computations_if_no_worker_starts(self) -> None:
        error = self._start_failure()
        if error is None:
            return

        # Dask does the same after its `no-workers-timeout`, but that would also end a wait for room.
        stimulus_id = "no-worker-starts"
        recommendations = {}
        for task in [*self.scheduler.queued, *self.scheduler.unrunnable]:
            dependents = self.scheduler.transition(task.key, "erred", stimulus_id, exception=pickle.dumps(error), cause=task.key)
            recommendations.update(dependents)
        self.scheduler.transitions(recommendations, stimulus_id)

    def _update_worker_status(self, op: str, msg: Any) -> None:
        if op == "add":
            self._has_had_worker = True
            for info in msg["workers"].values():
                if worker := self.workers.get(info["name"]):
                    worker.has_connected = True

        # SpecCluster gives up a worker that is away for 15 s, but a preempted worker must wait for room.
        Cluster._update_worker_status(self, op, msg)

    async def _wait_for_workers(self, n_workers: int = 0, timeout: float | None = None) -> None:
        try:
            await race(super()._wait_for_workers(n_workers, timeout), self._raise_failure())
        finally:
            # Dask's own error would name only a closed connection.
            if self._pool_failure:
                raise self._pool_failure

    async def _raise_failure(self) -> None:
        while self._pool_failure is None:
            await asyncio.sleep(0.1)
            if error := self._start_failure():
                raise error

    async def _close(self) -> None:
        try:
            await super()._close()
        finally:
            self._scheduler_directory.cleanup()
            await self._close_pool()

    async def _close_pool(self) -> None:
        if self._pool_creation is None:
            return

        # `_start` raises the error if the pool could not be created.
        await asyncio.wait([self._pool_creation])
        if self._pool_creation.exception():
            return

        pool = self._pool_creation.result()
        if self._is_asynchronous:
            await asyncio.to_thread(pool.close)
        else:
            # Dask also closes clusters when Python exits, and no thread can be started then.
            pool.close()


def _worker_task(template: Task, threads: int, security: Security) -> Task:
    defaults = {
        # Numerical libraries would otherwise start a thread for each CPU of the machine, in each thread of the worker.
        "OMP_NUM_THREADS": str(max(1, int(template.cpus / threads))),
        # Dask needs equal hashes on all workers.
        "PYTHONHASHSEED": "1",
    }

    tls = security.get_tls_config_for_role("worker")
    # The configuration can hold passwords.
    secrets = {"TLS_KEY": tls["key"], "DASK_INTERNAL_INHERIT_CONFIG": _serialize_dask_config()}

    return dataclasses.replace(
        _with_arguments(template, "-c", inspect.getsource(_dask_worker)),
        name=template.name or "dask-worker",
        ports=max(1, template.ports),
        env={**defaults, **template.env, **NO_WORKER_ROUTES, "TLS_CERTIFICATE": tls["cert"]},
        secret_env={**template.secret_env, **secrets},
        # The cluster replaces a lost worker under a new name.
        retries=0,
    )


def _with_arguments(task: Task, *arguments: str) -> Task:
    if isinstance(task.command, str):
        return dataclasses.replace(task, command=f"{task.command.rstrip()} {shlex.join(arguments)}")
    return dataclasses.replace(task, command=[*task.command, *arguments])


def _serialize_dask_config() -> str:
    sections = {}
    for name, section in dask.config.config.items():
        # This setting can name a client of this process.
        if name == "scheduler":
            continue

        try:
            json.dumps(section)
        except TypeError as error:
            log.warning("Dask's workers do not get the section `%s` of its configuration: %s", name, error)
        else:
            sections[name] = section
    return dask.config.serialize(sections)


class _Worker(ProcessInterface):
    """The task of one worker. `options` are arguments of `distributed.Worker`."""

    def __init__(
        self,
        scheduler: str,
        name: int,
        submit: Callable[[Task], Future[TaskResult]],
        task: Task,
        replace: Callable[[int], None],
        abort: Callable[[MesarchError], None],
        report_failed_start: Callable[[], None],
        **options: Any,
    ) -> None:
        super().__init__()
        self.has_connected = False
        self.failed_starts = 0
        self.failure: str | None = None
        self._scheduler = scheduler
        self._name = name
        self._submit = submit
        self._replace = replace
        self._abort = abort
        self._report_failed_start = report_failed_start
        self._task = _with_arguments(task, json.dumps({"scheduler_ip": scheduler, "name": name, **options}))

    async def start(self) -> None:
        self._supervisor = asyncio.create_task(self._supervise())
        await super().start()

    async def close(self) -> None:
        # This also cancels the pool's future, which kills the task.
        self._supervisor.cancel()
        await super().close()

    async def _supervise(self) -> None:
        pause = RESTART_PAUSE_MIN_SECONDS
        while True:
            try:
                result = await asyncio.wrap_future(self._submit(self._task))
            except MesarchError as error:
                # The pool has ended, so computations would wait for workers for ever.
                self._abort(error)
                return

            if self.has_connected:
                self._replace(self._name)
                return

            self.failed_starts += 1
            self.failure = self._explain(result)
            log.warning("%s. Trying again in %s s", self.failure, pause)
            self._report_failed_start()

            await asyncio.sleep(pause)
            pause = min(2 * pause, RESTART_PAUSE_MAX_SECONDS)

    def _explain(self, result: TaskResult) -> str:
        if result.exit_code == _dask_worker.UNREACHABLE_EXIT_CODE:
            return (
                f"a Dask worker on {result.hostname} cannot reach the scheduler in this process at {self._scheduler}; "
                "set `host` and `port` to an address that the agents reach, or run this program in the cluster"
            )
        problem = f"a Dask worker cannot start on {result.hostname}: {result.message}"
        if result.state == "failed":
            problem += f". Its command must start a Python with the package `distributed`; see `mesarch logs {result.task_id}`"
        if self._task.image and self._task.runtime == "docker":
            problem += '. The workers of a team need `runtime="runc"`, because its Docker containers cannot reach each other'
        return problem
