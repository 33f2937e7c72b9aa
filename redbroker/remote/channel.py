"""Requests and responses on one socket. Several requests can be in flight; their responses arrive in order."""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from collections.abc import Mapping
from functools import cache
from importlib import import_module
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.wire import schema
from redbroker.wire.frame import CLIENT_ID, REQUEST_HEAD, RESPONSE_HEAD, SIZE, new_buffer
from redbroker.wire.primitives import MalformedMessage, skip_tags

if TYPE_CHECKING:
    import ssl

    from redbroker.broker.api import Api

FIRST_BYTES_MAX = 65_536
"""Of the first response. A server with another protocol seems to send a huge one."""
RESPONSE_BYTES_MAX = 1 << 30
BUFFER_BYTES = 16_384
"""Small responses share a buffer. A larger one gets its own, which saves a copy."""
API_VERSIONS = 3
"""The first version of ApiVersions in which a client has a name."""
OLDEST = {"metadata": 10, "find_coordinator": 4, "offset_fetch": 8, "consumer_group_heartbeat": 1}
"""Earlier versions lack fields that the callers need."""
OWN_KEYS = 21_058
"""APIs from this key on are not Kafka's."""
CHECK_S = 0.5
BROKEN = (OSError, EOFError, MalformedMessage, IndexError)
"""After these errors, a channel cannot be used any more."""


class InFlight(NamedTuple):
    """A request without a response."""

    number: int
    api: Api
    version: int
    limit_s: float
    response: asyncio.Future[Any]


class Channel(asyncio.BufferedProtocol):
    """`features` are the finalized levels of the cluster. No response may take longer than `limit_s`."""

    def __init__(self, client_id: str) -> None:
        self.versions: dict[int, int] = {}  # the newest one of each API key
        self.features: dict[str, int] = {}
        self.limit_s = math.inf
        self.failure: Exception | None = None
        self.in_flight: deque[InFlight] = deque()
        self._client_id = client_id.encode()
        self._loop = asyncio.get_running_loop()
        self._number = 0
        # it begins with the next response
        self._buffer = memoryview(bytearray(BUFFER_BYTES))
        self._filled = 0
        self._silent_since_s = 0.0
        self._timer: asyncio.TimerHandle | None = None

    @classmethod
    async def open(cls, host: str, port: int, tls: ssl.SSLContext | None = None, client_id: str = CLIENT_ID) -> Channel:
        """Connect."""
        channel = cls(client_id)
        await channel._loop.create_connection(lambda: Copying(channel) if tls else channel, host, port, ssl=tls)
        return channel

    async def greet(self, version: str) -> None:
        """Ask which APIs the server has. `version` is that of RedBroker."""
        fields = {"client_software_name": CLIENT_ID, "client_software_version": version}
        response = await self._send(table("api_versions"), API_VERSIONS, fields, math.inf)
        self.versions = {each.api_key: each.max_version for each in response.api_keys}
        self.features = {each.name: each.max_version_level for each in response.finalized_features}

    def ask(self, name: str, limit_s: float = math.inf, /, **fields: Any) -> asyncio.Future[Any]:
        """Send a request of the API in the module `broker/api/NAME.py` now. Structs in `fields` are dicts.

        The future has the response, or an error in `BROKEN`. The time limit begins after the earlier responses.
        """
        api = table(name)
        version = min(api.high, self.versions.get(api.key, -1))
        if version >= OLDEST.get(name, api.low):
            return self._send(api, version, fields, limit_s)
        reason = "it is older than Apache Kafka 4. fix: update it"
        if api.key >= OWN_KEYS:
            reason = (
                "it is older than this command or service, or no worker of RedBroker 0.5 or later. fix: update the"
                " workers, or connect to Redis. For Apache Kafka, use its own tools"
            )
        raise KafkaError(ErrorCode.UNSUPPORTED_VERSION, f"The server does not have the API {api.name}, so {reason}")

    def _send(self, api: Api, version: int, fields: Mapping[str, Any], limit_s: float) -> asyncio.Future[Any]:
        if self.failure is not None:
            raise self.failure
        flexible = version >= api.flexible
        name = self._client_id
        self._number = (self._number + 1) % (1 << 31)
        parts = [REQUEST_HEAD.pack(api.key, version, self._number, len(name)), name, bytes(flexible)]
        schema.encoder(api.request, version, flexible)(_message(api.request, fields), parts.append)
        if not self._transport.is_closing():  # otherwise `connection_lost` follows
            self._transport.write(b"".join([SIZE.pack(sum(map(len, parts))), *parts]))
        if not self.in_flight:
            self._silent_since_s = max(self._silent_since_s, time.monotonic())
        self.in_flight.append(InFlight(self._number, api, version, limit_s, self._loop.create_future()))
        self._timer = self._timer or self._loop.call_later(CHECK_S, self._check_time, False)
        return self.in_flight[-1].response

    def _check_time(self, was_late: bool) -> None:
        """A response must be late twice: if the event loop was blocked, it may wait in the socket."""
        self._timer = None
        if self.in_flight:
            is_late = time.monotonic() - self._silent_since_s > min(self.limit_s, self.in_flight[0].limit_s)
            if is_late and was_late:
                self.close(TimeoutError())
            else:
                self._timer = self._loop.call_later(CHECK_S, self._check_time, is_late)

    def close(self, reason: Exception | None = None) -> None:
        """Close the socket at once. Requests in flight fail."""
        self.failure = self.failure or reason or EOFError()
        self._transport.abort()
        while self.in_flight:
            if not (response := self.in_flight.popleft().response).done():
                response.set_exception(self.failure)
                response.exception()  # its caller may be cancelled first

    # --- asyncio.BufferedProtocol ----------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self.close(exc if isinstance(exc, BROKEN) else None)

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer[self._filled :]

    def buffer_updated(self, nbytes: int) -> None:
        self._silent_since_s = time.monotonic()
        self._filled += nbytes
        try:
            while self._filled >= (end := self._frame_end(self._buffer[: self._filled])):
                self._respond(self._buffer[SIZE.size : end].toreadonly())
                self._buffer = self._buffer[end:]
                self._filled = self._filled - end
        except BROKEN as error:
            self.close(error)
        else:
            if len(self._buffer) < end:  # responses have views into the old buffer, so it is not used again
                begun = self._buffer[: self._filled]
                self._buffer = memoryview(new_buffer(None, max(end, BUFFER_BYTES)))
                self._buffer[: self._filled] = begun

    def _frame_end(self, received: memoryview) -> int:
        if len(received) < SIZE.size:
            return SIZE.size
        size: int = SIZE.unpack_from(received)[0]
        if not RESPONSE_HEAD.size < size <= (RESPONSE_BYTES_MAX if self.versions else FIRST_BYTES_MAX):
            raise MalformedMessage(f"a response of {size} bytes")
        return SIZE.size + size

    def _respond(self, frame: memoryview) -> None:
        number, api, version, _, future = self.in_flight[0]
        if RESPONSE_HEAD.unpack_from(frame) != (number,):
            raise MalformedMessage("the response to another request")
        flexible = version >= api.flexible
        start = skip_tags(frame, RESPONSE_HEAD.size) if flexible and not api.plain_header else RESPONSE_HEAD.size
        response = schema.decoder(api.response, version, flexible)(frame, start)[0]
        self._silent_since_s += getattr(response, "throttle_time_ms", 0) / 1_000  # so long, the server does not read
        self.in_flight.popleft()
        if not future.done():
            future.set_result(response)


class Copying(asyncio.Protocol):
    """Passes all bytes to a channel at once. With TLS, the end of a connection could otherwise overtake responses."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._channel.connection_made(transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._channel.connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        rest = memoryview(data)
        while rest and self._channel.failure is None:
            buffer = self._channel.get_buffer(-1)[: len(rest)]
            buffer[:], rest = rest[: len(buffer)], rest[len(buffer) :]
            self._channel.buffer_updated(len(buffer))


@cache
def table(name: str) -> Api:
    """The fields of an API, which stand beside its handler. This can import: call it before a time limit begins."""
    api: Api = import_module(f"redbroker.broker.api.{name}").API
    return api


def _message(struct: schema.Struct, fields: Mapping[str, Any]) -> Any:
    """Convert dicts, also those in lists, to the classes of a field table."""
    inner = {
        field.name: [_message(field.struct, each) for each in fields[field.name]]
        for field in struct.fields
        if field.struct and fields.get(field.name)
    }
    return struct.cls(**{**fields, **inner})
