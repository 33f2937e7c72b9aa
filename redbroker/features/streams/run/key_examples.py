"""Remembers which keys a few records and rows have got, so that a later version can see whether it makes the same.

Source code cannot show that: a refactoring changes it, too. `app/regrouping.py` checks the examples at the start.

No example outlives its data. That of a row goes when the row changes. Of a record, only hashes are stored, and an
offset from which it can be found in its topic.
"""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, NamedTuple

import orjson

from redbroker.features.streams.run.functions import takes_key

if TYPE_CHECKING:
    from redbroker.features.streams.plan.groupings import Grouping
    from redbroker.features.streams.plan.nodes import Node, Step
    from redbroker.features.streams.state.records import Records
    from redbroker.features.streams.storage.stored_task import Changes

EXAMPLES = 16
"""How many examples a task keeps for each store."""
ROW_BYTES_MAX = 16_384
RENEW_MS = 600_000
"""After so long, a stream gets new examples, because its topic deletes the old records."""
FIELD_PREFIX = "example "
Encoded = tuple[bytes | None, bytes | None]
"""The key and the value of a record or row."""


class Example(NamedTuple):
    """One input of a grouping, and the key that it has got.

    fingerprint   the `Grouping.fingerprint` at that time
    outcome       see `compute_outcome`
    key, value    of a row, as Latin-1. For a record, `value` is a hash of both
    offset        for a record: where its batch begins in the topic
    """

    fingerprint: str
    outcome: str
    key: str
    value: str
    offset: int = -1

    def encode(self) -> bytes:
        """Return the value of its field in the task's hash."""
        return orjson.dumps(list(self))

    @classmethod
    def decode(cls, stored: bytes) -> Example:
        """Return the example of a field. Items that a later version adds are ignored."""
        return cls(*orjson.loads(stored)[: len(cls._fields)])


def list_fields(grouping: Grouping) -> list[str]:
    """Return the fields of a task's hash that can have the examples of a grouping."""
    return [f"{FIELD_PREFIX}{grouping.stored_as} {number}" for number in range(EXAMPLES)]


def get_step(node: Node) -> Step:
    """Return the `step` of a node of a grouping."""
    assert node.step is not None
    return node.step


def call_function(function: Callable[..., Any], key: Any, value: Any) -> Any:
    """Call a function of the application for one record or row."""
    return function(key, value) if takes_key(function) else function(value)


def encode_input(grouping: Grouping, key: Any, value: Any) -> Encoded | None:
    """Encode an input of a grouping. Return None if that fails, or if it has no value."""
    step = get_step(grouping.steps[0])
    with suppress(Exception):
        if value is not None:
            return step.key.encode(key), step.value.encode(value)
    return None


def compute_outcome(grouping: Grouping, encoded: Encoded) -> str | None:
    """Return a hash of the key that an input gets, and of what a row adds to a sum. None if a function raises."""
    steps = list(map(get_step, grouping.steps))
    key_maker = steps[-1]
    assert key_maker.new_keys is not None
    try:
        key = steps[0].key.decode(encoded[0])
        value = steps[0].value.decode(encoded[1])
        for step in steps[:-1]:
            value = None if value is None else call_function(step.function, key, value)
        new_key = None if value is None else call_function(key_maker.function, key, value)
        if new_key is None:
            return compute_hash(None)
        summand = grouping.store.summand and call_function(grouping.store.summand, new_key, value)
        rounded = f"{float(summand or 0):.9g}"  # a refactoring can change the last digits
        return compute_hash((key_maker.new_keys.encode(new_key), rounded))
    except Exception:
        return None


def compute_hash(data: object) -> str:
    """Return a short hash of the `repr` of some bytes and strings."""
    return blake2b(repr(data).encode(), digest_size=8).hexdigest()


class Noted(NamedTuple):
    """An input whose example is not stored yet. Without `encoded`, the example in that field is deleted."""

    grouping: Grouping
    encoded: Encoded | None
    offset: int = -1


class KeyExamples:
    """The examples of one task. It is a `State`, so they are stored with the commit of their records.

    get_offset   returns the offset up to which the task has processed a topic
    """

    def __init__(
        self, task_key: bytes, fields: Mapping[str, bytes], clock: Callable[[], int], get_offset: Callable[[str], int]
    ) -> None:
        self._task_key = task_key
        self._clock = clock
        self._get_offset = get_offset
        self._unused = {name: stored for name, stored in fields.items() if name.startswith(FIELD_PREFIX)}
        self._row_keys: dict[str, bytes | None] = {}  # by field: the key of the row in it, after the accepted batches
        self._renew_ms: dict[str, int] = {}  # by field of a stream: the clock at which it gets another record
        self._in_batch: dict[str, Noted] = {}  # by field
        self._accepted: dict[str, Noted] = {}

    def watch(
        self, grouping: Grouping, process: Callable[[Records], Awaitable[None]]
    ) -> Callable[[Records], Awaitable[None]]:
        """Return a function that takes examples from a batch, and passes it to `process` of the first step."""
        fields = list_fields(grouping)
        for field in fields:
            if grouping.source is not None:
                self._unused.pop(field, None)
            elif field in self._unused and Example.decode(self._unused[field]).fingerprint == grouping.fingerprint:
                self._row_keys[field] = Example.decode(self._unused.pop(field)).key.encode("latin-1")
        note = partial(self._note_rows if grouping.source is None else self._note_records, grouping, fields)

        async def note_and_process(records: Records) -> None:
            note(records)
            await process(records)

        return note_and_process

    def _note_records(self, grouping: Grouping, fields: list[str], records: Records) -> None:
        """Put the first records of a batch into the fields that are due for a new example."""
        assert grouping.source is not None
        clock_ms = self._clock()
        if clock_ms < min(self._renew_ms.get(fields[0], 0), self._renew_ms.get(fields[-1], 0)):
            return
        due_fields = [field for field in fields if self._renew_ms.get(field, 0) <= clock_ms]
        offset = self._get_offset(grouping.source.topic)
        for field, key, value in zip(due_fields, records.keys, records.values, strict=False):
            self._renew_ms[field] = clock_ms + RENEW_MS
            if encoded := encode_input(grouping, key, value):
                self._in_batch[field] = Noted(grouping, encoded, offset)

    def _note_rows(self, grouping: Grouping, fields: list[str], records: Records) -> None:
        """Replace the examples whose rows change in a batch, and fill the empty fields with other rows of it."""
        rows = dict(zip(map(get_step(grouping.steps[0]).key.encode, records.keys), records.values, strict=True))
        empty_fields = []
        for field in fields:
            row_key = self._get_row_key(field)
            if row_key is None:
                empty_fields.append(field)
            elif row_key in rows:
                self._in_batch[field] = Noted(grouping, _encode_row(grouping, row_key, rows.pop(row_key)))
        for field, (row_key, row) in zip(empty_fields, rows.items(), strict=False):
            if encoded := _encode_row(grouping, row_key, row):
                self._in_batch[field] = Noted(grouping, encoded)

    def _get_row_key(self, field: str) -> bytes | None:
        if field not in self._in_batch:
            return self._row_keys.get(field)
        encoded = self._in_batch[field].encoded
        return None if encoded is None else encoded[0]

    def accept(self) -> None:
        """Keep the examples of a batch that has succeeded."""
        for field, noted in self._in_batch.items():
            if noted.grouping.source is None:
                self._row_keys[field] = self._get_row_key(field)
        self._accepted |= self._in_batch
        self._in_batch.clear()

    def roll_back(self) -> None:
        """Forget the examples of a batch that has failed."""
        for field in self._in_batch:
            self._renew_ms.pop(field, None)
        self._in_batch.clear()

    def save(self, changes: Changes) -> None:
        """Add the accepted examples to a commit, and delete those of groupings that the app no longer has."""
        if self._unused:
            changes.add("HDEL", self._task_key, list(self._unused))
            self._unused = {}
        for field, noted in self._accepted.items():
            if example := _make_example(noted):
                changes.add("HSET", self._task_key, [field, example.encode()], step=2)
            else:
                changes.add("HDEL", self._task_key, [field])
        self._accepted.clear()

    def saved(self) -> None:
        """Do nothing: a commit is repeated until it is stored, or the task begins again."""


def _encode_row(grouping: Grouping, row_key: bytes | None, row: Any) -> Encoded | None:
    """Encode a row; None if it is deleted, or unfit as an example."""
    with suppress(Exception):
        value = None if row is None else get_step(grouping.steps[0]).value.encode(row)
        if row_key is not None and value is not None and len(row_key) + len(value) <= ROW_BYTES_MAX:
            return row_key, value
    return None


def _make_example(noted: Noted) -> Example | None:
    grouping, encoded, offset = noted
    if encoded is None or (outcome := compute_outcome(grouping, encoded)) is None:
        return None
    if grouping.source is not None:
        return Example(grouping.fingerprint, outcome, key="", value=compute_hash(encoded), offset=offset)
    key, value = (bytes(part or b"").decode("latin-1") for part in encoded)
    return Example(grouping.fingerprint, outcome, key=key, value=value)
