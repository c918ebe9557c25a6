"""Runs Apache's C++ driver for MesosSchedulerDriver.java: bridge.py MASTER FRAMEWORK_INFO CREDENTIAL

Each line of standard input is a call, and each line of standard output a callback. A line has a name and arguments, separated by
spaces. An argument is a list of messages in Base64, separated by commas.
"""

import base64
import sys

from mesos.interface import Scheduler
from mesos.interface import mesos_pb2 as pb
from mesos.scheduler import MesosSchedulerDriver


def many(kind):
    return lambda text: [kind.FromString(base64.b64decode(item)) for item in text.split(",") if item]


def one(kind):
    return lambda text: kind.FromString(base64.b64decode(text))


CALLS = {
    "launchTasks": [many(pb.OfferID), many(pb.TaskInfo), one(pb.Filters)],
    "declineOffer": [one(pb.OfferID), one(pb.Filters)],
    "killTask": [one(pb.TaskID)],
    "reconcileTasks": [many(pb.TaskStatus)],
    "reviveOffers": [],
    "suppressOffers": [],
    "stop": [lambda text: text == "true"],
    "abort": [],
}


def report(name, *arguments):
    def encode(item):
        return base64.b64encode(item if isinstance(item, str) else item.SerializeToString())

    print(" ".join([name] + [",".join(map(encode, items)) for items in arguments]))
    sys.stdout.flush()


class Forwarder(Scheduler):
    def registered(self, driver, framework, master):
        report("registered", [framework], [master])

    def reregistered(self, driver, master):
        report("reregistered", [master])

    def disconnected(self, driver):
        report("disconnected")

    def resourceOffers(self, driver, offers):
        report("resourceOffers", offers)

    def offerRescinded(self, driver, offer):
        report("offerRescinded", [offer])

    def statusUpdate(self, driver, status):
        report("statusUpdate", [status])

    def slaveLost(self, driver, agent):
        report("slaveLost", [agent])

    def error(self, driver, message):
        report("error", [message])


driver = MesosSchedulerDriver(Forwarder(), one(pb.FrameworkInfo)(sys.argv[2]), sys.argv[1], True, one(pb.Credential)(sys.argv[3]))
driver.start()
for line in iter(sys.stdin.readline, ""):
    words = line.rstrip("\n").split(" ")
    getattr(driver, words[0])(*[parse(word) for parse, word in zip(CALLS[words[0]], words[1:])])
    if words[0] in ("stop", "abort"):
        break
