"""Makes dead letters of what has failed in a task, or skips it, and counts both.

A letter has the record as its producer wrote it. So records take their place in the log along through internal topics,
and the record is read again if something fails there. Without such a record, the letter has text or JSON.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from itertools import chain
from typing import TYPE_CHECKING, Any, Protocol

from pydantic_core import to_json

from redbroker.base.errors import KafkaError
from redbroker.base.retry_topics import KEPT, RESUME
from redbroker.base.types import ConsumerRecord
from redbroker.engine.log.log import Read
from redbroker.streams.context import TaskContext
from redbroker.streams.failures import Failures
from redbroker.streams.marks import MARKS, ORIGIN, without_marks
from redbroker.streams.values.any_value import decode_value
from redbroker.streams.values.windowed_key import WindowedKey
from redbroker.wire.records import iter_records, read_header

if TYPE_CHECKING:
    from redbroker.streams.records import Headers, Records
    from redbroker.streams.tasks.inputs import Input, Inputs, Run
    from redbroker.streams.tasks.left_out import Failed
    from redbroker.streams.topology import Node, Source, Subtopology


SHOWN_BYTES = 1 << 20
SEARCHED = (100, 10_000)
SEARCHED_BYTES = 8 << 20
"""Among so many of the last records of its partition, one that a join has stored is looked for."""
REPORTED_MAX = 10_000
REPEATS: Headers = [(KEPT, b"it may have other results, or still wait in a join, so results could come twice")]


class Task(TaskContext, Protocol):
    """What letters need of their task."""

    inputs: Inputs
    subtopology: Subtopology


class Letters:
    """The failures of one task."""

    def __init__(self, task: Task, failures: Failures) -> None:
        self._task = task
        self._failures = failures
        self._reported: set[tuple[str, int, int]] = set()  # stored records that have a letter

    async def of_record(self, source: Source, record: ConsumerRecord, error: Exception, *, kept: bool = False) -> None:
        """A record that the task has read has failed. `kept`: a join has stored it all the same."""
        origins = self._origins(source.node)
        more = REPEATS if kept else ()
        if source.internal and (original := await self._original(record, origins)):
            if not kept and self._failures.repeats(source):
                # What is sent again gets the time of the clock. A window needs the one that is in the value.
                needs_time = self._task.subtopology.reaches_windows(source) and any(each.timestamp for each in origins)
                is_kept = source.of_rows or needs_time or len(record.value or b"") > SHOWN_BYTES
                part = zip(RESUME, (source.topic.encode(), record.key, record.value), strict=True)
                more = REPEATS if is_kept else list(part)
            record = original
        elif source.of_rows:
            value = record.value
            with suppress(Exception):  # then the letter has its bytes
                parts = source.value.decode(value)
                value = parts[-1] if len(parts) > 2 or parts[0] is None else parts[0]  # the row is last, or new
            # In a foreign-key join, a row without a partner is the wrong one.
            row = await self._search(origins, source.key.decode(record.key), ...) if value is None else None
            if row is None:
                self.of_result(source.node, (record.key or b"").decode(errors="replace"), value, error)
                return
            record = row
        elif source.internal:
            record = record._replace(headers=without_marks(record.headers))
        self._add(source.node.name, origins, record, error, more)

    async def of_left_out(self, results: Sequence[Failed], cause: tuple[Source, ConsumerRecord] | None) -> None:
        """Results were left out while a record was processed, or what was due."""
        for node, key, value, error, side in results:
            kept = node.rows is None and cause is not None
            if side is None and cause is not None and (node.operation == "join" or not node.parents):
                await self.of_record(*cause, error, kept=kept or (bool(node.parents) and not cause[0].is_table))
            elif side is None:
                self.of_result(node, key, value, error)
            else:
                origins = self._origins(node.parents[-side])
                record = await self._search(origins, key, value)
                if any(each.on_failure == "raise" for each in origins):  # nothing can stop before a stored record
                    origins = [each for each in self._origins(node) if each.on_failure != "raise"] or origins
                if record is None:
                    self.of_result(node, key, value, error, origins)
                else:
                    self._add(node.name, origins, record, error, REPEATS if kept else ())

    def of_result(self, node: Node, key: Any, value: Any, error: Exception, origins: Sequence[Source] = ()) -> None:
        """Something has failed that no producer wrote. Its origin is the operation, whose name no topic can have."""
        task = self._task
        place = f"{task.application_id}:{node.name}", task.partition, 0, max(0, task.time.now_ms)
        record = ConsumerRecord(*place, _text(key), _text(value))
        self._add(node.name, origins or self._origins(node), record, error, (), f"The result of {key}")

    def _add(
        self,
        operation: str,
        origins: Sequence[Source],
        record: ConsumerRecord,
        error: Exception,
        more: Headers,
        name: str = "",
    ) -> None:
        """A record that stays stored can fail with each partner. It gets one letter; later failures are skipped."""
        letter = self._failures.handle(origins, record, error, name)
        if any(each.topic == record.topic for each in origins if each.is_table or more is REPEATS):
            if len(self._reported) >= REPORTED_MAX:
                self._reported.clear()
            letter = None if record[:3] in self._reported else letter
            self._reported.add(record[:3])
        self._task.counts.add(operation, "skipped" if letter is None else "dead")
        if letter is not None:
            outputs = self._task.outputs
            headers = [*letter.headers, *more]
            partition = outputs.partitioner(letter.topic)(record.key)
            outputs.add(letter.topic, [partition], [record.key], [record.value], [letter.time_ms], [headers])

    def _origins(self, node: Node) -> list[Source]:
        return [each for each in self._failures.before(node).values() if each is not None]

    async def _original(self, record: ConsumerRecord, origins: Sequence[Source]) -> ConsumerRecord | None:
        """The record that has caused one in an internal topic, if its topic still has it."""
        with suppress(ValueError):  # there is no mark
            topic, *numbers = (dict(record.headers).get(ORIGIN) or b"").decode().split("/")
            partition, offset, time_ms = map(int, numbers)
            if any(each.topic == topic for each in origins):
                found = await self._read(topic, partition, offset, 1)
                return next((each for each in found if each[2:4] == (offset, time_ms)), None)
        return None

    async def _search(self, origins: Sequence[Source], key: Any, value: Any) -> ConsumerRecord | None:
        """The last record with this key and value in a topic of the task; `...` is any value.

        Joins store no places, to save memory.
        """
        for source in origins:
            if (own := self._task.inputs.by_topic.get(source.topic)) is None:
                continue
            end = own.offset or 0
            for count in SEARCHED:
                found = await self._read(source.topic, self._task.partition, end - count, SEARCHED_BYTES)
                for each in found[::-1]:
                    with suppress(Exception):  # it has failed before
                        is_key = each.offset < end and source.key.decode(each.key) == key
                        if is_key and (value is ... or decode_value(source.value, each.value, each.headers) == value):
                            return each
        return None

    async def _read(self, name: str, partition: int, offset: int, nbytes: int) -> list[ConsumerRecord]:
        """The batches from an offset on, or from the start of the log. Raises if a later attempt may find them."""
        log = self._task.engine.log
        topic = self._task.engine.topics.get(name)
        if topic is None or not 0 <= partition < topic.partitions:
            return []
        [bounds] = await log.bounds([(topic, partition)])
        start = offset if isinstance(bounds, KafkaError) else max(offset, bounds.log_start_offset)
        [read] = await log.read([Read(topic, partition, start, nbytes)], max_bytes=nbytes)
        if isinstance(read, KafkaError) and read.retriable:
            raise read
        found = list[ConsumerRecord]()
        for stored in () if isinstance(read, KafkaError) else read.batches:
            with suppress(KafkaError):  # a broken batch
                shift = stored.base_offset - read_header(stored.batch).base_offset
                found += (
                    ConsumerRecord(name, partition, one[0] + shift, *one[1:]) for one in iter_records(stored.batch)
                )
        return found


def marked(runs: Sequence[Run], order: Sequence[Input], batch: Records) -> Records:
    """A batch whose records have their origins. Decoding has removed all marks, also those of producers."""
    left = {each: chain(*[records for other, records in runs if other is each]) for each in set(order)}
    headers: list[Headers] = []
    for own, each in zip(batch.headers, order, strict=True):
        one = next(left[each])
        if each.source.internal:
            headers.append((*own, *(mark for mark in one.headers if mark[0] in MARKS)))
        else:
            headers.append((*own, (ORIGIN, f"{one.topic}/{one.partition}/{one.offset}/{one.timestamp_ms}".encode())))
    return batch._replace(headers=headers)


def _text(value: Any) -> bytes | None:
    """Any key or value, so that people can read it."""
    if value is not None and not isinstance(value, bytes):
        try:
            value = str(value).encode() if isinstance(value, str | WindowedKey) else to_json(value, fallback=repr)
        except ValueError:
            value = repr(value).encode()
    return None if value is None else bytes(value[:SHOWN_BYTES])
