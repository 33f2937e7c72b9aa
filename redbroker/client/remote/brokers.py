"""Finds the broker and the connection for a request. It does not repeat requests: the callers do.

A broker handles the requests of a connection one after another. So there are several connections to each:

    a named connection  for requests that must stay in order, such as Produce
    requests that wait  each takes a free connection, such as Fetch
    all others          share a few
"""

import codecs
import contextlib
import math
import time
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any

import orjson

from redbroker.base.errors import ErrorCode, ErrorKind, KafkaError
from redbroker.client.remote.channel import ApiOrName, get_api_key, has_own_apis, load_api
from redbroker.client.remote.connection import BrokerConnection
from redbroker.client.remote.remedies import Remedy, choose_remedy
from redbroker.client.remote.target import Address
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.client.remote.target import Target

RESPONSE_S = 20.0
"""The limit for a response. A worker that cannot reach Redis responds earlier."""
GONE_S = 2.0
"""The limit for a broker that the cluster lists no more: it stops, or hangs."""
SHARED_MAX = 3
"""The most connections to one broker that ordinary requests share."""
WAITING_MAX = 256
"""The most connections to one broker for requests that wait."""
IDLE_S = 60.0
"""An extra connection that was not used for this long is closed."""
OUTDATED_S = 10.0
"""If a broker has named wrong leaders or coordinators for this long, another one is asked for them."""
COORDINATORS_MAX = 10_000
GROUP_KEY_TYPE = 0
TRANSACTION_KEY_TYPE = 1
"""`GROUP_KEY_TYPE` and `TRANSACTION_KEY_TYPE` are Kafka's key types in FindCoordinator: what a coordinator is for."""
SERVER = "the broker"
KNOWN_CODES = frozenset(ErrorCode)
INT32_MAX = 2**31 - 1
"""The largest value of Kafka's 32-bit fields."""
UNKNOWN_PRINCIPAL = "User:NAME"
"""The placeholder in messages while only the broker knows the name, which is in a certificate or a token."""


class Brokers:
    """The connections of one process to a cluster.

    only_one    all requests go to one broker, which only workers allow. Its advertised address may be unreachable
    nodes       the address of each broker, as of the last `metadata`
    """

    def __init__(self, target: Target, *, only_one: bool = False) -> None:
        self.target = target
        self.uses_one_broker = only_one
        self.nodes: dict[int, Address] = {}
        self.features: dict[str, int] = {}
        self.cluster_id = ""
        self.principal = _guess_principal(target)
        self._versions: dict[int, int] = {}  # the newest version of each API key
        self._addresses = list(target.addresses)  # the first one gets the requests that any broker can answer
        self._connections: dict[tuple[Address, str], list[BrokerConnection]] = {}  # by broker and connection name
        self._coordinators: dict[tuple[int, str], Address] = {}
        self._misdirected_since_s = -math.inf  # when requests began to reach wrong brokers
        self._misdirected_s = -math.inf  # when one has done so last
        self._is_closed = False

    async def open(self) -> None:
        """Connect to the first broker that responds. Raises NETWORK_EXCEPTION with the reasons if there is none."""
        # Import now what connecting needs, so that slow imports do not count against its time limit.
        for name in ("api_versions", "sasl_handshake", "sasl_authenticate", "metadata"):
            load_api(name)
        codecs.lookup("idna")  # Python imports this codec when it encodes the first host name
        await self.load_metadata(topics=[])
        if self.principal == UNKNOWN_PRINCIPAL and self.are_workers:
            # The name of this login is in its certificate or token. Errors about permissions need it, so ask for it.
            response = await self.ask("report", report="principal")
            self.principal = orjson.loads(raise_if_error(response).json)

    def close(self) -> None:
        """Close all connections for good."""
        self._is_closed = True
        for key in list(self._connections):
            self._close_connections(key)

    @property
    def are_workers(self) -> bool:
        """Whether the brokers are workers of RedBroker, and not Apache Kafka."""
        return has_own_apis(self._versions)

    def has_api(self, api: ApiOrName) -> bool:
        """Return whether the brokers support this API."""
        return get_api_key(api) in self._versions

    def list_addresses(self) -> list[Address]:
        """Return the addresses to which a request for any broker can go, in a stable order."""
        return sorted(self._addresses[:1] if self.uses_one_broker else self._addresses)

    # --- requests --------------------------------------------------------------------------------------------------

    async def ask(
        self,
        api: ApiOrName,
        /,
        *,
        to: Address | None = None,
        connection_name: str = "",
        wait_s: float = 0,
        **fields: Any,
    ) -> Any:
        """Send a request, and return the response. Raises NETWORK_EXCEPTION if none arrives.

        api               the name of a module in `broker/api/`, or the API of a feature
        to                the broker; by default, any
        connection_name   requests with the same name use one connection, so they stay in order
        wait_s            how long the request asks the broker to wait. The time limit is that much longer
        fields            the fields of the request, with dicts for structs
        """
        load_api(api)  # it may import, which must not count against the time limit
        address = self._addresses[0] if to is None or self.uses_one_broker else to
        if connection_name:
            connection = self._choose_connection(address, connection_name, connections_max=1)
        elif wait_s:
            connection = self._choose_connection(address, "waiting", connections_max=WAITING_MAX)
        else:
            connection = self._choose_connection(address, name="", connections_max=SHARED_MAX)
        try:
            return await connection.ask(api, RESPONSE_S + wait_s, fields)
        except KafkaError as error:
            if is_lost(error):
                self.avoid(address)
            raise

    async def load_metadata(self, **fields: Any) -> Any:
        """Send a Metadata request to one broker after another, and return the first usable response.

        It also updates the list of brokers, their API versions and features. Raises NETWORK_EXCEPTION with the reason
        for each broker if none gives one.
        """
        reasons = []
        for address in list(self._addresses):
            connection = self._choose_connection(address, "metadata", connections_max=1)
            try:
                response = await connection.ask("metadata", self.target.connect_s, fields)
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
            if connection.channel is not None:
                self._versions = connection.channel.versions
                self.features = connection.channel.features
            self._update_brokers(address, response)
            return response
        raise KafkaError(ErrorCode.NETWORK_EXCEPTION, ". ".join(reasons))

    @contextlib.asynccontextmanager
    async def use_coordinator(self, key_type: int, name: str) -> AsyncIterator[Address]:
        """Yield the address of the coordinator of the group or the transactional id `name`.

        `key_type` is `GROUP_KEY_TYPE` or `TRANSACTION_KEY_TYPE`. The address is cached. If the block raises an error
        that asks for it, the next call looks it up again.
        """
        address = self._coordinators.get((key_type, name))
        if address is None:
            response = await self.ask("find_coordinator", key_type=key_type, coordinator_keys=[name])
            [result] = response.coordinators
            # FindCoordinator needs only the permission Describe. If that is missing, the error asks for Read or Write
            # instead, because these include Describe.
            self.check(result, (Permission.READ_GROUP, name), (Permission.WRITE_TRANSACTIONAL_ID, name))
            if len(self._coordinators) >= COORDINATORS_MAX:
                self._coordinators.clear()
            address = Address(result.host, result.port)
            self._coordinators[key_type, name] = address
        try:
            yield address
        except KafkaError as error:
            if choose_remedy(error) is Remedy.LOOK_UP:
                self._coordinators.pop((key_type, name), None)
                self.note_wrong_broker()
            raise

    def note_wrong_broker(self) -> None:
        """Note that a request has not reached its leader or coordinator. If that lasts, prefer another broker.

        A broker that is cut off from the controller still responds, and names the former leaders for ever.

        `_misdirected_since_s` is when the present series of such errors began, and `_misdirected_s` its latest one.
        """
        now_s = time.monotonic()
        if now_s - self._misdirected_s > 2 * RESPONSE_S:  # the errors before this one have ended
            self._misdirected_since_s = now_s
        self._misdirected_s = now_s
        if now_s - self._misdirected_since_s >= OUTDATED_S:
            self._misdirected_since_s = now_s
            self.avoid()

    def avoid(self, address: Address | None = None) -> None:
        """Move the preferred broker to the end of the list, so that requests for any broker go to the next one.

        With an `address`, this happens only if that broker is the preferred one.
        """
        if address in (None, self._addresses[0]):
            self._addresses.append(self._addresses.pop(0))

    def close_named_connections(self, name: str) -> None:
        """Close the connections with this name, to all brokers."""
        for address, connection_name in list(self._connections):
            if connection_name == name:
                self._close_connections((address, name))

    # --- errors ----------------------------------------------------------------------------------------------------

    def find_error(self, result: Any, *needed: tuple[Permission, str]) -> KafkaError | None:
        """Return the error in a response, or in a part of it; None if it has none.

        `needed` has the permissions that the request needs, each with the name of its resource. If the error means that
        one of them is missing, the message names it.
        """
        if result.error_code:
            for permission, name in needed:
                if result.error_code == permission.error_code:
                    return self.make_permission_error(permission, name)
        return parse_error(result)

    def check(self, result: Any, *needed: tuple[Permission, str]) -> Any:
        """Raise the error in `result`, a response or a part of one. If it has no error, return `result`.

        `needed` has the permissions that the request needs, each with the name of its resource. If the error means that
        one of them is missing, the message names it.
        """
        if error := self.find_error(result, *needed):
            raise error
        return result

    def make_permission_error(self, permission: Permission, name: str) -> KafkaError:
        """Return the error for a missing permission on the resource `name`, with the command that grants it."""
        kind: ErrorKind = "may_not_create_topic" if permission is Permission.CREATE_TOPIC else ""
        return KafkaError(permission.error_code, permission.format_missing(self.principal, name), kind=kind)

    # --- inside ----------------------------------------------------------------------------------------------------

    def _choose_connection(self, address: Address, name: str, connections_max: int) -> BrokerConnection:
        """Return an idle connection of this broker and name; else a new one or, at `connections_max`, the least busy.

        Raises NETWORK_EXCEPTION after `close`.
        """
        if self._is_closed:
            raise KafkaError(ErrorCode.NETWORK_EXCEPTION, "The connection was closed.")
        connections = self._connections.setdefault((address, name), [])
        for connection in connections:
            if not connection.pending_requests:
                return connection
        if len(connections) < connections_max:
            # A service that has reached the cluster before retries a rejected login. A command (one broker) fails.
            new_connection = BrokerConnection(
                self.target, address, has_logged_in=lambda: bool(self.nodes) and not self.uses_one_broker
            )
            connections.append(new_connection)  # it has no requests, so it is chosen below
        return min(connections, key=lambda connection: connection.pending_requests)

    def _close_connections(self, key: tuple[Address, str]) -> None:
        for connection in self._connections.pop(key):
            connection.close()

    def _update_brokers(self, responder: Address, metadata: Any) -> None:
        """Store the cluster id and the brokers of a Metadata response, and close connections that are not needed."""
        nodes = {broker.node_id: Address(broker.host, broker.port) for broker in metadata.brokers}
        self.cluster_id = metadata.cluster_id or ""
        if nodes != self.nodes:
            self.nodes = nodes
            self._coordinators = {}  # they may have moved
            self._addresses = list(dict.fromkeys([responder, *self.target.addresses, *nodes.values()]))
        self._prune_connections(live_addresses={responder, *nodes.values()})

    def _prune_connections(self, live_addresses: set[Address]) -> None:
        """Close idle connections to brokers that are gone, and extra ones that were idle for `IDLE_S`.

        Connections that still wait for a broker that is gone get the short time limit `GONE_S`.
        """
        for (address, name), connections in list(self._connections.items()):
            is_live = address in live_addresses
            if not is_live and not any(connection.pending_requests for connection in connections):
                self._close_connections((address, name))
            while len(connections) > 1:  # close idle extra connections, from the newest on
                newest = connections[-1]
                if newest.pending_requests or time.monotonic() - newest.last_used_s <= IDLE_S:
                    break
                connections.pop().close()
            for connection in connections:
                if connection.channel is not None:
                    connection.channel.limit_s = math.inf if is_live else GONE_S


def _guess_principal(target: Target) -> str:
    """Return the principal that the brokers see, as far as the settings show it. Error messages name it."""
    if target.user:
        return f"User:{target.user}"
    if target.tls or target.mechanism:
        return UNKNOWN_PRINCIPAL
    return "User:ANONYMOUS"


def is_lost(error: KafkaError) -> bool:
    """Return whether the error means that a request got no response."""
    return error.code is ErrorCode.NETWORK_EXCEPTION


def parse_error(result: Any) -> KafkaError | None:
    """Return the error in a response, or in a part of it; None if it has none.

    An unknown code is UNKNOWN_SERVER_ERROR.
    """
    if not result.error_code:
        return None
    code = ErrorCode(result.error_code) if result.error_code in KNOWN_CODES else ErrorCode.UNKNOWN_SERVER_ERROR
    return KafkaError(code, getattr(result, "error_message", None) or "")


def raise_if_error(result: Any) -> Any:
    """Return a response, or a part of it. Raise its error if it has one."""
    if error := parse_error(result):
        raise error
    return result
