"""Divides an offer among tasks, and writes their descriptions."""

import base64
import copy
import json
from collections.abc import Iterator

from ._task import Json, Task

# An ACCEPT is full when it reaches one of these limits. The rest of the offer is offered again.
LAUNCHES_MAX = 100
LAUNCH_BYTES_MAX = 2**20
# The masters round amounts to this many decimal places.
DECIMALS = 3
AGENT_PORT_DEFAULT = 5051


class Offer:
    """The unused resources of an offer, and the tasks that have taken the others."""

    def __init__(self, offer: Json) -> None:
        self.id: Json = offer["id"]
        self.agent_id: Json = offer["agent_id"]
        self.hostname: str = offer["hostname"]
        self.launches: list[Json] = []
        self._launch_bytes = 0
        address = offer.get("url", {}).get("address", {})
        self._address: str = address.get("ip", self.hostname)
        host = f"[{self._address}]" if ":" in self._address else self._address
        self.agent_address = f"{host}:{address.get('port', AGENT_PORT_DEFAULT)}"
        self._free: list[Json] = copy.deepcopy(offer["resources"])

    def fits(self, task: Task) -> bool:
        for name, amount in task.amounts.items():
            if round(sum(part["scalar"]["value"] for part in self._parts(name)), DECIMALS) < round(amount, DECIMALS):
                return False
        ports = sum(span["end"] - span["begin"] + 1 for _, span in self._port_ranges())
        return ports >= task.ports and len(self.launches) < LAUNCHES_MAX and self._launch_bytes < LAUNCH_BYTES_MAX

    def add(self, task: Task, task_id: str, needs_own_network: bool) -> None:
        """Adds a task that fits."""
        resources = [part for name, amount in task.amounts.items() for part in self._take(name, amount)]
        ports = []
        for _ in range(task.ports):
            part, span = next(self._port_ranges())
            port = span["begin"]
            span["begin"] += 1
            ports.append(port)
            resources.append(part | {"ranges": {"range": [{"begin": port, "end": port}]}})

        info: Json = {"name": task.name, "task_id": {"value": task_id}, "agent_id": self.agent_id, "resources": resources}
        info["command"] = _command(task) | {"environment": {"variables": _variables(task, self._address, ports)}}
        if task.image:
            info["container"] = _container(task, ports, needs_own_network)
        self.launches.append(info)
        self._launch_bytes += len(json.dumps(info))

    def _parts(self, name: str) -> list[Json]:
        """Returns the parts of a resource: one for each reservation."""
        return [part for part in self._free if part["name"] == name]

    def _port_ranges(self) -> Iterator[tuple[Json, Json]]:
        for part in self._parts("ports"):
            for span in part["ranges"]["range"]:
                if span["begin"] <= span["end"]:
                    yield part, span

    def _take(self, name: str, missing: float) -> list[Json]:
        taken = []
        for part in self._parts(name):
            amount = round(min(missing, part["scalar"]["value"]), DECIMALS)
            if amount > 0:
                taken.append(part | {"scalar": {"value": amount}})
                part["scalar"]["value"] -= amount
                missing -= amount
        return taken


def _command(task: Task) -> Json:
    if isinstance(task.command, str):
        return {"value": task.command}
    # The arguments of a Docker container do not repeat the program.
    arguments = task.command[1:] if task.image and task.runtime == "docker" else task.command
    return {"shell": False, "value": task.command[0], "arguments": list(arguments)}


def _container(task: Task, ports: list[int], needs_own_network: bool) -> Json:
    if task.runtime == "runc":
        return {"type": "MESOS", "mesos": {"image": {"type": "DOCKER", "docker": {"name": task.image}}}}

    docker: Json = {"image": task.image}
    if needs_own_network:
        docker.update(network="BRIDGE", port_mappings=[{"host_port": port, "container_port": port} for port in ports])
    return {"type": "DOCKER", "docker": docker}


def _variables(task: Task, address: str, ports: list[int]) -> list[Json]:
    plain = {f"PORT{index}": str(port) for index, port in enumerate(ports)}
    if ports:
        plain["HOST"] = address

    variables: list[Json] = [{"name": name, "value": value} for name, value in {**plain, **task.env}.items()]
    for name, value in task.secret_env.items():
        secret = {"type": "VALUE", "value": {"data": base64.b64encode(value.encode()).decode()}}
        variables.append({"name": name, "type": "SECRET", "secret": secret})
    return variables
