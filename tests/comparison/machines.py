"""Machines made of namespaces, on one bridge. Each has its own network, processes, host name, /run and control groups."""

import os
import shlex
import signal
import subprocess
import time
from pathlib import Path

WORK = Path(os.environ.get("WORK", "."))
LAB = Path(__file__).resolve().parents[1] / "lab/lab.sh"
# The address of the harness, the observer and the registry.
HUB = "10.0.0.1"
REGISTRY = f"{HUB}:5000"
DEADLINE_SECONDS = 120


class Failure(Exception):
    """A command has failed, or a deadline has passed."""


def run(*command, timeout=60):
    """Returns the output of a command."""
    words = [str(word) for word in command]
    try:
        result = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=timeout)
    except subprocess.TimeoutExpired:
        raise Failure(f"`{shlex.join(words)}` took more than {timeout} s") from None
    if result.returncode != 0:
        raise Failure(f"`{shlex.join(words)}` failed: {(result.stderr or result.stdout).strip()}")
    return result.stdout.strip()


def wait_until(goal, condition, pause=0.3):
    """Returns the first true result of the condition. A failure of the condition counts as false."""
    deadline = time.monotonic() + DEADLINE_SECONDS
    reason = ""
    while time.monotonic() < deadline:
        try:
            if result := condition():
                return result
        except (Failure, OSError) as error:
            reason = f" ({error})"
        time.sleep(pause)
    raise Failure(f"waited {DEADLINE_SECONDS} s for {goal}{reason}")


def lab(*call):
    """Returns the command that calls a function of tests/lab."""
    return ["bash", "-c", 'source "$0"; "$@"', LAB, *call]


def create_control_groups(name):
    """Returns a new group in each hierarchy. run.sh removes them."""
    own_groups = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    groups = []
    for line in Path("/proc/self/mounts").read_text().splitlines():
        _, mount, kind, flags, *_ = line.split()
        if kind == "cgroup":
            own = next(path for _, controllers, path in own_groups if controllers.split(",")[0] in flags.split(","))
            parent = Path(mount + own)
        elif kind == "cgroup2":
            # In version 2, a group with processes cannot pass controllers on.
            parent = Path(mount)
        else:
            continue
        for child in (WORK.name, name):
            group = parent / child
            group.mkdir(exist_ok=True)
            if kind == "cgroup2":
                for controller in (parent / "cgroup.controllers").read_text().split():
                    (parent / "cgroup.subtree_control").write_text(f"+{controller}")
            elif "cpuset" in flags.split(","):
                for setting in ("cpuset.cpus", "cpuset.mems"):
                    (group / setting).write_text((parent / setting).read_text())
            parent = group
        groups.append(group)
    return groups


class Machine:
    def __init__(self, name, number, folder, logs):
        self.name = name
        self.address = f"10.0.0.{number}"
        self.disk = folder / name
        self.disk.mkdir(parents=True)
        logs.mkdir(parents=True, exist_ok=True)
        self.log = logs / f"{name}.log"
        # The lab writes the output of the servers `docker` and `data` to these files.
        for server in ("docker", "data"):
            (self.disk / f"{server}.log").symlink_to(self.log)
        self.docker_command = ["docker", f"--host=unix://{self.disk}/docker.sock"]
        self.process = None

    def docker(self, *arguments):
        return run(*self.docker_command, *arguments)

    def boot(self, *program, docker):
        """Starts the machine with a program or a function of the lab. With `docker`, a Docker Engine starts first."""
        self.program = program
        self.has_docker = docker
        self.power_on()

    def power_on(self):
        run(*lab("add_machine", self.name, "lan", f"{self.address}/24"))
        run("ip", "-n", self.name, "route", "add", "default", "via", HUB)

        # Nomad and Swarm need more than a machine of the lab has: a host name, and a root of the control groups.
        groups = create_control_groups(f"{self.name}-{time.monotonic_ns()}")
        enter_groups = "".join(f"echo 0 >{shlex.quote(str(group))}/cgroup.procs; " for group in groups)
        command = [
            *lab("exec_machine", self.name, "exec"),
            *("sh", "-ec", enter_groups + 'exec unshare --uts --ipc --cgroup bash "$@"', "sh"),
            *(Path(__file__).with_name("boot.sh"), *self.program),
        ]
        variables = {**os.environ, "NAME": self.name, "HAS_DOCKER": str(self.has_docker).lower()}
        with self.log.open("a") as log:
            self.process = subprocess.Popen(command, cwd=self.disk, env=variables, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def unplug(self):
        """Removes the machine from the network. Its peers get no reset, and notice only silence."""
        run("ip", "link", "set", f"lan-{self.name}", "down")

    def power_off(self):
        if self.process is None:
            return
        self.unplug()
        # `unshare` ends after the first process of the machine, and that one after all others.
        pid = self.process.pid
        if self.process.poll() is None:
            for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split() or [pid]:
                os.kill(int(child), signal.SIGKILL)
        self.process.wait(DEADLINE_SECONDS)
        self.process = None
        run("ip", "link", "delete", f"lan-{self.name}")
        run("ip", "netns", "delete", self.name)
