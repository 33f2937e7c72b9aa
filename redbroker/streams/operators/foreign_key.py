"""Joins a table with the rows that its rows refer to, as in KIP-213. These may be in other partitions.

    orders   {customer: c1} ──► Referring ──► subscription topic, key c1 ──┐
                                                                          ▼
    customers                                            c1 {name: Ann} ──► Referenced ──┐
                                                                                         ▼
    result ◄── Responses ◄───────────────────────── response topic, key of the order ────┘

`Referenced` knows which orders refer to c1, so a new name reaches all of them. A response has the hash of the order for
which it was made. If the order has changed since, the response is late, and another one follows.
"""

from __future__ import annotations

import asyncio
import math
import struct
from collections.abc import Callable, Iterable, Sequence
from enum import IntEnum
from hashlib import blake2b
from operator import itemgetter
from typing import TYPE_CHECKING, Any, NamedTuple

import orjson

from redbroker.base.types import TopicPartition
from redbroker.streams.operator import Operator
from redbroker.streams.operators.sink import Sink
from redbroker.streams.records import Records
from redbroker.streams.values.serdes import Serde

if TYPE_CHECKING:
    from redbroker.streams.context import TaskContext
    from redbroker.streams.operators.table_join import RowJoiner
    from redbroker.streams.records import Headers
    from redbroker.streams.stores.references import Reference
    from redbroker.streams.stores.view import View


NO_ROW = -1
"""The hash of a row that does not exist."""
FIRST: Reference = (-1, b"")
REST = b"rest"
PAGE = 1_000
READS = 50
"""References that are read at once, and how many such reads run at once."""
PART_BYTES = 8 << 20
"""About so much is sent before a commit. The rest of a change of many rows follows after it."""
RESPONSE_BYTES = 200
HEAD = struct.Struct(">Biq")
ROW = struct.Struct(">i")
"""The partition of a row, in front of its key."""
DIGEST = struct.Struct(">q")


class Answer(IntEnum):
    """What the other table does with a subscription."""

    ALWAYS = 0
    IF_FOUND = 1
    DELETE = 2  # the row does not refer to this key any more
    DELETE_SILENTLY = 3


class Subscription(NamedTuple):
    """A row refers to a key. `answer` is an `Answer`. `key` and `partition` are those of the row, `digest` its hash."""

    answer: int
    partition: int
    digest: int
    key: bytes


class Response(NamedTuple):
    """The row that another one refers to. `partition` and `digest` are those of the subscription."""

    partition: int
    digest: int
    value: Any


def _decode_subscription(data: bytes | None) -> Subscription:
    assert data is not None
    answer, partition, digest = HEAD.unpack_from(data)
    return Subscription(answer, partition, digest, data[HEAD.size :])


SUBSCRIPTION = Serde(lambda each: HEAD.pack(*each[:3]) + each.key, _decode_subscription)


def response_serde(value: Serde) -> Serde:
    """Encodes responses: the hash, and after a zero byte the value if there is one."""

    def encode(response: Response) -> bytes:
        data = value.encode(response.value)
        return DIGEST.pack(response.digest) + (b"" if data is None else b"\0" + data)

    def decode(data: bytes | None) -> Response:
        assert data is not None
        found = data[DIGEST.size + 1 :] if len(data) > DIGEST.size else None
        return Response(-1, DIGEST.unpack_from(data)[0], value.decode(found))

    return Serde(encode, decode)


def digest_of(key: bytes, value: bytes | None) -> int:
    """The hash of a row: 52 bits, because Redis stores it as a score."""
    if value is None:
        return NO_ROW
    return int.from_bytes(blake2b(key + b"\0" + value, digest_size=8).digest(), "big") >> 12


def subscriber(
    foreign_key: Callable[[Any, Any], Any], key: Serde, value: Serde, partition: int, left_join: bool
) -> Callable[[Records], Records]:
    """A function that makes subscriptions from the changes of a table."""

    def subscribe(records: Records) -> Records:
        assert records.old is not None
        keys: list[Any] = []
        subscriptions: list[Subscription] = []
        places: list[int] = []
        for place, (row, new, old) in enumerate(zip(records.keys, records.values, records.old, strict=True)):
            if new is None and old is None:
                continue
            before = None if old is None else foreign_key(row, old)
            after = None if new is None else foreign_key(row, new)
            if found := _answers(before, after, left_join):
                data = key.encode(row)
                assert data is not None
                digest = digest_of(data, value.encode(new))
                for to, answer in found:
                    keys.append(to)
                    subscriptions.append(Subscription(answer, partition, digest, data))
                    places.append(place)
        return records.at(places)._replace(keys=keys, values=subscriptions, old=None)

    return subscribe


def _answers(before: Any, after: Any, left_join: bool) -> list[tuple[Any, Answer]]:
    """Where a changed row must subscribe, as in Kafka's SubscriptionSendProcessorSupplier.

    `before` and `after` are the foreign keys. Without one, a left join still needs a response: from a partition that
    looks up nothing.
    """
    moved = [(before, Answer.DELETE_SILENTLY)] if before is not None and before != after else []
    if left_join:
        return [*moved, (after, Answer.ALWAYS)]
    if after is not None:
        return [*moved, (after, Answer.ALWAYS if moved else Answer.IF_FOUND)]
    return [] if before is None else [(before, Answer.DELETE)]


class Changed(NamedTuple):
    """A changed row whose subscribers do not know it yet. `after` is the last one that does."""

    key: bytes
    value: bytes | None
    time_ms: int
    now_ms: int
    headers: Headers
    after: Reference = FIRST


class Referenced(Operator):
    """The task of the rows that others refer to. It answers subscriptions, and sends changes to all subscribers.

    If there are very many, it sends in parts, with commits between them. `waiting` has the rest.
    """

    def __init__(self, task: TaskContext, store: str, view: View, key: Serde, value: Serde) -> None:
        super().__init__()
        self._references = task.references(store)
        self._waiting = task.store(f"{store}-waiting")
        self._view = view
        self._key = key
        self._value = value

    async def subscribe(self, records: Records) -> None:
        """Process subscriptions."""
        await self._view.load([key for key in records.keys if key is not None])
        put = self._references.put
        encode = self._key.encode
        keys: list[bytes] = []
        responses: list[Response] = []
        times_ms: list[int] = []
        places: list[int] = []
        for place, (key, each, time_ms) in enumerate(zip(records.keys, records.values, records.times_ms, strict=True)):
            deleted = each.answer in (Answer.DELETE, Answer.DELETE_SILENTLY)
            found = None
            if (field := encode(key)) is not None:
                put(field, ROW.pack(each.partition) + each.key, None if deleted else each.digest)
                found = self._view.get(key)
            if each.answer == Answer.DELETE_SILENTLY or (each.answer == Answer.IF_FOUND and found is None):
                continue
            value = None if found is None or deleted else self._value.encode(found.value)
            keys.append(each.key)
            responses.append(Response(each.partition, each.digest, value))
            times_ms.append(time_ms if found is None else max(time_ms, found.time_ms))
            places.append(place)
        await self.forward(records.at(places)._replace(keys=keys, values=responses, times_ms=times_ms))

    async def change(self, records: Records) -> None:
        """Process changes of rows."""
        keys: Any = map(self._key.encode, records.keys)
        values = map(self._value.encode, records.values)
        changed = list(map(Changed, keys, values, records.times_ms, records.now_ms, records.headers))
        await self._waiting.load([REST])
        before = self._waiting.get(REST)
        if rest := await self._send(changed) if before is None else _decode_rest(before) + changed:
            self._waiting.put(REST, _encode_rest(rest))

    @property
    def next_ms(self) -> float:
        """Whether there is a rest, maybe one that an earlier owner has left."""
        return math.inf if self._waiting.is_missing(REST) else -math.inf

    async def advance(self, now_ms: int) -> bool:
        await self._waiting.load([REST])
        data = self._waiting.get(REST)
        if data is None:
            return False
        rest = await self._send(_decode_rest(data))
        self._waiting.put(REST, _encode_rest(rest) if rest else None)
        return bool(rest)

    async def _send(self, changed: list[Changed]) -> list[Changed]:
        """Send changes to their subscribers, in order, until it is enough for one commit. Returns the rest."""
        sent: list[tuple[bytes, Response, int, Headers, int]] = []
        room = PART_BYTES
        done = 0
        while done < len(changed) and room > 0:
            some = changed[done : done + READS]
            pages = await asyncio.gather(*(self._references.read(each.key, each.after, PAGE) for each in some))
            for each, page in zip(some, pages, strict=True):
                size = RESPONSE_BYTES + len(each.value or b"")
                while page and room > 0:
                    for digest, row in sorted(page, key=itemgetter(1)):
                        response = Response(ROW.unpack_from(row)[0], digest, each.value)
                        sent.append((row[ROW.size :], response, each.time_ms, each.headers, each.now_ms))
                    room -= len(page) * size
                    each = each._replace(after=page[-1])
                    page = await self._references.read(each.key, each.after, PAGE) if len(page) == PAGE else []
                if page:
                    changed[done] = each
                    break
                done += 1
        await self.forward(Records.of(sent))
        return changed[done:]


class ResponseSink(Sink):
    """Sends each response to the partition of its subscription. So the rows can be in any partition."""

    def partitions(self, records: Records, keys: Sequence[bytes | None]) -> Iterable[TopicPartition]:
        return [TopicPartition(self.topic, response.partition) for response in records.values]


class Responses(Operator):
    """Joins the responses with the rows that they were made for, if these have not changed since."""

    def __init__(self, view: View, key: Serde, value: Serde, joiner: RowJoiner) -> None:
        super().__init__()
        self._view = view
        self._key = key
        self._value = value
        self._joiner = joiner

    async def process(self, records: Records) -> None:
        await self._view.load(records.keys)
        results: list[Any] = []
        current: list[bool] = []
        for key, response in zip(records.keys, records.values, strict=True):
            found = self._view.get(key)
            row = None if found is None else found.value
            field = self._key.encode(key)
            assert field is not None
            current.append(digest_of(field, self._value.encode(row)) == response.digest)
            if not current[-1] and row is not None and (data := self._view.data(key)):  # its class may have changed
                current[-1] = digest_of(field, data) == response.digest
            results.append(self._joiner.join(key, row, response.value) if current[-1] else None)
        await self.forward(records.with_values(results).where(current))


def _encode_rest(rest: Sequence[Changed]) -> bytes:
    """JSON has no bytes, so they become text with the same characters."""
    return orjson.dumps([tuple(each) for each in rest], lambda data: data.decode("latin-1"))


def _decode_rest(data: bytes) -> list[Changed]:
    return [
        Changed(
            key.encode("latin-1"),
            None if value is None else value.encode("latin-1"),
            time_ms,
            now_ms,
            [(name, None if data is None else data.encode("latin-1")) for name, data in headers],
            (after[0], after[1].encode("latin-1")),
        )
        for key, value, time_ms, now_ms, headers, after in orjson.loads(data)
    ]
