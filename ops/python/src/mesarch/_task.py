"""The input and the output of a pool."""

import json
import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import Any, Literal

Json = dict[str, Any]

# The masters refuse larger tasks.
TASK_BYTES_MAX = 2**20


@dataclass(frozen=True)
class Prefer:
    """Delay scheduling: a task refuses all but these hosts for `wait` seconds, counted from the first room that it refuses.

    The wait starts again whenever one of these hosts gets a task of the pool that prefers it.
    """

    hosts: Collection[str]
    wait: float

    def __post_init__(self) -> None:
        if isinstance(self.hosts, str):
            raise TypeError(f"hosts must be a list of names, such as [{self.hosts!r}]")
        if not isinstance(self.wait, int | float):
            raise TypeError(f"wait must be a number of seconds, but is {self.wait!r}")


@dataclass(frozen=True)
class Task:
    """A program and the resources that it needs.

    Attributes:
        command: A line for the shell, or a program and its arguments.
        name: The name for commands such as `mesarch logs`. The default is the name of the pool.
        mem: Memory in MB.
        ports: The number of ports. The task finds them in `PORT0`, `PORT1` and so on, and the address of its agent in `HOST`.
        env: Environment variables.
        secret_env: Environment variables that the masters encrypt, and that no response shows.
        image: A Docker image in which the command runs.
        runtime: The runtime of the image. With `runc`, the task needs no Docker Engine, and uses the network of its agent.
        retries: The number of further attempts if the task's agent is lost or drained. A lost attempt may still run.
        prefer: The hosts on which the task should run.
    """

    command: str | Sequence[str]
    _: KW_ONLY
    name: str | None = None
    cpus: float = 1
    mem: float = 128
    gpus: int = 0
    ports: int = 0
    env: Mapping[str, str] = field(default_factory=dict)
    secret_env: Mapping[str, str] = field(default_factory=dict, repr=False)
    image: str | None = None
    runtime: Literal["docker", "runc"] = "docker"
    retries: int = 0
    prefer: Prefer | None = None

    def __post_init__(self) -> None:
        # An error during the launch would end the pool, and kill all its tasks.
        if not self.command:
            raise ValueError("command must not be empty")
        if self.runtime not in ("docker", "runc"):
            raise ValueError(f"runtime must be 'docker' or 'runc', but is {self.runtime!r}")
        if self.image == "":
            raise ValueError("image must not be empty; use None for a task without an image")
        if not isinstance(self.prefer, Prefer | None):
            raise TypeError(f"prefer must be Prefer(hosts, wait), but is {self.prefer!r}")

        for name in ["cpus", "mem"]:
            if not isinstance(getattr(self, name), int | float):
                raise TypeError(f"{name} must be an int or a float, but is {getattr(self, name)!r}")
        for name in ["gpus", "ports", "retries"]:
            if not isinstance(getattr(self, name), int):
                raise TypeError(f"{name} must be an int, but is {getattr(self, name)!r}")
        for name, minimum in [("cpus", 0.01), ("mem", 1), ("gpus", 0), ("ports", 0), ("retries", 0)]:
            if not minimum <= getattr(self, name) < math.inf:
                raise ValueError(f"{name} must be at least {minimum} and finite, but is {getattr(self, name)}")

        for value in self._strings():
            if not isinstance(value, str):
                raise TypeError(f"name, image, arguments and variables must be strings, but one is of type {type(value).__name__}")
            try:
                value.encode()
            except UnicodeEncodeError:
                raise ValueError("name, image, arguments and variables must be valid UTF-8") from None
        if self.text_bytes > TASK_BYTES_MAX:
            raise ValueError(f"command and variables have {self.text_bytes} bytes, but the limit is {TASK_BYTES_MAX}; pass data in files")

    def _strings(self) -> list[str]:
        words = [self.command] if isinstance(self.command, str) else self.command
        return [self.name or "", self.image or "", *words, *self.env, *self.env.values(), *self.secret_env, *self.secret_env.values()]

    @property
    def text_bytes(self) -> int:
        """The size of the task's strings in JSON."""
        return len(json.dumps(self._strings()))

    @property
    def amounts(self) -> dict[str, float]:
        """The scalar resources that the task needs."""
        return {name: amount for name, amount in [("cpus", self.cpus), ("mem", self.mem), ("gpus", self.gpus)] if amount}


@dataclass(frozen=True)
class TaskResult:
    """The end of a task's last attempt.

    Attributes:
        state: For example `finished`, `failed`, `killed`, `error` or `unreachable`.
        message: The reason, for people.
        exit_code: The exit status of the program, or `None` if it did not exit by itself.
        task_id: The id for commands such as `mesarch logs`.
        attempts: The number of launches, including those that never started.
    """

    state: str
    message: str
    exit_code: int | None
    hostname: str
    task_id: str
    attempts: int

    @property
    def ok(self) -> bool:
        """True if the program has exited with status 0."""
        return self.state == "finished"
