"""A scheduler on Apache's C++ driver: scheduler.py MASTER FAILOVERS USER ROLE PRINCIPAL SECRET

It keeps one task running through FAILOVERS changes of the leader. Then it reconciles the task, kills it, and removes its framework.
"""

import sys

from mesos.interface import Scheduler, mesos_pb2
from mesos.scheduler import MesosSchedulerDriver


def say(*words):
    print(" ".join(map(str, words)))
    sys.stdout.flush()


class OneTask(Scheduler):
    def __init__(self, failovers):
        self.failovers = failovers
        self.framework = None
        self.task = None
        self.is_running = False
        self.new_leader = None

    def registered(self, driver, framework, master):
        if self.framework is None:
            self.framework = framework.value
            say("REGISTERED")
        elif self.framework == framework.value:
            self.new_leader = master.port
        else:
            say("ANOTHER FRAMEWORK")

    def reregistered(self, driver, master):
        self.new_leader = master.port

    def disconnected(self, driver):
        say("DISCONNECTED")

    def error(self, driver, message):
        say("ERROR", message)

    def resourceOffers(self, driver, offers):
        if self.task is None:
            self.launch(driver, offers[0])
        elif self.new_leader is not None:
            say("OFFER FROM", self.new_leader)
            self.new_leader = None
            self.failovers -= 1
            self.end_if_done(driver)

    def launch(self, driver, offer):
        self.task = mesos_pb2.TaskInfo(name="sleep", slave_id=offer.slave_id)
        self.task.task_id.value = "sleep"
        self.task.command.value = "sleep 600"
        for name, amount in [("cpus", 0.1), ("mem", 32)]:
            self.task.resources.add(name=name, type=mesos_pb2.Value.SCALAR).scalar.value = amount
        driver.launchTasks(offer.id, [self.task], mesos_pb2.Filters(refuse_seconds=0))

    def end_if_done(self, driver):
        if self.failovers == 0:
            driver.reconcileTasks([])

    def statusUpdate(self, driver, status):
        if status.state == mesos_pb2.TASK_STARTING:
            return
        if status.state == mesos_pb2.TASK_KILLED:
            say("KILLED")
            driver.stop()
        elif status.state != mesos_pb2.TASK_RUNNING:
            say("UNEXPECTED", status.state, status.message)
        elif status.reason == mesos_pb2.TaskStatus.REASON_RECONCILIATION:
            say("RECONCILED")
            driver.killTask(self.task.task_id)
        # An update is repeated if its acknowledgement was lost with the leader.
        elif not self.is_running:
            self.is_running = True
            say("RUNNING")
            self.end_if_done(driver)


def main(master, failovers, user, role, principal, secret):
    framework = mesos_pb2.FrameworkInfo(name="native", user=user, role=role, principal=principal, failover_timeout=600)
    credential = mesos_pb2.Credential(principal=principal, secret=secret)
    driver = MesosSchedulerDriver(OneTask(int(failovers)), framework, master, True, credential)
    if driver.run() != mesos_pb2.DRIVER_STOPPED:
        sys.exit(1)
    say("DONE")


main(*sys.argv[1:])
