"""A pool and the life of its process."""

import subprocess
import sys
import tomllib

from dev_cluster import WAIT_SECONDS

IMPORTS = "import os, sys, threading, time\nfrom mesarch import MesarchError, Pool, Task\n"


def run_program(text):
    ended = subprocess.run([sys.executable, "-c", IMPORTS + text], capture_output=True, text=True, timeout=2 * WAIT_SECONDS)
    assert (ended.returncode, ended.stderr) == (0, "")
    return ended.stdout


def test_the_end_of_a_program_waits_for_its_tasks_and_removes_the_framework(cluster, monkeypatch):
    # A host name needs lookups while Python exits.
    master = tomllib.loads((cluster.folder / "ann.toml").read_text())["master"]
    monkeypatch.setenv("MESARCH_MASTER", master.replace("127.0.0.1", "localhost"))
    file = cluster.new_file()

    run_program(f"""
pool = Pool("without-with")
pool.submit(Task("echo first >>{file}")).add_done_callback(lambda _: pool.submit(Task("echo second >>{file}")))
""")
    assert file.read_text() == "first\nsecond\n"
    assert "without-with" not in [framework["name"] for framework in cluster.get("frameworks")]


def test_the_end_of_a_program_does_not_wait_for_the_tasks_of_daemon_threads(cluster):
    output = run_program("""
import atexit
atexit.register(lambda: (print(futures[0].done()), pool.close()))
pool = Pool("daemon")
futures = []
thread = threading.Thread(target=lambda: futures.append(pool.submit(Task("sleep 600"))), daemon=True)
thread.start()
thread.join()
""")
    assert output == "False\n"
