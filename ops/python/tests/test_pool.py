"""A pool of a team's member in a secure cluster."""

import asyncio
import concurrent.futures
import pickle
import re
from contextlib import suppress
from pathlib import Path

import pytest
from dev_cluster import WAIT_SECONDS, DevCluster, wait_until

from mesarch import MesarchError, Pool, Prefer, Session, Task


def start_endless(cluster, pool, **fields):
    """Returns the future of a running task, and its folder in /proc."""
    file = cluster.new_file()
    future = pool.submit(Task(f"echo $$ >{file}; exec sleep 600", **fields))
    return future, Path("/proc", wait_until(file.read_text).strip())


def test_results_have_exit_codes_and_tasks_get_their_variables(cluster):
    with Pool("results", config=cluster.config("bob")) as pool:
        script = "echo $MESOS_ALLOCATION_ROLE $A $B $HOST $((PORT1 - PORT0))"
        finished = pool.submit(Task(script, env={"A": "a"}, secret_env={"B": "b"}, ports=2))
        failed = pool.submit(Task(["sh", "-c", "exit 3"]))

    assert finished.result().ok
    assert cluster.run("logs", finished.result().task_id) == "shop a b 127.0.0.1 1\n"
    assert (failed.result().state, failed.result().exit_code) == ("failed", 3)


def test_a_result_gives_its_output_only_to_its_team(cluster):
    with Pool("output", config=cluster.config("bob")) as pool:
        result = pool.submit(Task("echo rotated >stdout.1; echo out; echo err >&2")).result()
    assert (result.output(), result.output("stderr")) == (b"rotated\nout\n", b"err\n")

    # A stored result has no credential, and the configuration of this test is that of another team.
    with pytest.raises(MesarchError, match="403"):
        pickle.loads(pickle.dumps(result)).output()


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_a_result_gives_its_output_after_the_masters_and_its_agent_have_forgotten_the_task():
    with DevCluster("--secure", "--masters=1") as cluster:
        cluster.add_member("ann", "lab", "--agent-network")
        with Pool("many", config=cluster.config("ann")) as pool:
            first = pool.submit(Task("echo first")).result()
            # Both remember 1,000 tasks.
            for _ in range(1200):
                pool.submit(Task("true", cpus=0.25, mem=32))

        assert first.task_id not in cluster.run("get", "tasks", "--all")
        assert first.output() == b"first\n"


def test_a_member_without_permissions_learns_what_is_missing(cluster):
    config = cluster.config("eve")
    with pytest.raises(MesarchError, match="guests/preemptible"):
        Pool("guest", config=config, preemptible=True)

    with Pool("guest", config=config) as pool:
        result = pool.submit(Task("true")).result()
    assert result.state == "error"
    assert "--agent-network" in result.message
    with pytest.raises(MesarchError, match="the task has not started"):
        result.output()


def test_cancelling_and_closing_kill_tasks(cluster):
    with pytest.raises(KeyboardInterrupt), Pool("kills") as pool:
        first, first_process = start_endless(cluster, pool)
        second, second_process = start_endless(cluster, pool)
        assert first.cancel()
        concurrent.futures.wait([first])
        assert not first_process.exists()
        assert second_process.exists()
        raise KeyboardInterrupt

    assert not cluster.get("frameworks")
    wait_until(lambda: not second_process.exists())
    assert isinstance(second.exception(), MesarchError)
    with pytest.raises(MesarchError, match="closed"):
        pool.submit(Task("true"))


def test_futures_fail_when_the_user_is_removed(cluster):
    cluster.add_member("tim", "interns")
    with Pool("removed", config=cluster.config("tim"), failover_timeout=2) as pool:
        future = pool.submit(Task("true", cpus=10_000))
        cluster.run("user", "remove", "tim")
    assert isinstance(future.exception(), MesarchError)


def test_a_pool_keeps_its_tasks_until_its_file_has_a_new_token(cluster, caplog):
    cluster.add_member("rita", "renewers", "--agent-network")
    with Pool("renewed", config=cluster.config("rita"), failover_timeout=600) as pool:
        future, process = start_endless(cluster, pool)
        token = cluster.run("user", "reset", "rita").strip()
        wait_until(lambda: future.done() or re.search("renew its token within 600 s.*: 401", caplog.text))

        file = cluster.folder / "rita.toml"
        file.write_text(re.sub(r"mesarch\.[\w.-]+", token, file.read_text()))
        assert pool.submit(Task("true")).result(timeout=WAIT_SECONDS).ok
        assert process.exists()
        assert future.cancel()


def test_a_call_that_overtakes_the_removal_of_the_framework_reports_the_removal(cluster, monkeypatch):
    read = Session._read

    async def hide_end_of_stream(session, subscription):
        monkeypatch.setattr(Session, "_read", read)
        with suppress(MesarchError):
            await read(session, subscription)
        await asyncio.Event().wait()

    monkeypatch.setattr(Session, "_read", hide_end_of_stream)
    with Pool("overtaken") as pool:
        cluster.run("teardown", "overtaken", "--yes")
        with pytest.raises(MesarchError, match="removed"):
            pool.submit(Task("true")).result()


def test_tasks_wait_for_their_hosts_but_not_for_ever(cluster):
    hosts = ["agent-1.localhost", *["agent-2.localhost"] * 3]
    cpus = cluster.agent_cpus()
    with Pool("delay") as pool:
        futures = [pool.submit(Task("true", cpus=cpus, prefer=Prefer([host], wait=600))) for host in hosts]
        homeless = pool.submit(Task("true", prefer=Prefer(["nowhere"], wait=0.5)))

    assert [future.result().hostname for future in futures] == hosts
    assert homeless.result().ok


@pytest.mark.long
@pytest.mark.timeout(900)
def test_a_job_that_lasts_ten_times_its_wait_stays_near_its_data():
    # Each host runs its 100 tasks one after another. The third agent has no data, and is offered all the time.
    hosts = ["agent-1.localhost"] * 100 + ["agent-2.localhost"] * 100
    with DevCluster("--masters=1", "--agents=3") as cluster, Pool("near", config=cluster.config()) as pool:
        cpus = cluster.agent_cpus()
        futures = [pool.submit(Task("sleep 1", cpus=cpus, prefer=Prefer([host], wait=10))) for host in hosts]

    local = sum(future.result().hostname == host for future, host in zip(futures, hosts, strict=True))
    print(f"{local} of {len(hosts)} tasks were local")
    assert local >= 0.95 * len(hosts)


def test_later_tasks_pass_one_that_fits_no_agent(cluster, caplog):
    with Pool("passing") as pool:
        huge = pool.submit(Task("true", name="huge", cpus=10**9, mem=10**9, gpus=10**9))
        wait_until(lambda: re.search("the task huge .* fits no agent", caplog.text))
        assert pool.submit(Task("true")).result(timeout=WAIT_SECONDS).ok
        assert huge.cancel()


def test_later_tasks_pass_one_that_exceeds_the_limit_of_its_team(cluster, caplog):
    cluster.add_member("lena", "limited", "--agent-network", "--limit=cpus:0.5")
    with Pool("limited", config=cluster.config("lena")) as pool:
        large = pool.submit(Task("true", name="large", cpus=1))
        try:
            wait_until(lambda: re.search("the task large .* exceeds the limit", caplog.text))
            assert pool.submit(Task("true", cpus=0.1)).result(timeout=WAIT_SECONDS).ok
        finally:
            large.cancel()


def test_a_preempted_task_runs_again_without_retries(cluster):
    whole_agent = {"cpus": cluster.agent_cpus(), "prefer": Prefer(["agent-1.localhost"], wait=600)}
    file = cluster.new_file()
    with Pool("borrower", preemptible=True) as borrower, Pool("owner", config=cluster.config("bob")) as owner:
        future = borrower.submit(Task(f"if [ ! -s {file} ]; then echo >{file}; sleep 600; fi", **whole_agent))
        wait_until(file.read_text)
        assert owner.submit(Task("true", **whole_agent)).result().ok
    assert future.result().ok


def test_the_block_waits_for_tasks_that_callbacks_submit(cluster):
    successors = []
    with Pool("chain") as pool:
        pool.submit(Task("true")).add_done_callback(lambda _: successors.append(pool.submit(Task("true"))))
    assert successors[0].result().ok


def test_callbacks_can_close_the_pool(cluster, caplog):
    with Pool("fail-fast") as pool:
        pool.submit(Task("sleep 600"))
        pool.submit(Task("false")).add_done_callback(lambda _: pool.close())
    assert "exception calling callback" not in caplog.text
