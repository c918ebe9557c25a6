"""Decides from the state and the reason of an update what has ended an attempt. `pool/end.rs` of the Rust SDK has the same table."""

from enum import Enum

from ._task import Json


class End(Enum):
    """The cause of an attempt's end."""

    # The task itself, or a request to kill it. The task is never repeated.
    PROGRAM = "program"
    # The agent or its machine. Another attempt needs a retry.
    MACHINE = "machine"
    PREEMPTION = "preemption"
    NO_START = "no_start"
    # The masters name only the state. The agent's own update with the cause follows.
    PENDING = "pending"


ANY_REASON = None

# A row with the update's reason has precedence. A state without a row is no end.
ENDS: dict[tuple[str, str | None], End] = {
    ("TASK_FINISHED", ANY_REASON): End.PROGRAM,
    ("TASK_ERROR", ANY_REASON): End.PROGRAM,
    ("TASK_FAILED", "REASON_RECONCILIATION"): End.PENDING,
    # As in Mesos, a reboot is reported as the end of the executor.
    ("TASK_FAILED", "REASON_EXECUTOR_TERMINATED"): End.MACHINE,
    ("TASK_FAILED", "REASON_EXECUTOR_REGISTRATION_TIMEOUT"): End.MACHINE,
    ("TASK_FAILED", ANY_REASON): End.PROGRAM,
    ("TASK_KILLED", "REASON_RECONCILIATION"): End.PENDING,
    ("TASK_KILLED", "REASON_AGENT_DRAINING"): End.MACHINE,
    ("TASK_KILLED", ANY_REASON): End.PROGRAM,
    ("TASK_DROPPED", ANY_REASON): End.NO_START,
    ("TASK_GONE", "REASON_CONTAINER_PREEMPTED"): End.PREEMPTION,
    ("TASK_GONE", ANY_REASON): End.MACHINE,
    ("TASK_GONE_BY_OPERATOR", ANY_REASON): End.MACHINE,
    ("TASK_LOST", ANY_REASON): End.MACHINE,
    ("TASK_UNREACHABLE", ANY_REASON): End.MACHINE,
    ("TASK_UNKNOWN", ANY_REASON): End.MACHINE,
}


def end_of(status: Json, is_confirmed: bool) -> End | None:
    """Returns `None` if the attempt goes on. `is_confirmed` is true if an earlier update has shown that its launch was committed."""
    state = status["state"]
    reason = status.get("reason")

    # This pair answers RECONCILE both for a known task and for an unknown one. Only a known task has a container.
    if (state, reason) == ("TASK_GONE", "REASON_RECONCILIATION"):
        if "container_status" in status:
            return End.PENDING
        # A registered agent keeps a task until its updates are acknowledged. If we have seen none, it has never started the task.
        if not is_confirmed:
            return End.NO_START

    return ENDS.get((state, reason)) or ENDS.get((state, ANY_REASON))
