"""Sends records to a topic, or to an internal one."""

from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING

from redbroker.base.errors import KafkaError
from redbroker.base.hidden_headers import remove_hidden_headers
from redbroker.client.values.any_value import mark_plain_text
from redbroker.client.values.serdes import SchemaSerde
from redbroker.client.values.windowed_key import WindowedSerde, extract_inner_key
from redbroker.engine.metadata.topic import check_name
from redbroker.features.streams.advice.key_forms import EqualKeysCheck
from redbroker.features.streams.run.operator import Operator
from redbroker.features.streams.state.stream_time import add_time_headers
from redbroker.features.streams.storage.stored_task import StateError

if TYPE_CHECKING:
    from redbroker.base.types import TopicPartition
    from redbroker.client.values.serdes import Serde
    from redbroker.features.streams.run.context import TaskContext
    from redbroker.features.streams.run.functions import BatchFunction
    from redbroker.features.streams.run.tombstones import NoneGuard
    from redbroker.features.streams.state.records import Headers, Records


CREATED_MAX = 1_000
"""Topics of a task from which on it creates no others: a function may return a new name for each record."""


class Sink(Operator):
    """Sends records to a topic. The key decides the partition, as for any producer; all windows of a key go to one.

    In an `internal` topic, each record carries its stream time, and the reader sorts by it (`state/stream_time.py`).
    But that time can go back, for example with live records of several tasks, and a change of a row must not be sorted
    before the previous change. `Pipeline` sets two attributes for such a topic:

    `keeps_order` says that the reader must take the records in the order in which they are sent.

    `ahead_ms` is how far the time of a record can be ahead of records that are sent later. For example, an outer join
    sends pairs at once, and records without a partner only after its window. The stream time for the reader is reduced
    by this much. Otherwise the early records would close the windows that the later ones need.

    `sends_rows` says that the records are rows which may not have moved the stream time. They keep their own times.
    """

    keeps_order = True
    ahead_ms = 0
    sends_rows = False

    def __init__(self, task: TaskContext, topic: str, key: Serde, value: Serde, *, internal: bool = False) -> None:
        super().__init__()
        self._outputs = task.outputs
        self._key = key
        self._value = value
        self.topic = topic
        self.internal = internal
        self._has_hidden_headers = task.has_hidden_headers
        self._key_check = EqualKeysCheck(topic)
        self._unregistered = [serde.schema for serde in (key, value) if isinstance(serde, SchemaSerde)]

    async def process(self, records: Records) -> None:
        """Encode the records, and add them to the outputs of the task's next commit.

        Before the first ones, the topic's schemas are registered. Raises StateError if that fails.
        """
        while self._unregistered:
            try:
                await self._unregistered[-1].register()
            except KafkaError as error:  # it is not the fault of the record
                raise StateError(error.code, error.message) from error
            self._unregistered.pop()
        keys = self._key.encode_all(records.keys)
        values = self._value.encode_all(records.values)
        if self.internal:
            self._key_check.note(records.keys, keys)
            headers = self._build_internal_headers(records)
        else:
            headers = records.headers
            if self._has_hidden_headers and any(headers):
                headers = list(map(remove_hidden_headers, headers))
            headers = mark_plain_text(records.values, values, headers)
        partitions = self.choose_partitions(records, keys)
        self._outputs.add(self.topic, partitions, keys, values, records.times_ms, headers)

    def _build_internal_headers(self, records: Records) -> Sequence[Headers]:
        """Return the headers for records of an internal topic, with two times added where they are not the timestamp.

        The sort time decides in which order the reading task takes the records. The stream time decides which of its
        windows close. It is reduced by `ahead_ms`, so that windows stay open for results that this task sends later.
        """
        if self.sends_rows:
            records = records._replace(now_ms=list(map(max, records.now_ms, records.times_ms)))
        sort_times_ms = records.now_ms
        if self.keeps_order:
            sort_times_ms = self._outputs.assign_sort_times(self.topic, records.now_ms)
        stream_times_ms = records.now_ms
        if self.ahead_ms:
            stream_times_ms = [max(0, now_ms - self.ahead_ms) for now_ms in records.now_ms]
        if sort_times_ms == stream_times_ms == records.times_ms:
            return records.headers
        return list(map(add_time_headers, records.headers, records.times_ms, stream_times_ms, sort_times_ms))

    def choose_partitions(self, records: Records, keys: Sequence[bytes | None]) -> Iterable[TopicPartition]:
        """Return the partition for each of the encoded keys. A window goes where its key goes."""
        choose_partition = self._outputs.get_partitioner(self.topic, internal=self.internal)
        deciding_keys = map(extract_inner_key, keys) if isinstance(self._key, WindowedSerde) else keys
        return map(choose_partition, deciding_keys)


class SinkByRecord(Operator):
    """Sends each record to the topic that `choose_topics` returns for it. Missing topics are created.

    make_sink   creates the sink of a topic
    """

    def __init__(
        self, task: TaskContext, choose_topics: BatchFunction, make_sink: Callable[[str], Sink], guard: NoneGuard
    ) -> None:
        super().__init__()
        self._guard = guard
        self._task = task
        self._choose_topics = choose_topics
        self._make_sink = make_sink
        self._sinks: dict[str, Sink] = {}

    async def process(self, records: Records) -> None:
        """Group the records by their topic, and pass each group to its sink.

        Raises TypeError if a topic is no string.
        """
        records, topics = self._guard.call(records, self._choose_topics(records))
        indexes_by_topic: dict[str, list[int]] = {}
        for index, topic in enumerate(topics):
            if not isinstance(topic, str):
                raise TypeError(f"the function of `to` returned {topic!r}. Fix: return the name of a topic")
            indexes_by_topic.setdefault(topic, []).append(index)
        for topic, indexes in indexes_by_topic.items():
            if topic not in self._sinks:
                await self._ensure_topic(topic)
                self._sinks[topic] = self._make_sink(topic)
            await self._sinks[topic].process(records if len(indexes_by_topic) == 1 else records.select_at(indexes))

    async def _ensure_topic(self, topic: str) -> None:
        """Create a topic if it does not exist.

        Raises ValueError instead if the task sends to `CREATED_MAX` topics already, and StateError if the cluster
        fails.
        """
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
