"""Joins a table with the rows that its rows refer to, as in KIP-213. These may be in other partitions.

    orders   {customer: c1} ──► subscribe ──► subscription topic, key c1 ──┐
                                                                          ▼
    customers                                            c1 {name: Ann} ──► Referenced ──┐
                                                                                         ▼
    result ◄── Responses ◄───────────────────────── response topic, key of the order ────┘

`Referenced` knows which orders refer to c1, so a new name reaches all of them. A response has the hash of the order for
which it was made. If the order has changed since, the response is outdated, and is dropped.

In a left join, each change of an order gets a response, so another one follows. An inner join sends none for an order
that has no customer and had none before: it would be a tombstone for a row that is not in the result. So there, no
removal may depend on a response that can be dropped:

- If an order is deleted or loses its foreign key, its own task removes it from the result at once.
- An empty response names its foreign key. It counts as long as the order refers to that key, even if it is outdated.
  All responses for one foreign key arrive in their order, so it cannot undo a later one.
- If an order gets another foreign key, it always gets a response.
"""

import asyncio
import math
import struct
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from hashlib import blake2b
from operator import itemgetter
from typing import TYPE_CHECKING, Any, NamedTuple

import orjson

from redbroker.base.types import TopicPartition
from redbroker.client.values.serdes import Serde
from redbroker.features.streams.advice.key_forms import KeyFormCheck
from redbroker.features.streams.run.functions import copy_if_mutable
from redbroker.features.streams.run.operator import Operator
from redbroker.features.streams.run.operators.sink import Sink
from redbroker.features.streams.state.records import Records

if TYPE_CHECKING:
    from redbroker.features.streams.run.context import TaskContext
    from redbroker.features.streams.run.operators.table_join import RowJoiner
    from redbroker.features.streams.state.records import Headers
    from redbroker.features.streams.state.stores.references import Reference
    from redbroker.features.streams.state.stores.view import View


NO_ROW = -1
"""The hash of a row that does not exist."""
ALREADY_REMOVED = -2
"""Stands for the hash of a row that its own task has removed from the result. It matches no row."""
FOREIGN_KEY_HEADER = "rb-foreign-key"
"""The header in which an empty response has its encoded foreign key. A stored response can lack it."""
CHANGE_NUMBER_HEADER = "rb-change"
"""The header with the number of a change, if the join reads a copy of the table: see `early_responses.py`."""
SUBSCRIBED_HEADER = "rb-subscribed"
"""The header with the time of a subscription, if its response has the later time of the row. Only lookups need it."""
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


@dataclass(frozen=True)
class ForeignKey:
    """How rows refer to the other table: `function(key, row)` returns a key of that table, and `serde` encodes it."""

    function: Callable[[Any, Any], Any]
    serde: Serde

    def find(self, key: Any, row: Any) -> Any:
        """Return the key that a row refers to. None if it has none, or if `row` is None.

        The function gets a copy, because it may change its argument, and the join still needs the row.
        """
        return None if row is None else self.function(key, copy_if_mutable(row))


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
    The function gets copies, because it may change its argument, and the rows are still hashed and passed on.
    """

    def subscribe(records: Records) -> Records:
        assert records.old is not None
        keys: list[Any] = []
        subscriptions: list[Subscription] = []
        indexes: list[int] = []
        for index, (row_key, new, old) in enumerate(zip(records.keys, records.values, records.old, strict=True)):
            if new is None and old is None:
                continue
            old_foreign_key = None if old is None else foreign_key(row_key, copy_if_mutable(old))
            new_foreign_key = None if new is None else foreign_key(row_key, copy_if_mutable(new))
            if instructions := _plan_subscriptions(old_foreign_key, new_foreign_key, left_join):
                encoded_key = key.encode(row_key)
                assert encoded_key is not None
                if new_foreign_key is None and not left_join:  # see `Responses.change`
                    digest = ALREADY_REMOVED
                else:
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

    A row that leaves an inner join is removed at once, and still asks for an empty response. If it comes back with the
    same value, an earlier response can count again, and the empty one must follow it.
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
    changes that are not completely sent yet. `is_looked_up` says that a stream joins the result.
    """

    def __init__(
        self, task: TaskContext, store: str, view: View, key: Serde, value: Serde, *, is_looked_up: bool
    ) -> None:
        super().__init__()
        self._is_looked_up = is_looked_up
        self.count_unmatched: Callable[[int], None] = lambda count: None  # set by `Pipeline`
        self._references = task.state.get_references(store)
        self._waiting = task.state.get_store(f"{store}-waiting")
        self._key_check = KeyFormCheck(store, key)
        self._view = view
        self._key = key
        self._value = value

    async def subscribe(self, records: Records) -> None:
        """Store or delete the reference of each subscription, and forward a response if its instruction says so."""
        self._key_check.note("on", records.keys)
        await self._view.load([key for key in records.keys if key is not None])
        put_reference = self._references.put
        encode_key = self._key.encode
        keys: list[bytes] = []
        responses: list[Response] = []
        times_ms: list[int] = []
        header_column: list[Headers] = []
        indexes: list[int] = []
        columns = zip(records.keys, records.values, records.times_ms, records.headers, strict=True)
        for index, (foreign_key, subscription, time_ms, headers) in enumerate(columns):
            instruction, partition, digest, subscriber_key = subscription
            is_deletion = instruction in (Instruction.DELETE, Instruction.DELETE_SILENTLY)
            row = None
            field = encode_key(foreign_key)
            if field is not None:
                put_reference(field, ROW_PARTITION.pack(partition) + subscriber_key, None if is_deletion else digest)
                row = self._view.get(foreign_key)
                if row is None and not is_deletion:
                    self.count_unmatched(1)
            lacks_required_row = instruction == Instruction.RESPOND_IF_FOUND and row is None
            if instruction == Instruction.DELETE_SILENTLY:
                continue
            if lacks_required_row:
                if not headers or CHANGE_NUMBER_HEADER not in dict(headers):
                    continue
                # The number must come back before later responses. This one matches no row and no foreign key.
                digest = ALREADY_REMOVED
                field = None
            value = None if row is None or is_deletion else self._value.encode(row.value)
            keys.append(subscriber_key)
            responses.append(Response(partition, digest, value))
            times_ms.append(time_ms if row is None else max(time_ms, row.time_ms))
            if value is None:
                headers = _add_foreign_key(headers, field)
            if self._is_looked_up and times_ms[-1] > time_ms:
                headers = (*headers, (SUBSCRIBED_HEADER, b"%d" % time_ms))
            header_column.append(headers)
            indexes.append(index)
        answered = records.select_at(indexes)
        await self.forward(answered._replace(keys=keys, values=responses, times_ms=times_ms, headers=header_column))

    async def change(self, records: Records) -> None:
        """Send changes of the referenced rows to their subscribers, and store what does not fit into this commit.

        If earlier changes are still unsent, the new ones wait behind them.
        """
        self._key_check.note("table", records.keys)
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
                headers = _add_foreign_key(change.headers, change.key) if change.value is None else change.headers
                while page and bytes_left > 0:
                    for digest, subscriber in sorted(page, key=itemgetter(1)):
                        [partition] = ROW_PARTITION.unpack_from(subscriber)
                        key = subscriber[ROW_PARTITION.size :]
                        response = Response(partition, digest, change.value)
                        responses.append((key, response, change.time_ms, headers, change.now_ms))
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
    """Joins the responses with the rows that they were made for, if these have not changed since.

    It also gets the changes of these rows, which only an inner join needs. `watchers` are called with the responses
    that have a later time than their subscription, at the time of that.
    """

    def __init__(
        self,
        view: View,
        key: Serde,
        value: Serde,
        joiner: RowJoiner,
        foreign_key: ForeignKey,
        watchers: Sequence[Callable[[Records], None]],
    ) -> None:
        super().__init__()
        self._watchers = watchers
        self._view = view
        self._key = key
        self._value = value
        self._joiner = joiner
        self._foreign_key = foreign_key

    async def change(self, records: Records) -> None:
        """Forward a tombstone for each row that had a foreign key, and now has none or is deleted.

        A left join forwards nothing, because each change gets a response there.
        """
        if self._joiner.keeps_left:
            return
        assert records.old is not None
        find_foreign_key = self._foreign_key.find
        are_removed = [
            old is not None and find_foreign_key(key, new) is None and find_foreign_key(key, old) is not None
            for key, new, old in zip(records.keys, records.values, records.old, strict=True)
        ]
        if any(are_removed):
            await self.forward(records.with_values([None] * len(are_removed)).select_where(are_removed))

    async def process(self, records: Records) -> None:
        """Join each response with its row, and forward the results. Drop the responses that are outdated."""
        if any(records.headers):
            records = self._report_subscription_times(records)
        await self._view.load(records.keys)
        results: list[Any] = []
        header_column: list[Headers] = []
        are_valid: list[bool] = []
        for key, response, headers in zip(records.keys, records.values, records.headers, strict=True):
            timed_row = self._view.get(key)
            row = None if timed_row is None else timed_row.value
            is_valid = self._has_digest(key, row, response.digest)
            if response.value is None:
                headers, missing_key = _split_foreign_key(headers)
                if not is_valid and missing_key is not None and not self._joiner.keeps_left:
                    current_key = self._foreign_key.find(key, row)
                    is_valid = current_key is not None and self._foreign_key.serde.encode(current_key) == missing_key
            are_valid.append(is_valid)
            header_column.append(headers)
            results.append(self._joiner.join(key, row, response.value) if is_valid else None)
        await self.forward(records.with_values(results)._replace(headers=header_column).select_where(are_valid))

    def _report_subscription_times(self, records: Records) -> Records:
        """Report responses with a `SUBSCRIBED_HEADER` to the watchers, and return all responses without it."""
        header_values = [dict(headers).get(SUBSCRIBED_HEADER) for headers in records.headers]
        if not any(header_values):
            return records
        times_ms = [int(header_value or 0) for header_value in header_values]
        subscribed = records._replace(times_ms=times_ms).select_where(list(map(bool, header_values)))
        for watch in self._watchers:
            watch(subscribed)
        header_column = [
            tuple(header for header in headers if header[0] != SUBSCRIBED_HEADER) for headers in records.headers
        ]
        return records._replace(headers=header_column)

    def _has_digest(self, key: Any, row: Any, digest: int) -> bool:
        """Return whether the current row of a loaded key is the one that has subscribed with this hash."""
        field = self._key.encode(key)
        assert field is not None
        data = self._value.encode(row)
        if hash_row(field, data) == digest:
            return True
        if row is None:
            return False
        # The class of the row may have changed since it was stored, so that encoding it again gives other bytes.
        # Therefore try the hash of the stored bytes, too.
        stored_bytes = self._view.get_source_bytes(key)
        if not stored_bytes or hash_row(field, stored_bytes) != digest:
            return False
        # Behind a `map`, the stored bytes are not this row, and can equal one of its earlier values by chance.
        return self._value.encode(self._value.decode(stored_bytes)) == data


def _add_foreign_key(headers: Headers, foreign_key: bytes | None) -> Headers:
    """Return the headers for an empty response, with its encoded foreign key at the end if it has one."""
    return headers if foreign_key is None else (*headers, (FOREIGN_KEY_HEADER, foreign_key))


def _split_foreign_key(headers: Headers) -> tuple[Headers, bytes | None]:
    """Return the other headers of an empty response, and its encoded foreign key; None if it names none."""
    other_headers = tuple(header for header in headers if header[0] != FOREIGN_KEY_HEADER)
    return other_headers, dict(headers).get(FOREIGN_KEY_HEADER)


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
