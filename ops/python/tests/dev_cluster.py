"""Runs `mesarch dev` for a test."""

import json
import os
import re
import shutil
import subprocess
import tempfile
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from signal import SIGKILL, SIGSTOP
from unittest.mock import patch

from mesarch import Config

WAIT_SECONDS = 60


def wait_until(condition):
    deadline = time.monotonic() + WAIT_SECONDS
    while not (value := condition()):
        assert time.monotonic() < deadline, "the condition has not become true"
        time.sleep(0.05)
    return value


def is_stopped(pid):
    # A thread can end while the list is read.
    with suppress(FileNotFoundError, ProcessLookupError):
        return all("State:\tT" in (thread / "status").read_text() for thread in Path(f"/proc/{pid}/task").iterdir())
    return False


class DevCluster:
    def __init__(self, *flags, agent_resources=None):
        self.folder = Path(tempfile.mkdtemp())
        # The tasks of teams run as other Unix users.
        self.folder.chmod(0o1777)
        self._env = {"PATH": os.environ["PATH"], "XDG_RUNTIME_DIR": str(self.folder)}
        # Tests read the output of ended tasks, also on a machine with little free disk space.
        self._env["MESARCH_AGENT_GC_DISK_HEADROOM"] = "0"
        if agent_resources:
            self._env["MESARCH_AGENT_RESOURCES"] = agent_resources
        self._process = subprocess.Popen(["mesarch", "dev", *flags], env=self._env, stdout=subprocess.PIPE)
        self.ready = json.loads(self._process.stdout.readline())

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._process.terminate()
        self._process.communicate(timeout=WAIT_SECONDS)
        shutil.rmtree(self.folder)

    def run(self, *arguments):
        """Runs a command as the administrator, and returns its output."""
        return subprocess.check_output(["mesarch", *arguments], env=self._env, text=True, timeout=WAIT_SECONDS)

    def get(self, kind):
        return json.loads(self.run("get", kind, "-o", "json"))

    def add_member(self, user, team, *permissions):
        self.run("team", "add", team, *permissions)
        (self.folder / f"{user}.toml").write_text(self.run("user", "add", user, "--team", team, "--config"))

    def config(self, user=None, master=None):
        """Returns the configuration of a member, or else that which the package finds for `mesarch dev`."""
        with patch.dict(os.environ, self._env, MESARCH_CONFIG=str(self.folder / f"{user}.toml") if user else ""):
            return Config.find(master)

    def signal(self, address, number):
        pid = self.ready["pids"][address]
        os.kill(pid, number)
        # One thread receives the signal. The others still answer requests until that thread gets a CPU.
        if number == SIGSTOP:
            wait_until(lambda: is_stopped(pid))

    @contextmanager
    def rebooted_agent(self, task_pid):
        """Kills the only agent, and then a task and its executor. Runs the agent again as if its machine had booted."""
        (address,) = self.ready["agents"]
        process = Path("/proc", str(self.ready["pids"][address]))
        words = [word for word in (process / "cmdline").read_text().split("\0")[:-1] if not word.startswith("--exit-with-parent")]
        executor_pid = int(re.search(r"PPid:\s*(\d+)", Path(f"/proc/{task_pid}/status").read_text())[1])

        self.signal(address, SIGKILL)
        wait_until(lambda: not process.exists())
        for pid in [executor_pid, task_pid]:
            with suppress(ProcessLookupError):
                os.kill(pid, SIGKILL)
        Path(self.ready["dir"], "agent-1/meta/boot_id").write_text("an earlier boot")

        with subprocess.Popen(words, env=self._env) as agent:
            try:
                yield
            finally:
                agent.terminate()

    def new_file(self):
        """Returns an empty file that all tasks can write."""
        path = Path(tempfile.mkdtemp(dir=self.folder), "file")
        path.parent.chmod(0o755)
        path.touch()
        path.chmod(0o666)
        return path

    def agent_cpus(self):
        return self.get("agents")[0]["resources"]["cpus"]
