"""Finds what a stream application must not read after a reset, because `dlq resend` has put it into its topic twice.

The dead letters say which records were resent. A copy replaces its original, which is skipped: the copy may be
corrected, and it has given the result before the reset. But with `timestamp=`, a copy has the time of its original, so
it could be late. There, a copy that was not corrected is searched, and is skipped instead.
"""

from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import TYPE_CHECKING, NamedTuple

from redbroker.admin.dead_letters.letters import (
    DeadLetter,
    find_dead_letter_topics,
    load_letter_states,
    read_dead_letters,
    resolve_span,
)
from redbroker.admin.positions import Position, resolve_position
from redbroker.admin.records.reader import Reader
from redbroker.base.retry_topics import RESUME_HEADERS
from redbroker.base.units import format_count
from redbroker.features.streams.admin.applications import load_application
from redbroker.features.streams.admin.reset import reset_application, resolve_starts

if TYPE_CHECKING:
    from redbroker.admin.over_redis import OverRedis
    from redbroker.engine.metadata.topic import Topic
    from redbroker.features.streams.state.description import Application, RecordId
    from redbroker.wire.records import Record

SKIPPED_MAX = 10_000
"""So many records can be skipped. Their positions are stored with the description of the application."""
SEARCHED_MAX = 1_000_000
"""Among so many records of a topic, copies are searched."""
EXAMINED_MAX = 10_000
"""Among so many dead letters, those of an application are searched before a note about them."""


class Original(NamedTuple):
    """A record whose dead letter was resent, and a hash of its key and value."""

    id: RecordId
    digest: bytes


@dataclass(slots=True)
class ResetOutcome:
    """What a reset has stored, and what it cannot promise."""

    starts: dict[str, list[int]]
    """The offsets at which the application begins: that of each partition, by topic."""
    skipped: dict[str, list[RecordId]] = field(default_factory=dict)
    """The records that it will not process, by topic."""
    warnings: list[str] = field(default_factory=list)
    """Why some records may not count exactly once."""


async def reset_without_duplicates(cluster: OverRedis, name: str, to: Position) -> ResetOutcome:
    """Reset a stream application, so that it processes either a failed record or its resent copy, and not both."""
    application = await load_application(cluster.engine, name)
    outcome = ResetOutcome(await resolve_starts(cluster, application, to))
    originals_by_topic = await _find_originals(cluster, name, outcome)
    needed_originals: dict[str, list[RecordId]] = {}
    for topic_name, originals in originals_by_topic.items():
        topic = cluster.get_topics()[topic_name]
        copies: list[RecordId | None] = [None] * len(originals)
        # Compaction can remove an original at any time, so there the copy must stay.
        if _must_skip_copies(application, topic_name, originals) and not topic.compacted:
            copies = await _find_copies(cluster, topic, originals, outcome)
        skipped = [copy or original.id for original, copy in zip(originals, copies, strict=True)]
        outcome.skipped[topic_name] = sorted(set(skipped))
        needed_originals[topic_name] = sorted(
            original.id for original, copy in zip(originals, copies, strict=True) if copy
        )
        if repeat_count := len(skipped) - len(set(skipped)):
            outcome.warnings.append(
                f"in {topic_name}, {format_count(repeat_count, 'record')} with several copies will count more than once"
            )
    outcome.starts = await reset_application(cluster, name, to, skipped=outcome.skipped, originals=needed_originals)
    return outcome


async def count_skipping_dead_letters(cluster: OverRedis, name: str, to: Position) -> Counter[str]:
    """Return by dead-letter topic how many resent dead letters would make an application skip a record after a reset.

    Their headers name these records, and any team can write and resend dead letters. So a preview must show the topics.
    """
    application = await load_application(cluster.engine, name)
    starts = await resolve_starts(cluster, application, to)
    counts = Counter[str]()
    async for topic_name, dead_letter in _read_resent(cluster):
        is_part = dict(dead_letter.record.headers).get(RESUME_HEADERS[0])
        if _is_read_again(dead_letter, name, starts) and not is_part:
            counts[topic_name] += 1
    return counts


async def may_repeat_dead_letters(cluster: OverRedis, name: str, to: Position) -> bool:
    """Return whether a reset makes an app read records that have dead letters; True beyond `EXAMINED_MAX`."""
    application = await load_application(cluster.engine, name)
    starts = await resolve_starts(cluster, application, to)
    examined_count = 0
    for topic in await find_dead_letter_topics(cluster):
        span = await resolve_span(cluster, topic, positions=())
        async for dead_letter in read_dead_letters(cluster, topic, span):
            examined_count += 1
            if examined_count > EXAMINED_MAX or _is_read_again(dead_letter, name, starts):
                return True
    return False


def _is_read_again(dead_letter: DeadLetter, name: str, starts: Mapping[str, list[int]]) -> bool:
    """Return whether a dead letter is of the application `name`, which reads its original if it begins at `starts`."""
    history = dead_letter.history
    offsets = starts.get(history.topic, [])
    return history.group == name and history.partition < len(offsets) and history.offset >= offsets[history.partition]


async def _find_originals(cluster: OverRedis, name: str, outcome: ResetOutcome) -> dict[str, list[Original]]:
    """Return by topic the records that an application will read, and whose dead letters were resent.

    Those that cannot be skipped are left out, and get a warning in `outcome`.
    """
    originals: defaultdict[str, list[Original]] = defaultdict(list)
    counts: Counter[str] = Counter()
    async for _, dead_letter in _read_resent(cluster):
        history = dead_letter.history
        if not _is_read_again(dead_letter, name, outcome.starts):
            continue
        if dict(dead_letter.record.headers).get(RESUME_HEADERS[0]):
            counts["parts"] += 1  # the copy went to an internal topic, which the reset deletes
        elif counts["skipped"] >= SKIPPED_MAX:
            counts["excess"] += 1
        else:
            counts["skipped"] += 1
            record_id = (history.partition, history.offset, history.timestamp_ms)
            originals[history.topic].append(Original(record_id, _hash_record(dead_letter.record)))
    if counts["parts"]:
        outcome.warnings.append(
            f"of {format_count(counts['parts'], 'record')}, only a part had failed. If you resent such a record with"
            " --value, both the original and the corrected one are processed"
        )
    if counts["excess"]:
        outcome.warnings.append(
            f"a reset skips at most {SKIPPED_MAX:,} records, so it processes"
            f" {format_count(counts['excess'], 'resent record')} twice"
        )
    return originals


async def _read_resent(cluster: OverRedis) -> AsyncIterator[tuple[str, DeadLetter]]:
    """Yield the dead letters of all topics that were resent, each after the name of its dead-letter topic."""
    for topic in await find_dead_letter_topics(cluster):
        letter_states = await load_letter_states(cluster, topic)
        starts, ends = await resolve_span(cluster, topic, positions=())
        if not any(
            letter_states[partition].closed.count(start, ends[partition]) for partition, start in starts.items()
        ):
            continue
        async for dead_letter in read_dead_letters(cluster, topic, (starts, ends)):
            if letter_states[dead_letter.partition].get_state(dead_letter.record.offset) == "resent":
                yield topic.name, dead_letter


async def _find_copies(
    cluster: OverRedis, topic: Topic, originals: Sequence[Original], outcome: ResetOutcome
) -> list[RecordId | None]:
    """Return for each original another record with its key and value, or None if none is found.

    It does not matter whether that is really its copy: with `timestamp=`, equal records have equal results.
    """
    partitions = range(topic.partitions)
    earliest_ms = min(timestamp_ms for (_, _, timestamp_ms), _ in originals)
    first_offsets = await resolve_position(cluster, topic, Position("time", earliest_ms), partitions)
    starts = {number: max(offset, outcome.starts[topic.name][number]) for number, offset in first_offsets.items()}
    ends = await resolve_position(cluster, topic, Position("end"), partitions, committed=True)
    original_ids = {original.id for original in originals}
    missing_counts = Counter(original.digest for original in originals)
    equal_records: defaultdict[bytes, list[RecordId]] = defaultdict(list)
    searched_count = 0
    async for partition, record in _read_records(cluster, topic, starts, ends):
        searched_count += 1
        if searched_count > SEARCHED_MAX:
            outcome.warnings.append(f"{topic.name} is too long to find all resent records, so they may be late")
            break
        digest = _hash_record(record)
        record_id = (partition, record.offset, record.timestamp)
        if missing_counts[digest] and record_id not in original_ids:
            missing_counts[digest] -= 1
            equal_records[digest].append(record_id)
    copies: list[RecordId | None] = []
    for original in originals:
        candidates = equal_records[original.digest]
        copies.append(candidates.pop() if candidates else None)
    return copies


async def _read_records(
    cluster: OverRedis, topic: Topic, starts: Mapping[int, int], ends: Mapping[int, int]
) -> AsyncIterator[tuple[int, Record]]:
    """Yield the records of a topic between two offsets of each partition, each after its partition."""
    reader = Reader(cluster, topic, dict(starts), dict(ends))
    while not reader.is_done:
        for batch in await reader.read_batches():
            for record in reader.decode_records(batch):
                yield batch.partition, record


def _must_skip_copies(application: Application, topic: str, originals: Sequence[Original]) -> bool:
    """Return whether an application reads a topic with `timestamp=`.

    If it has not started since its last reset, its operations are unknown. Then what that reset has skipped shows it.
    """
    if not application.parts:
        original_ids = {original.id for original in originals}
        return not original_ids.issuperset(application.skipped.get(topic, ()))
    operations = application.operations()
    return any(operation.topic == topic and operation.arguments.get("timestamp") for operation in operations)


def _hash_record(record: Record) -> bytes:
    """Return a hash of the key and the value of a record, so that large values need not be kept."""
    digest = blake2b(len(record.key or b"").to_bytes(4), digest_size=16)
    digest.update(record.key or b"")
    digest.update(record.value or b"")
    return digest.digest()
