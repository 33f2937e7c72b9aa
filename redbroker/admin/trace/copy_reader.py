"""Reads retry topics, dead-letter topics and unread records, to find the copies of some records."""

import asyncio
import re
import time
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING

from redbroker.admin.dead_letters.letters import TOPICS_AT_ONCE, find_dead_letter_topics
from redbroker.admin.records.nearest import read_nearest_record
from redbroker.admin.records.payload import Payload
from redbroker.admin.records.reader import Reader
from redbroker.admin.trace.record_kinds import classify_record, find_corrected_original
from redbroker.base.errors import ErrorCode, KafkaError, value_or_raise
from redbroker.base.resent_header import RESENT_HEADER
from redbroker.base.types import split_into_chunks
from redbroker.engine.loads import limit_page_bytes
from redbroker.engine.shares.dead_letters import PREFIX as KAFKA_PREFIX

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.records.reader import FetchedBatch
    from redbroker.admin.trace.lines import RecordPosition
    from redbroker.admin.trace.record_kinds import Copy, Original
    from redbroker.engine.metadata.topic import Topic

BYTES_MAX = 128 << 20
"""So many bytes are read for one time line, counted after decompression."""
SECONDS_MAX = 10.0
SMALL_LOG_BYTES = 1 << 20
"""A topic up to this size is read whole. In a larger one, reading begins at the time of the oldest original."""
CLOCK_ERROR_MS = 3_600_000
"""By so much, a copy may seem to be older than its original. Kafka accepts timestamps that are an hour ahead."""
UNSTABLE_S = 1.0
"""How long a read waits for the end of an open transaction, or for replicas."""
POLL_S = 0.05
DEAD_LETTER_NAME = re.compile(r"(^|[._-])(dlq|dlt|dead[._-]?letters?)($|[._-])", re.IGNORECASE)
GONE_CODES = frozenset({ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ErrorCode.UNKNOWN_TOPIC_ID})


async def select_dead_letter_topics(cluster: Cluster, topics: Sequence[Topic]) -> list[Topic]:
    """Return those of `topics` that may have dead letters. Nothing stores which topic a subscription uses for them.

    Such a topic is named like one, or its newest record is a dead letter.
    """
    named_topics = [topic for topic in topics if DEAD_LETTER_NAME.search(topic.name)]
    other_topics = [topic for topic in topics if not DEAD_LETTER_NAME.search(topic.name)]
    return named_topics + await find_dead_letter_topics(cluster, other_topics)


async def has_lost_records_since(cluster: Cluster, topic: Topic, time_ms: int) -> bool:
    """Return whether records that are newer than `time_ms` may have been deleted from the start of a topic."""
    logs = await cluster.load_bounds(topic, range(topic.partitions), fail_fast=True)
    for partition, log in enumerate(logs):
        if isinstance(log, KafkaError) or not log.log_start_offset:
            continue
        first_record = await read_nearest_record(cluster, topic, partition, log.log_start_offset, step=1)
        if first_record is None or first_record.timestamp >= time_ms:
            return True
    return False


class CopyReader:
    """Finds the copies of some originals, within one budget of bytes and time for all its reads."""

    def __init__(self, cluster: Cluster, originals: Collection[Original]) -> None:
        self._cluster = cluster
        self._originals = frozenset(originals)
        oldest_ms = min(original.timestamp_ms for original in originals)
        now_ms = time.time_ns() // 1_000_000
        self._since_ms = max(0, min(oldest_ms, now_ms) - CLOCK_ERROR_MS)
        # Each copy has one of these in its headers, so other batches need not be decoded.
        origins = ["/".join(map(str, original.position)) + "/" for original in originals]
        self._texts = {*origins, KAFKA_PREFIX, RESENT_HEADER}
        self._pattern = _match_any(self._texts)
        self._internal_topics: dict[str, Collection[str]] = {}  # by stream application
        self._now_s = asyncio.get_running_loop().time
        self._deadline_s = self._now_s() + SECONDS_MAX
        self._bytes_left = limit_page_bytes(BYTES_MAX)
        self.copies: list[Copy] = []
        """All that were found. A copy that was read twice is listed twice."""
        self.corrections: list[Copy] = []
        """The records that were sent instead of an original, with a corrected value."""
        self.failed_results: dict[RecordPosition, str] = {}
        """The dead letters of stream applications that name no record of a producer, each with its application."""

    def add_application(self, application_id: str, internal_topics: Collection[str]) -> None:
        """Let the following reads also find the `failed_results` of this stream application."""
        self._internal_topics[application_id] = internal_topics
        self._texts |= {f"{application_id}:", *(f"{name}/" for name in internal_topics)}
        self._pattern = _match_any(self._texts)

    async def read_topics(self, topics: Sequence[Topic]) -> dict[str, str]:
        """Add the copies in these topics to `copies`. Return, by name, why topics were not read to their ends."""
        problems: dict[str, str] = {}
        for chunk in split_into_chunks(topics, TOPICS_AT_ONCE // 5):  # each read holds a megabyte
            results = await asyncio.gather(*(self.read_topic(topic) for topic in chunk))
            problems |= {topic.name: problem for topic, problem in zip(chunk, results, strict=True) if problem}
        return problems

    async def read_topic(self, topic: Topic, starts: Mapping[int, int] | None = None) -> str:
        """Add the copies in a topic to `copies`. Return a sentence if some may be missing, or else an empty string.

        `starts` has the first offset to read by partition.
        """
        try:
            return await self._read_to_end(topic, starts or {})
        except KafkaError as error:
            if error.code in GONE_CODES:
                return ""
            return f"{topic.name} cannot be read: {error.code.name}."

    async def _read_to_end(self, topic: Topic, given_starts: Mapping[int, int]) -> str:
        """Read a topic up to the present ends of its logs. Return why that was not possible, or an empty string."""
        partitions = range(topic.partitions)
        logs = [value_or_raise(log) for log in await self._cluster.load_bounds(topic, partitions, fail_fast=True)]
        ends = {partition: log.log_end_offset for partition, log in enumerate(logs)}
        starts = {
            partition: max(log.log_start_offset, given_starts.get(partition, 0)) for partition, log in enumerate(logs)
        }
        # In a large topic, skip the records that are too old to be a retry or dead letter of one of the originals.
        if sum(log.nbytes for log in logs) > SMALL_LOG_BYTES:
            for partition, result in enumerate(await self._cluster.find_time(topic, partitions, self._since_ms)):
                first_record = value_or_raise(result)
                first_offset = logs[partition].last_stable_offset if first_record is None else first_record[0]
                starts[partition] = max(starts[partition], first_offset)
        stable_by_s = self._now_s() + UNSTABLE_S
        while any(starts[partition] < ends[partition] for partition in partitions):
            if self._bytes_left <= 0 or self._now_s() > self._deadline_s:
                return f"{topic.name} is too large to look for all retries and dead letters."
            starts_before = dict(starts)
            # A reader stops at an open transaction for good, so each read has a new one. It advances `starts`.
            reader = Reader(self._cluster, topic, starts, dict(ends))
            for batch in await reader.read_batches():
                self._collect(reader, batch)
                await asyncio.sleep(0)  # a batch can take milliseconds, so let other tasks run
            if starts != starts_before:
                stable_by_s = self._now_s() + UNSTABLE_S
            elif self._now_s() > stable_by_s:
                return f"The newest records of {topic.name} cannot be read yet: a transaction may be open."
            else:
                await asyncio.sleep(POLL_S)
        return ""

    def _collect(self, reader: Reader, batch: FetchedBatch) -> None:
        """Add the retries, dead letters and resent records of our originals in a batch to `copies`.

        It also fills `corrections` and `failed_results`, and charges the batch to the budget. Raises KafkaError if the
        batch is damaged.
        """
        payload = Payload.decompress(batch.stored, reader.bytes_max)
        self._bytes_left -= len(payload.data)
        if not self._pattern.search(payload.data):
            return
        for record in payload.decode_from(batch.start):
            if record.headers:
                copy = classify_record(reader.topic, batch.partition, record)
                if copy.original in self._originals:
                    self.copies.append(copy)
                elif find_corrected_original(copy) in self._originals:
                    self.corrections.append(copy)
                if self._is_failed_result(copy):
                    self.failed_results[copy.position] = copy.group

    def _is_failed_result(self, copy: Copy) -> bool:
        """Return whether this is a dead letter whose origin is an operation or an internal topic of its application."""
        if copy.kind != "dead letter" or copy.group not in self._internal_topics:
            return False
        origin = copy.original.position.topic
        return origin.startswith(f"{copy.group}:") or origin in self._internal_topics[copy.group]


def _match_any(texts: Collection[str]) -> re.Pattern[bytes]:
    """Return a pattern for these texts. It has each topic once, or the search would try each text at each letter."""
    rests_by_topic = defaultdict[str, list[str]](list)
    for text in sorted(texts):
        topic, slash, rest = text.partition("/")
        rests_by_topic[topic].append(re.escape(slash + rest))
    branches = [f"{re.escape(topic)}(?:{'|'.join(rests)})" for topic, rests in rests_by_topic.items()]
    return re.compile("|".join(branches).encode())
