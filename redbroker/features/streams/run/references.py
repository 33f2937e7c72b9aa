"""The tables of one task that can be reference data, and what follows from their roles (`state/reference_data.py`).

    role                  moves the time   its rows come            table joins give their results
    none yet              no               by time                  the later time of both rows
    one clock             yes              by time                  the later time of both rows
    reference data        no               by time                  the later time of both rows
    …, and loaded later   no               as they were sent        the time of the events

Rows keep their timestamps, in stores and in topics. Tasks that have no events go by these timestamps as usual.
"""

import math
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Protocol

import orjson

from redbroker.base.errors import KafkaError
from redbroker.features.streams.plan.lookups import list_in_task
from redbroker.features.streams.run.time_spans import find_load_end_ms, find_next_ms, load_time_span
from redbroker.features.streams.state.reference_data import HOUR_MS, MINUTE_MS, TableRole, TimeSpan, judge_table
from redbroker.features.streams.state.stores.view import TimedValue, View

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.features.streams.plan.nodes import Node, Reference, Source, Subtopology
    from redbroker.features.streams.state.records import Records
    from redbroker.features.streams.storage.stored_task import Changes

AFTER_ALL_MS = 2**62


class WaitingRecords(Protocol):
    """The records of one topic that a task has read and not processed. `offset` is the next one to process."""

    offset: int | None

    def __len__(self) -> int: ...

    def get_latest_ms(self) -> int: ...


class JudgedTable:
    """One topic of a task whose rows can be reference data.

    role       None until both rows and events exist
    dated_ms   the time of the latest row that has an event time, but has not moved the stream time

    If it was loaded later, these are read from the topics, and are not stored:

    load_end_ms     when its first load has ended. All events get the rows up to there
    import_end_ms   just before the first event that has happened since; infinite while none is known
    searched_ms     the time of the latest row that the task had when it last searched for that event
    """

    def __init__(self, reference: Reference, stored: bytes | None) -> None:
        self.reference = reference
        self.role: TableRole | None = None
        self.dated_ms = -1
        self.load_end_ms = -1
        self.import_end_ms = math.inf
        self.searched_ms = -1
        if stored is not None:
            event_topics, role, dated_ms = orjson.loads(stored)
            if tuple(event_topics) == reference.event_topics:  # otherwise the app joins it with other events now
                self.role = role and TableRole(*role)
                self.dated_ms = dated_ms
        self.accepted_dated_ms = self.dated_ms  # without the current batch

    def encode(self) -> bytes:
        """Return what the task's hash stores of it."""
        return orjson.dumps([self.reference.event_topics, self.role and tuple(self.role), self.dated_ms])

    @property
    def moves_time(self) -> bool:
        """Whether its rows move the stream time, like any other record."""
        return self.role is not None and not self.role.is_reference

    @property
    def is_loaded_later(self) -> bool:
        """Whether it was loaded after the events happened."""
        return self.role is not None and self.role.is_loaded_later

    def is_loaded_after(self, event_ms: int) -> bool:
        """Return whether it was loaded later, and an event with this time is older than its first row."""
        return self.role is not None and self.role.is_loaded_later and event_ms < self.role.loaded_ms

    def goes_by_sending(self, row_ms: int) -> bool:
        """Return whether a row can come before earlier events. Without `timestamp=`, that ends with the import."""
        return self.is_loaded_later and (self.reference.events_have_timestamp or row_ms <= self.import_end_ms)

    def compute_last_row_ms(self, sent_ms: int) -> float:
        """Return the time up to which rows come before an event with this record timestamp.

        A timestamp from before the table does not say when the event was sent. And a task that passes the rows on does
        not know when the events of their readers were.
        """
        if self.is_loaded_after(sent_ms) or self.reference.is_passed_on:
            return max(sent_ms, self.import_end_ms)
        return max(sent_ms, self.load_end_ms)

    def has_event_time(self, row_ms: int) -> bool:
        """Return whether a row's timestamp is on the clock of the events, also if it is that of a merged topic."""
        if self.role is None:
            return not self.reference.events_have_timestamp or self.has_reached(row_ms)
        if self.is_loaded_later:
            return not self.goes_by_sending(row_ms)
        return row_ms < self.role.dated_until_ms or self.has_reached(row_ms)

    def has_reached(self, time_ms: int) -> bool:
        """Return whether rows with event times can have come up to this time."""
        return self.moves_time or (time_ms <= self.dated_ms and not self.is_loaded_later)

    def note_rows(self, times_ms: Sequence[int], clock_ms: int) -> None:
        """Update `dated_ms` with rows that do not move the stream time."""
        until_ms: float = math.inf
        if self.role is not None:
            until_ms = self.role.dated_until_ms
        elif self.reference.events_have_timestamp:
            until_ms = clock_ms - HOUR_MS  # the first event is yet to be written
        self.dated_ms = max(self.dated_ms, max((row_ms for row_ms in times_ms if row_ms < until_ms), default=-1))


class References:
    """Judges the tables of one task, and stores the roles with its commits. It follows the protocol `State`.

    by_topic        those of its topics that have a `Source.reference`
    needs_origins   whether its records must show a task downstream when they were sent
    """

    def __init__(
        self,
        engine: Engine,
        subtopology: Subtopology,
        partition: int,
        task_key: bytes,
        fields: Mapping[str, bytes],
        clock: Callable[[], int],
    ) -> None:
        self._partition = partition
        self._clock = clock
        self._engine = engine
        self._subtopology = subtopology
        self._task_key = task_key
        self.by_topic: dict[str, JudgedTable] = {}
        for source in subtopology.sources:
            if source.reference is not None:
                self.by_topic[source.topic] = JudgedTable(source.reference, fields.get(f"reference {source.topic}"))
        self._saved = {topic: table.encode() for topic, table in self.by_topic.items()}
        self._unsaved_loads: dict[str, int] = {}  # by topic: the first rows of tables that came before all events
        self._must_judge_later_tables = any(source.later_references for source in subtopology.sources)
        self.needs_origins = False

    async def _judge_later_tables(self) -> None:
        """Set `needs_origins`, unless all tables downstream go by the time of the events. Headers cost much CPU."""
        for source in self._subtopology.sources:
            for reference in source.later_references:
                role = None
                with suppress(KafkaError):
                    role = await self._load_role(reference)
                self.needs_origins |= role is None or role.is_loaded_later
        self.needs_origins |= bool(self._subtopology.plan.stored.loaded)
        self._must_judge_later_tables = False

    async def judge(self, inputs: Mapping[str, WaitingRecords], seen_ms: int) -> bool:
        """Judge the tables that have rows, if events exist. Return whether the task may take its next records now."""
        if self._must_judge_later_tables and self._has_events(inputs):
            await self._judge_later_tables()
        if not self.by_topic or not any(map(len, inputs.values())):
            return True
        had_events = self._has_events(inputs)
        try:
            for topic in self._list_unjudged(inputs):
                table = self.by_topic[topic]
                remembered_ms = self._subtopology.plan.stored.loaded.get(f"{topic}:{self._partition}")
                table.role = await self._load_role(table.reference, seen_ms, remembered_ms)
                if table.role is not None and table.is_loaded_later and seen_ms <= 0:
                    self._unsaved_loads[topic] = table.role.loaded_ms
                if table.role is None and had_events:  # retention has emptied a topic upstream
                    table.role = TableRole(is_reference=table.reference.events_have_timestamp)
            for topic, table in self.by_topic.items():
                if table.is_loaded_later and len(inputs[topic]):
                    await self._find_ends(table, inputs[topic].get_latest_ms(), seen_ms)
        except KafkaError:
            return False
        return not (self._has_events(inputs) and self._list_unjudged(inputs))  # both can have arrived meanwhile

    async def _find_ends(self, table: JudgedTable, row_ms: int, seen_ms: int) -> None:
        """Find where the first load and the import end, as far as the waiting rows up to `row_ms` need that."""
        assert table.role is not None
        reference = table.reference
        if table.load_end_ms < 0:
            row_sources = self._list_sources(reference.row_topics)
            table.load_end_ms = await find_load_end_ms(self._engine, row_sources, table.role.loaded_ms)
        if table.import_end_ms < math.inf or row_ms <= max(table.searched_ms, table.load_end_ms):
            return
        if reference.events_have_timestamp and seen_ms > table.load_end_ms:
            table.import_end_ms = table.load_end_ms  # the task is past the import, so a restart saves the search
            return
        next_ms = await find_next_ms(self._engine, self._list_sources(reference.event_topics), table.load_end_ms)
        table.import_end_ms = max(table.load_end_ms, next_ms - 1)
        table.searched_ms = row_ms

    def _list_sources(self, topics: Iterable[str]) -> list[Source]:
        return [self._subtopology.plan.sources[topic] for topic in topics]

    def _has_events(self, inputs: Mapping[str, WaitingRecords]) -> bool:
        return any(len(task_input) for topic, task_input in inputs.items() if topic not in self.by_topic)

    def _list_unjudged(self, inputs: Mapping[str, WaitingRecords]) -> list[str]:
        """Return the topics without a role of which the task has got rows."""
        topics = []
        for topic, table in self.by_topic.items():
            task_input = inputs[topic]
            if table.role is None and (len(task_input) or task_input.offset):
                topics.append(topic)
        return topics

    async def _load_role(
        self, reference: Reference, processed_ms: int = -1, remembered_ms: int | None = None
    ) -> TableRole | None:
        """Judge a table by all partitions, since one partition can get its first row late. None if a side is empty."""
        event_sources = self._list_sources(reference.event_topics)
        events = await load_time_span(self._engine, event_sources)
        if events is None:
            return None
        row_spans = [await load_time_span(self._engine, [rows]) for rows in self._list_sources(reference.row_topics)]
        if not any(row_spans):
            return None
        first_row_ms = max(span.first_ms for span in row_spans if span is not None)
        if remembered_ms is not None and first_row_ms >= remembered_ms:  # otherwise the topic has other rows now
            return TableRole(is_reference=True, loaded_ms=first_row_ms)
        return judge_table(
            first_row_ms,
            await self._leave_out_live_events(event_sources, events, first_row_ms),
            events_have_timestamp=reference.events_have_timestamp,
            clock_ms=self._clock(),
            processed_ms=processed_ms,
        )

    async def _leave_out_live_events(self, sources: Sequence[Source], events: TimeSpan, first_row_ms: int) -> TimeSpan:
        """Return the span of an import that ends an hour before its table, so that later events change no role."""
        history_end_ms = first_row_ms - HOUR_MS
        if not events.first_ms < history_end_ms <= events.last_ms or events.written_ms < first_row_ms:
            return events
        if await find_next_ms(self._engine, sources, history_end_ms) < events.written_ms - MINUTE_MS:
            return events  # the import goes on beyond the first row
        return events._replace(last_ms=history_end_ms - 1)

    def list_tables(self, node: Node) -> list[JudgedTable]:
        """Return the tables of this task from which a node gets its rows. Empty if it has events, too."""
        if not node.has_only_rows:
            return []
        return [self.by_topic[cause.topic] for cause in list_in_task(node) if cause.topic in self.by_topic]

    def wrap_view(self, store: Node, view: View) -> View:
        """Return the view of a stored table, without the times of its rows if it turns out to be loaded later."""
        tables = self.list_tables(store)
        if not tables:
            return view
        return ReferenceView(view, tables, lambda row_ms: not any(table.goes_by_sending(row_ms) for table in tables))

    def wrap_changes(
        self, table: Node, process: Callable[[Records], Awaitable[None]]
    ) -> Callable[[Records], Awaitable[None]]:
        """Wrap the method with which a join gets the changes of a table.

        If that was loaded later, its changes happen at the stream time. So their results are neither late nor early.
        """
        tables = self.list_tables(table)

        def choose_time(now_ms: int, own_ms: int) -> int:
            # Before the first event there is no stream time, and 1970 would be worse than the row's own time.
            return now_ms if now_ms and any(judged.goes_by_sending(own_ms) for judged in tables) else own_ms

        async def process_at_stream_time(changes: Records) -> None:
            if any(judged.is_loaded_later for judged in tables):
                changes = changes._replace(times_ms=list(map(choose_time, changes.now_ms, changes.times_ms)))
            await process(changes)

        return process_at_stream_time if tables else process

    def accept(self) -> None:
        """Keep the times of the rows of a successful batch."""
        for table in self.by_topic.values():
            table.accepted_dated_ms = table.dated_ms

    def roll_back(self) -> None:
        """Forget the times of the rows of a failed batch. Roles stay, because they do not depend on it."""
        for table in self.by_topic.values():
            table.dated_ms = table.accepted_dated_ms

    def saved(self) -> None:
        """Do nothing: `save` has noted what is stored."""

    def save(self, changes: Changes) -> None:
        """Add the tables that have changed to a commit."""
        for topic, table in self.by_topic.items():
            encoded = table.encode()
            if encoded != self._saved[topic]:
                changes.add("HSET", self._task_key, [f"reference {topic}", encoded], step=2)
                self._saved[topic] = encoded
        while self._unsaved_loads:
            topic, loaded_ms = self._unsaved_loads.popitem()
            changes.add("HSET", self._task_key, [f"loaded {topic}", loaded_ms], step=2)


class ReferenceView(View):
    """Reads a table that can be reference data. A row has the time 0, before all events, unless `keeps_time` of it."""

    def __init__(self, view: View, tables: Sequence[JudgedTable], keeps_time: Callable[[int], bool]) -> None:
        self._view = view
        self.tables = tables
        self._keeps_time = keeps_time
        self.horizon = view.horizon

    def with_event_times_only(self) -> ReferenceView:
        """Return a view for finding late records. A row that only has the time of its writing makes none late."""
        tables = self.tables
        return ReferenceView(self._view, tables, lambda row_ms: all(table.has_event_time(row_ms) for table in tables))

    async def load(self, keys: Iterable[Any]) -> None:
        await self._view.load(keys)

    def get(self, key: Any) -> TimedValue | None:
        return self._hide_time(self._view.get(key))

    async def look_up_with_times(self, records: Records) -> list[TimedValue | None]:
        """Return the rows as the wrapped view has them for each record. `get` knows only the end of a batch."""
        return list(map(self._hide_time, await self._view.look_up_with_times(records)))

    def _hide_time(self, row: TimedValue | None) -> TimedValue | None:
        return row if row is None or self._keeps_time(row.time_ms) else TimedValue(row.value, 0)

    def get_source_bytes(self, key: Any) -> bytes | None:
        return self._view.get_source_bytes(key)

    async def look_up(self, records: Records) -> list[Any]:
        """Return the row for each record. One that is older than the table gets the current row, also if delayed."""
        if self.horizon is not None:
            times_ms = [
                AFTER_ALL_MS if any(table.is_loaded_after(time_ms) for table in self.tables) else time_ms
                for time_ms in records.times_ms
            ]
            records = records._replace(times_ms=times_ms)
        return await self._view.look_up(records)

    async def find_late(self, records: Records) -> list[bool]:
        are_late = await self._view.find_late(records)
        if not any(are_late) or all(table.moves_time for table in self.tables):
            return are_late
        are_changed = await super().find_late(records)
        return [is_late and is_changed for is_late, is_changed in zip(are_late, are_changed, strict=True)]
