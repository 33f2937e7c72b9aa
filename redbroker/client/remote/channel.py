"""Requests and responses on one socket. Several requests can be in flight; their responses arrive in order."""

import asyncio
import math
import time
from collections import deque
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import Api, find_api_key, import_api
from redbroker.wire import schema
from redbroker.wire.frame import CLIENT_ID, REQUEST_HEAD, RESPONSE_HEAD, SIZE, allocate_buffer
from redbroker.wire.primitives import MalformedMessage, skip_tags

if TYPE_CHECKING:
    import ssl

FIRST_RESPONSE_BYTES_MAX = 65_536
"""The largest size of the first response. A server with another protocol seems to send a huge one."""
RESPONSE_BYTES_MAX = 1 << 30
BUFFER_BYTES = 16_384
"""Small responses share a buffer. A larger one gets its own, which saves a copy."""
API_VERSIONS = 3
"""The first version of ApiVersions in which a client has a name."""
OLDEST_VERSIONS = {"Metadata": 10, "FindCoordinator": 4, "OffsetFetch": 8, "ConsumerGroupHeartbeat": 1}
"""The oldest usable version of these APIs. Earlier versions lack fields that the callers need."""
OWN_KEYS = 21_058
"""APIs from this key on are not Kafka's."""
OLDEST_WORKER = "0.12"
"""The oldest version of workers that this version can use."""
OLDEST_WORKER_LAST_KEY = 21_076
"""The highest API key of `OLDEST_WORKER`. Workers do not send their version, but older ones have only lower keys."""
TIMEOUT_CHECK_S = 0.5
"""While requests are in flight, their time limit is checked at this interval."""
CONNECTION_ERRORS = (OSError, EOFError, MalformedMessage, IndexError)
"""After these errors, a channel cannot be used any more."""

type ApiOrName = Api | str
"""The API of a request: the name of a module in `broker/api/`, or the object of a feature that has its own APIs."""


def has_own_apis(versions: Mapping[int, int]) -> bool:
    """Return whether a server with these versions, by API key, has an API that only RedBroker's workers have."""
    return max(versions, default=0) >= OWN_KEYS


def is_outdated_worker(versions: Mapping[int, int]) -> bool:
    """Return whether a server with these versions, by API key, is a worker that is older than `OLDEST_WORKER`."""
    return has_own_apis(versions) and max(versions) < OLDEST_WORKER_LAST_KEY


class InFlight(NamedTuple):
    """A request without a response."""

    correlation_id: int
    api: Api
    version: int
    limit_s: float
    response: asyncio.Future[Any]


class Channel(asyncio.BufferedProtocol):
    """One socket to a broker: it encodes requests, and matches the responses to them.

    `features` are the finalized feature levels of the cluster. No response may take longer than `limit_s`, whatever the
    limit of its request is. `failure` is why the channel was closed.
    """

    def __init__(self, client_id: str) -> None:
        self.versions: dict[int, int] = {}  # the newest one of each API key
        self.features: dict[str, int] = {}
        self.limit_s = math.inf
        self.failure: Exception | None = None
        self.in_flight: deque[InFlight] = deque()
        self.on_closed: Callable[[], None] = lambda: None
        self._client_id = client_id.encode()
        self._loop = asyncio.get_running_loop()
        self._correlation_id = 0
        self._buffer = memoryview(bytearray(BUFFER_BYTES))  # it begins with the next response
        self._filled_bytes = 0
        self._silent_since_s = 0.0  # time limits count from here: the last bytes, or the end of a throttle
        self._timer: asyncio.TimerHandle | None = None

    @classmethod
    async def open(cls, host: str, port: int, tls: ssl.SSLContext | None = None, client_id: str = CLIENT_ID) -> Channel:
        """Connect to a broker, with TLS if `tls` is set, and return the channel. Call `load_api_versions` next."""
        channel = cls(client_id)
        await channel._loop.create_connection(lambda: CopyingProtocol(channel) if tls else channel, host, port, ssl=tls)
        return channel

    async def load_api_versions(self, version: str) -> None:
        """Send ApiVersions, and store the API versions and features of the server. `version` is that of RedBroker."""
        fields = {"client_software_name": CLIENT_ID, "client_software_version": version}
        response = await self._send(load_api("api_versions"), API_VERSIONS, fields, limit_s=math.inf)
        self.versions = {api.api_key: api.max_version for api in response.api_keys}
        self.features = {feature.name: feature.max_version_level for feature in response.finalized_features}

    def ask(self, api: ApiOrName, limit_s: float = math.inf, /, **fields: Any) -> asyncio.Future[Any]:
        """Send a request now, and return the future of its response.

        `api` is the name of a module in `broker/api/`, or the API of a feature. `fields` are the fields of the request,
        with dicts for structs. The future can fail with an error in `CONNECTION_ERRORS`. The time limit `limit_s`
        begins only when all earlier requests have their responses.

        The request has the newest version that both sides know. If there is none, this raises UNSUPPORTED_VERSION.
        """
        api = load_api(api)
        version = min(api.high, self.versions.get(api.key, -1))
        if version >= OLDEST_VERSIONS.get(api.name, api.low):
            return self._send(api, version, fields, limit_s)
        if api.key < OWN_KEYS:
            reason = "it is older than Apache Kafka 4. fix: update it"
        else:
            reason = (
                "it is Apache Kafka, or another server that is no worker of RedBroker. This command or feature needs"
                " RedBroker. fix: use Kafka's own tools, or connect to RedBroker's workers or to Redis"
            )
        raise KafkaError(ErrorCode.UNSUPPORTED_VERSION, f"The server does not have the API {api.name}, so {reason}")

    def _send(self, api: Api, version: int, fields: Mapping[str, Any], limit_s: float) -> asyncio.Future[Any]:
        """Encode and write one request, and return the future of its response.

        Raises `failure` if the channel is closed.
        """
        if self.failure is not None:
            raise self.failure
        flexible = version >= api.flexible
        self._correlation_id = (self._correlation_id + 1) % (1 << 31)
        head = REQUEST_HEAD.pack(api.key, version, self._correlation_id, len(self._client_id))
        no_tagged_fields = b"\0" if flexible else b""
        parts = [head, self._client_id, no_tagged_fields]
        encode = schema.get_encoder(api.request, version, flexible)
        encode(_build_message(api.request, fields), parts.append)
        if not self._transport.is_closing():  # otherwise `connection_lost` follows
            size = SIZE.pack(sum(map(len, parts)))
            self._transport.write(b"".join([size, *parts]))
        if not self.in_flight:  # the time limit begins now, or at the end of a throttle that still lasts
            self._silent_since_s = max(self._silent_since_s, time.monotonic())
        response = self._loop.create_future()
        self.in_flight.append(InFlight(self._correlation_id, api, version, limit_s, response))
        if self._timer is None:
            was_late = False
            self._timer = self._loop.call_later(TIMEOUT_CHECK_S, self._check_timeout, was_late)
        return response

    def _check_timeout(self, was_late: bool) -> None:
        """Close the channel if the oldest request in flight has exceeded its time limit. Otherwise check again later.

        The response must be late at two checks in a row, and `was_late` is the result of the previous one. One check is
        not enough: if the event loop was blocked, the response may be waiting unread in the socket.
        """
        self._timer = None
        if self.in_flight:
            limit_s = min(self.limit_s, self.in_flight[0].limit_s)
            is_late = time.monotonic() - self._silent_since_s > limit_s
            if is_late and was_late:
                self.close(TimeoutError())
            else:
                self._timer = self._loop.call_later(TIMEOUT_CHECK_S, self._check_timeout, is_late)

    def close(self, reason: Exception | None = None) -> None:
        """Close the socket at once. Requests in flight fail."""
        self.failure = self.failure or reason or EOFError()
        self._transport.abort()
        while self.in_flight:
            response = self.in_flight.popleft().response
            if not response.done():
                response.set_exception(self.failure)
                response.exception()  # marks it as retrieved: its caller may be cancelled first

    # --- asyncio.BufferedProtocol ----------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self.close(exc if isinstance(exc, CONNECTION_ERRORS) else None)
        self.on_closed()

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer[self._filled_bytes :]

    def buffer_updated(self, nbytes: int) -> None:
        """Handle all complete responses in the buffer, and make space for the next one.

        A malformed one closes the channel.
        """
        self._silent_since_s = time.monotonic()
        self._filled_bytes += nbytes
        try:
            while self._filled_bytes >= (frame_end := self._measure_frame(self._buffer[: self._filled_bytes])):
                self._handle_response(self._buffer[SIZE.size : frame_end].toreadonly())
                self._buffer = self._buffer[frame_end:]
                self._filled_bytes -= frame_end
        except CONNECTION_ERRORS as error:
            self.close(error)
            return
        if len(self._buffer) < frame_end:
            # The next frame does not fit. The old buffer cannot be reused, because responses have views into it.
            partial_frame = self._buffer[: self._filled_bytes]
            self._buffer = memoryview(allocate_buffer(None, max(frame_end, BUFFER_BYTES)))
            self._buffer[: self._filled_bytes] = partial_frame

    def _measure_frame(self, received: memoryview) -> int:
        """Return how many bytes must be received to complete the next frame, including its size field.

        While the size field itself is incomplete, this returns the length of that field. Raises MalformedMessage for an
        impossible size.
        """
        if len(received) < SIZE.size:
            return SIZE.size
        size: int = SIZE.unpack_from(received)[0]
        # Before the first response, the server may speak another protocol, whose bytes would look like a huge size.
        size_max = RESPONSE_BYTES_MAX if self.versions else FIRST_RESPONSE_BYTES_MAX
        if not RESPONSE_HEAD.size < size <= size_max:
            raise MalformedMessage(f"a response of {size} bytes")
        return SIZE.size + size

    def _handle_response(self, frame: memoryview) -> None:
        """Decode a frame as the response to the oldest request in flight, and set the result of its future."""
        correlation_id, api, version, _, future = self.in_flight[0]
        if RESPONSE_HEAD.unpack_from(frame) != (correlation_id,):
            raise MalformedMessage("the response to another request")
        flexible = version >= api.flexible
        body_start = RESPONSE_HEAD.size
        if flexible and not api.plain_header:
            body_start = skip_tags(frame, body_start)
        decode = schema.get_decoder(api.response, version, flexible)
        response, _ = decode(frame, body_start)
        # A broker reads no requests while it throttles a client, so the next time limit begins that much later.
        self._silent_since_s += getattr(response, "throttle_time_ms", 0) / 1_000
        self.in_flight.popleft()
        if not future.done():
            future.set_result(response)


class CopyingProtocol(asyncio.Protocol):
    """Copies all bytes that a TLS connection receives into the buffer of a `Channel` at once.

    If the channel were itself the protocol of a TLS connection, it could learn that the connection has closed before it
    has received the last responses.
    """

    def __init__(self, channel: Channel) -> None:
        self._channel = channel

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._channel.connection_made(transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._channel.connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        rest = memoryview(data)
        while rest and self._channel.failure is None:
            buffer = self._channel.get_buffer(sizehint=-1)[: len(rest)]
            buffer[:] = rest[: len(buffer)]
            rest = rest[len(buffer) :]
            self._channel.buffer_updated(len(buffer))


def load_api(api: ApiOrName) -> Api:
    """Return the fields and versions of an API. For a name, this imports its module in `broker/api/`.

    Call it before a time limit begins, which a slow import could use up.
    """
    return import_api(api) if isinstance(api, str) else api


def get_api_key(api: ApiOrName) -> int:
    """Return the key of an API, without importing its module."""
    return find_api_key(api) if isinstance(api, str) else api.key


def _build_message(struct: schema.Struct, fields: Mapping[str, Any]) -> Any:
    """Convert dicts, also those in lists, to the classes of a field table."""
    nested_messages = {}
    for field in struct.fields:
        value = fields.get(field.name)
        if not field.struct or not value:
            continue
        if field.is_array:
            nested_messages[field.name] = [_build_message(field.struct, item) for item in value]
        else:
            nested_messages[field.name] = _build_message(field.struct, value)
    return struct.cls(**{**fields, **nested_messages})
