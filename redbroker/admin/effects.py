"""Says what a change of a topic or group does to jobs, retries, delayed events and streams. Every tool asks here first.

"Work" is what a queue, group or stream application, its owner, still has to do in a topic (`reports/work.py`).
"""

from collections.abc import AsyncIterator, Collection, Iterator, Mapping
from typing import TYPE_CHECKING, Literal, NamedTuple
from urllib.parse import quote

from redbroker.admin.group_positions import load_read_starts
from redbroker.admin.groups import load_offsets
from redbroker.admin.lookups import find_topic
from redbroker.admin.losses import Loss
from redbroker.admin.reports import catalog
from redbroker.admin.topics import describe_delayed_events, load_deletion_warnings
from redbroker.base.errors import KafkaError
from redbroker.base.retry_topics import RERUN_SUFFIX
from redbroker.base.types import TopicPartition
from redbroker.base.units import format_count
from redbroker.engine.metadata.configs import list_queue_topics

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.reports.work import WorkKind, WorkRow
    from redbroker.engine.metadata.topic import Topic

Change = Literal["delete topic", "trim", "add partitions", "delete group", "seek"]
GROUP_CHANGES = ("seek", "delete group")

BEYOND_LOG_END = 2**53
"""An offset that no log reaches."""

type Work = dict[tuple[WorkKind, str | None], WorkRow]
"""The rows of a topic by the kind of work and its owner. The owner is None if the caller may not see it."""


class _Words(NamedTuple):
    """What sentences call the owner of some work, and one record of it that is not done."""

    owner: str
    record: str


WORDS: Mapping[WorkKind, _Words] = {
    "jobs": _Words("Queue", "unfinished job"),
    "letters": _Words("Queue", "dead letter"),
    "retries": _Words("Group", "unfinished retry record"),
    "source": _Words("The stream application", "unread record"),
    "internal": _Words("The stream application", "unread record"),
    "records": _Words("Group", "unhandled record"),
    "failures": _Words("Group", "open dead letter"),
}
EVENTS_ARE_DELETED = "Delayed events are deleted with their topic, and never arrive."
EVENTS_KEEP_PARTITION = "Delayed events stay in their partition, so they can pass newer records of their key."
HIDDEN_OWNER_WARNING = "A queue, group or application that you may not see can lose work in {}."


class _Impact(NamedTuple):
    """What a change does to the records that one queue, group or stream application has in one topic."""

    lost: int
    """Records that are not done, and are deleted or skipped."""
    repeated: int
    """Records that are done, and are handled again."""
    lost_delayed: int
    kept_delayed: int
    """Delayed jobs that the change should remove, but cannot through the Kafka port."""
    schedules: int
    """Schedules that are deleted with their topic, or stay although it is emptied."""


async def describe_effects(
    cluster: Cluster,
    change: Change,
    name: str,
    offsets: Mapping[TopicPartition, int] | None = None,
    *,
    emptied: Collection[TopicPartition] = (),
    all_readers: bool = False,
) -> list[str]:
    """Return sentences about what a change of the topic or group `name` would do to jobs, retries and streams.

    `offsets` are the offsets that a trim deletes up to, or that a seek moves to. `emptied` are those of their
    partitions for which the user has asked for "end". `all_readers` is as for `load_work`.

    A `KafkaError` is not raised, but described in the last sentence: a failed warning must not prevent the change.
    """
    sentences: list[str] = []
    try:
        if change == "add partitions":
            sentences += await _describe_added_partitions(cluster, name)
            return sentences + await describe_delayed_events(cluster, name, EVENTS_KEEP_PARTITION)
        if change == "delete topic":
            sentences += await load_deletion_warnings(cluster, name)
            delayed_warnings = await describe_delayed_events(cluster, name, EVENTS_ARE_DELETED)
            sentences += [Loss(warning, topic=name) for warning in delayed_warnings]
        for topic_name in await _list_affected_topics(cluster, change, name, offsets):
            topic = await find_topic(cluster, topic_name)
            targets = {key.partition: offset for key, offset in (offsets or {}).items() if key.topic == topic_name}
            emptied_partitions = [key.partition for key in emptied if key.topic == topic_name]
            descriptions = _describe_lost_work(
                cluster, change, name, topic, targets=targets, emptied=emptied_partitions, all_readers=all_readers
            )
            sentences += [sentence async for sentence in descriptions]
    except KafkaError as error:
        sentences.append(f"It is unknown what this does to jobs or streams: {error.message}")
    return sentences


async def load_work(
    cluster: Cluster,
    topic: Topic,
    ranges: Mapping[int, tuple[int, int]] | None = None,
    *,
    all_readers: bool = False,
    groups: Collection[str] | None = None,
) -> Work:
    """Count what each queue, group or stream application still has to do in a topic, and what it has done.

    With `all_readers`, each other group with unhandled records or open dead letters counts, too. That reads all groups,
    unless `groups` has those of the topic.
    `ranges` has the start and end offset of each partition whose records are counted. None means the whole topic.
    """
    if ranges is None:
        ranges = dict.fromkeys(range(topic.partitions), (0, BEYOND_LOG_END))
    partition_ranges = [(partition, start, end) for partition, (start, end) in ranges.items()]
    options = {"all_readers": "true"} if all_readers else {}
    if groups is not None:
        options["groups"] = " ".join(map(quote, groups))
    work: Work = {}
    for row in await cluster.load_report(catalog.TOPIC_WORK, topic.name, partition_ranges, **options):
        owner = row["owner"]
        is_hidden = owner and not cluster.caller.sees_group(owner)
        work[row["kind"], None if is_hidden else owner] = row  # of hidden owners, one row of a kind is enough
    return work


async def _describe_added_partitions(cluster: Cluster, topic_name: str) -> list[str]:
    """Return a sentence for each stream application that has state for the partitions of a topic."""
    readers = await cluster.load_report(catalog.TOPIC_APPLICATIONS, topic_name)
    return [
        f"Keys leave their state, so the stream application {reader['id']} needs a reset."
        for reader in readers
        if reader["has_state"]
    ]


async def _list_affected_topics(
    cluster: Cluster, change: Change, name: str, offsets: Mapping[TopicPartition, int] | None
) -> list[str]:
    """Return the sorted names of the existing topics that a change of the topic or group `name` affects.

    `offsets` are the target offsets of a trim or seek, and None for other changes.
    """
    if offsets is not None:
        names = {partition.topic for partition in offsets}
    elif change == "delete group":
        names = {partition.topic for partition in await load_offsets(cluster, name)}
        names.update(list_queue_topics(cluster.get_topics(), name))  # a queue may have no offsets yet
    else:
        names = {name}
    return sorted(names & cluster.get_topics().keys())


async def _describe_lost_work(
    cluster: Cluster,
    change: Change,
    name: str,
    topic: Topic,
    targets: Mapping[int, int],
    emptied: Collection[int],
    all_readers: bool,
) -> AsyncIterator[str]:
    """Yield sentences about the jobs, retries and stream records in a topic that a change loses or repeats.

    `name` is the topic or group that is deleted, trimmed or moved. `targets` has the offset of each partition for a
    trim or seek, and is empty for a deletion. `emptied` are the partitions whose target is "end".
    """
    is_group_change = change in GROUP_CHANGES
    ranges_before_targets = {partition: (0, offset) for partition, offset in targets.items()}
    # A deletion has no targets. Then None counts the whole topic.
    all_work = await load_work(cluster, topic, ranges_before_targets or None, all_readers=all_readers)
    for (kind, owner), work in all_work.items():
        if is_group_change and kind == "source" and owner == name:
            yield f"The stream application {name} ignores this: its offsets of {topic.name} are stored with its state."
        belongs_to_group = owner == name and kind in ("jobs", "retries")
        if is_group_change and not belongs_to_group:  # a change of a group affects only its own jobs and retries
            continue
        if owner is None:
            yield Loss(HIDDEN_OWNER_WARNING.format(topic.name), topic=topic.name)
            continue
        impact = await _measure_impact(cluster, change, topic, work, targets=targets, emptied=emptied)
        for sentence in _describe_impact(change, topic, work, impact, keeps_schedules=bool(targets)):
            yield sentence


async def _measure_impact(
    cluster: Cluster, change: Change, topic: Topic, work: WorkRow, targets: Mapping[int, int], emptied: Collection[int]
) -> _Impact:
    """Count the records that one queue, group or stream application loses, or handles again, after a change.

    For a trim or seek, `targets` has the new offset of each partition, and `work` counts the records before these
    offsets. For a deletion, `work` counts the whole topic. `emptied` are the partitions whose target is "end".
    """
    kind = work["kind"]
    work_key = (kind, work["owner"])
    lost = work["open"]
    repeated = 0
    restarts_at_end = kind == "jobs" and work["begins_at_end"]  # without offsets, the queue skips all present jobs
    if change == "seek":
        if kind == "retries" and work["owner"]:
            targets = await _drop_forward_moves(cluster, work["owner"], topic, targets)
        ranges_after_targets = {partition: (offset, BEYOND_LOG_END) for partition, offset in targets.items()}
        work_after_targets = await load_work(cluster, topic, ranges_after_targets)
        repeated = work_after_targets[work_key]["done"]
    elif change == "delete group" and not restarts_at_end:
        # Without its offsets, the group reads the topic from the start. So it skips nothing, but repeats what is done.
        # The exception is the retry topic with the records that a user has sent to this group again: its finished
        # records are deleted together with the offsets.
        lost = 0
        is_rerun_topic = kind == "retries" and topic.name.endswith(RERUN_SUFFIX)
        repeated = 0 if is_rerun_topic else work["done"]

    # Delayed jobs and schedules wait outside of the log. So only deleting or emptying the topic affects them.
    delayed = 0
    schedules = 0
    if emptied and kind == "jobs":
        empty_ranges = dict.fromkeys(emptied, (0, 0))  # no records: only what waits outside of the log is counted
        work_outside_log = await load_work(cluster, topic, empty_ranges)
        delayed = work_outside_log[work_key]["delayed"]
        schedules = work_outside_log[work_key]["schedules"]
    elif change == "delete topic":
        delayed = work.get("delayed", 0)
        schedules = work.get("schedules", 0)
    removes_delayed = change == "delete topic" or cluster.removes_delayed
    lost_delayed = delayed if removes_delayed else 0
    return _Impact(lost, repeated, lost_delayed, kept_delayed=delayed - lost_delayed, schedules=schedules)


async def _drop_forward_moves(cluster: Cluster, group: str, topic: Topic, targets: Mapping[int, int]) -> dict[int, int]:
    """Return the targets of a seek that move a consumer group backward, or leave it where it is.

    Only these repeat records: after a move forward, the group still knows which later ones it has finished. A group
    that does not exist repeats none.
    """
    if await cluster.load_report(catalog.GROUP_OFFSETS, group) is None:
        return {}
    committed = await load_offsets(cluster, group)
    keys = [TopicPartition(topic.name, partition) for partition in targets]
    read_starts = await load_read_starts(cluster, {key: committed.get(key, 0) for key in keys})
    return {key.partition: targets[key.partition] for key in keys if targets[key.partition] <= read_starts[key]}


def _describe_impact(
    change: Change, topic: Topic, work: WorkRow, impact: _Impact, *, keeps_schedules: bool
) -> Iterator[str]:
    """Yield a sentence for each thing that a queue, group or stream application loses, keeps or handles again.

    `work` names that owner, and `impact` has the numbers. `keeps_schedules` is True for a trim or seek, which leave the
    schedules of a queue in place, and False for a deletion.
    """
    kind = work["kind"]
    owner = work["owner"]
    subject = name_owner(kind, owner, work.get("service"))
    noun = WORDS[kind].record
    if impact.lost + impact.lost_delayed:
        verb = "skips" if change in GROUP_CHANGES else "loses"
        records = _format_count(impact.lost, noun, topic, delayed=impact.lost_delayed)
        yield Loss(f"{subject} {verb} {records}.", topic=topic.name, owner=owner)
    if impact.kept_delayed > 0:
        kept_jobs = _format_count(impact.kept_delayed, "delayed job", topic)
        yield f"{subject} keeps {kept_jobs}, which Kafka's requests cannot remove. Fix: redbroker queue empty {owner}"
    if impact.schedules:
        verb = "keeps" if keeps_schedules else "loses"
        yield f"{subject} {verb} {_format_count(impact.schedules, 'schedule', topic)}."
    if change == "delete group" and kind == "jobs" and not work["begins_at_end"]:
        jobs = _format_count(impact.repeated, "finished job", topic)
        if work["cancelled"]:
            jobs += f", and up to {work['cancelled']:,} cancelled ones"
        yield f"The workers of {owner} run all jobs again that are still in the topic: {jobs}."
    elif change == "delete group" and kind == "retries" and impact.repeated:
        records = _format_count(impact.repeated, "finished or moved retry record", topic)
        yield f"If a service uses the name {owner} again, it repeats {records}."
    elif impact.repeated:
        finished_noun = noun.removeprefix("un")  # "unfinished job" becomes "finished job"
        exception = ", except cancelled ones with `result=`" if kind == "jobs" else ""
        yield f"{subject} runs {_format_count(impact.repeated, finished_noun, topic)} again{exception}."
    if kind == "internal":
        yield f"{topic.name} belongs to the state of {owner}, whose results can be wrong until it is reset."


def describe_backlog(topic: Topic, work: WorkRow) -> str:
    """Return for example `Group billing (service shop) has 8 unhandled records of orders.`"""
    records = _format_count(work["open"], WORDS[work["kind"]].record, topic, delayed=work.get("delayed", 0))
    return f"{name_owner(work['kind'], work['owner'], work.get('service'))} has {records}."


def name_owner(kind: WorkKind, owner: str | None, service: str | None) -> str:
    """Return the beginning of a sentence about the owner of some work, with its service if that has another name."""
    if not owner:
        return "An unknown group"
    subject = f"{WORDS[kind].owner} {owner}"
    return f"{subject} (service {service})" if service and service != owner else subject


def _format_count(count: int, noun: str, topic: Topic, *, delayed: int = 0) -> str:
    """Return for example `5 unfinished jobs of mails` for `count` 3 and `delayed` 2, with a remark on the 2.

    `delayed` also counts due and unique jobs that no process has appended to the topic yet.
    """
    description = f"{format_count(count + delayed, noun)} of {topic.name}"
    if delayed:
        description += f", {delayed:,} of them delayed or not yet in the topic"
    return description
