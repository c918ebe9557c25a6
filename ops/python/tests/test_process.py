"""A pool and the life of its process."""

import subprocess
import sys
import tomllib

from dev_cluster import WAIT_SECONDS, wait_until

IMPORTS = "import os, sys, threading, time\nfrom mesarch import MesarchError, Pool, Task\n"


def python(text):
    # Newer versions warn of each fork in a process with threads.
    return [sys.executable, "-W", "ignore::DeprecationWarning", "-c", IMPORTS + text]


def run_program(text):
    ended = subprocess.run(python(text), capture_output=True, text=True, timeout=2 * WAIT_SECONDS)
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


def test_a_forked_child_gets_errors_and_leaves_the_pool_of_its_parent_alone(cluster):
    output = run_program("""
with Pool("parent") as pool:
    endless = pool.submit(Task("sleep 600"))
    if os.fork() == 0:
        for use in [lambda: pool.submit(Task("true")), lambda: endless.result(60)]:
            try:
                use()
            except MesarchError as error:
                print(str(error).split("; ")[1])
        with Pool("child") as own:
            print(own.submit(Task("true")).result().state)
        sys.exit()

    os.wait()
    print(pool.submit(Task("true")).result().state, endless.cancel())
""")
    assert output == "a forked child must create its own pool\n" * 2 + "finished\nfinished True\n"


def test_the_end_of_a_child_of_multiprocessing_waits_for_its_tasks(cluster):
    file = cluster.new_file()
    run_program(f"""
import multiprocessing
multiprocessing.get_context("fork").Process(target=lambda: Pool("child").submit(Task("echo ran >{file}"))).start()
""")
    assert file.read_text() == "ran\n"


def test_a_forked_child_does_not_hide_the_death_of_its_parent(cluster):
    program = """
pool = Pool("orphaned", failover_timeout=1)
if os.fork() == 0:
    sys.stdin.read()
os._exit(0)
"""
    # The child lives until the end of the block closes its input.
    with subprocess.Popen(python(program), stdin=subprocess.PIPE) as parent:
        assert parent.wait(WAIT_SECONDS) == 0
        wait_until(lambda: "orphaned" not in [framework["name"] for framework in cluster.get("frameworks")])
