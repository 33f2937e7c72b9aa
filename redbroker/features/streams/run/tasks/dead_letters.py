"""Makes dead letters of what has failed in a task, or skips it, and counts both.

A dead letter has the record as its producer wrote it. So records take their position in the log along through internal
topics, and the record is read again if something fails there. Without such a record, the dead letter has a string or
JSON.

Resending a dead letter must not repeat results. So it is one of three kinds: the topology proves that its whole record
is safe to resend, or it has `RESUME_HEADERS` with only the part that has failed, or it has `KEPT_HEADERS`.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import chain
from typing import TYPE_CHECKING, Any, Protocol

from pydantic_core import to_json

from redbroker.base.errors import KafkaError
from redbroker.base.hidden_headers import HIDDEN_HEADERS, ORIGIN, remove_hidden_headers
from redbroker.base.retry_topics import KEPT_HEADER, RESUME_HEADERS, RESUME_PARTITION_HEADER, ROW_STAYS_IN_TOTAL
from redbroker.base.types import ConsumerRecord, format_record_position
from redbroker.client.values.any_value import decode_value
from redbroker.client.values.windowed_key import WindowedKey
from redbroker.engine.log.log import Read
from redbroker.features.streams.run.context import TaskContext
from redbroker.features.streams.run.failures import DeadLetter, Failures, TaskFailure
from redbroker.features.streams.run.operators.table_aggregate import Change
from redbroker.wire.records import iter_records, read_header

if TYPE_CHECKING:
    from redbroker.features.streams.plan.nodes import Node, Source, Subtopology
    from redbroker.features.streams.run.tasks.inputs import Input, Inputs, Run
    from redbroker.features.streams.run.tasks.left_out import FailedResult
    from redbroker.features.streams.state.records import Headers, Records


VALUE_BYTES_MAX = 1 << 20
SEARCH_DEPTHS = (100, 10_000)
SEARCHED_BYTES = 8 << 20
"""Among so many of the last records of its partition, one that a join has stored is looked for."""
REPORTED_MAX = 10_000
ANY_VALUE = object()
KEPT_HEADERS: Headers = [
    (KEPT_HEADER, b"it may have other results, or still wait in a join, so results could come twice")
]
REMOVAL_HEADERS: Headers = [(KEPT_HEADER, ROW_STAYS_IN_TOTAL.encode())]


class DeadLetterContext(TaskContext, Protocol):
    """What dead letters need of their task."""

    inputs: Inputs
    subtopology: Subtopology


class DeadLetters:
    """Handles the failures of one task as its sources say. Each report raises TaskFailure if it holds the task."""

    def __init__(self, task: DeadLetterContext, failures: Failures) -> None:
        self._task = task
        self._failures = failures
        self._reported: set[tuple[str, int, int]] = set()  # stored records that have a dead letter
        self._newly_reported: list[tuple[str, int, int]] = []  # those of the current batch
        task.state.on_accept.append(self._newly_reported.clear)
        task.state.on_roll_back.append(self._forget_newly_reported)

    def _forget_newly_reported(self) -> None:
        """Let the records whose dead letters were undone get them again."""
        self._reported.difference_update(self._newly_reported)
        self._newly_reported.clear()

    async def report_record(
        self,
        source: Source,
        record: ConsumerRecord,
        error: Exception,
        *,
        failed: Node | None = None,
        is_kept: bool = False,
    ) -> None:
        """Skip a failed record that the task has read, or make a dead letter of it.

        For a record of an internal topic, the dead letter has the producer's original if that can be found. `failed` is
        the node whose result was left out; by default the source, so the record has had no result in this task.
        `is_kept` says that a join has stored the record all the same, so that sending it again could repeat results.
        """
        failed = failed or source.node
        is_removal = failed is source.node and _is_removal(source, record)
        if is_removal:
            error.add_note(f"A resend is no repair: {ROW_STAYS_IN_TOTAL}.")
        origins = self._find_origins(source.node)
        resume_headers: Headers = ()
        original = await self._load_original(record, origins) if source.internal else None
        if original is not None:
            if failed is source.node:
                resume_headers = self._build_resume_headers(source, record, origins)
            record = original
        elif source.has_row_changes:  # a change of a group or a message of a foreign-key join: report its row
            value = _extract_row(source, record)
            row_record = None
            if value is None:  # a foreign-key join found no partner, so blame the row with this key
                row_record = await self._search_record(origins, source.key.decode(record.key), ANY_VALUE)
            if row_record is None:
                key = (record.key or b"").decode(errors="replace")
                self.report_result(source.node, key, value, error)
                return
            record = row_record
        elif source.internal:
            record = record._replace(headers=remove_hidden_headers(record.headers))
        if is_removal:
            extra_headers = REMOVAL_HEADERS
        elif is_kept:
            extra_headers = KEPT_HEADERS
        else:
            extra_headers = self._choose_headers(record, [source, *origins], failed, resume_headers)
        self._handle(source.node.name, origins, record, error, extra_headers)

    def _choose_headers(
        self, record: ConsumerRecord, sources: Sequence[Source], failed: Node, resume_headers: Headers = ()
    ) -> Headers:
        """Return the headers that say how to resend a record of one of `sources`: none if it can be resent whole.

        `failed` is the node that has dropped its result. `resume_headers` are empty if that cannot be sent alone.
        """
        origin = next(source for source in sources if source.topic == record.topic)
        repetition = self._failures.find_repetition(origin, failed)
        if repetition == "nothing":
            return ()
        if resume_headers:  # also better than a whole row, which would replace a newer one
            return resume_headers
        return () if repetition == "row" else KEPT_HEADERS

    def _build_resume_headers(self, source: Source, record: ConsumerRecord, origins: Sequence[Source]) -> Headers:
        """Return the headers for the dead letter of a record that has failed after an internal topic.

        With them, a resent dead letter goes straight to that internal topic, so the operations before the topic do not
        process it twice. If that is not possible, return no headers.
        """
        # A resent record gets the current time. That is wrong for windows if the time came from the original's value.
        needs_time = self._task.subtopology.reaches_windows(source) and any(origin.timestamp for origin in origins)
        # The copy of a table must get no row that the table does not get.
        if source.has_row_changes or source.is_table or needs_time or len(record.value or b"") > VALUE_BYTES_MAX:
            return ()
        part = zip(RESUME_HEADERS, (source.topic.encode(), record.key, record.value), strict=True)
        return [*part, (RESUME_PARTITION_HEADER, b"%d" % record.partition)]

    async def report_left_out(
        self, results: Sequence[FailedResult], cause: tuple[Source, ConsumerRecord] | None
    ) -> None:
        """Skip results that were left out, or make dead letters of the records to blame.

        `cause` is the record that was processed, with its source; None if the results were due by time.

        A result is left out if it has failed, and the work was then repeated without it.
        """
        for node, key, value, error, side in results:
            # True if a join of streams keeps the record, so that resending its dead letter could repeat results.
            is_kept = node.row_serdes is None and cause is not None
            if side is not None:  # a value that the join has stored is to blame
                await self._report_stored_value(node, side, key, value, error, is_kept=is_kept)
            elif cause is not None and (node.operation == "join" or not node.parents):  # blame the processed record
                source, record = cause
                is_stream_in_join = bool(node.parents) and not source.is_table
                await self.report_record(source, record, error, failed=node, is_kept=is_kept or is_stream_in_join)
            else:
                self.report_result(node, key, value, error)

    async def _report_stored_value(
        self, node: Node, side: int, key: Any, value: Any, error: Exception, *, is_kept: bool
    ) -> None:
        """Report a wrong value that a join has stored. `side` is 0 for its left side, and 1 for its right side.

        The dead letter has the original record if that is found, and otherwise only key and value. `is_kept` adds a
        header that warns that resending the record can repeat results.
        """
        parent = node.parents[0] if side == 0 else node.parents[-1]
        origins = self._find_origins(parent)
        record = await self._search_record(origins, key, value)
        extra_headers = KEPT_HEADERS
        if record is not None and not is_kept:
            extra_headers = self._choose_headers(record, origins, failed=node)
        # "raise" means to wait before the wrong record, but this one is committed already. So use the `on_failure` of
        # the join's other sources, if they continue. That includes a table that is only looked up.
        if any(origin.on_failure == "raise" for origin in origins):
            sources = self._failures.find_upstream(node).values()
            continuing_origins = [source for source in sources if source is not None and source.on_failure != "raise"]
            origins = continuing_origins or origins
        if record is None:
            self.report_result(node, key, value, error, origins)
        else:
            self._handle(node.name, origins, record, error, extra_headers)

    def report_result(self, node: Node, key: Any, value: Any, error: Exception, origins: Sequence[Source] = ()) -> None:
        """Skip a failed value that no producer wrote, or make a dead letter of it.

        Its "topic" is `<application>:<operation>`, a name that no topic can have. `origins` decide what happens; by
        default all sources whose records can reach the node.
        """
        task = self._task
        record = ConsumerRecord(
            topic=f"{task.application_id}:{node.name}",
            partition=task.partition,
            offset=0,
            timestamp_ms=max(0, task.time.now_ms),
            key=_encode_readably(key),
            value=_encode_readably(value),
        )
        origins = origins or self._find_origins(node)
        self._handle(node.name, origins, record, error, extra_headers=(), name=f"The result of {key}")

    def _handle(
        self,
        operation: str,
        origins: Sequence[Source],
        record: ConsumerRecord,
        error: Exception,
        extra_headers: Headers,
        name: str = "",
    ) -> None:
        """Let `Failures` decide about a record, count the outcome, and add any dead letter to the task's outputs.

        A record that stays in a table or join can fail again with each partner. It gets only one dead letter, and its
        later failures count as skipped. But each failed part needs its own, because only that part is resent.
        """
        dead_letter = self._failures.handle(origins, record, error, name)
        if dead_letter is None:
            self._task.counts.note_loss("failed")
        is_kept = extra_headers is KEPT_HEADERS
        stays_stored = any(origin.topic == record.topic and (origin.is_table or is_kept) for origin in origins)
        is_part = bool(extra_headers) and not is_kept
        if stays_stored and not is_part:
            if len(self._reported) >= REPORTED_MAX:
                self._reported.clear()
            position = record.topic, record.partition, record.offset
            if position in self._reported:
                dead_letter = None
            else:
                self._reported.add(position)
                self._newly_reported.append(position)
        self._task.counts.add(operation, "skipped" if dead_letter is None else "dead")
        if dead_letter is not None:
            self._add_to_outputs(record, dead_letter, extra_headers)

    def _add_to_outputs(self, record: ConsumerRecord, dead_letter: DeadLetter, extra_headers: Headers) -> None:
        """Add a dead letter to the next commit. Raises TaskFailure if it is too large for its topic."""
        outputs = self._task.outputs
        headers = [*dead_letter.headers, *extra_headers]
        partition = outputs.get_partitioner(dead_letter.topic)(record.key)
        try:
            outputs.add(
                dead_letter.topic,
                partitions=[partition],
                keys=[record.key],
                values=[record.value],
                times_ms=[dead_letter.time_ms],
                headers=[headers],
            )
        except KafkaError as error:
            position = format_record_position(record.topic, record.partition, record.offset)
            remedy = f"Raise max.message.bytes of {dead_letter.topic}."
            raise TaskFailure(f"{position} cannot become a dead letter", error, remedy=remedy, record=record) from None

    def _find_origins(self, node: Node) -> list[Source]:
        """Return the sources of the application whose records can reach a node, also through internal topics.

        A table that a stream looks up is not among them, because the records behind that join are the stream's.
        """
        upstream = self._failures.find_upstream(node, only_causes=True)
        return [source for source in upstream.values() if source is not None]

    async def _load_original(self, record: ConsumerRecord, origins: Sequence[Source]) -> ConsumerRecord | None:
        """Read the producer's record that has caused `record`, which is from an internal topic.

        The `ORIGIN` header says where it is, as topic/partition/offset/timestamp. Return None if this header is
        missing, or if the original is not in the log any more.
        """
        with suppress(ValueError):  # the header is missing
            topic, *numbers = (dict(record.headers).get(ORIGIN) or b"").decode().split("/")
            partition, offset, time_ms = map(int, numbers)
            if any(origin.topic == topic for origin in origins):
                for candidate in await self._read_records(topic, partition, offset, max_bytes=1):  # one batch
                    if (candidate.offset, candidate.timestamp_ms) == (offset, time_ms):
                        return candidate
        return None

    async def _search_record(self, origins: Sequence[Source], key: Any, value: Any) -> ConsumerRecord | None:
        """Return the last recently processed record with this key and value in the task's topics among `origins`.

        `ANY_VALUE` matches all values. Return None if there is none. A search is needed because joins store no offsets,
        to save memory.
        """
        for source in origins:
            task_input = self._task.inputs.by_topic.get(source.topic)
            if task_input is None:
                continue
            end = task_input.offset or 0
            for depth in SEARCH_DEPTHS:
                records = await self._read_records(source.topic, self._task.partition, end - depth, SEARCHED_BYTES)
                for record in records[::-1]:
                    with suppress(Exception):  # skip records that cannot be decoded
                        if record.offset >= end or source.key.decode(record.key) != key:
                            continue
                        if value is ANY_VALUE or decode_value(source.value, record.value, record.headers) == value:
                            return record
        return None

    async def _read_records(self, name: str, partition: int, offset: int, max_bytes: int) -> list[ConsumerRecord]:
        """Read the records of whole batches from an offset on, or from the start of the log if that is later.

        Raises KafkaError if the error is retriable. After any other error, the result is empty.
        """
        log = self._task.engine.log
        topic = self._task.engine.topics.get(name)
        if topic is None or not 0 <= partition < topic.partitions:
            return []
        [bounds] = await log.bounds([(topic, partition)])
        start = offset if isinstance(bounds, KafkaError) else max(offset, bounds.log_start_offset)
        [read] = await log.read([Read(topic, partition, start, max_bytes)], max_bytes=max_bytes)
        if isinstance(read, KafkaError):
            if read.retriable:
                raise read
            return []
        records: list[ConsumerRecord] = []
        for stored in read.batches:
            with suppress(KafkaError):  # a broken batch
                offset_shift = stored.base_offset - read_header(stored.batch).base_offset
                for record in iter_records(stored.batch):
                    log_offset = record.offset + offset_shift
                    records.append(ConsumerRecord(name, partition, log_offset, *record[1:]))
        return records


def add_origin_headers(runs: Sequence[Run], order: Sequence[Input], batch: Records) -> Records:
    """Return a decoded batch in which each record has an `ORIGIN` header that says where it was first read.

    `order` has the input of each record. Decoding has removed the `HIDDEN_HEADERS`, so that producers
    cannot forge them. Records of internal topics get those back that they came with; all others get a new `ORIGIN`.
    """
    raw_records: dict[Input, Iterator[ConsumerRecord]] = {}
    for task_input in set(order):
        raw_records[task_input] = chain(*[records for run_input, records in runs if run_input is task_input])
    header_column: list[Headers] = []
    for headers, task_input in zip(batch.headers, order, strict=True):
        record = next(raw_records[task_input])
        if task_input.source.internal:
            hidden_headers = [header for header in record.headers if header[0] in HIDDEN_HEADERS]
            header_column.append((*headers, *hidden_headers))
        else:
            origin = f"{record.topic}/{record.partition}/{record.offset}/{record.timestamp_ms}"
            header_column.append((*headers, (ORIGIN, origin.encode())))
    return batch._replace(headers=header_column)


def _is_removal(source: Source, record: ConsumerRecord) -> bool:
    """Return whether a record of an internal topic says that a row of a grouped table leaves its group."""
    if not source.has_row_changes:
        return False
    with suppress(Exception):  # the failure may be that it cannot be decoded
        change = source.value.decode(record.value)
        return isinstance(change, Change) and change.new is None
    return False


def _extract_row(source: Source, record: ConsumerRecord) -> Any:
    """Return the table row in a record of an internal topic, or the record's raw value if it cannot be decoded.

    The record is either the change of a group, (new row, old row), or a longer message of a foreign-key join.
    """
    with suppress(Exception):
        message = source.value.decode(record.value)
        if len(message) > 2:  # of a foreign-key join: the row is last
            return message[-1]
        new_row, old_row = message
        return old_row if new_row is None else new_row
    return record.value


def _encode_readably(value: Any) -> bytes | None:
    """Encode any key or value so that people can read it: as a string, JSON or its `repr`. A long one is cut off."""
    if value is not None and not isinstance(value, bytes):
        try:
            value = str(value).encode() if isinstance(value, str | WindowedKey) else to_json(value, fallback=repr)
        except ValueError:
            value = repr(value).encode()
    return None if value is None else bytes(value[:VALUE_BYTES_MAX])
