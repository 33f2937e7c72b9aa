"""Decodes the records that the groups and queues of an app have not handled yet, as its handlers would."""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from time import time
from typing import TYPE_CHECKING, Any, NamedTuple

import orjson

from redbroker.admin.delayed_events import decode_delayed_batch
from redbroker.admin.group_positions import load_positions
from redbroker.admin.positions import Position, resolve_position
from redbroker.admin.records.reader import Reader, to_consumer_record
from redbroker.admin.reports import catalog
from redbroker.admin.reports.progress import select_retry_topics_of
from redbroker.app.handlers.call.handler_functions import decode_with_type
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition, format_record_position
from redbroker.client.consumer.config import ConsumerConfig
from redbroker.client.failure_headers import parse_history
from redbroker.client.types import ConsumerRecord
from redbroker.engine.rules.group_position import GroupPosition

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.app.declarations.declarations import Declarations
    from redbroker.app.declarations.typed_topic import TypedTopic
    from redbroker.app.handlers.subscription import Subscription

REGISTRY_WAIT_S = 10.0
SAMPLES_MAX = 500
NO_OFFSET = -1
IN_OUTBOX = -2
"""The offset of a record that is still a row of the outbox."""
START = Position("start")

Positions = Mapping[TopicPartition, GroupPosition]


class Undecodable(NamedTuple):
    """A record that the app cannot decode. One that is delayed, or in the outbox, has a negative offset."""

    record: ConsumerRecord
    error: Exception


@dataclass
class Backlog:
    """What the decoding has shown for one group in one topic with its retries, or for one queue."""

    topic: str
    group: str
    records_max: int
    decoder: Callable[[ConsumerRecord], object]
    """Returns the type of the event, if it has one. Raises for a record that the app cannot decode."""
    is_queue: bool = False
    decoded_count: int = 0
    delayed_count: int = 0
    """How many of the decoded records are delayed events. With a limit of their own, they displace no others."""
    undecodable: list[Undecodable] = field(default_factory=list)
    samples: dict[tuple[object, frozenset[str]], ConsumerRecord] = field(default_factory=dict)
    """One decoded record for each type of event, and each set of keys that the JSON of its value has."""
    is_cut: bool = False
    """Whether more records wait than were decoded."""
    has_more_delayed: bool = False
    """Whether a queue has more delayed jobs than a report returns, or a topic more delayed events than the limit."""
    problems: list[str] = field(default_factory=list)
    """Why some records could not be read."""

    def decode(self, records: Sequence[ConsumerRecord]) -> None:
        """Decode and count as many of these records as the limit allows, and keep those that fail."""
        room = self.records_max - (self.decoded_count - self.delayed_count)
        if len(records) > room:
            self.is_cut = True
        for record in records[:room]:
            self._decode_record(record)

    def decode_delayed_event(self, event: ConsumerRecord) -> None:
        """Decode and count an event that waits for its time."""
        self.delayed_count += 1
        self._decode_record(event)

    def name_record(self, record: ConsumerRecord, article: str = "A") -> str:
        """Return the position of a record, or what it is if it has none yet."""
        if record.offset == IN_OUTBOX:
            return f"{article} row of the outbox"
        if record.offset < 0:
            return f"{article} delayed {'job' if self.is_queue else 'event'}"
        return format_record_position(record.topic, record.partition, record.offset)

    def _decode_record(self, record: ConsumerRecord) -> None:
        """Decode a record. Keep it if it fails, or as the example of its type and JSON keys, to find lost fields."""
        self.decoded_count += 1
        try:
            event_type = self.decoder(record)
        except Exception as error:
            self.undecodable.append(Undecodable(record, error))
            return
        if len(self.samples) < SAMPLES_MAX:
            self.samples.setdefault((event_type, frozenset(parse_object(record))), record)


def parse_object(record: ConsumerRecord) -> dict[str, Any]:
    """Return the value of a record as JSON. It is empty if that is no object."""
    try:
        value = orjson.loads(record.value or b"")
    except ValueError:
        return {}
    return value if isinstance(value, dict) else {}


async def decode_group_backlog(
    cluster: Cluster, declared: Declarations, subscription: Subscription, records_max: int
) -> Backlog:
    """Decode what waits for a subscription: its retries, which are the oldest, its delayed events, and its topic."""
    topic = declared.topics[subscription.topic.name]

    def decode(record: ConsumerRecord) -> object:
        event_type, decoded = decode_with_type(subscription, record)
        return type(decoded.value) if event_type is Any else event_type

    backlog = Backlog(topic.name, subscription.group, records_max, decode)
    try:
        group, positions = await find_positions(cluster, subscription)
        for name in sorted(select_retry_topics_of(topic.name, group, cluster.get_topics())):
            async for records in read_unhandled(cluster, name, positions, backlog):
                # Groups share a retry topic if its name is ambiguous.
                retries = [record for record in records if parse_history(record).group in ("", group)]
                await load_schemas(topic, retries)
                backlog.decode(retries)
        if hidden_topics := await _find_hidden_retries(cluster, group, topic.name):
            backlog.problems.append(f"This login may not read the retries in {', '.join(hidden_topics)}.")
        await _decode_delayed_events(cluster, topic, backlog)
        first_position = _find_first_position(declared, subscription)
        async for records in read_unhandled(cluster, topic.name, positions, backlog, first_position):
            await load_schemas(topic, records)
            backlog.decode(records)
    except KafkaError as error:
        backlog.problems.append(error.message)
    return backlog


async def decode_stream_backlog(cluster: Cluster, topic: TypedTopic[Any, Any], group: str, records_max: int) -> Backlog:
    """Decode what waits for a stream application in one of its source topics."""
    backlog = Backlog(topic.name, group, records_max, lambda record: type(topic.decode(record).value))
    try:
        await _decode_delayed_events(cluster, topic, backlog)
        positions = await load_positions(cluster, group)
        async for records in read_unhandled(cluster, topic.name, positions, backlog):
            await load_schemas(topic, records)
            backlog.decode(records)
    except KafkaError as error:
        backlog.problems.append(error.message)
    return backlog


async def load_outbox(declared: Declarations, records_max: int) -> Any:
    """Return the `WaitingRecords` in the app's outbox for its own readers, or None if there can be none."""
    topics = {subscription.topic.name for subscription in declared.subscriptions}
    topics |= {topic for queue in declared.queues.values() if queue.workers for topic in queue.options.topics}
    if declared.streams is not None:
        topics.update(declared.streams.list_outer_topics()[0])
    if declared.outbox is None or not topics:
        return None
    return await declared.outbox._load_waiting(topics, records_max)


def decode_outbox(backlog: Backlog, outbox: Any, topics: Sequence[str]) -> None:
    """Decode the records for these topics in a result of `load_outbox`."""
    for topic in topics:
        backlog.decode([record._replace(offset=IN_OUTBOX) for record in outbox.records[topic]])
        if topic in outbox.problems and outbox.problems[topic] not in backlog.problems:
            backlog.problems.append(outbox.problems[topic])


async def _decode_delayed_events(cluster: Cluster, topic: TypedTopic[Any, Any], backlog: Backlog) -> None:
    """Decode the events that wait for their time. They move to the log, so call this before reading that."""
    if await cluster.find_topic(topic.name) is None:
        return
    rows = await cluster.load_report(catalog.TOPIC_DELAYED_EVENTS, topic.name)
    if any(row["undecided"] for row in rows):
        backlog.problems.append("Some delayed events are kept back, because their transaction is undecided.")
    for partition in [partition for partition, row in enumerate(rows) if row["count"]]:
        async for events in _read_delayed_events(cluster, topic.name, partition):
            room = backlog.records_max - backlog.delayed_count
            await load_schemas(topic, events[:room])
            for event in events[:room]:
                backlog.decode_delayed_event(event)
            if len(events) > room:
                backlog.has_more_delayed = True
                return


async def _read_delayed_events(cluster: Cluster, name: str, partition: int) -> AsyncIterator[list[ConsumerRecord]]:
    """Yield the delayed events of a partition, the earliest first."""
    after: str | None = ""
    while after is not None:
        page = await cluster.load_report(catalog.TOPIC_DELAYED_PAGE, name, partition=str(partition), after=after)
        yield [event for batch in page["batches"] for event in parse_delayed(cluster, name, partition, batch)]
        after = page["next"]


def parse_delayed(cluster: Cluster, topic: str, partition: int, batch: str) -> list[ConsumerRecord]:
    """Return the delayed jobs or events in a batch, which a report has in base64."""
    records = decode_delayed_batch(cluster, batch)
    return [to_consumer_record(topic, partition, record)._replace(offset=NO_OFFSET) for record in records]


async def read_unhandled(
    cluster: Cluster, name: str, positions: Positions, backlog: Backlog, first_position: Position = START
) -> AsyncIterator[list[ConsumerRecord]]:
    """Yield the records of a topic that a group has not done, until its end or the record limit of `backlog`.

    A partition without a position is read from `first_position`. A topic that does not exist has no records.
    """
    topic = await cluster.find_topic(name)
    if topic is None:
        return
    partitions = range(topic.partitions)
    starts = await resolve_position(cluster, topic, first_position, partitions)
    ends = await resolve_position(cluster, topic, Position("end"), partitions)
    own_positions = {key.partition: position for key, position in positions.items() if key.topic == name}
    for partition, position in own_positions.items():
        if position.offset >= 0 and partition in starts:
            starts[partition] = position.offset
    reader = Reader(cluster, topic, starts, ends)
    while not (reader.is_done or backlog.is_cut):
        records = []
        for partition, record in await reader.read_records():
            if partition not in own_positions or not own_positions[partition].is_done(record.offset, record.key):
                records.append(to_consumer_record(name, partition, record))
        yield records
    if reader.unstable_count:
        backlog.problems.append(f"Some records of {name} are behind an open transaction.")


async def load_schemas(topic: TypedTopic[Any, Any], records: Sequence[ConsumerRecord]) -> None:
    """Load the schemas that these records name. Raises KafkaError if the registry does not respond."""
    for schema in topic.schemas:
        try:
            async with asyncio.timeout(REGISTRY_WAIT_S):
                await schema.load(records)
        except TimeoutError:
            raise KafkaError(ErrorCode.REQUEST_TIMED_OUT, "The schema registry does not respond.") from None


async def find_positions(cluster: Cluster, subscription: Subscription) -> tuple[str, Positions]:
    """Return the group whose work a subscription continues, and its positions. Before a rename, that is `formerly`."""
    for group in subscription.group_names:
        positions = await load_positions(cluster, group)
        if any(key.topic == subscription.topic.name for key in positions):
            return group, positions
    return subscription.group, {}


async def _find_hidden_retries(cluster: Cluster, group: str, topic: str) -> list[str]:
    """Return the retry topics in which records wait that the login may not read. Only workers know of them."""
    try:
        waiting_counts = await cluster.load_report(catalog.GROUP_HIDDEN_RETRIES, group, topic=topic)
    except KafkaError as error:
        if error.code is not ErrorCode.UNSUPPORTED_VERSION:  # Apache Kafka
            raise
        return []
    return [name for name, count in waiting_counts.items() if count]


def _find_first_position(declared: Declarations, subscription: Subscription) -> Position:
    """Return where a subscription begins in a partition without a commit."""
    settings = {**declared.config.explicit_settings_for(ConsumerConfig), **subscription.settings}
    config = ConsumerConfig.model_validate({"auto_offset_reset": settings.get("auto_offset_reset", "earliest")})
    if config.reset_duration_ms is not None:
        return Position("time", int(time() * 1000) - config.reset_duration_ms)
    return Position("end") if config.auto_offset_reset == "latest" else START
