"""Gives a group the events that it has skipped: `redbroker group resend-skipped`.

They take the way of other reruns, through a retry topic that only this group reads. Nothing is marked here: the group
decides which copies it takes (`engine/rules/skipped_events.py`). So this can be interrupted and repeated at any time.
"""

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from redbroker.admin.dead_letters.reruns import Route, create_rerun_topic, find_route
from redbroker.admin.groups import load_offsets
from redbroker.admin.lookups import find_topic
from redbroker.admin.records.reader import Reader
from redbroker.admin.renaming.retry_plan import load_unread_span
from redbroker.admin.reports import catalog
from redbroker.admin.skipped_events.record_types import RecordTypes
from redbroker.admin.topics import load_all_bounds
from redbroker.base.command_lines import continue_message
from redbroker.base.errors import UsageError
from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.client.failure_headers import build_rerun_headers, parse_origin
from redbroker.client.types import ConsumerRecord
from redbroker.engine.rules.skipped_events import (
    TICKET_HEADER,
    Ticket,
    format_resend_command,
    parse_ledger,
    read_ticket,
)

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.remote.producer import PortProducer
    from redbroker.client.producer.producer import Producer
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.rules.skipped_events import SkippedRange
    from redbroker.wire.records import Record

CHUNK_SIZE = 1_000
POLL_S = 0.1


@dataclass(slots=True)
class TypeCounts:
    """What has become of the skipped events of one type in one topic."""

    topic: str
    type: str
    sendable: int = 0
    waiting: int = 0
    """An earlier run has sent them, and the group has not read their copies yet."""
    deleted: int = 0
    """By retention or compaction. Where these may have been at work, erased events count, too."""


@dataclass(slots=True)
class PartitionPlan:
    """The ranges of one partition whose events are sent. Each ends where it did at the time of the plan."""

    route: Route
    partition: int
    ranges: list[SkippedRange]
    last_offsets: dict[str, int] = field(default_factory=dict)
    """By the id of a range, the offset of its last event that is still stored."""


@dataclass(slots=True)
class ResendPlan:
    """Which skipped events a group gets."""

    group: str
    partitions: list[PartitionPlan] = field(default_factory=list)
    counts: dict[tuple[str, str], TypeCounts] = field(default_factory=dict)
    """By topic and type."""
    other_types: set[str] = field(default_factory=set)
    """The skipped types that were not selected."""
    notes: list[str] = field(default_factory=list)
    """Sentences that the user must see before confirming."""

    @property
    def sendable_count(self) -> int:
        return sum(counts.sendable for counts in self.counts.values())


async def plan_resend(cluster: Cluster, group: str, types: Collection[str], topics: Collection[str]) -> ResendPlan:
    """Read the skipped events of a group, and return what would be sent. This changes nothing.

    Without `types`, the unexpected ones are selected. Without `topics`, all are. Raises `UsageError` if the events
    cannot reach the group, and `KafkaError` if the group or a topic does not exist, or a permission is missing.

    A group skips the events for whose type it has no handler. Its commits list them (in a ledger) as ranges of offsets,
    each for one type. A type is unexpected unless the topic declares it. The events are sent as copies, through a retry
    topic that only this group reads: its route.
    """
    for name in topics:
        await find_topic(cluster, name)  # or a typo would look as if nothing was skipped
    # The offsets come first: a copy that the group finishes meanwhile is then in the ledgers, or counts as unread.
    offsets = await load_offsets(cluster, group)
    rows = await cluster.load_report(catalog.GROUP_SKIPPED, group)
    rows = [row for row in rows if not topics or row["topic"] in topics]
    plan = ResendPlan(group)
    ranges_by_partition = {
        TopicPartition(row["topic"], row["partition"]): parse_ledger(row["ledger"]).list_passed(row["committed"])
        for row in rows
    }
    # A type can be declared in one partition and not yet in another, if that has had no record since a deployment.
    selected_types = set(types) or {
        skipped.type for ranges in ranges_by_partition.values() for skipped in ranges if not skipped.is_declared
    }
    routes: dict[str, Route] = {}
    for (topic_name, partition), ranges in ranges_by_partition.items():
        plan.other_types.update(skipped.type for skipped in ranges if skipped.type not in selected_types)
        if selected_ranges := [skipped for skipped in ranges if skipped.type in selected_types]:
            if topic_name not in routes:
                routes[topic_name] = await _require_route(cluster, group, topic_name)
            plan.partitions.append(PartitionPlan(routes[topic_name], partition, selected_ranges))
    for route in routes.values():
        if route.note:  # after `_require_route`, it can only say that the group has no members
            plan.notes.append(f"No process of the group reads {route.source} now. The events wait until one starts.")
    for row in rows:
        if overflow := parse_ledger(row["ledger"]).overflow:
            plan.notes.append(
                f"In {row['topic']}:{row['partition']}, the group has skipped more types than it can store. Events of"
                f" further types ({overflow.skipped_count:,}) lie between the offsets {overflow.start} and"
                f" {overflow.end - 1}, and are not sent. `redbroker group rerun` sends a single one."
            )

    waiting_counts = Counter[str]()
    for route in routes.values():
        ranges = [skipped for part in plan.partitions if part.route is route for skipped in part.ranges]
        waiting_counts += await _exclude_already_sent(cluster, route, ranges, offsets)
    record_types = RecordTypes(cluster.settings, cluster.extensions)
    for part in plan.partitions:
        await _count_events(cluster, record_types, plan, part, waiting_counts)
    return plan


async def _require_route(cluster: Cluster, group: str, topic_name: str) -> Route:
    """Return the retry topic through which events of a topic reach only this group. Raises `UsageError` without one."""
    await cluster.require_readable(topic_name)
    route = await find_route(cluster, group, topic_name)
    if route.refusal:
        reason = continue_message(route.refusal, ".")
        raise UsageError(f"The skipped events of {topic_name} cannot be sent to the group: {reason}")
    if route.group != group:  # it was renamed
        raise UsageError(f"{route.note} Fix: {format_resend_command(route.group)}")
    return route


async def _exclude_already_sent(
    cluster: Cluster, route: Route, ranges: Sequence[SkippedRange], offsets: Mapping[TopicPartition, int]
) -> Counter[str]:
    """Shorten each range of skipped events by those that an earlier run has sent. Return their number by range id.

    Their copies wait unread in the group's retry topic. The header (ticket) of each names its range, and says where
    that begins afterwards. A duplicate, or a copy after a gap, does not count, because the group would not take it.
    """
    waiting_counts = Counter[str]()
    topic = await cluster.find_topic(route.topic)
    if topic is None or not cluster.is_readable(topic.name):
        return waiting_counts
    ranges_by_id = {skipped.id: skipped for skipped in ranges}
    reader = Reader(cluster, topic, *await load_unread_span(cluster, topic, offsets))
    while not reader.is_done:
        for _, record in await reader.read_records():
            ticket = read_ticket(record.headers)
            if ticket is None or ticket.range_id not in ranges_by_id:
                continue
            skipped = ranges_by_id[ticket.range_id]
            if cursor := ticket.advance(skipped.cursor):
                skipped.start, skipped.resent_count = cursor
                waiting_counts[skipped.id] += 1
    return waiting_counts


async def _count_events(
    cluster: Cluster, record_types: RecordTypes, plan: ResendPlan, part: PartitionPlan, waiting_counts: Counter[str]
) -> None:
    """Read the ranges of skipped events in a partition, and add to the plan's `counts` what can be sent or is deleted.

    This also fills in `part.last_offsets`, by which the resend recognises the last event of each range.
    `waiting_counts` has by range id the events that an earlier run has sent.
    """
    topic = await find_topic(cluster, part.route.source)
    found_counts = Counter[str]()
    async for events in _read_events(cluster, record_types, topic, part):
        for skipped, record in events:
            found_counts[skipped.id] += 1
            part.last_offsets[skipped.id] = record.offset
    log_start_offset = (await load_all_bounds(cluster, topic))[part.partition].log_start_offset
    for skipped in part.ranges:
        counts = plan.counts.setdefault((topic.name, skipped.type), TypeCounts(topic.name, skipped.type))
        counts.sendable += found_counts[skipped.id]
        counts.waiting += waiting_counts[skipped.id]
        missing_count = max(0, skipped.count - found_counts[skipped.id])
        trimmed_count = max(0, log_start_offset - skipped.start)
        deleted_count = missing_count if topic.compacted else min(missing_count, trimmed_count)
        counts.deleted += deleted_count
        if other_count := missing_count - deleted_count:
            plan.notes.append(
                f"{topic.name}:{part.partition} has {other_count:,} fewer events of the type {skipped.type!r} than the"
                " group has counted. That is usual after an erasure, or after a seek back that has read them again."
            )


async def _read_events(
    cluster: Cluster, record_types: RecordTypes, topic: Topic, part: PartitionPlan
) -> AsyncIterator[list[tuple[SkippedRange, Record]]]:
    """Yield the skipped events of a partition, in their order and in chunks, each with its range.

    A range stands for the records of one type between two offsets. So ranges can overlap, and have other records
    between their events. Each offset is read only once.
    """
    next_offset = 0
    for span in sorted(part.ranges, key=lambda skipped: skipped.start):  # nothing between the ranges is read
        reader = Reader(cluster, topic, {part.partition: max(next_offset, span.start)}, {part.partition: span.end})
        next_offset = max(next_offset, span.end)
        while not reader.is_done:
            for chunk in split_into_chunks(await reader.read_records(), CHUNK_SIZE):
                events = []
                for _, record in chunk:
                    if skipped := await record_types.find_range(part.ranges, record):
                        events.append((skipped, record))
                yield events


async def resend(cluster: Cluster, producer: Producer | PortProducer, plan: ResendPlan) -> int:
    """Send the events of a plan, write that to the audit log, and return their number. Raises `KafkaError`."""
    record_types = RecordTypes(cluster.settings, cluster.extensions)
    type_names = ",".join(sorted({counts.type for counts in plan.counts.values() if counts.sendable}))
    sent_count = 0
    details = {"group": plan.group, "types": type_names, "events": str(plan.sendable_count)}
    async with producer, cluster.caller.audit_block("resend skipped events", **details):
        for part in plan.partitions:
            if part.last_offsets:
                sent_count += await _resend_partition(cluster, producer, record_types, part)
    return sent_count


async def _resend_partition(
    cluster: Cluster, producer: Producer | PortProducer, record_types: RecordTypes, part: PartitionPlan
) -> int:
    """Append a copy of each skipped event of a partition to the group's retry topic. Return their number.

    All go to one partition, to keep their order. Each has a header (ticket) with the part of its range that it covers:
    from the end of the previous copy to after this event, or for the last one, to the end of the range. By that, the
    group takes each event only once, and in order.
    """
    await create_rerun_topic(cluster, part.route)
    source = await find_topic(cluster, part.route.source)
    target = await find_topic(cluster, part.route.topic)
    target_partition = part.partition % target.partitions
    starts = {skipped.id: skipped.start for skipped in part.ranges}
    sent_count = 0
    async for events in _read_events(cluster, record_types, source, part):
        now_ms = time.time_ns() // 1_000_000
        sends = []
        for skipped, record in events:
            is_last = record.offset == part.last_offsets.get(skipped.id)
            end = skipped.end if is_last else record.offset + 1
            ticket = Ticket(skipped.id, starts[skipped.id], record.offset, end)
            starts[skipped.id] = end
            origin = parse_origin(ConsumerRecord(source.name, part.partition, *record))
            headers = build_rerun_headers(record.headers, origin, part.route.group, now_ms)
            headers.append((TICKET_HEADER, ticket.encode()))
            sends.append(
                producer.send(target.name, record.value, key=record.key, headers=headers, partition=target_partition)
            )
        for result in await asyncio.gather(*sends, return_exceptions=True):
            if isinstance(result, BaseException):
                raise result
        sent_count += len(sends)
    return sent_count


async def wait_until_read(cluster: Cluster, plan: ResendPlan, within_s: float) -> bool:
    """Wait until the group has finished the copies that are stored now. Return False after `within_s`."""
    ends: dict[TopicPartition, int] = {}
    for name in {part.route.topic for part in plan.partitions}:
        if topic := await cluster.find_topic(name):
            for partition, bounds in enumerate(await load_all_bounds(cluster, topic)):
                if bounds.log_end_offset > bounds.log_start_offset:
                    ends[TopicPartition(name, partition)] = bounds.log_end_offset
    deadline_s = time.monotonic() + within_s
    while True:
        offsets = await load_offsets(cluster, plan.group)
        if all(offsets.get(partition, 0) >= end for partition, end in ends.items()):
            return True
        if time.monotonic() >= deadline_s:
            return False
        await asyncio.sleep(POLL_S)


async def count_still_skipped(cluster: Cluster, plan: ResendPlan) -> Counter[str]:
    """Return by type how many events a group has skipped again after a resend, for example for lack of a handler.

    A range of skipped events shrinks from its start as the group takes them. So what is left of a planned range counts,
    unless all its events were deleted, and nothing was sent.
    """
    planned = {skipped.id: skipped for part in plan.partitions for skipped in part.ranges}
    stored_ids = {range_id for part in plan.partitions for range_id in part.last_offsets}
    counts = Counter[str]()
    for row in await cluster.load_report(catalog.GROUP_SKIPPED, plan.group):
        for skipped in parse_ledger(row["ledger"]).ranges:
            earlier = planned.get(skipped.id)
            if earlier is None:
                continue
            was_sent_by_earlier_run = skipped.start < earlier.start  # the plan begins after the copies that waited
            was_sent = skipped.id in stored_ids or was_sent_by_earlier_run
            if was_sent and skipped.start < earlier.end:
                counts[skipped.type] += skipped.count
    return counts
