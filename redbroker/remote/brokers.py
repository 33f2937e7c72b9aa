"""Finds the broker and the connection for a request. It does not repeat requests: the callers do.

A broker answers the requests of a connection one after another. So there are several connections to each:

    a named lane        for requests that must stay in order, such as Produce
    requests that wait  each takes a free connection, such as Fetch
    all others          share a few
"""

from __future__ import annotations

import codecs
import contextlib
import math
import time
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any

import orjson

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.remote.channel import OWN_KEYS, table
from redbroker.remote.lane import Lane
from redbroker.remote.target import Address
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.remote.target import Target

RESPONSE_S = 20.0
"""The limit for a response. A worker that cannot reach Redis responds earlier."""
GONE_S = 2.0
"""The limit for a broker that the cluster lists no more: it stops, or hangs."""
SHARED_MAX = 3
WAITING_MAX = 256
"""Connections to one broker."""
IDLE_S = 60.0
COORDINATORS_MAX = 10_000
GROUP = 0
TRANSACTION = 1
"""What a coordinator is for."""
SERVER = "the broker"
CODES = frozenset(ErrorCode)


class Brokers:
    """The connections of one process to a cluster.

    only_one    all requests go to one broker, which only workers allow. Its advertised address may be unreachable
    nodes       the address of each broker, as of the last `metadata`
    """

    def __init__(self, target: Target, *, only_one: bool = False) -> None:
        self.target = target
        self.only_one = only_one
        self.nodes: dict[int, Address] = {}
        self.features: dict[str, int] = {}
        self.cluster_id = ""
        self.principal = f"User:{target.user or ('NAME' if target.tls or target.mechanism else 'ANONYMOUS')}"
        self._versions: dict[int, int] = {}
        self._addresses = list(target.addresses)  # the first one gets the requests that any broker can answer
        self._lanes: dict[tuple[Address, str], list[Lane]] = {}
        self._coordinators: dict[tuple[int, str], Address] = {}
        self._is_closed = False

    async def open(self) -> None:
        """Connect to the first broker that responds. Raises NETWORK_EXCEPTION with the reasons if there is none."""
        for name in ("api_versions", "sasl_handshake", "sasl_authenticate", "metadata"):
            table(name)
        codecs.lookup("idna")  # of host names; Python imports it for the first one
        await self.metadata(topics=[])
        if self.principal == "User:NAME" and self.are_workers:
            self.principal = orjson.loads(checked(await self.ask("report", report="principal")).json)

    def close(self) -> None:
        """Close all connections for good."""
        self._is_closed = True
        for key in list(self._lanes):
            self._drop(key)

    @property
    def are_workers(self) -> bool:
        """Whether the brokers are RedBroker's."""
        return max(self._versions, default=0) >= OWN_KEYS

    def has(self, name: str) -> bool:
        """Whether the brokers have an API."""
        return table(name).key in self._versions

    # --- requests --------------------------------------------------------------------------------------------------

    async def ask(
        self, name: str, /, *, to: Address | None = None, lane: str = "", wait_s: float = 0, **fields: Any
    ) -> Any:
        """Return the response of the broker `to`, or of any; see `Channel.ask`. Raises NETWORK_EXCEPTION without one.

        `wait_s`: for so long, the request asks the broker to wait.
        """
        table(name)
        address = self._addresses[0] if to is None or self.only_one else to
        found = self._lane(
            address, lane or "waiting" * bool(wait_s), 1 if lane else WAITING_MAX if wait_s else SHARED_MAX
        )
        try:
            return await found.ask(name, RESPONSE_S + wait_s, fields)
        except KafkaError as error:
            if is_lost(error):
                self.avoid(address)
            raise

    async def metadata(self, **fields: Any) -> Any:
        """Return the first response to Metadata that a broker gives, and note the brokers in it."""
        reasons = []
        for address in list(self._addresses):
            lane = self._lane(address, "metadata", 1)
            try:
                response = await lane.ask("metadata", self.target.connect_s, fields)
            except KafkaError as error:
                if not is_lost(error):
                    raise
                reasons.append(error.message.rstrip("."))
                self.avoid(address)
                continue
            if response.error_code or not response.brokers:
                reasons.append(f"{address} knows no broker yet")
                self.avoid(address)
                continue
            if lane.channel is not None:
                self._versions = lane.channel.versions
                self.features = lane.channel.features
            self._note(address, response)
            return response
        raise KafkaError(ErrorCode.NETWORK_EXCEPTION, ". ".join(reasons))

    @contextlib.asynccontextmanager
    async def coordinator(self, kind: int, name: str) -> AsyncIterator[Address]:
        """The coordinator of a GROUP or TRANSACTION. If the block raises a retriable error, it is looked up again."""
        if (address := self._coordinators.get((kind, name))) is None:
            [found] = (await self.ask("find_coordinator", key_type=kind, coordinator_keys=[name])).coordinators
            self.check(
                found, (Permission.READ_GROUP, name), (Permission.WRITE_TRANSACTIONAL_ID, name)
            )  # they include Describe
            if len(self._coordinators) >= COORDINATORS_MAX:
                self._coordinators.clear()
            address = self._coordinators[kind, name] = Address(found.host, found.port)
        try:
            yield address
        except KafkaError as error:
            if error.retriable:
                self._coordinators.pop((kind, name), None)
            raise

    def avoid(self, address: Address | None = None) -> None:
        """Prefer other brokers to this one, by default to the one in use."""
        if address in (None, self._addresses[0]):
            self._addresses.append(self._addresses.pop(0))

    def close_lane(self, lane: str) -> None:
        """Close the connections with this name."""
        for key in [key for key in self._lanes if key[1] == lane]:
            self._drop(key)

    # --- errors ----------------------------------------------------------------------------------------------------

    def error(self, result: Any, *needed: tuple[Permission, str]) -> KafkaError | None:
        """The error in a response, or in a part of it. If one of the `needed` permissions is missing, it names that."""
        for permission, name in needed if result.error_code else ():
            if result.error_code == permission.error_code:
                return self.refusal(permission, name)
        return error_of(result)

    def check(self, result: Any, *needed: tuple[Permission, str]) -> Any:
        """Return the result, or raise its `error`."""
        if error := self.error(result, *needed):
            raise error
        return result

    def refusal(self, permission: Permission, name: str) -> KafkaError:
        """The error for a missing right, with the command that adds it."""
        return KafkaError(permission.error_code, permission.missing(self.principal, name))

    # --- inside ----------------------------------------------------------------------------------------------------

    def _lane(self, address: Address, name: str, most: int) -> Lane:
        if self._is_closed:
            raise KafkaError(ErrorCode.NETWORK_EXCEPTION, "The connection was closed.")
        lanes = self._lanes.setdefault((address, name), [])
        if (free := next((each for each in lanes if not each.load), None)) is not None:
            return free
        if len(lanes) < most:
            lanes.append(Lane(self.target, address, lambda: bool(self.nodes) and not self.only_one))
        return min(lanes, key=lambda each: each.load)

    def _drop(self, key: tuple[Address, str]) -> None:
        for lane in self._lanes.pop(key):
            lane.close()

    def _note(self, asked: Address, metadata: Any) -> None:
        nodes = {each.node_id: Address(each.host, each.port) for each in metadata.brokers}
        self.cluster_id, live = metadata.cluster_id or "", {asked, *nodes.values()}
        if nodes != self.nodes:
            self.nodes = nodes
            self._coordinators = {}
            self._addresses = list(dict.fromkeys([asked, *self.target.addresses, *nodes.values()]))
        for key, lanes in list(self._lanes.items()):
            if key[0] not in live and not any(each.load for each in lanes):
                self._drop(key)
            while len(lanes) > 1 and not lanes[-1].load and time.monotonic() - lanes[-1].used_s > IDLE_S:
                lanes.pop().close()
            for channel in filter(None, (each.channel for each in lanes)):
                channel.limit_s = math.inf if key[0] in live else GONE_S


def is_lost(error: KafkaError) -> bool:
    """Whether a request has no response."""
    return error.code is ErrorCode.NETWORK_EXCEPTION


def error_of(result: Any) -> KafkaError | None:
    """The error in a response, or in a part of it."""
    if not result.error_code:
        return None
    code = ErrorCode(result.error_code) if result.error_code in CODES else ErrorCode.UNKNOWN_SERVER_ERROR
    return KafkaError(code, getattr(result, "error_message", None) or "")


def checked(result: Any) -> Any:
    """Return a response, or a part of it. Raise its error if it has one."""
    if error := error_of(result):
        raise error
    return result
