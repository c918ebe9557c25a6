"""The input and the output of a pool."""

import json
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import KW_ONLY, asdict, dataclass, field
from typing import Any, Literal

from ._config import Config
from ._output import read_output

Json = dict[str, Any]

# The masters refuse larger tasks.
TASK_BYTES_MAX = 2**20
# The upper bound of a task's numbers. The masters refuse the whole framework if it asks for amounts that they cannot represent.
NUMBER_MAX = 10**9


def _check_number(name: str, value: object, minimum: float, is_whole: bool = False) -> None:
    # A bool is an int for Python, but not for JSON.
    if isinstance(value, bool) or not isinstance(value, int | float) or (is_whole and not isinstance(value, int)):
        raise TypeError(f"{name} must be {'an int' if is_whole else 'an int or a float'}, but is {value!r}")
    if not minimum <= value <= NUMBER_MAX:
        raise ValueError(f"{name} must be at least {minimum} and at most {NUMBER_MAX}, but is {value}")


def _check_strings(name: str, values: Iterable[object]) -> None:
    for value in values:
        # The value may be a secret, so the errors do not show it.
        if not isinstance(value, str):
            raise TypeError(f"{name} needs a string, but has a value of type {type(value).__name__}")
        try:
            value.encode()
        except UnicodeEncodeError:
            raise ValueError(f"{name} must be valid UTF-8") from None


@dataclass(frozen=True)
class Size:
    """The scalar resources of a task or an agent."""

    cpus: float
    mem: float
    gpus: float

    def contains(self, other: "Size") -> bool:
        return self.cpus >= other.cpus and self.mem >= other.mem and self.gpus >= other.gpus

    def within(self, limit: dict[str, float]) -> "Size":
        """Returns the part that the limit of a quota allows."""
        cpus = min(self.cpus, limit.get("cpus", self.cpus))
        mem = min(self.mem, limit.get("mem", self.mem))
        gpus = min(self.gpus, limit.get("gpus", self.gpus))
        return Size(cpus, mem, gpus)


@dataclass(frozen=True)
class Prefer:
    """Delay scheduling: a task refuses all but these hosts for `wait` seconds, counted from the first room that it refuses.

    The wait starts again whenever one of these hosts gets a task of the pool that prefers it.
    """

    hosts: Collection[str]
    wait: float

    def __post_init__(self) -> None:
        if isinstance(self.hosts, str) or not isinstance(self.hosts, Collection):
            raise TypeError(f"hosts must be a list of names, but is {self.hosts!r}")
        _check_strings("hosts", self.hosts)
        _check_number("wait", self.wait, 0)

        # The caller may reuse its list for the next task.
        object.__setattr__(self, "hosts", frozenset(self.hosts))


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
        retries: The number of further attempts if the task's machine reboots, is lost or is drained. A lost attempt may still run.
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
        if not isinstance(self.command, str | list | tuple):
            raise TypeError(f"command must be a string or a list of strings, but is of type {type(self.command).__name__}")
        if not self.command:
            raise ValueError("command must not be empty")
        if self.runtime not in ("docker", "runc"):
            raise ValueError(f"runtime must be 'docker' or 'runc', but is {self.runtime!r}")
        if self.image == "":
            raise ValueError("image must not be empty; use None for a task without an image")
        if not isinstance(self.prefer, Prefer | None):
            raise TypeError(f"prefer must be Prefer(hosts, wait), but is {self.prefer!r}")

        _check_number("cpus", self.cpus, 0.01)
        _check_number("mem", self.mem, 1)
        for name in ["gpus", "ports", "retries"]:
            _check_number(name, getattr(self, name), 0, is_whole=True)

        _check_strings("command", self._words())
        for name in ["name", "image"]:
            if getattr(self, name) is not None:
                _check_strings(name, [getattr(self, name)])
        for name, variables in [("env", self.env), ("secret_env", self.secret_env)]:
            if not isinstance(variables, Mapping):
                raise TypeError(f"{name} must be a dict, but is of type {type(variables).__name__}")
            _check_strings(name, [*variables, *variables.values()])

        if self.text_bytes > TASK_BYTES_MAX:
            raise ValueError(f"command and variables have {self.text_bytes} bytes, but the limit is {TASK_BYTES_MAX}; pass data in files")

    def _words(self) -> Sequence[str]:
        return [self.command] if isinstance(self.command, str) else self.command

    @property
    def text_bytes(self) -> int:
        """The size of the task's strings in JSON."""
        variables = [*self.env, *self.env.values(), *self.secret_env, *self.secret_env.values()]
        return len(json.dumps([self.name or "", self.image or "", *self._words(), *variables]))

    @property
    def size(self) -> Size:
        return Size(self.cpus, self.mem, self.gpus)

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
        agent_address: The agent of the last attempt, as `host:port`.
        sandbox: The name of the attempt's directory in the agent's API.
    """

    state: str
    message: str
    exit_code: int | None
    hostname: str
    task_id: str
    attempts: int
    agent_address: str = field(repr=False)
    sandbox: str = field(repr=False)

    def _bind(self, config: Config) -> None:
        """Sets the configuration for `output`. It is no field, so that a stored result has no credential."""
        object.__setattr__(self, "_config", config)

    def __getstate__(self) -> Json:
        return asdict(self)

    def output(self, stream: Literal["stdout", "stderr"] = "stdout") -> bytes:
        """Reads the task's output from its agent, also after the pool has ended.

        Raises `MesarchError` if the agent cannot be reached or has deleted the sandbox. An unpickled result uses `Config.find()`.
        """
        if stream not in ("stdout", "stderr"):
            raise ValueError(f"stream must be 'stdout' or 'stderr', but is {stream!r}")

        config: Config = getattr(self, "_config", None) or Config.find()
        return read_output(config.reloaded(), self.agent_address, f"{self.sandbox}/{stream}")

    @property
    def ok(self) -> bool:
        """True if the program has exited with status 0."""
        return self.state == "finished"
