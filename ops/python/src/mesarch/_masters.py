"""Sends requests to the masters, and finds their leader."""

import asyncio
import os
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any
from weakref import WeakSet

import aiohttp

from ._config import Config
from ._errors import DisconnectedError
from ._task import Size

# Only masters have this name in their certificates. An agent's certificate is from the same CA, and may have the same address.
MASTER_NAME = "master.mesarch.invalid"
PROBE_INTERVAL_SECONDS = 0.5
PROBE_TIMEOUT_SECONDS = 5
LIST_TIMEOUT_SECONDS = 30
# The states of the agents that take tasks, or that may soon do so again without an operator.
USABLE_AGENT_STATES = {"active", "full", "unresponsive", "disconnected"}

_sockets: WeakSet[socket.socket] = WeakSet()


def _new_socket(address_info: aiohttp.AddrInfoType) -> socket.socket:
    family, kind, protocol, _, _ = address_info
    new = socket.socket(family, kind, protocol)
    _sockets.add(new)
    return new


def _release_sockets() -> None:
    """Keeps a forked child from holding a subscription open, which would hide the death of its parent from the masters."""
    for inherited in _sockets:
        inherited.close()


os.register_at_fork(after_in_child=_release_sockets)


@dataclass(frozen=True)
class Leader:
    """The address at which the leader answers, and the one that it advertises. They differ behind a load balancer."""

    address: str
    advertised: str


class Masters:
    """The connections to the masters of one cluster."""

    def __init__(self, config: Config) -> None:
        self.problems = dict.fromkeys(config.masters, "no answer")
        self.config = config
        self._members: list[str] = []
        self._http = aiohttp.ClientSession(connector=aiohttp.TCPConnector(socket_factory=_new_socket))

    async def close(self) -> None:
        await self._http.close()

    @asynccontextmanager
    async def request(self, method: str, address: str, path: str, timeout: float, **options: Any) -> AsyncIterator[aiohttp.ClientResponse]:
        """Sends a request. Raises `DisconnectedError` if the connection fails, or is silent for `timeout` seconds."""
        scheme = "http"
        if self.config.tls:
            scheme = "https"
            options.update(ssl=self.config.tls, server_hostname=MASTER_NAME)
        if self.config.authorization:
            options["headers"] = options.get("headers", {}) | {"Authorization": self.config.authorization}
        options.update(allow_redirects=False, timeout=aiohttp.ClientTimeout(connect=timeout, sock_read=timeout))

        try:
            async with self._http.request(method, f"{scheme}://{address}{path}", **options) as response:
                yield response
        except (aiohttp.ClientError, asyncio.IncompleteReadError, TimeoutError) as error:
            raise DisconnectedError(str(error) or "no answer") from error

    async def agent_sizes(self, address: str) -> set[Size]:
        """Asks a master for the total resources of the usable agents."""
        sizes = set()
        query: dict[str, str] = {}
        while True:
            async with self.request("GET", address, "/v1/agents", LIST_TIMEOUT_SECONDS, params=query) as response:
                if response.status != 200:
                    raise DisconnectedError(await describe(response))
                page = await response.json()

            for agent in page["items"]:
                if agent["state"] in USABLE_AGENT_STATES:
                    total = agent["resources"]
                    sizes.add(Size(total.get("cpus", 0), total.get("mem", 0), total.get("gpus", 0)))
            if not page.get("next_page"):
                return sizes
            query = {"page": page["next_page"]}

    async def limit_of(self, address: str, role: str) -> dict[str, float]:
        """Asks a master for the limit of the quota that applies to a role. It is empty if there is none, or if the user may not see it."""
        parts = role.split("/")
        if parts[-1] == "preemptible":
            return {}

        async with self.request("GET", address, "/v1/roles", LIST_TIMEOUT_SECONDS, params={"name": parts[0]}) as response:
            if response.status == 404:
                return {}
            if response.status != 200:
                raise DisconnectedError(await describe(response))
            page = await response.json()
        return dict(page["items"][0]["limit"])

    async def find_leader(self, other_than: Leader | None = None) -> Leader:
        """Waits until a master leads. Each master is polled by itself, so a frozen one delays nothing."""
        probes: dict[str, asyncio.Task[Leader]] = {}
        try:
            while True:
                for address in self.config.masters + self._members:
                    if address not in probes:
                        probes[address] = asyncio.create_task(self._await_leadership(address, other_than))

                done, _ = await asyncio.wait(probes.values(), timeout=PROBE_INTERVAL_SECONDS, return_when=asyncio.FIRST_COMPLETED)
                if done:
                    return done.pop().result()
        finally:
            for probe in probes.values():
                probe.cancel()

    async def _await_leadership(self, address: str, other_than: Leader | None) -> Leader:
        while True:
            try:
                advertised = await self._ask_for_leader(address)
                is_new = other_than is None or advertised != other_than.advertised
                if is_new and await self.leads(address):
                    return Leader(address, advertised)
                self.problems[address] = f"it names the leader {advertised}"
            except DisconnectedError as error:
                self.problems[address] = str(error)
            await asyncio.sleep(PROBE_INTERVAL_SECONDS)

    async def _ask_for_leader(self, address: str) -> str:
        async with self.request("GET", address, "/redirect", PROBE_TIMEOUT_SECONDS) as response:
            if response.status != 307:
                raise DisconnectedError(await describe(response))
            if members := response.headers.get("Mesarch-Masters"):
                self._members = members.split(",")
            return response.headers["Location"].removeprefix("//")

    async def leads(self, address: str) -> bool:
        async with self.request("GET", address, "/v1/leader", PROBE_TIMEOUT_SECONDS) as response:
            return response.status == 200


async def describe(response: aiohttp.ClientResponse) -> str:
    """Returns the status and the text of a refusal."""
    return f"{response.status} {(await response.text()).strip() or response.reason}"
