"""Says which unhandled records the new configs of a topic delete. It follows the rules of `engine/janitor/`."""

import time
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, NamedTuple

from redbroker.admin.effects import HIDDEN_OWNER_WARNING, Work, describe_backlog, load_work
from redbroker.admin.losses import Loss
from redbroker.admin.positions import Position, resolve_position
from redbroker.admin.reports import catalog
from redbroker.admin.wording import format_duration_ms
from redbroker.base.errors import KafkaError
from redbroker.base.retry_topics import DEAD_LETTER_RETENTION_MS
from redbroker.base.units import format_count
from redbroker.settings.kafka_configs.tables import TOPIC_CONFIGS

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.reports.retention import Readers
    from redbroker.admin.reports.work import WorkKind, WorkRow
    from redbroker.engine.metadata.topic import Topic

UNLIMITED = -1
"""Kafka's value of retention.ms and retention.bytes for no limit."""
PLAIN_KINDS = ("records", "failures")
"""A limit that takes nothing from such work soon is the normal case, and needs no warning."""
SOON_MS = 15 * 60_000
"""What a new limit deletes within this time counts as lost, too: a mistake would not be noticed before."""


class _Limits(NamedTuple):
    """What deletes the records of a topic."""

    age_ms: int
    nbytes: int
    is_age_set: bool
    """Whether a user has set the age, for the topic or the cluster. Otherwise owed records stay."""
    compacts: bool
    drops_bucket: bool

    @classmethod
    def of(cls, topic: Topic, broker_configs: Mapping[str, str]) -> _Limits:
        has_rule = any(synonym.name in broker_configs for synonym in TOPIC_CONFIGS["retention.ms"].synonyms)
        return cls(
            age_ms=topic.retention_ms if topic.deleting else UNLIMITED,
            nbytes=topic.retention_bytes if topic.deleting else UNLIMITED,
            is_age_set=has_rule or "retention.ms" in topic.configs,
            compacts=topic.compacted,
            drops_bucket=not topic.tiered and topic.configs.get("remote.log.delete.on.disable") == "true",
        )

    def keeps_owed(self, kind: WorkKind) -> bool:
        """Return whether owed records of this kind stay, however old they are."""
        is_default_of_letters = kind in ("letters", "failures") and self.age_ms == DEAD_LETTER_RETENTION_MS
        return self.age_ms == UNLIMITED or not self.is_age_set or is_default_of_letters


async def describe_config_risks(cluster: Cluster, topic: Topic) -> list[str]:
    """Return a warning for each queue, retry topic or stream application, for a form whose value is not known yet."""
    try:
        all_work = await load_work(cluster, topic)
    except KafkaError as error:
        return [f"It is unknown what this does to jobs or streams: {error.message}"]
    sentences = []
    for (kind, owner), work in all_work.items():
        effect = "Retention and compaction delete these, too."
        if kind == "jobs":
            effect += " With compaction, no app starts."
        sentences.append(_describe(topic, owner, work, effect, loses=False))
    return sentences


async def describe_config_change(
    cluster: Cluster,
    topic: Topic,
    after: Topic,
    *,
    broker_configs_after: Mapping[str, str] | None = None,
    all_readers: bool = True,
    readers: Readers | None = None,
) -> list[str]:
    """Return sentences about the unhandled records that are deleted if `topic` gets the configs of `after`.

    Pass `broker_configs_after` if the change is one of the cluster's defaults. `all_readers` is as for `load_work`.
    With the `readers` of the topic, other groups are not read.
    A `KafkaError` is not raised, but described as a possible loss.
    """
    if broker_configs_after is None and _Limits.of(topic, {}) == _Limits.of(after, {}):
        return []
    try:
        if not all_readers and not await load_work(cluster, topic):
            return []
        broker_configs = (await cluster.load_report(catalog.TOPIC_CONFIGS, topic.name))["dynamic"]
        old = _Limits.of(topic, broker_configs)
        new = _Limits.of(after, broker_configs if broker_configs_after is None else broker_configs_after)
        if old == new:
            return []
        change = _ConfigChange(cluster, topic, old, new, all_readers=all_readers, readers=readers)
        return await change.describe()
    except KafkaError as error:
        return [Loss(f"It is unknown which unhandled records this deletes: {error.message}", topic=topic.name)]


class _ConfigChange:
    """Compares the old limits of a topic with the new ones."""

    def __init__(
        self, cluster: Cluster, topic: Topic, old: _Limits, new: _Limits, *, all_readers: bool, readers: Readers | None
    ) -> None:
        self._cluster = cluster
        self._topic = topic
        self._old = old
        self._new = new
        self._all_readers = all_readers
        self._groups = None if readers is None else readers.groups
        self._may_have_letters = all_readers and (readers is None or readers.has_dead_letters)

    async def describe(self) -> list[str]:
        """Return the sentences for each limit that becomes stricter."""
        old = self._old
        new = self._new
        all_work = await load_work(self._cluster, self._topic, all_readers=self._all_readers, groups=self._groups)
        sentences = []
        if all_work and new.age_ms != UNLIMITED and (new.age_ms, new.is_age_set) != (old.age_ms, old.is_age_set):
            sentences += await self._describe_age(all_work)
        if all_work and _is_lower(new.nbytes, old.nbytes):
            sentences += await self._describe_size(all_work)
        if all_work and new.drops_bucket and not old.drops_bucket:
            sentences += await self._describe_dropped_bucket(all_work)
        if new.compacts and not old.compacts:
            sentences += self._describe_compaction(all_work)
        if self._may_have_letters and old.keeps_owed("records") and not new.keeps_owed("records"):
            sentences += await self._describe_overdue_letters()
        return sentences

    async def _describe_age(self, all_work: Work) -> list[str]:
        age_ms = self._new.age_ms
        expiring_work = await self._load_work_older_than(age_ms - SOON_MS)
        expired_work = await self._load_work_older_than(age_ms) if expiring_work else {}
        is_shorter = _is_lower(age_ms, self._old.age_ms)
        sentences = []
        for (kind, owner), work in all_work.items():
            frees_owed = not self._new.keeps_owed(kind) and (is_shorter or self._old.keeps_owed(kind))
            if not (is_shorter or frees_owed):
                continue
            now_count = _count_lost(expired_work.get((kind, owner)), owed=frees_owed, others=is_shorter)
            soon_count = _count_lost(expiring_work.get((kind, owner)), owed=frees_owed, others=is_shorter)
            loses = now_count > 0 or soon_count > 0
            stays_safe = not frees_owed and work.get("owed")
            if loses or not (kind in PLAIN_KINDS or stays_safe):
                effect = f"retention.ms={age_ms} deletes {now_count:,} of them at the next check"
                if soon_count > now_count:
                    effect += f", {soon_count - now_count:,} more within {format_duration_ms(SOON_MS)}"
                effect += f", and later each one that waits for {format_duration_ms(age_ms)}."
                sentences.append(_describe(self._topic, owner, work, effect, loses=loses))
        return sentences

    async def _describe_size(self, all_work: Work) -> list[str]:
        nbytes = self._new.nbytes
        starts = await self._cluster.load_report(catalog.TOPIC_STARTS_BY_SIZE, self._topic.name, bytes=str(nbytes))
        lost_work = await self._load_work_before(enumerate(starts))
        sentences = []
        for (kind, owner), work in all_work.items():
            lost_count = _count_open(lost_work.get((kind, owner)))
            if lost_count or kind not in PLAIN_KINDS:
                about = "about " if self._topic.tiered else ""
                effect = (
                    f"retention.bytes={nbytes} deletes {about}{lost_count:,} of them at the next check, and later the"
                    " oldest ones whenever a partition is larger."
                )
                sentences.append(_describe(self._topic, owner, work, effect, loses=lost_count > 0))
        return sentences

    async def _describe_dropped_bucket(self, all_work: Work) -> list[str]:
        starts = await self._cluster.load_report(catalog.TOPIC_LOCAL_STARTS, self._topic.name)
        lost_work = await self._load_work_before(enumerate(starts))
        sentences = []
        for (kind, owner), work in all_work.items():
            if lost_count := _count_open(lost_work.get((kind, owner))):
                effect = f"This deletes {lost_count:,} of them now, because only the bucket has them."
                sentences.append(_describe(self._topic, owner, work, effect, loses=True))
        return sentences

    def _describe_compaction(self, all_work: Work) -> list[str]:
        """Warn of all unhandled records, because each one's key can still come again."""
        sentences = []
        for (kind, owner), work in all_work.items():
            about_apps = ", and no app starts" if kind == "jobs" else ""
            effect = f"Compaction deletes each one whose key comes again{about_apps}."
            sentences.append(_describe(self._topic, owner, work, effect, loses=_count_open(work) > 0))
        return sentences

    async def _describe_overdue_letters(self) -> list[str]:
        """Describe the open dead letters in other topics that stay only while no user limits the age of this one."""
        caller = self._cluster.caller
        sentences: list[str] = []
        for row in await self._cluster.load_report(catalog.TOPIC_OVERDUE_LETTERS, self._topic.name):
            group = row["group"]
            if group is None or not (caller.sees_group(group) and caller.sees_topic(row["topic"])):
                sentences.append(Loss(HIDDEN_OWNER_WARNING.format(self._topic.name), topic=self._topic.name))
                continue
            sentence = (
                f"Group {group} loses {format_count(row['open'], 'open dead letter')} of {row['topic']}. Such old ones"
                f" stay only while the age of {self._topic.name} has no limit of yours."
            )
            sentences.append(Loss(sentence, topic=row["topic"], owner=group))
        return sentences

    async def _load_work_older_than(self, age_ms: int) -> Work:
        """Count the work that is older than an age, which can be negative."""
        limit = Position("time", max(0, time.time_ns() // 1_000_000 - age_ms))
        ends = await resolve_position(self._cluster, self._topic, limit, range(self._topic.partitions))
        return await self._load_work_before(ends.items())

    async def _load_work_before(self, ends: Iterable[tuple[int, int]]) -> Work:
        """Count the work before an offset of each partition."""
        ranges = {partition: (0, end) for partition, end in ends}
        return await load_work(self._cluster, self._topic, ranges, all_readers=self._all_readers, groups=self._groups)


def _is_lower(limit: int, old_limit: int) -> bool:
    return limit != UNLIMITED and (old_limit == UNLIMITED or limit < old_limit)


def _count_open(work: WorkRow | None) -> int:
    """Return the unhandled records of a row. A worker gives no number for a hidden owner, so that counts as one."""
    return 0 if work is None else work.get("open", 1)


def _count_lost(work: WorkRow | None, *, owed: bool, others: bool) -> int:
    """Return the sum of the chosen ones among the unhandled records of a row: the owed ones, and the others."""
    if work is not None and "open" not in work:  # nothing shows whether a hidden owner is owed its records
        return 1
    owed_count = work.get("owed", 0) if work else 0
    other_count = _count_open(work) - owed_count
    lost_count = 0
    if owed:
        lost_count += owed_count
    if others:
        lost_count += other_count
    return lost_count


def _describe(topic: Topic, owner: str | None, work: WorkRow, effect: str, *, loses: bool) -> str:
    """Return what an owner has yet to handle, followed by `effect`. Of a hidden owner, it has no number."""
    sentence = HIDDEN_OWNER_WARNING.format(topic.name) if owner is None else f"{describe_backlog(topic, work)} {effect}"
    return Loss(sentence, topic=topic.name, owner=owner) if loses else sentence
