"""The decisions of a pool, in virtual time."""

import json
from pathlib import Path

import pytest

from mesarch import Prefer, Task
from mesarch._core import AGENTS_VALID_SECONDS, LOOKAHEAD_MAX, PASSES_MAX, REPEAT_SECONDS, PoolCore
from mesarch._task import Size

# Updates of a real cluster, without their ids and times. The tests of the Rust pool read the same file.
RECORDED_ENDS = json.loads(Path(__file__).with_name("recorded_ends.json").read_text())


def scalar(name, value, **fields):
    return {"name": name, "scalar": {"value": value}, **fields}


class Driver:
    def __init__(self, *tasks, **options):
        self.core = PoolCore({"id": {"value": "F1"}, "roles": ["lab"], "capabilities": []}, "t", **options)
        self.now = 0
        for number, task in enumerate(tasks):
            self.core.submit(number, task, self.now)

    def calls(self, after=0):
        self.now += after
        return self.core.calls(self.now)

    def event(self, kind, **fields):
        self.core.handle({"type": kind, kind.lower(): fields}, self.now)

    def offer(self, host="a", cpus=1, extra=()):
        resources = [scalar("cpus", cpus), scalar("mem", 1024), *extra]
        self.event("OFFERS", offers=[{"id": {"value": host}, "agent_id": {"value": host}, "hostname": host, "resources": resources}])

    def launches(self):
        """Lets a second pass, and returns the launched tasks by their ids."""
        accepts = [fields for kind, fields in self.calls(after=1) if kind == "ACCEPT"]
        return {task["task_id"]["value"]: task for accept in accepts for task in accept["operations"][0]["launch"]["task_infos"]}

    def launch(self, **offer):
        self.offer(**offer)
        return list(self.launches())

    def update(self, task_id, state, reason=""):
        status = {"task_id": {"value": task_id}, "state": f"TASK_{state}", "reason": f"REASON_{reason}"}
        self.event("UPDATE", status=status)


def test_the_oldest_tasks_that_fit_share_an_offer():
    driver = Driver(*[Task("x", cpus=cpus) for cpus in [0.1, 0.1, 0.2, 0.1, 0.1]])
    assert driver.launch(cpus=0.3) == ["t-0-1", "t-1-1", "t-3-1"]


def test_a_task_combines_reservations_and_gets_ports_of_its_own():
    driver = Driver(*[Task(["x", "y"], cpus=1.5, ports=1, image="i")] * 3, needs_own_network=True)
    driver.offer(extra=[scalar("cpus", 9, reservations=["r"]), {"name": "ports", "ranges": {"range": [{"begin": 7, "end": 8}]}}])

    first, second = driver.launches().values()
    assert first["resources"][:2] == [scalar("cpus", 1), scalar("cpus", 0.5, reservations=["r"])]
    assert second["container"]["docker"]["port_mappings"] == [{"host_port": 8, "container_port": 8}]
    assert second["command"]["arguments"] == ["y"]


@pytest.mark.parametrize("event", ["RESCIND", "SUBSCRIBED"])
def test_a_withdrawn_offer_is_not_used(event):
    driver = Driver(Task("x"))
    driver.offer()
    driver.event(event, offer_id={"value": "a"})
    assert not driver.launches()


@pytest.mark.parametrize("retries", [0, 1])
@pytest.mark.parametrize("case", RECORDED_ENDS, ids=lambda case: case["task"])
def test_the_cause_of_an_end_decides_whether_a_task_runs_again(case, retries):
    driver = Driver(Task("x", retries=retries))
    free_repetitions = case["end"] in ("no_start", "preemption")
    expected_attempts = 3 if free_repetitions else {"program": 1, "machine": 1 + retries}[case["end"]]

    for attempt in range(1, expected_attempts + 1):
        assert not driver.core.take_ends()
        assert driver.launch(cpus=2) == [f"t-0-{attempt}"]
        # An update can arrive twice.
        for update in [*case["updates"], case["updates"][-1]]:
            driver.event("UPDATE", status=update | {"task_id": {"value": f"t-0-{attempt}"}})

    ends = [(end.message, end.exit_code) for end in driver.core.take_ends().values()]
    assert ends == ([] if free_repetitions else [(case["updates"][-1]["message"], case["exit_code"])])
    assert bool(driver.launch()) == free_repetitions


def test_a_given_up_attempt_is_killed_when_it_returns():
    driver = Driver(Task("x", retries=1))
    driver.launch()
    driver.update("t-0-1", "UNREACHABLE")
    driver.launch()

    driver.update("t-0-1", "RUNNING")
    assert driver.calls() == [("KILL", {"task_id": {"value": "t-0-1"}})]
    driver.update("t-0-1", "KILLED")
    assert not driver.core.take_ends()


def test_a_cancelled_task_is_killed_until_it_ends_and_never_runs_again():
    driver = Driver(Task("x"), Task("x"))
    driver.launch()
    driver.core.cancel(0, driver.now)
    driver.core.cancel(1, driver.now)
    assert "KILL" in dict(driver.calls())
    assert not driver.calls()
    assert "KILL" in dict(driver.calls(after=REPEAT_SECONDS))

    driver.update("t-0-1", "GONE", "CONTAINER_PREEMPTED")
    assert not driver.calls(after=REPEAT_SECONDS)
    assert set(driver.core.take_ends()) == {0, 1}


def test_tasks_are_reconciled_after_a_subscription_until_they_are_answered():
    driver = Driver(Task("x"))
    driver.launch()
    driver.event("SUBSCRIBED")

    question = ("RECONCILE", {"tasks": [{"task_id": {"value": "t-0-1"}, "agent_id": {"value": "a"}}]})
    assert driver.calls() == [question, ("RECONCILE", {"tasks": []})]
    assert driver.calls(after=REPEAT_SECONDS) == [question]
    driver.update("t-0-1", "RUNNING")
    assert not driver.calls(after=REPEAT_SECONDS)


def test_offers_are_requested_only_for_waiting_tasks_and_in_the_size_of_the_oldest():
    driver = Driver()
    assert driver.calls() == [("SUPPRESS", {})]

    driver.core.submit(0, Task("x", cpus=4), driver.now)
    driver.core.submit(1, Task("x"), driver.now)
    calls = dict(driver.calls())
    sizes = calls["UPDATE_FRAMEWORK"]["framework_info"]["offer_filters"]["lab"]["min_allocatable_resources"]["quantities"]
    assert sizes == [{"quantities": {"cpus": {"value": 4}, "mem": {"value": 128}}}]
    assert "REVIVE" in calls
    assert not driver.calls()

    driver.event("SUBSCRIBED")
    assert dict(driver.calls())["UPDATE_FRAMEWORK"] == calls["UPDATE_FRAMEWORK"]


@pytest.mark.parametrize(("gpus", "waited", "expected"), [(1, 0, True), (0, 0, False), (0, 2, True)])
def test_plain_tasks_ask_for_agents_with_gpus_last(gpus, waited, expected):
    info = dict(Driver(Task("x", gpus=gpus)).calls(after=waited))["UPDATE_FRAMEWORK"]["framework_info"]
    assert ({"type": "GPU_RESOURCES"} in info["capabilities"]) == expected


def near(host):
    return Task("x", prefer=Prefer([host], wait=2))


def test_the_wait_for_a_preferred_host_begins_with_the_first_refusal():
    driver = Driver(near("b"))
    driver.now = 100
    assert [driver.launch(host="a") for _ in range(3)] == [[], [], ["t-0-1"]]


def test_a_local_launch_restarts_the_wait_only_of_tasks_that_prefer_its_host():
    driver = Driver(near("b"), near("b"), near("dead"))
    launches = [driver.launch(host=host, cpus=cpus) for host, cpus in [("a", 9), ("b", 1), ("a", 9), ("a", 9), ("a", 9)]]
    assert launches == [[], ["t-0-1"], ["t-2-1"], [], ["t-1-1"]]


def test_while_other_tasks_start_locally_a_task_takes_only_room_that_has_returned():
    driver = Driver(Task("x", prefer=Prefer(["dead"], wait=5)), near("b"))
    driver.launch(host="a")
    driver.now += 10
    assert [driver.launch(host=host) for host in "baca"] == [["t-1-1"], [], [], ["t-0-1"]]


def test_a_local_task_goes_before_many_older_ones_whose_wait_is_over():
    driver = Driver(*[near("dead")] * LOOKAHEAD_MAX, near("b"))
    driver.launch(host="a")
    driver.now += 10
    assert driver.launch(host="b") == [f"t-{LOOKAHEAD_MAX}-1"]


def test_tasks_without_a_preference_do_not_pass_older_ones_whose_wait_is_over():
    driver = Driver(near("dead"), near("dead"), *[Task("x")] * 9)
    assert [driver.launch() for _ in range(4)] == [["t-2-1"], ["t-3-1"], ["t-0-1"], ["t-1-1"]]


def test_local_tasks_do_not_starve_a_task_whose_host_is_dead():
    driver = Driver(near("dead"), *[near("b")] * (2 * PASSES_MAX))
    launches = [driver.launch(host="b") for _ in range(2 * PASSES_MAX)]
    assert launches.index(["t-0-1"]) == PASSES_MAX + 2


@pytest.mark.parametrize("fields", [{"cpus": 0}, {"mem": float("nan")}, {"retries": -1}])
def test_an_invalid_task_names_its_field(fields):
    with pytest.raises(ValueError, match=f"{next(iter(fields))} must be at least"):
        Task("x", **fields)


def test_a_task_that_stays_at_the_front_of_the_queue_causes_one_warning():
    core = Driver(Task("x", name="huge", cpus=99), Task("x")).core
    warnings = [core.take_wait_warning(now) for now in [100, 129, 130, 200]]
    assert [bool(warning) for warning in warnings] == [False, False, True, False]
    assert "huge (cpus 99," in warnings[2]
    assert "`mesarch describe framework F1`" in warnings[2]


def test_the_time_without_a_leader_is_no_wait_for_room():
    driver = Driver(Task("x"))
    driver.core.take_wait_warning(0)
    driver.event("SUBSCRIBED")
    assert [bool(driver.core.take_wait_warning(now)) for now in [100, 129, 130]] == [False, False, True]


def requested_cpus(driver):
    filters = dict(driver.calls())["UPDATE_FRAMEWORK"]["framework_info"]["offer_filters"]
    return filters["lab"]["min_allocatable_resources"]["quantities"][0]["quantities"]["cpus"]["value"]


def test_only_tasks_that_fit_no_agent_are_passed_and_only_until_such_an_agent_joins():
    driver = Driver(*[Task("x", name="huge", cpus=8, mem=2000)] * 2, Task("x", cpus=4), Task("x"))
    core = driver.core
    assert [core.needs_agents(now) for now in [0, 2]] == [False, True]

    core.set_agents({Size(8, 1000, 0), Size(4, 2000, 0)}, 2)
    assert requested_cpus(driver) == 4
    (warning,) = core.take_size_warnings()
    assert "huge (cpus 8, mem 2000 MB, gpus 0, ports 0) fits no agent" in warning
    assert not core.take_size_warnings()

    core.submit(4, Task("x", name="late", gpus=1), 3)
    assert "late" in core.take_size_warnings()[0]

    later = 2 + AGENTS_VALID_SECONDS
    assert [core.needs_agents(now) for now in [later - 1, later]] == [False, True]
    core.set_agents({Size(8, 2000, 0)}, later)
    assert requested_cpus(driver) == 8


@pytest.mark.parametrize(
    ("fields", "word"),
    [
        ({"name": 5}, "name"),
        ({"image": ""}, "image"),
        ({"prefer": ["a"]}, "prefer"),
        ({"ports": 1.0}, "ports"),
        ({"mem": "1G"}, "mem"),
        ({"cpus": True}, "cpus"),
        ({"gpus": True}, "gpus"),
        ({"mem": 1e18}, "mem"),
        ({"gpus": 10**18}, "gpus"),
        ({"command": {"a", "b"}}, "command"),
        ({"command": ["sleep", 1]}, "command"),
        ({"env": ["A"]}, "env"),
        ({"secret_env": {"A": 1}}, "secret_env"),
        ({"env": {"FILE": "\udcff"}}, "UTF-8"),
        ({"env": {"A": "x" * 2**20}}, "limit"),
    ],
)
def test_a_malformed_task_never_reaches_the_pool(fields, word):
    with pytest.raises((TypeError, ValueError), match=word):
        Task(**{"command": "x", **fields})


@pytest.mark.parametrize(
    ("hosts", "wait", "word"), [("a", 1, "hosts"), (iter("a"), 1, "hosts"), ([["a"]], 1, "hosts"), (["a"], float("nan"), "wait")]
)
def test_a_malformed_preference_never_reaches_the_pool(hosts, wait, word):
    with pytest.raises((TypeError, ValueError), match=word):
        Prefer(hosts, wait)


def test_large_tasks_are_spread_over_several_calls():
    driver = Driver(*[Task("x" * 600_000, cpus=0.1)] * 3)
    assert [len(driver.launch()), len(driver.launch())] == [2, 1]
