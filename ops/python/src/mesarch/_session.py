"""Keeps a framework subscribed to the leader.

Every failure has the same remedy: a new subscription. The masters then withdraw all earlier offers, so a delayed ACCEPT can no longer
launch a task, and the answers to RECONCILE are final. A frozen leader closes no connection, so the session also watches for a successor.
"""

import asyncio
import getpass
import json
import logging
import time
import uuid
from collections.abc import AsyncIterator, Coroutine
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NoReturn, Self, TypeVar

from ._caller import Caller, get_caller
from ._config import Config
from ._errors import DisconnectedError, MesarchError
from ._masters import Leader, Masters, describe
from ._task import Json

T = TypeVar("T")
log = logging.getLogger("mesarch")

PATH = "/api/v1/scheduler"
CAPABILITIES = ["MULTI_ROLE", "PARTITION_AWARE", "RESERVATION_REFINEMENT", "TASK_KILLING_STATE"]
UNKNOWN_FRAMEWORK_MESSAGE = "Framework cannot be found"
SILENCE_MAX_SECONDS = 45  # three heartbeats
RETRY_PAUSE_SECONDS = 0.2
# The additional pause after a refused subscription, which the masters count as a failed login.
REFUSAL_PAUSE_SECONDS = 1
# The time without a subscription after which the session logs a warning.
OUTAGE_WARNING_SECONDS = 10
# The session reads no further events while this many wait.
EVENTS_MAX = 1024


async def race(*coroutines: Coroutine[Any, Any, T]) -> T:
    """Returns or raises the outcome of the coroutine that ends first, and cancels the others."""
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return next(task for task in tasks if task.done()).result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


@dataclass
class Subscription:
    """One stream of events. Its end also ends the calls that belong to it."""

    leader: Leader
    stream_id: str | None = None
    ended: asyncio.Event = field(default_factory=asyncio.Event)

    async def fail_at_end(self) -> None:
        await self.ended.wait()
        raise DisconnectedError("the subscription has ended")


class Session:
    """A framework that places its tasks by itself. Events and calls are the JSON of Mesos' scheduler API.

    `async with` subscribes. Leaving the block removes the framework and kills its tasks.

    Args:
        name: The name of the framework.
        role: The role that gets the resources. The default is the user's team, or else `*`.
        preemptible: Borrows idle resources, which regular work can take back.
        config: The cluster. The default is `Config.find()`.
        timeout: Seconds to wait for a leader at the start and at the end. In between, the session waits without a limit.
        failover_timeout: Seconds after which the masters kill the tasks if this process has died or is cut off.

    Attributes:
        info: The `FrameworkInfo` that each subscription sends.
        role: The chosen role.
        leader: The address of the leader of the latest subscription.
        masters: The connections to the masters, within `async with`.
        needs_own_network: True if the user's Docker containers may not use the network of the agent.
    """

    role: str
    leader: str
    needs_own_network: bool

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
        capabilities = [{"type": kind} for kind in CAPABILITIES]
        self.info: Json = {"name": name, "checkpoint": True, "failover_timeout": failover_timeout, "capabilities": capabilities}
        self._requested_role = role
        self._preemptible = preemptible
        self._config = config or Config.find()
        self._timeout = timeout
        self._is_suppressed = False
        self._next_stream_id = str(uuid.uuid4())
        self._events: asyncio.Queue[Json] = asyncio.Queue(EVENTS_MAX)
        self._has_subscribed = asyncio.Event()
        self._refused_since: float | None = None
        self._outage_warning: asyncio.TimerHandle | None = None

    async def __aenter__(self) -> Self:
        self.masters = Masters(self._config)
        self._subscriber = asyncio.create_task(self._stay_subscribed())
        try:
            await asyncio.wait_for(race(self._has_subscribed.wait(), self._raise_failure()), self._timeout)
        except TimeoutError:
            await self._disconnect()
            raise MesarchError(f"cannot subscribe within {self._timeout} s; try `mesarch status`. {self._problems()}") from None
        except BaseException:
            await self._disconnect()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        try:
            await asyncio.wait_for(self._tear_down(), self._timeout)
        except TimeoutError:
            log.warning("cannot remove the framework; its tasks run until its failover timeout has passed")
        finally:
            await self._disconnect()

    async def events(self) -> AsyncIterator[Json]:
        """Yields the events. An update is acknowledged when the next event is requested, and can arrive twice.

        After each SUBSCRIBED, earlier offers are invalid, and calls and updates may be lost: reconcile the tasks that have not ended.
        Raises `MesarchError` if the masters remove the framework, or refuse it for as long as its failover timeout.
        """
        while True:
            event = await race(self._events.get(), self._raise_failure())
            yield event

            status = event.get("update", {}).get("status", {})
            if "uuid" in status:
                # The agent repeats the update if this call is lost.
                with suppress(DisconnectedError):
                    await self.call("ACKNOWLEDGE", agent_id=status["agent_id"], task_id=status["task_id"], uuid=status["uuid"])

    async def call(self, kind: str, **fields: Any) -> None:
        """Sends a call once, for example `call("DECLINE", offer_ids=[offer["id"]])`. SUPPRESS also applies to later subscriptions.

        Raises `DisconnectedError` if the outcome is unknown, and `MesarchError` if the call is invalid.
        """
        if kind in ("SUPPRESS", "REVIVE"):
            self._is_suppressed = kind == "SUPPRESS"

        subscription = self._subscription
        if subscription.stream_id is None or subscription.ended.is_set():
            raise DisconnectedError("the framework is not subscribed")

        try:
            await race(self._post(subscription, kind, fields), subscription.fail_at_end())
        except DisconnectedError as error:
            log.info("%s has failed: %s", kind, error)
            subscription.ended.set()
            raise

    async def has_leader(self) -> bool:
        """Returns true if the framework is subscribed, and its master confirms that it leads. A stream can outlast its master."""
        if self._subscription.stream_id is None or self._subscription.ended.is_set():
            return False
        try:
            return await self.masters.leads(self.leader)
        except DisconnectedError:
            return False

    async def _post(self, subscription: Subscription, kind: str, fields: Json) -> None:
        body = {"type": kind, "framework_id": self.info["id"], kind.lower(): fields}
        headers = {"Mesos-Stream-Id": subscription.stream_id}
        async with self.masters.request("POST", self.leader, PATH, SILENCE_MAX_SECONDS, json=body, headers=headers) as response:
            if response.status < 300:
                return
            refusal = await describe(response)

        # The framework can be removed before its stream has ended here. The next subscription then reports the removal.
        if response.status in (400, 413, 501) and UNKNOWN_FRAMEWORK_MESSAGE not in refusal:
            raise MesarchError(f"the masters refuse {kind}: {refusal}")
        raise DisconnectedError(refusal)

    async def _stay_subscribed(self) -> None:
        successor = None
        while True:
            leader = successor or await self.masters.find_leader()
            subscription = self._subscription = Subscription(leader)
            try:
                successor = await race(self._read(subscription), subscription.fail_at_end(), self.masters.find_leader(other_than=leader))
            except DisconnectedError as error:
                log.info("lost the leader %s: %s", leader.address, error)
                self.masters.problems[leader.address] = str(error)
                successor = None
            finally:
                subscription.ended.set()

            if subscription.stream_id is not None:
                self._outage_warning = asyncio.get_running_loop().call_later(OUTAGE_WARNING_SECONDS, self._warn_of_outage)
            if successor is None:
                await asyncio.sleep(RETRY_PAUSE_SECONDS)

    def _warn_of_outage(self) -> None:
        log.warning("cannot subscribe at a leading master, so no task can start; still trying. %s", self._problems())

    def _cancel_outage_warning(self) -> None:
        if self._outage_warning:
            self._outage_warning.cancel()

    def _problems(self) -> str:
        return "; ".join(f"{address}: {problem}" for address, problem in self.masters.problems.items())

    async def _read(self, subscription: Subscription) -> None:
        address = subscription.leader.address
        self.masters.config = self.masters.config.reloaded()
        if "roles" not in self.info:
            self._complete_info(await get_caller(self.masters, address) if self._config.authorization else Caller())

        was_suppressed = self._is_suppressed
        subscribe = {"framework_info": self.info, "suppressed_roles": [self.role] if was_suppressed else []}
        body = {"type": "SUBSCRIBE", "framework_id": self.info.get("id"), "subscribe": subscribe}
        # The id stays the same until a subscription succeeds, so a repeated request creates no second framework.
        headers = {"Mesarch-Stream-Id": self._next_stream_id, "Accept": "application/json"}
        async with self.masters.request("POST", address, PATH, SILENCE_MAX_SECONDS, json=body, headers=headers) as response:
            if response.status in (401, 403) and self._has_subscribed.is_set():
                await self._raise_refusal(await describe(response))
            if response.status in (400, 401, 403):
                raise MesarchError(f"the masters refuse the framework: {await describe(response)}")
            if response.status != 200:
                raise DisconnectedError(await describe(response))

            while length := await response.content.readline():
                event = json.loads(await response.content.readexactly(int(length)))
                if event["type"] == "ERROR":
                    raise MesarchError(event["error"]["message"])
                if event["type"] == "SUBSCRIBED":
                    self._subscribed(subscription, event["subscribed"]["framework_id"])
                    if self._is_suppressed != was_suppressed:
                        await self.call("SUPPRESS" if self._is_suppressed else "REVIVE")
                await self._events.put(event)

    async def _raise_refusal(self, refusal: str) -> NoReturn:
        """Ends only this attempt while the tasks still run, because the user may yet renew the token."""
        timeout = self.info["failover_timeout"]
        if self._refused_since is None:
            self._refused_since = time.monotonic()
            log.warning("the masters refuse the framework; renew its token within %s s, or they kill its tasks: %s", timeout, refusal)
        # The warning of an outage would blame the masters instead of the token.
        self._cancel_outage_warning()

        if time.monotonic() - self._refused_since >= timeout:
            raise MesarchError(f"the masters have refused the framework for its failover timeout of {timeout} s: {refusal}")

        await asyncio.sleep(REFUSAL_PAUSE_SECONDS)
        raise DisconnectedError(refusal)

    def _complete_info(self, caller: Caller) -> None:
        self.role = caller.choose_role(self._requested_role, self._preemptible)
        self.needs_own_network = caller.is_team_role(self.role) and not caller.may_run_privileged
        self.info["roles"] = [self.role]
        # The masters fill in the Unix user of a team.
        self.info.setdefault("user", "" if caller.is_team_role(self.role) else getpass.getuser())

    def _subscribed(self, subscription: Subscription, framework_id: Json) -> None:
        self.info["id"] = framework_id
        self.leader = subscription.leader.address
        subscription.stream_id = self._next_stream_id
        self._next_stream_id = str(uuid.uuid4())
        self._has_subscribed.set()
        self._refused_since = None
        self._cancel_outage_warning()
        log.info("subscribed at %s", self.leader)

    async def _raise_failure(self) -> Any:
        await asyncio.wait([self._subscriber])
        self._subscriber.result()

    async def _tear_down(self) -> None:
        while not self._subscriber.done():
            try:
                return await self.call("TEARDOWN")
            except DisconnectedError:
                await asyncio.sleep(RETRY_PAUSE_SECONDS)

    async def _disconnect(self) -> None:
        self._subscriber.cancel()
        self._cancel_outage_warning()
        await asyncio.gather(self._subscriber, return_exceptions=True)
        await self.masters.close()
