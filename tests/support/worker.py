"""A worker without sockets. Requests and responses pass through the real codecs and dispatch.

worker = DirectWorker(engine, settings)
response = await worker.send(produce.API, 9, acks=-1, topic_data=[…])
"""

import itertools
from typing import Any

from redbroker.broker.api import Api
from redbroker.broker.dispatch import read_request, respond
from redbroker.broker.session import Session
from redbroker.broker.state.connection_state import ConnectionState
from redbroker.engine import Engine
from redbroker.engine.metadata.topic import Topic
from redbroker.settings.config import Settings
from redbroker.wire import schema
from redbroker.wire.records import Record, build_batch, iter_records, read_header
from tests.support.kafka_port import create_server


class DirectWorker:
    """A worker with an open engine, and one connection to it. To have leaders, the engine must register a worker.

    Set `session` to send requests as another user.
    """

    def __init__(self, engine: Engine, settings: Settings) -> None:
        self.engine = engine
        self.settings = settings
        self.broker = create_server(engine, settings).broker
        engine.lifetime.at_end(self.broker.bookkeeping.stop)  # no server runs that would cancel it
        self.connection = ConnectionState()
        self.session = Session("127.0.0.1")
        self.client_id = b"test"
        self._correlation_ids = itertools.count(1)

    async def send(self, api: Api, version: int, **fields: Any) -> Any:
        """Return the decoded response to one request, or None if the client expects none."""
        number = next(self._correlation_ids)
        request = read_request(
            request_frame(api, version, number, self.client_id, **fields), self.broker.extensions.apis
        )
        segments = await respond(request, self.broker, self.session, self.connection)
        if segments is None:
            return None
        frame = b"".join(segments)
        assert int.from_bytes(frame[:4], "big") == len(frame) - 4
        assert int.from_bytes(frame[4:8], "big") == number
        return response_of(api, version, frame[8:])

    async def topic(self, name: str = "orders", partitions: int = 1, **configs: str) -> Topic:
        """Create a topic. The names of configs contain underscores instead of dots."""
        named = {key.replace("_", "."): value for key, value in configs.items()}
        return await self.engine.topics.create(name, partitions, named)


def request_frame(api: Api, version: int, number: int, client_id: bytes = b"test", /, **fields: Any) -> bytes:
    """Return a request as a frame without its size."""
    flexible = version >= api.flexible
    parts: list[Any] = [
        api.key.to_bytes(2, "big"),
        version.to_bytes(2, "big"),
        number.to_bytes(4, "big"),
        len(client_id).to_bytes(2, "big"),
        client_id,
        b"\0" if flexible else b"",
    ]
    schema.get_encoder(api.request, version, flexible)(api.Request(**fields), parts.append)
    return b"".join(parts)


def response_of(api: Api, version: int, body: bytes) -> Any:
    """Return the decoded response. `body` begins after the correlation id."""
    flexible = version >= api.flexible
    decoded, end = schema.get_decoder(api.response, version, flexible)(body, int(flexible and not api.plain_header))
    assert end == len(body)
    return decoded


def a_batch(*values: bytes | None, key: bytes | None = b"k", codec: str = "none", **fields: Any) -> bytes:
    """Return a batch with one record per value and the same key. `timestamp` is that of the first record."""
    first_ms = fields.pop("timestamp", 1_700_000_000_000)
    step_ms = fields.pop("step", 1)
    records = [Record(i, first_ms + i * step_ms, key, value) for i, value in enumerate(values or (b"v",))]
    return build_batch(records, codec, **fields)


def records_of(fetched: Any) -> list[Record]:
    """Return the records of one partition in a Fetch response."""
    data = bytes(fetched.records or b"")
    records: list[Record] = []
    while data:
        nbytes = read_header(data).nbytes
        records += iter_records(data[:nbytes])
        data = data[nbytes:]
    return records


def only(response: Any, *path: str) -> Any:
    """Return the element at `path`. Each list on the path must contain exactly one element."""
    for name in path:
        [response] = getattr(response, name)
    return response
