"""Sends records to a topic, or to an internal one."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import KafkaError
from redbroker.engine.metadata.topic import check_name
from redbroker.engine.streams.stored_task import StateError
from redbroker.streams.marks import without_marks
from redbroker.streams.operator import Operator
from redbroker.streams.stream_time import with_time
from redbroker.streams.values.any_value import with_content_types
from redbroker.streams.values.serdes import SchemaSerde
from redbroker.streams.values.windowed_key import WindowedSerde, key_of

if TYPE_CHECKING:
    from redbroker.base.types import TopicPartition
    from redbroker.streams.context import TaskContext
    from redbroker.streams.records import Records
    from redbroker.streams.values.serdes import Serde


CREATED_MAX = 1_000
"""Topics of a task from which on it creates no others: a function may return a new name for each record."""


class Sink(Operator):
    """The end of a branch. The partition depends on the key, as for any producer. All windows of a key are in one.

    In an `internal` topic, each record has its stream time: see `stream_time.py`. The reader sorts by it. But this time
    can go back, for example with live records of several tasks, and a change of a row must not pass the one before.

    keeps_order   the reader takes the records in the order in which they are sent. `Pipeline` decides it
    ahead_ms      how far a record can be ahead of later ones, as a pair is of records without a partner. For the
                  reader, it has a stream time that is so much earlier: otherwise it would close their windows
    """

    keeps_order = True
    ahead_ms = 0

    def __init__(self, task: TaskContext, topic: str, key: Serde, value: Serde, *, internal: bool = False) -> None:
        super().__init__()
        self._outputs = task.outputs
        self._key = key
        self._value = value
        self.topic = topic
        self.internal = internal
        self._has_marks = task.has_marks
        self._unregistered = [each.schema for each in (key, value) if isinstance(each, SchemaSerde)]

    async def process(self, records: Records) -> None:
        while self._unregistered:
            try:
                await self._unregistered[-1].register()
            except KafkaError as error:  # it is not the fault of the record
                raise StateError(error.code, error.message) from error
            self._unregistered.pop()
        keys = list(map(self._key.encode, records.keys))
        values = list(map(self._value.encode, records.values))
        headers_of = records.headers
        if not self.internal:
            if self._has_marks and any(headers_of):
                headers_of = list(map(without_marks, headers_of))
            headers_of = with_content_types(records.values, values, headers_of)
        else:
            places_ms = self._outputs.in_order(self.topic, records.now_ms) if self.keeps_order else records.now_ms
            now_ms = [max(0, each - self.ahead_ms) for each in records.now_ms] if self.ahead_ms else records.now_ms
            if not places_ms == now_ms == records.times_ms:
                headers_of = list(map(with_time, headers_of, records.times_ms, now_ms, places_ms))
        self._outputs.add(self.topic, self.partitions(records, keys), keys, values, records.times_ms, headers_of)

    def partitions(self, records: Records, keys: Sequence[bytes | None]) -> Iterable[TopicPartition]:
        """Where the records go. A window goes where its key goes."""
        return map(
            self._outputs.partitioner(self.topic, internal=self.internal),
            map(key_of, keys) if isinstance(self._key, WindowedSerde) else keys,
        )


class SinkByRecord(Operator):
    """Sends each record to the topic that `topics` returns for it. Missing topics are created.

    sink_to   creates the sink of a topic
    """

    def __init__(
        self, task: TaskContext, topics: Callable[[Records], Sequence[Any]], sink_to: Callable[[str], Sink]
    ) -> None:
        super().__init__()
        self._task = task
        self._topics = topics
        self._sink_to = sink_to
        self._sinks: dict[str, Sink] = {}

    async def process(self, records: Records) -> None:
        places: dict[str, list[int]] = {}
        for place, topic in enumerate(self._topics(records)):
            if not isinstance(topic, str):
                raise TypeError(f"the function of `to` returned {topic!r}. Fix: return the name of a topic")
            places.setdefault(topic, []).append(place)
        for topic, some in places.items():
            if topic not in self._sinks:
                await self._create(topic)
                self._sinks[topic] = self._sink_to(topic)
            await self._sinks[topic].process(records if len(places) == 1 else records.at(some))

    async def _create(self, topic: str) -> None:
        """Create a topic if it does not exist."""
        check_name(topic)
        try:
            if await self._task.engine.topics.find(topic) is None:
                if len(self._task.outputs.topics | self._sinks.keys()) >= CREATED_MAX:
                    raise ValueError(
                        f"the function of `to` returned {topic!r} after {CREATED_MAX} other topics, so it is not"
                        f" created. Fix: return fewer names, or run `redbroker topic create {topic}`"
                    )
                await self._task.engine.topics.ensure(topic)
        except KafkaError as error:  # it is not the fault of the record
            raise StateError(error.code, error.message) from error
