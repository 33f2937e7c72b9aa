"""Joins a table with the rows that its rows refer to, as in KIP-213. These may be in other partitions.

    orders   {customer: c1} ──► subscribe ──► subscription topic, key c1 ──┐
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
BEFORE_FIRST_REFERENCE: Reference = (-1, b"")
UNSENT_FIELD = b"rest"
PAGE = 1_000
CONCURRENT_READS = 50
"""References that are read at once, and how many such reads run at once."""
PART_BYTES = 8 << 20
"""About so much is sent before a commit. The rest of a change of many rows follows after it."""
RESPONSE_BYTES = 200
SUBSCRIPTION_HEADER = struct.Struct(">Biq")
ROW_PARTITION = struct.Struct(">i")
"""The partition of a row, in front of its key."""
DIGEST = struct.Struct(">q")


class Instruction(IntEnum):
    """What the task of the referenced row does with a subscription. The numbers are sent through an internal topic."""

    RESPOND_ALWAYS = 0
    RESPOND_IF_FOUND = 1
    DELETE = 2  # the row does not refer to this key any more, and gets an empty response
    DELETE_SILENTLY = 3  # the row does not refer to this key any more, and gets no response


class Subscription(NamedTuple):
    """The message that a row refers to a foreign key.

    `instruction` is an `Instruction`. `key` and `partition` are those of the referring row, and `digest` is its hash.
    """

    instruction: int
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
    instruction, partition, digest = SUBSCRIPTION_HEADER.unpack_from(data)
    return Subscription(instruction, partition, digest, data[SUBSCRIPTION_HEADER.size :])


def _encode_subscription(subscription: Subscription) -> bytes:
    instruction, partition, digest, key = subscription
    return SUBSCRIPTION_HEADER.pack(instruction, partition, digest) + key


SUBSCRIPTION = Serde(_encode_subscription, _decode_subscription)


def make_response_serde(value: Serde) -> Serde:
    """Return the serde for the responses of a foreign-key join.

    A response begins with the hash of the row that has subscribed. If it has a value, a zero byte and the value follow.
    The zero byte distinguishes an empty value from None.
    """

    def encode(response: Response) -> bytes:
        data = value.encode(response.value)
        return DIGEST.pack(response.digest) + (b"" if data is None else b"\0" + data)

    def decode(data: bytes | None) -> Response:
        assert data is not None
        value_data = data[DIGEST.size + 1 :] if len(data) > DIGEST.size else None
        [digest] = DIGEST.unpack_from(data)
        # The partition is not encoded (-1): only the sender needs it, to choose where the response goes.
        return Response(partition=-1, digest=digest, value=value.decode(value_data))

    return Serde(encode, decode)


def hash_row(key: bytes, value: bytes | None) -> int:
    """Return the hash of an encoded row, or `NO_ROW` if `value` is None.

    Only 52 of the 64 bits are kept: Redis stores the hash as a score, a float, which must represent it exactly.
    """
    if value is None:
        return NO_ROW
    return int.from_bytes(blake2b(key + b"\0" + value, digest_size=8).digest(), "big") >> 12


def make_subscriber(
    foreign_key: Callable[[Any, Any], Any], key: Serde, value: Serde, partition: int, left_join: bool
) -> Callable[[Records], Records]:
    """Return a function that turns changes of a table into subscriptions, whose keys are the rows' foreign keys.

    `foreign_key(key, row)` returns the key that a row refers to. `partition` is that of the task, for the responses.
    """

    def subscribe(records: Records) -> Records:
        assert records.old is not None
        keys: list[Any] = []
        subscriptions: list[Subscription] = []
        indexes: list[int] = []
        for index, (row_key, new, old) in enumerate(zip(records.keys, records.values, records.old, strict=True)):
            if new is None and old is None:
                continue
            old_foreign_key = None if old is None else foreign_key(row_key, old)
            new_foreign_key = None if new is None else foreign_key(row_key, new)
            if instructions := _plan_subscriptions(old_foreign_key, new_foreign_key, left_join):
                encoded_key = key.encode(row_key)
                assert encoded_key is not None
                digest = hash_row(encoded_key, value.encode(new))
                for target_key, instruction in instructions:
                    keys.append(target_key)
                    subscriptions.append(Subscription(instruction, partition, digest, encoded_key))
                    indexes.append(index)
        return records.select_at(indexes)._replace(keys=keys, values=subscriptions, old=None)

    return subscribe


def _plan_subscriptions(old_key: Any, new_key: Any, is_left_join: bool) -> list[tuple[Any, Instruction]]:
    """Return the (foreign key, instruction) pairs to send for a row that referred to `old_key`, and now to `new_key`.

    None means that the row has no foreign key, or does not exist. The rules are those of Kafka's
    SubscriptionSendProcessorSupplier. A left join has a result even for a row without a foreign key. So it subscribes
    to the key None, and gets an empty response.
    """
    has_moved = old_key is not None and old_key != new_key
    unsubscribe = [(old_key, Instruction.DELETE_SILENTLY)] if has_moved else []
    if is_left_join:
        return [*unsubscribe, (new_key, Instruction.RESPOND_ALWAYS)]
    if new_key is not None:
        instruction = Instruction.RESPOND_ALWAYS if has_moved else Instruction.RESPOND_IF_FOUND
        return [*unsubscribe, (new_key, instruction)]
    return [] if old_key is None else [(old_key, Instruction.DELETE)]


class UnsentChange(NamedTuple):
    """A change of a row that not all its subscribers have got yet. `after` is the last subscriber that has."""

    key: bytes
    value: bytes | None
    time_ms: int
    now_ms: int
    headers: Headers
    after: Reference = BEFORE_FIRST_REFERENCE


class Referenced(Operator):
    """The side of a foreign-key join that has the rows to which others refer, such as the customers of orders.

    It responds to subscriptions with the current row, and sends each change of a row to its subscribers. If a change
    has very many subscribers, it is sent in chunks, with commits between them. The store `<name>-waiting` has the
    changes that are not completely sent yet.
    """

    def __init__(self, task: TaskContext, store: str, view: View, key: Serde, value: Serde) -> None:
        super().__init__()
        self._references = task.state.get_references(store)
        self._waiting = task.state.get_store(f"{store}-waiting")
        self._view = view
        self._key = key
        self._value = value

    async def subscribe(self, records: Records) -> None:
        """Store or delete the reference of each subscription, and forward a response if its instruction says so."""
        await self._view.load([key for key in records.keys if key is not None])
        put_reference = self._references.put
        encode_key = self._key.encode
        keys: list[bytes] = []
        responses: list[Response] = []
        times_ms: list[int] = []
        indexes: list[int] = []
        columns = zip(records.keys, records.values, records.times_ms, strict=True)
        for index, (foreign_key, subscription, time_ms) in enumerate(columns):
            instruction, partition, digest, subscriber_key = subscription
            is_deletion = instruction in (Instruction.DELETE, Instruction.DELETE_SILENTLY)
            row = None
            field = encode_key(foreign_key)
            if field is not None:
                put_reference(field, ROW_PARTITION.pack(partition) + subscriber_key, None if is_deletion else digest)
                row = self._view.get(foreign_key)
            lacks_required_row = instruction == Instruction.RESPOND_IF_FOUND and row is None
            if instruction == Instruction.DELETE_SILENTLY or lacks_required_row:
                continue
            value = None if row is None or is_deletion else self._value.encode(row.value)
            keys.append(subscriber_key)
            responses.append(Response(partition, digest, value))
            times_ms.append(time_ms if row is None else max(time_ms, row.time_ms))
            indexes.append(index)
        await self.forward(records.select_at(indexes)._replace(keys=keys, values=responses, times_ms=times_ms))

    async def change(self, records: Records) -> None:
        """Send changes of the referenced rows to their subscribers, and store what does not fit into this commit.

        If earlier changes are still unsent, the new ones wait behind them.
        """
        keys: Any = map(self._key.encode, records.keys)
        values = map(self._value.encode, records.values)
        changes = list(map(UnsentChange, keys, values, records.times_ms, records.now_ms, records.headers))
        await self._waiting.load([UNSENT_FIELD])
        stored_unsent = self._waiting.get(UNSENT_FIELD)
        if stored_unsent is None:
            unsent = await self._send(changes)
        else:
            unsent = _decode_unsent(stored_unsent) + changes
        if unsent:
            self._waiting.put(UNSENT_FIELD, _encode_unsent(unsent))

    @property
    def next_due_ms(self) -> float:
        """The stream time at which `advance` is due: at once (-infinity) if changes may be unsent, otherwise never.

        Until the store is read, it must be assumed that an earlier owner of the task has left unsent changes.
        """
        return math.inf if self._waiting.is_known_missing(UNSENT_FIELD) else -math.inf

    async def advance(self, now_ms: int) -> bool:
        """Send the next chunk of the stored unsent changes. Return whether some are still left."""
        await self._waiting.load([UNSENT_FIELD])
        data = self._waiting.get(UNSENT_FIELD)
        if data is None:
            return False
        unsent = await self._send(_decode_unsent(data))
        self._waiting.put(UNSENT_FIELD, _encode_unsent(unsent) if unsent else None)
        return bool(unsent)

    async def _send(self, changes: list[UnsentChange]) -> list[UnsentChange]:
        """Forward a response for each subscriber of each change, in order, until about `PART_BYTES` are sent.

        Return the changes that are left. If the first of them is partly sent, its `after` is the last subscriber that
        has got it. Subscribers are read in pages, and the first pages of several changes concurrently.
        """
        responses: list[tuple[bytes, Response, int, Headers, int]] = []
        bytes_left = PART_BYTES
        done_count = 0
        read_references = self._references.read
        while done_count < len(changes) and bytes_left > 0:
            chunk = changes[done_count : done_count + CONCURRENT_READS]
            first_pages = await asyncio.gather(*(read_references(change.key, change.after, PAGE) for change in chunk))
            for change, page in zip(chunk, first_pages, strict=True):
                response_bytes = RESPONSE_BYTES + len(change.value or b"")
                while page and bytes_left > 0:
                    for digest, subscriber in sorted(page, key=itemgetter(1)):
                        [partition] = ROW_PARTITION.unpack_from(subscriber)
                        key = subscriber[ROW_PARTITION.size :]
                        response = Response(partition, digest, change.value)
                        responses.append((key, response, change.time_ms, change.headers, change.now_ms))
                    bytes_left -= len(page) * response_bytes
                    change = change._replace(after=page[-1])
                    page = await read_references(change.key, change.after, PAGE) if len(page) == PAGE else []
                if page:  # the bytes are used up before all subscribers have got this change
                    changes[done_count] = change
                    break
                done_count += 1
        await self.forward(Records.from_rows(responses))
        return changes[done_count:]


class ResponseSink(Sink):
    """Sends each response to the partition of its subscription. So the rows can be in any partition."""

    def choose_partitions(self, records: Records, keys: Sequence[bytes | None]) -> Iterable[TopicPartition]:
        """Return the partition that each response names, whatever its key is."""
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
        """Join each response with its row, and forward the results. Drop responses for rows that have changed since.

        A response has the hash that its row had when it subscribed. If the row has another hash now, a newer response
        will follow.
        """
        await self._view.load(records.keys)
        results: list[Any] = []
        are_current: list[bool] = []
        for key, response in zip(records.keys, records.values, strict=True):
            timed_row = self._view.get(key)
            row = None if timed_row is None else timed_row.value
            field = self._key.encode(key)
            assert field is not None
            is_current = hash_row(field, self._value.encode(row)) == response.digest
            if not is_current and row is not None:
                # The class of the row may have changed since it was stored, so that encoding it again gives other
                # bytes. Therefore try the hash of the stored bytes, too.
                stored_bytes = self._view.get_source_bytes(key)
                is_current = bool(stored_bytes) and hash_row(field, stored_bytes) == response.digest
            are_current.append(is_current)
            results.append(self._joiner.join(key, row, response.value) if is_current else None)
        await self.forward(records.with_values(results).select_where(are_current))


def _encode_unsent(changes: Sequence[UnsentChange]) -> bytes:
    """Encode unsent changes as JSON. JSON has no type for bytes, so bytes are written as Latin-1 strings."""
    return orjson.dumps([tuple(change) for change in changes], default=lambda data: data.decode("latin-1"))


def _decode_unsent(data: bytes) -> list[UnsentChange]:
    """Decode unsent changes from JSON, in which their bytes are Latin-1 strings."""

    def to_bytes(string: str | None) -> bytes | None:
        return None if string is None else string.encode("latin-1")

    changes = []
    for key, value, time_ms, now_ms, string_headers, (after_digest, after_row) in orjson.loads(data):
        change = UnsentChange(
            key=key.encode("latin-1"),
            value=to_bytes(value),
            time_ms=time_ms,
            now_ms=now_ms,
            headers=[(name, to_bytes(string)) for name, string in string_headers],
            after=(after_digest, after_row.encode("latin-1")),
        )
        changes.append(change)
    return changes
