"""Pools and sessions while masters and agents fail."""

import asyncio
import time
from pathlib import Path
from signal import SIGCONT, SIGKILL, SIGSTOP
from subprocess import CalledProcessError

import pytest
from dev_cluster import DevCluster, wait_until

from mesarch import DisconnectedError, Pool, Session, Task


@pytest.fixture(autouse=True)
def no_silence_timeout(monkeypatch):
    """Leaves a session only one way to get away from a frozen leader: it must find the successor."""
    monkeypatch.setattr("mesarch._session.SILENCE_MAX_SECONDS", 3600)


@pytest.mark.parametrize(("tasks", "kills"), [(16, 1), pytest.param(300, 3, marks=[pytest.mark.long, pytest.mark.timeout(900)])])
def test_each_task_runs_once_across_a_frozen_leader_and_killed_ones(tasks, kills):
    with DevCluster("--secure", f"--masters={2 * kills + 1}") as cluster:
        file = cluster.new_file()
        follower = next(master for master in cluster.ready["masters"] if master != cluster.ready["leader"])
        faults = [SIGSTOP] + [SIGKILL] * kills
        futures = []
        with Pool("once", config=cluster.config(master=follower)) as pool:
            for fault in faults:
                first = len(futures)
                for index in range(first, first + tasks // len(faults)):
                    futures.append(pool.submit(Task(f"echo {index} >>{file}; sleep 0.1", cpus=0.5)))
                futures[first].result()
                replace_leader(cluster, pool, fault)

        assert [future.result().state for future in futures] == ["finished"] * tasks
        assert sorted(map(int, file.read_text().split())) == list(range(tasks))


def replace_leader(cluster, pool, fault):
    leader = pool.leader
    cluster.signal(leader, fault)
    try:
        wait_until(lambda: pool.leader != leader)
    finally:
        if fault == SIGSTOP:
            cluster.signal(leader, SIGCONT)


@pytest.mark.long
def test_a_pool_leaves_a_frozen_leader_within_5_seconds():
    with DevCluster("--secure") as cluster, Pool("frozen", config=cluster.config()) as pool:
        leader = pool.leader
        cluster.signal(leader, SIGSTOP)
        frozen_at = time.monotonic()
        try:
            # The calls for this task hang at the frozen leader.
            future = pool.submit(Task("true"))
            wait_until(lambda: pool.leader != leader)
            assert time.monotonic() - frozen_at < 5
        finally:
            cluster.signal(leader, SIGKILL)
        assert future.result().ok


def test_a_session_leaves_a_frozen_leader_and_stays_suppressed():
    async def run(cluster):
        async with Session("idle", config=cluster.config()) as session:
            events = session.events()
            await anext(events)
            leader = session.leader
            cluster.signal(leader, SIGSTOP)
            with pytest.raises(DisconnectedError):
                await session.call("SUPPRESS")
            while (await anext(events))["type"] != "SUBSCRIBED":
                pass
            cluster.signal(leader, SIGKILL)

            # The session must keep running, because a busy machine can cause another election.
            await asyncio.to_thread(wait_until, lambda: is_suppressed(cluster, "idle"))

    with DevCluster() as cluster:
        asyncio.run(run(cluster))


def is_suppressed(cluster, framework):
    try:
        return "suppress" in cluster.run("describe", "framework", framework)
    except CalledProcessError:
        return False


@pytest.mark.parametrize("is_delivered", [False, True])
def test_a_launch_with_an_unknown_outcome_runs_once(cluster, monkeypatch, is_delivered):
    post = Session._post

    async def lose_first_accept(session, subscription, kind, fields):
        if kind != "ACCEPT" or is_delivered:
            await post(session, subscription, kind, fields)
        if kind == "ACCEPT":
            monkeypatch.setattr(Session, "_post", post)
            raise DisconnectedError

    monkeypatch.setattr(Session, "_post", lose_first_accept)
    file = cluster.new_file()
    with Pool("unknown") as pool:
        result = pool.submit(Task(f"echo run >>{file}")).result()
    assert (result.state, file.read_text()) == ("finished", "run\n")
    # An offer that is rescinded during a launch adds an attempt.
    assert is_delivered or result.attempts >= 2


@pytest.mark.long
def test_a_lost_task_runs_again_and_its_predecessor_is_killed_when_it_returns():
    with DevCluster("--masters=1", "--agents=2") as cluster, Pool("lost", config=cluster.config()) as pool:
        file = cluster.new_file()
        future = pool.submit(Task(f"if [ ! -s {file} ]; then echo $$ >{file}; exec sleep 600; fi", retries=1))
        process = Path("/proc", wait_until(file.read_text).strip())
        agent = cluster.ready["agents"][0 if cluster.get("tasks")[0]["hostname"] == "agent-1.localhost" else 1]

        cluster.signal(agent, SIGSTOP)
        assert future.result().ok
        assert process.exists()
        cluster.signal(agent, SIGCONT)
        wait_until(lambda: not process.exists())


def test_a_pool_without_masters_names_them_and_not_a_lack_of_room(monkeypatch, caplog):
    monkeypatch.setattr("mesarch._core.WARN_AFTER_SECONDS", 0)
    monkeypatch.setattr("mesarch._session.OUTAGE_WARNING_SECONDS", 3)
    with DevCluster("--masters=1") as cluster:
        pool = Pool("alone", config=cluster.config())
        monkeypatch.setattr(pool._session, "_timeout", 0.1)
        try:
            cluster.signal(pool.leader, SIGKILL)
            wait_until(lambda: not Path("/proc", str(cluster.ready["pids"][pool.leader])).exists())
            pool.submit(Task("true"))
            wait_until(lambda: "cannot subscribe at a leading master" in caplog.text)
        finally:
            pool.close()

    assert f"{pool.leader}: " in caplog.text
    assert "no room" not in caplog.text


def test_a_task_with_a_retry_runs_again_after_a_reboot():
    with DevCluster("--masters=1") as cluster, Pool("reboot", config=cluster.config()) as pool:
        file = cluster.new_file()
        future = pool.submit(Task(f"if [ ! -s {file} ]; then echo $$ >{file}; exec sleep 600; fi", retries=1))
        with cluster.rebooted_agent(int(wait_until(file.read_text))):
            assert future.result().ok
