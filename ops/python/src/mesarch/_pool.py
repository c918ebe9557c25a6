"""Runs a `PoolCore` and its session in a thread, and reports the results through futures."""

import asyncio
import atexit
import copy
import dataclasses
import itertools
import multiprocessing.util
import os
import secrets
import selectors
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import Any, Self

from ._config import Config
from ._core import PoolCore
from ._errors import DisconnectedError, MesarchError
from ._session import Session, log, race
from ._task import Task, TaskResult

# The longest time between two checks of the core's timers.
TICK_SECONDS = 0.5
# The pause after a failed request for the list of the agents.
LIST_RETRY_SECONDS = 5


class _LookupExecutor(ThreadPoolExecutor):
    """Runs the DNS lookups of a pool. Python stops all executors at its exit, but the pool still needs new connections then."""

    def submit(self, function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Future[Any]:
        with suppress(RuntimeError):
            return super().submit(function, *arguments, **keywords)

        future: Future[Any] = Future()
        future.set_result(function(*arguments, **keywords))
        return future


def _check_process(owner: int) -> None:
    """Refuses a forked child, which lacks the pool's thread. Call this before taking a lock: that thread may have held it."""
    if os.getpid() != owner:
        raise MesarchError(f"the pool belongs to the process {owner}; a forked child must create its own pool")


class _TaskFuture(Future[TaskResult]):
    """A future that raises an error in a forked child instead of waiting for ever."""

    def __init__(self) -> None:
        super().__init__()
        self._pid = os.getpid()

    def result(self, timeout: float | None = None) -> TaskResult:
        if not self.done():
            _check_process(self._pid)
        return super().result(timeout)

    def exception(self, timeout: float | None = None) -> BaseException | None:
        if not self.done():
            _check_process(self._pid)
        return super().exception(timeout)


class Pool:
    """A framework that runs the submitted tasks, the oldest first. All threads may use it.

    The constructor has the arguments of `Session`, and raises `MesarchError` if it cannot subscribe. The end of a `with` block waits
    for all tasks, and closes the pool. After an exception, such as Ctrl-C, it closes the pool at once. Without `with`, the end of the
    program waits, except for the tasks that daemon threads have submitted.

    A failover of the masters never repeats a task. A task starts again only if it was preempted, or as one of its `retries`.
    """

    def __init__(
        self,
        name: str,
        *,
        role: str | None = None,
        preemptible: bool = False,
        config: Config | None = None,
        timeout: float = 30,
        failover_timeout: float = 60,
    ) -> None:
        self._session = Session(name, role=role, preemptible=preemptible, config=config, timeout=timeout, failover_timeout=failover_timeout)
        self._name = name
        self._pid = os.getpid()
        self._numbers = itertools.count()
        self._changed = asyncio.Event()
        self._closing = asyncio.Event()
        # Guards `_futures`, `_awaited_at_exit` and `_failure`. Only the pool's thread uses the core and the events.
        self._lock = threading.Lock()
        self._progress = threading.Condition(self._lock)
        self._futures: dict[int, Future[TaskResult]] = {}
        self._awaited_at_exit: set[int] = set()
        self._failure: Exception | None = None

        started: Future[None] = Future()
        self._thread = threading.Thread(target=self._run_loop, args=[started], name="mesarch-pool", daemon=True)
        self._thread.start()
        started.result()
        atexit.register(self._finish_at_exit)
        # A forked child of `multiprocessing` runs only the exit handlers of that package.
        if multiprocessing.parent_process():
            multiprocessing.util.Finalize(self, self._finish_at_exit, exitpriority=0)

    @property
    def leader(self) -> str:
        """The address of the master to which the pool has last subscribed."""
        return self._session.leader

    def submit(self, task: Task) -> Future[TaskResult]:
        """Queues a task, and returns the future of its end. `cancel()` on the future also kills a running task.

        A failed task has a result too. The future raises `MesarchError` only if the pool ends first. Its callbacks must not block.
        """
        _check_process(self._pid)
        if not isinstance(task, Task):
            raise TypeError(f"task must be a Task, but is of type {type(task).__name__}")

        # The caller may reuse its lists and dictionaries for the next task.
        task = dataclasses.replace(
            task, name=task.name or self._name, command=copy.copy(task.command), env=dict(task.env), secret_env=dict(task.secret_env)
        )
        future = _TaskFuture()
        with self._lock:
            if self._failure:
                raise self._failure
            number = next(self._numbers)
            self._futures[number] = future
            # Python waits for no work of daemon threads, such as the endless workers of Dask. Callbacks continue awaited work.
            thread = threading.current_thread()
            if not thread.daemon or thread is self._thread:
                self._awaited_at_exit.add(number)

        self._in_thread(lambda: self._core.submit(number, task, time.monotonic()))
        future.add_done_callback(lambda _: self._kill_if_cancelled(number, future))
        return future

    def close(self) -> None:
        """Removes the framework, which kills its tasks. Does nothing in a forked child."""
        atexit.unregister(self._finish_at_exit)
        self._in_thread(self._closing.set)
        # Callbacks run in the thread of the pool.
        if threading.current_thread() is not self._thread:
            self._thread.join()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, exception_type: object, *_: object) -> None:
        try:
            if exception_type is None and not self._is_inherited():
                with self._lock:
                    self._progress.wait_for(lambda: self._failure or not self._futures)
        finally:
            self.close()

    def _is_inherited(self) -> bool:
        return os.getpid() != self._pid

    def _finish_at_exit(self) -> None:
        if self._is_inherited():
            return

        try:
            with self._lock:
                self._progress.wait_for(lambda: self._failure or not self._awaited_at_exit)
        except KeyboardInterrupt:
            self.close()
            raise

        # The owner of the remaining tasks may close the pool in an exit handler of its own.
        if not self._futures:
            self.close()

    def _kill_if_cancelled(self, number: int, future: Future[TaskResult]) -> None:
        if future.cancelled():
            self._in_thread(lambda: self._core.cancel(number, time.monotonic()))

    def _in_thread(self, change: Callable[[], None]) -> None:
        if self._is_inherited():
            return

        with self._lock:
            if not self._failure:
                self._loop.call_soon_threadsafe(change)
                self._loop.call_soon_threadsafe(self._changed.set)

    def _run_loop(self, started: Future[None]) -> None:
        # A forked child would share an epoll instance, and could remove this loop's descriptors from it.
        with asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(selectors.PollSelector())) as runner:
            runner.run(self._run(started))

    async def _run(self, started: Future[None]) -> None:
        self._loop = asyncio.get_running_loop()
        self._loop.set_default_executor(_LookupExecutor())
        failure: Exception = MesarchError("the pool is closed")
        try:
            async with self._session as session:
                self._core = PoolCore(session.info, secrets.token_hex(4), session.needs_own_network)
                started.set_result(None)
                await race(self._handle_events(), self._send_calls(), self._explain_waits(), self._closing.wait())
        except Exception as error:
            failure = error

        if not started.done():
            started.set_exception(failure)
        with self._lock:
            self._failure = failure
            self._progress.notify_all()
        for future in self._futures.values():
            if future.set_running_or_notify_cancel():
                future.set_exception(failure)

    async def _handle_events(self) -> None:
        async for event in self._session.events():
            self._core.handle(event, time.monotonic())
            self._changed.set()

    async def _send_calls(self) -> None:
        while True:
            self._changed.clear()
            self._report_ends()
            for kind, fields in self._core.calls(time.monotonic()):
                # SUBSCRIBED follows, and the core then finds out what was lost.
                with suppress(DisconnectedError):
                    await self._session.call(kind, **fields)

            await race(self._changed.wait(), asyncio.sleep(TICK_SECONDS))

    async def _explain_waits(self) -> None:
        while True:
            await asyncio.sleep(TICK_SECONDS)
            try:
                if self._core.needs_agents(time.monotonic()):
                    sizes = await self._session.masters.agent_sizes(self.leader)
                    limit = await self._session.masters.limit_of(self.leader, self._session.role)
                    self._core.set_agents({size.within(limit) for size in sizes}, time.monotonic())
            except DisconnectedError as error:
                log.info("cannot list the agents: %s", error)
                await asyncio.sleep(LIST_RETRY_SECONDS)

            for warning in self._core.take_size_warnings():
                log.warning("%s", warning)

            # Without a leader, room is not what the task lacks. The session then logs the cause.
            warning_of_wait = self._core.take_wait_warning(time.monotonic())
            if warning_of_wait and await self._session.has_leader():
                log.warning("%s", warning_of_wait)

    def _report_ends(self) -> None:
        for number, result in self._core.take_ends().items():
            with self._lock:
                future = self._futures[number]
            # The future stays pending until now, because a running future cannot be cancelled.
            if future.set_running_or_notify_cancel() and result:
                result._bind(self._session.masters.config)
                future.set_result(result)

            # The pool must not look idle before the callbacks have submitted their tasks.
            with self._lock:
                del self._futures[number]
                self._awaited_at_exit.discard(number)
                self._progress.notify_all()
