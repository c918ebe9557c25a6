"""The decisions of a pool, without I/O or a clock.

Events only change the state, and `PoolCore.calls` derives the due calls from the state. A lost call needs no handling of its own:
SUBSCRIBED follows it, and the core then assumes that the leader may have missed every call.
"""

import bisect
import math
import re
from collections.abc import Callable
from dataclasses import dataclass
from itertools import islice

from ._ends import End, end_of
from ._offer import Offer
from ._task import Json, Size, Task, TaskResult

Call = tuple[str, Json]

# The time at the front of the queue after which a task causes a warning.
WARN_AFTER_SECONDS = 30
# The time at the front of the queue after which the pool checks whether any agent is large enough for a task.
LIST_AGENTS_AFTER_SECONDS = 2
# The time for which a list of the agents is used.
AGENTS_VALID_SECONDS = 60
# The interval of KILL and RECONCILE until they have had their effect.
REPEAT_SECONDS = 5
# The time after which unused resources are offered again.
REFUSE_SECONDS = 1
# The time within which declined room returns if no other framework takes it.
UNWANTED_WITHIN_SECONDS = 3
# Keeps an agent that drops every launch from causing a busy loop.
RELAUNCH_PAUSE_SECONDS = 0.5
# The time for which a task without GPUs waits for an agent without GPUs.
GPU_AGENTS_AFTER_SECONDS = 2
# An offer is matched with only this many of the oldest local tasks, and with as many of all tasks.
LOOKAHEAD_MAX = 1000
# The number of later tasks that may pass the first in line before local tasks lose their precedence over it.
PASSES_MAX = 100

TOO_LARGE = "fits no agent, or exceeds the limit of its quota; it waits until that changes, and later tasks pass it"


@dataclass(eq=False)
class Submission:
    """A task that has not ended. Older submissions have lower numbers."""

    number: int
    task: Task
    ready_at: float
    first_refusal_at: float | None = None
    oldest_since: float | None = None
    has_warned: bool = False
    # True if no agent could run the task even if it were idle.
    is_too_large: bool = False
    # The number of later tasks that were launched while this one was first in line.
    passes: int = 0
    attempts: int = 0
    losses: int = 0

    def position(self) -> tuple[bool, int]:
        """Returns the key by which the queue is sorted."""
        return self.is_too_large, self.number

    def prefers(self, hostname: str) -> bool:
        return self.task.prefer is not None and hostname in self.task.prefer.hosts

    def is_local(self, hostname: str) -> bool:
        """Returns true if the task prefers this host, or has no preference."""
        return self.task.prefer is None or hostname in self.task.prefer.hosts


@dataclass
class Attempt:
    """One launch of a submission."""

    submission: Submission
    agent_id: Json
    hostname: str
    agent_address: str
    # True if an update has shown that the launch was committed.
    is_confirmed: bool = False


class PoolCore:
    """The tasks of one framework. `info` is its `FrameworkInfo`, and the ids of its tasks begin with `prefix`."""

    def __init__(self, info: Json, prefix: str, needs_own_network: bool = False) -> None:
        self._info = info
        self._prefix = prefix
        self._needs_own_network = needs_own_network
        self._waiting: list[Submission] = []
        self._attempts: dict[str, Attempt] = {}
        self._offers: dict[str, Offer] = {}
        self._ends: dict[int, TaskResult | None] = {}
        self._kill_at: dict[str, float] = {}
        self._reconcile_at: dict[str, float] = {}
        # By host, the time of the last launch of a task that prefers it.
        self._local_launch_at: dict[str, float] = {}
        self._last_local_launch_at = -math.inf
        # By host, the time of its last offer if that was declined.
        self._declined_at: dict[str, float] = {}
        self._agent_sizes: set[Size] = set()
        self._agents_valid_until = -math.inf
        # For each size that fits no agent, a task to name in the next warnings.
        self._too_large: dict[Size, Task] = {}
        self._declared_info: Json | None = None
        self._is_suppressed = False
        self._has_new_work = False
        self._is_new_subscription = False

    def submit(self, number: int, task: Task, now: float) -> None:
        self._enqueue(Submission(number, task, ready_at=now), now)

    def cancel(self, number: int, now: float) -> None:
        for submission in self._waiting:
            if submission.number == number:
                self._waiting.remove(submission)
                self._ends[number] = None
                return

        for task_id, attempt in self._attempts.items():
            if attempt.submission.number == number:
                self._kill_at[task_id] = now

    def handle(self, event: Json, now: float) -> None:
        match event["type"]:
            case "SUBSCRIBED":
                self._offers.clear()
                self._declared_info = None
                self._reconcile_at = dict.fromkeys(self._attempts, now)
                self._is_new_subscription = True

                # The time without a leader is no wait for room.
                if self._waiting:
                    self._waiting[0].oldest_since = None
                    self._waiting[0].has_warned = False
            case "OFFERS":
                for offer in event["offers"]["offers"]:
                    self._offers[offer["id"]["value"]] = Offer(offer)
            case "RESCIND":
                self._offers.pop(event["rescind"]["offer_id"]["value"], None)
            case "UPDATE":
                self._update(event["update"]["status"], now)

    def take_ends(self) -> dict[int, TaskResult | None]:
        """Returns the new results by the numbers of their submissions. A task that was cancelled while it waited has `None`."""
        ends = self._ends
        self._ends = {}
        return ends

    def needs_agents(self, now: float) -> bool:
        """Returns true if `set_agents` should be called."""
        if not self._waiting or now < self._agents_valid_until:
            return False
        return self._waiting[-1].is_too_large or self._time_at_front(now) >= LIST_AGENTS_AFTER_SECONDS

    def set_agents(self, sizes: set[Size], now: float) -> None:
        """Moves the tasks that fit none of these agents behind all others. A timer could not tell them from tasks that wait for a hold."""
        self._agent_sizes = sizes
        self._agents_valid_until = now + AGENTS_VALID_SECONDS
        for submission in self._waiting:
            self._check_size(submission)
        self._waiting.sort(key=Submission.position)

    def take_size_warnings(self) -> list[str]:
        """Returns a warning for each size of the tasks that were newly found to fit no agent."""
        warnings = [f"{_describe(task)} {TOO_LARGE}" for task in self._too_large.values()]
        self._too_large.clear()
        return warnings

    def take_wait_warning(self, now: float) -> str | None:
        """Returns a warning if one task has been first in line for long. A task causes at most one in each subscription."""
        if not self._waiting:
            return None

        first = self._waiting[0]
        waited = self._time_at_front(now)
        if first.has_warned or first.is_too_large or waited < WARN_AFTER_SECONDS + (first.task.prefer.wait if first.task.prefer else 0):
            return None

        first.has_warned = True
        return (
            f"{_describe(first.task)} has found no room for {waited:.0f} s, and later tasks may wait behind it. "
            f"See `mesarch describe framework {self._info['id']['value']}`"
        )

    def calls(self, now: float) -> list[Call]:
        """Returns the calls that are due. They must be sent in this order, and before those of the next invocation."""
        kills = [("KILL", {"task_id": {"value": task_id}}) for task_id in _take_due(self._kill_at, now)]
        return [*kills, *self._reconcile(now), *self._answer_offers(now), *self._declare_demand(now)]

    def _enqueue(self, submission: Submission, now: float) -> None:
        if now < self._agents_valid_until:
            self._check_size(submission)
        bisect.insort(self._waiting, submission, key=Submission.position)
        self._has_new_work = True

    def _check_size(self, submission: Submission) -> None:
        size = submission.task.size
        was_too_large = submission.is_too_large
        submission.is_too_large = not any(agent.contains(size) for agent in self._agent_sizes)
        if submission.is_too_large and not was_too_large:
            self._too_large.setdefault(size, submission.task)

    def _time_at_front(self, now: float) -> float:
        first = self._waiting[0]
        if first.oldest_since is None:
            first.oldest_since = now
        return now - first.oldest_since

    def _update(self, status: Json, now: float) -> None:
        task_id = status["task_id"]["value"]
        attempt = self._attempts.get(task_id)
        end = end_of(status, is_confirmed=attempt is not None and attempt.is_confirmed)
        if attempt:
            attempt.is_confirmed = True
        if end is End.PENDING:
            return

        self._reconcile_at.pop(task_id, None)
        if end is None:
            if attempt is None:
                # The attempt was given up, and its agent has returned.
                self._kill_at.setdefault(task_id, now)
            return

        is_cancelled = self._kill_at.pop(task_id, None) is not None
        if attempt is None:
            return

        del self._attempts[task_id]
        submission = attempt.submission
        if end is End.MACHINE:
            submission.losses += 1
        if end is End.PROGRAM or is_cancelled or submission.losses > submission.task.retries:
            self._ends[submission.number] = _result(attempt, status, self._info["id"]["value"])
        else:
            submission.ready_at = now + RELAUNCH_PAUSE_SECONDS
            self._enqueue(submission, now)

    def _reconcile(self, now: float) -> list[Call]:
        calls: list[Call] = []
        if due := _take_due(self._reconcile_at, now):
            tasks = [{"task_id": {"value": task_id}, "agent_id": self._attempts[task_id].agent_id} for task_id in due]
            calls.append(("RECONCILE", {"tasks": tasks}))

        # An empty list asks for all tasks, which reveals the given-up attempts that have returned meanwhile.
        if self._is_new_subscription:
            self._is_new_subscription = False
            calls.append(("RECONCILE", {"tasks": []}))
        return calls

    def _answer_offers(self, now: float) -> list[Call]:
        if not self._offers:
            return []

        # Without this, a stream of local tasks would starve a task whose hosts are dead.
        if self._waiting and self._waiting[0].passes >= PASSES_MAX:
            self._place_anywhere(self._waiting[0], now)

        for offer in self._offers.values():
            self._fill(offer, Submission.prefers, now)
        for submission in self._waiting[:LOOKAHEAD_MAX]:
            self._place_anywhere(submission, now)
        # The tasks without a preference may be far behind those that wait for their hosts.
        for offer in self._offers.values():
            self._fill(offer, Submission.is_local, now)

        for offer in self._offers.values():
            self._declined_at[offer.hostname] = -math.inf if offer.launches else now

        calls = [_answer(offer) for offer in self._offers.values()]
        self._offers.clear()
        return calls

    def _fill(self, offer: Offer, wants_host: Callable[[Submission, str], bool], now: float) -> None:
        candidates = (submission for submission in self._waiting if wants_host(submission, offer.hostname))
        for submission in list(islice(candidates, LOOKAHEAD_MAX)):
            if submission.ready_at <= now and offer.fits(submission.task):
                self._launch(submission, offer, now)

    def _place_anywhere(self, submission: Submission, now: float) -> None:
        fitting = [offer for offer in self._offers.values() if offer.fits(submission.task)]
        if not fitting or now < submission.ready_at:
            return

        for offer in sorted(fitting, key=lambda offer: not submission.is_local(offer.hostname)):
            if not self._refuses(submission, offer.hostname, now):
                self._launch(submission, offer, now)
                return

    def _refuses(self, submission: Submission, hostname: str, now: float) -> bool:
        """Returns true if a task refuses room on this host. The first refusal starts its wait."""
        prefer = submission.task.prefer
        if prefer is None or hostname in prefer.hosts:
            return False

        # A local launch shows that the host works through its tasks, so the wait starts again.
        progress_at = max((self._local_launch_at.get(host, -math.inf) for host in prefer.hosts), default=-math.inf)
        if submission.first_refusal_at is None or submission.first_refusal_at < progress_at:
            submission.first_refusal_at = now
        if now < submission.first_refusal_at + prefer.wait:
            return True

        # A freed slot returns to the framework that had it. A pool that filled it at once would keep the same few hosts, although
        # other frameworks would give it hosts with its data in exchange.
        finds_local_room = now < self._last_local_launch_at + prefer.wait
        is_unwanted = now <= self._declined_at.get(hostname, -math.inf) + UNWANTED_WITHIN_SECONDS
        return finds_local_room and not is_unwanted and submission.passes < PASSES_MAX

    def _launch(self, submission: Submission, offer: Offer, now: float) -> None:
        self._waiting[0].passes += 1
        self._waiting.remove(submission)
        if submission.prefers(offer.hostname):
            self._local_launch_at[offer.hostname] = now
            self._last_local_launch_at = now

        submission.attempts += 1
        submission.passes = 0
        submission.is_too_large = False
        submission.first_refusal_at = None
        submission.oldest_since = None
        task_id = f"{self._prefix}-{submission.number}-{submission.attempts}"
        self._attempts[task_id] = Attempt(submission, offer.agent_id, offer.hostname, offer.agent_address)
        offer.add(submission.task, task_id, self._needs_own_network)

    def _declare_demand(self, now: float) -> list[Call]:
        was_suppressed = self._is_suppressed
        self._is_suppressed = not self._waiting
        if self._is_suppressed:
            return [] if was_suppressed else [("SUPPRESS", {})]

        calls: list[Call] = []
        info = self._info_for(self._waiting[0], now)
        if info != self._declared_info:
            self._declared_info = info
            calls.append(("UPDATE_FRAMEWORK", {"framework_info": info}))
        if self._has_new_work:
            self._has_new_work = False
            calls.append(("REVIVE", {}))
        return calls

    def _info_for(self, oldest: Submission, now: float) -> Json:
        """Declares the size of only one task, because the masters hold room for the smallest declared size."""
        size = {"quantities": {name: {"value": amount} for name, amount in oldest.task.amounts.items()}}
        info = self._info | {"offer_filters": {self._info["roles"][0]: {"min_allocatable_resources": {"quantities": [size]}}}}
        if oldest.task.gpus or now >= oldest.ready_at + GPU_AGENTS_AFTER_SECONDS:
            info["capabilities"] = [*info["capabilities"], {"type": "GPU_RESOURCES"}]
        return info


def _take_due(times: dict[str, float], now: float) -> list[str]:
    """Returns the ids whose time has come, and schedules their repetition."""
    due = [task_id for task_id, time in times.items() if time <= now]
    times.update(dict.fromkeys(due, now + REPEAT_SECONDS))
    return due


def _describe(task: Task) -> str:
    return f"the task {task.name} (cpus {task.cpus}, mem {task.mem} MB, gpus {task.gpus}, ports {task.ports})"


def _answer(offer: Offer) -> Call:
    if not offer.launches:
        return "DECLINE", {"offer_ids": [offer.id], "filters": {"refuse_seconds": REFUSE_SECONDS}}
    launch = {"type": "LAUNCH", "launch": {"task_infos": offer.launches}}
    return "ACCEPT", {"offer_ids": [offer.id], "operations": [launch], "filters": {"refuse_seconds": 0}}


def _result(attempt: Attempt, status: Json, framework_id: str) -> TaskResult:
    state = status["state"].removeprefix("TASK_").lower()
    message = status.get("message", "")
    exit_code = 0 if state == "finished" else None
    # Mesos' API has no field for the exit status.
    if exited := re.match(r"(?:Command|Container) exited with status (\d+)", message):
        exit_code = int(exited[1])

    task_id = status["task_id"]["value"]
    sandbox = f"/frameworks/{framework_id}/executors/{task_id}/runs/latest"
    return TaskResult(state, message, exit_code, attempt.hostname, task_id, attempt.submission.attempts, attempt.agent_address, sandbox)
