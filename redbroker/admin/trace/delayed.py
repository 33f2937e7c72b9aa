"""Finds the records of a trace that were not in a log when its search began, because they waited beside it."""

import base64
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, NamedTuple

from redbroker.admin.records.reader import Reader
from redbroker.admin.reports import catalog
from redbroker.admin.trace.batches import iter_candidates
from redbroker.admin.trace.query import Matcher
from redbroker.admin.trace.record_kinds import classify_record
from redbroker.base.errors import KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine.log.log import StoredBatch

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.reports.delayed_search import DelayedMatches, DelayedMatchRow
    from redbroker.admin.trace.query import Query
    from redbroker.admin.trace.record_kinds import Copy
    from redbroker.engine.metadata.topic import Topic

NO_OFFSET = -1
READS_MAX = 8
"""So many reads, of about a megabyte each, look for records that were appended to a topic during the search."""


class DelayedCopies(NamedTuple):
    """The records that were found, and the topics in which there may be more."""

    copies: list[Copy]
    unfinished_topics: list[str]


async def find_delayed_events(
    cluster: Cluster, query: Query, ends: Mapping[TopicPartition, int], may_read: Callable[[str], bool]
) -> DelayedCopies:
    """Return the matching events that wait for their time, or were appended at or after `ends`. Raises KafkaError."""
    matcher = Matcher(query)
    needles = ",".join(needle.hex() for needle in matcher.needles)
    keys = ",".join(key.hex() for key in matcher.likely_keys)
    report = await cluster.load_report(catalog.ALL_TOPICS_DELAYED_EVENTS, needles=needles, keys=keys)
    return await collect_copies(cluster, report, matcher, ends, may_read)


async def collect_copies(
    cluster: Cluster,
    report: DelayedMatches,
    matcher: Matcher,
    ends: Mapping[TopicPartition, int],
    may_read: Callable[[str], bool],
) -> DelayedCopies:
    """Return the matches among the rows of a report, and those that its topics have at or after `ends`.

    The rows are events or jobs that wait beside the log. `ends` is where the search of the logs has ended, so later
    records may have waited when it began.
    """
    copies: list[Copy] = []
    unfinished_topics = []
    for name in report["topics"]:
        topic = cluster.get_topics().get(name)
        if topic is None or not may_read(name):
            continue
        # A record can move to the log at any time. So the log is read second, and one that is in both counts there.
        appended, is_complete = await _read_appended(cluster, topic, matcher, ends)
        appended_records = [copy.record._replace(offset=NO_OFFSET) for copy in appended]
        copies += appended
        for row in report["jobs"]:
            copy = _parse_row(cluster, topic, row, matcher) if row["topic"] == name else None
            if copy is not None and copy.record not in appended_records:
                copies.append(copy)
        if not is_complete or name in report["unfinished_topics"]:
            unfinished_topics.append(name)
    return DelayedCopies(copies, unfinished_topics)


def _parse_row(cluster: Cluster, topic: Topic, row: DelayedMatchRow, matcher: Matcher) -> Copy | None:
    """Return the record of a row, or None if it does not match, or is damaged."""
    stored = StoredBatch(base64.b64decode(row["batch"]), base_offset=0, next_offset=1, leader_epoch=-1)
    try:
        record = next(iter_candidates(stored, matcher, cluster.settings.frame_bytes_max), None)
    except KafkaError:
        return None
    if record is None or not matcher.locate(record, topic.name):
        return None
    copy = classify_record(topic, row["partition"], record._replace(offset=NO_OFFSET))
    if copy.kind == "original":
        copy = copy._replace(original=copy.original._replace(delayed_id=row["id"]))
    # Without a due time, the record is shown as waiting instead of delayed.
    return copy._replace(due_ms=0 if row["is_due"] else row["due_ms"])


async def _read_appended(
    cluster: Cluster, topic: Topic, matcher: Matcher, starts: Mapping[TopicPartition, int]
) -> tuple[list[Copy], bool]:
    """Return the matches from `starts` on, and whether the topic was read to its end."""
    first_offsets = {}
    end_offsets = {}
    for partition, log in enumerate(await cluster.load_bounds(topic, range(topic.partitions), fail_fast=True)):
        if isinstance(log, KafkaError):
            return [], False
        first_offsets[partition] = max(log.log_start_offset, starts.get(TopicPartition(topic.name, partition), 0))
        end_offsets[partition] = log.last_stable_offset
    reader = Reader(cluster, topic, first_offsets, end_offsets)
    copies: list[Copy] = []
    for _ in range(READS_MAX):
        if reader.is_done:
            break
        for batch in await reader.read_batches():
            try:
                candidates = list(iter_candidates(batch.stored, matcher, reader.bytes_max))
            except KafkaError:
                return copies, False
            matches = [
                record for record in candidates if record.offset >= batch.start and matcher.locate(record, topic.name)
            ]
            copies += [classify_record(topic, batch.partition, record) for record in matches]
    return copies, reader.is_done
