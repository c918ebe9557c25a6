from pathlib import Path

from machines import run, wait_until
from workload import HTTP_PORT, IMAGE


class Swarm:
    title = "Swarm"
    notes = [
        "Mutual TLS is on. Commands use the local socket of a manager. The managers run no tasks.",
        "A crashed instance restarts after 5 s (`--restart-delay`). A worker is lost after three missed heartbeats of 5 s "
        "(`--dispatcher-heartbeat`).",
        "An update or a drain stops the old instance first. With `--update-order start-first`, an update starts the new one first.",
        "Not the default: the port is published with `mode=host`, because the routing mesh needs IPVS"
        + (", which not every kernel has." if Path("/proc/net/ip_vs").exists() else ", which this kernel lacks.")
        + " The services join no overlay network. Both save Swarm work.",
    ]

    def __init__(self, folder, masters, workers):
        self.masters = masters
        self.workers = workers
        self.contact = masters[0]

    @staticmethod
    def version():
        return run("dockerd", "--version").split()[2].rstrip(",").split("+")[0]

    def command(self, *arguments):
        return [*self.contact.docker_command, *arguments]

    def start(self):
        for machine in self.masters + self.workers:
            machine.boot(docker=True)
        for machine in self.masters + self.workers:
            wait_until(f"the engine of {machine.name}", lambda machine=machine: machine.docker("version"))
        first = self.masters[0]
        first.docker("swarm", "init", "--availability=drain", f"--advertise-addr={first.address}")
        for role, availability, machines in (("manager", "drain", self.masters[1:]), ("worker", "active", self.workers)):
            token = first.docker("swarm", "join-token", "--quiet", role)
            for machine in machines:
                machine.docker("swarm", "join", f"--availability={availability}", f"--token={token}", first.address)

    def nodes(self, field):
        lines = self.contact.docker("node", "ls", "--format={{.Hostname}}={{." + field + "}}").splitlines()
        return dict(line.split("=") for line in lines)

    def is_ready(self):
        managers = sorted(status for status in self.nodes("ManagerStatus").values() if status)
        return managers == ["Leader", "Reachable", "Reachable"] and set(self.nodes("Status").values()) == {"Ready"}

    def leader(self):
        statuses = self.nodes("ManagerStatus")
        return next(master for master in self.masters if statuses[master.name] == "Leader")

    def service_command(self, name, label, replicas, is_update):
        if is_update:
            return self.command("service", "update", "--detach", f"--args=/workload service {label}", name)
        flags = [f"--name={name}", f"--replicas={replicas}", f"--publish=mode=host,target={HTTP_PORT}"]
        return self.command("service", "create", "--detach", *flags, IMAGE, "/workload", "service", label)

    def batch_command(self, name, count):
        flags = [f"--name={name}", "--mode=replicated-job", f"--replicas={count}"]
        return self.command("service", "create", "--detach", *flags, IMAGE, "/workload", "task", name)

    def drain_command(self, worker):
        return self.command("node", "update", "--availability=drain", worker.name)

    def is_drained(self, worker):
        return not worker.docker("ps", "--quiet")

    def reactivate(self, worker):
        self.contact.docker("node", "update", "--availability=active", worker.name)
