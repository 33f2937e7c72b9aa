"""Loads what is stored about some records, in an order that is safe while services run.

    1. the states of dead letters    2. the progress of the groups    3. retry topics and dead-letter topics

A service stores the copy of a failed record before it finishes the record, and a dead letter is marked after it was
sent. So if an earlier step says that something is finished, a later step finds what has followed from it. In another
order, a record that fails between two steps would seem to be done.

A round is repeated if it finds dead letters whose states it lacked, or if retries were deleted during it.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import orjson

from redbroker.admin.dead_letters.letters import load_letter_states
from redbroker.admin.dead_letters.retries import RETRY_TOPIC
from redbroker.admin.reports import catalog
from redbroker.admin.reports.done import parse_done_rows
from redbroker.admin.reports.progress import RECORDS_MAX, select_retry_topics_of
from redbroker.admin.reports.share_records import NamedRecord
from redbroker.admin.trace.copy_reader import CopyReader, has_lost_records_since, select_dead_letter_topics
from redbroker.admin.trace.forwarded import find_forwarded, separate_forwarded
from redbroker.admin.trace.lines import RecordPosition
from redbroker.admin.trace.moved_retries import separate_moved_retries
from redbroker.admin.trace.outcomes import GroupProgress
from redbroker.admin.trace.record_kinds import find_corrected_original
from redbroker.admin.trace.renamed import merge_renamed_groups, rename_dead_letters
from redbroker.admin.trace.skipped import mark_skipped
from redbroker.admin.visible_renames import load_visible_renames
from redbroker.base.errors import KafkaError
from redbroker.base.retry_topics import list_own_dead_letter_topics
from redbroker.base.types import split_into_chunks
from redbroker.engine.rules.skipped_events import parse_ledger

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.reports.progress import ProgressRow
    from redbroker.admin.trace.record_kinds import Copy, Original
    from redbroker.engine.log.dead_letter_states import DeadLetterState
    from redbroker.engine.metadata.topic import Topic

ROUNDS_MAX = 3
NO_MEMBERS = "No process of this group runs."
HIDDEN_FAILURES = "You may not read all topics with the retries and dead letters of this group."
DELETED_RETRIES = "Retries of this group were deleted before it had finished them, or just now."
UNCLAIMED_RETRIES = (
    "Retries were deleted from a topic in which this group has no offset. They were unfinished, or belonged to an"
    " earlier group with this name."
)


@dataclass(slots=True)
class Evidence:
    """What is stored about some records."""

    copies: list[Copy]
    letter_states: dict[RecordPosition, DeadLetterState] = field(default_factory=dict)
    progress: dict[str, dict[str, GroupProgress]] = field(default_factory=dict)
    """By the topic of the originals, and then by group."""
    reads_all_topics: bool = True
    """Whether the user may read topics of any name. Otherwise, dead letters can be in topics that are hidden."""
    trimmed_topics: list[str] = field(default_factory=list)
    """The dead-letter topics that have lost records which may be newer than one of the originals."""
    corrections: dict[Original, Copy] = field(default_factory=dict)
    """By original, the newest record that was sent in its place with a corrected value."""
    visible_groups: set[str] = field(default_factory=set)
    """The groups that the Kafka login may see, of those that a copy names."""
    missing_groups: set[str] = field(default_factory=set)
    """Those of `visible_groups` that do not exist."""
    failed_results: dict[str, RecordPosition] = field(default_factory=dict)
    """By stream application, one open dead letter that does not say which record has caused it."""


async def load_evidence(
    cluster: Cluster, found_copies: Sequence[Copy], may_read: Callable[[str], bool], *, with_backlogs: bool = False
) -> Evidence:
    """Load the retries, dead letters and resent copies of records, and each group's progress. Raises KafkaError.

    `with_backlogs` adds what waits in the internal topics of stream applications, which can take some seconds.
    """
    if not found_copies:
        return Evidence([])
    reader = CopyReader(cluster, {copy.original for copy in found_copies})
    renames = await load_visible_renames(cluster)
    evidence = Evidence(list(found_copies))
    # A round is repeated if it has found dead letters whose states it lacked, or if retries were deleted meanwhile.
    for _ in range(ROUNDS_MAX):
        copies = rename_dead_letters(evidence.copies, renames)
        next_round = _Round(cluster, reader, copies, may_read, with_backlogs=with_backlogs)
        await next_round.run()
        evidence = next_round.evidence
        if not next_round.needs_another:
            break
    evidence.copies = await separate_moved_retries(cluster, evidence.copies, evidence.progress)
    evidence.copies = separate_forwarded(evidence.copies, evidence.progress)
    for copy in sorted([*evidence.copies, *reader.corrections], key=lambda copy: copy.record.timestamp):
        if original := find_corrected_original(copy):
            evidence.corrections[original] = copy
    evidence.copies = merge_renamed_groups(evidence.copies, evidence.progress, renames)
    await mark_skipped(cluster, evidence.copies, evidence.progress)
    await _load_named_groups(cluster, evidence)
    evidence.failed_results = await _select_open_letters(cluster, reader.failed_results)
    return evidence


async def _select_open_letters(cluster: Cluster, groups: Mapping[RecordPosition, str]) -> dict[str, RecordPosition]:
    """Return the first open dead letter of each group. `groups` has the group of each dead letter."""
    topics = cluster.get_topics()
    names = {position.topic for position in groups} & topics.keys()
    letter_states = {name: await load_letter_states(cluster, topics[name]) for name in names}
    open_letters: dict[str, RecordPosition] = {}
    for position, group in sorted(groups.items()):
        if (
            position.topic in letter_states
            and letter_states[position.topic][position.partition].get_state(position.offset) == "open"
        ):
            open_letters.setdefault(group, position)
    return open_letters


async def _load_named_groups(cluster: Cluster, evidence: Evidence) -> None:
    """Fill in `visible_groups` and `missing_groups`. Only a worker knows which groups a Kafka login may see."""
    visible_groups = {group for groups in evidence.progress.values() for group in groups}
    named_groups = {copy.group for copy in evidence.copies if copy.kind in ("retry", "dead letter")}
    for chunk in split_into_chunks(sorted(named_groups - visible_groups), RECORDS_MAX):
        option = orjson.dumps(list(chunk)).decode()
        report = await cluster.load_report(catalog.ALL_GROUPS_PROGRESS, records="[]", groups=option)
        visible_groups.update(report["visible_groups"])
        evidence.missing_groups.update(report["missing_groups"])
    evidence.visible_groups = visible_groups


class _Round:
    """Takes the three steps once, beginning with the copies that are known."""

    def __init__(
        self,
        cluster: Cluster,
        reader: CopyReader,
        copies: list[Copy],
        may_read: Callable[[str], bool],
        *,
        with_backlogs: bool,
    ) -> None:
        self._with_backlogs = with_backlogs
        self._cluster = cluster
        self._reader = reader
        self._may_read = may_read
        self._letter_topics = {copy.position.topic for copy in copies if copy.kind == "dead letter"}
        self.evidence = Evidence(copies)
        self.needs_another = False

    async def run(self) -> None:
        """Fill in `evidence`: the states of dead letters, then the progress of groups, then the copies of the records.

        In this order, what an earlier step shows as finished has its successor in a later one. `needs_another` asks the
        caller for one more round, as for a dead letter that was found after the states were loaded.
        """
        evidence = self.evidence
        await self._load_letter_states()
        await self._load_progress()
        await self._cluster.reload_topics()  # retry topics and dead-letter topics are created on demand
        for topic_name, groups in evidence.progress.items():
            consumers = [progress for progress in groups.values() if progress.kind == "consumer"]
            for progress in consumers:
                await self._read_retries(topic_name, progress)
            await self._read_resent(topic_name, consumers)
        await self._read_dead_letters()
        # A job that waits beside the log has no offset, so its original is a part of the key.
        copies = {(copy.position, copy.original): copy for copy in [*evidence.copies, *self._reader.copies]}
        evidence.copies = list(copies.values())
        for copy in evidence.copies:
            if copy.kind == "dead letter" and copy.position not in evidence.letter_states:
                evidence.letter_states[copy.position] = "open"
                self.needs_another = True

    def _select_readable(self, names: Iterable[str]) -> list[Topic]:
        """Return the topics with these names that exist, and that the user may read."""
        topics = self._cluster.get_topics()
        return [topics[name] for name in sorted(names) if name in topics and self._is_readable(name)]

    @property
    def _may_read_any_name(self) -> bool:
        """False if `may_read` is stricter than the cluster, as it is for most users of the console."""
        return self._may_read("*") or not self._cluster.is_readable("*")

    def _is_readable(self, name: str) -> bool:
        return self._cluster.is_readable(name) and self._may_read(name)

    async def _load_letter_states(self) -> None:
        """Load whether each known dead letter is open, resent or dismissed."""
        for topic in self._select_readable(self._letter_topics):
            letter_states = await load_letter_states(self._cluster, topic)
            for copy in self.evidence.copies:
                topic_name, partition, offset = copy.position
                if copy.kind == "dead letter" and topic_name == topic.name:
                    self.evidence.letter_states[copy.position] = letter_states[partition].get_state(offset)

    async def _load_progress(self) -> None:
        """Load how far each group that the user may see has come in the topics of the originals.

        The report is asked about each stored original, resent record and forwarded record (one to which a handler has
        passed on failure headers). For a retry, a dead letter or a delayed job, it is only asked for the groups of the
        original's topic.
        """
        records = {NamedRecord(*copy.position, job_id="") for copy in find_forwarded(self.evidence.copies)}
        for copy in self.evidence.copies:
            if copy.kind in ("original", "resent") and copy.position.offset >= 0:
                job = self._cluster.extensions.job_reader.read_job(copy.record)
                records.add(NamedRecord(*copy.position, job.id))
            elif self._select_readable([copy.original.position.topic]):
                topic_name, partition, _ = copy.original.position
                records.add(NamedRecord(topic_name, partition, offset=0, job_id=""))  # any offset finds its groups
        times_ms = {copy.position: copy.record.timestamp for copy in self.evidence.copies}
        for chunk in split_into_chunks(sorted(records), RECORDS_MAX):
            option = orjson.dumps([tuple(record) for record in chunk]).decode()
            times_option = ""
            if self._with_backlogs:
                positions = {RecordPosition(record.topic, record.partition, record.offset) for record in chunk}
                chunk_times_ms = [times_ms[position] for position in positions & times_ms.keys()]
                times_option = orjson.dumps(chunk_times_ms).decode()
            report = await self._cluster.load_report(catalog.ALL_GROUPS_PROGRESS, records=option, times=times_option)
            self.evidence.reads_all_topics = report["reads_all_topics"] and self._may_read_any_name
            for row in report["rows"]:
                if self._cluster.caller.sees_group(row["group"]):
                    self._add_row(row)

    def _add_row(self, row: ProgressRow) -> None:
        """Add a row of the report to the evidence. Several chunks can have rows for the same group and topic."""
        groups = self.evidence.progress.setdefault(row["topic"], {})
        progress = groups.setdefault(row["group"], GroupProgress(row["group"], row["kind"]))
        progress.commits = {(topic, partition): offset for topic, partition, offset in row["commits"]}
        progress.noted_positions = parse_done_rows(row.get("done", []))
        progress.waiting_keys = row.get("waiting_keys", [])
        records = {(record["partition"], record["offset"]): record for record in row["records"]}
        progress.share_records = {**progress.share_records, **records}
        progress.now_ms = row.get("now_ms", progress.now_ms)
        progress.skipped_ends = dict(row["skipped_ends"])
        progress.ledgers = {stored["partition"]: parse_ledger(stored["ledger"]) for stored in row.get("ledgers", ())}
        progress.takes_reruns = row["takes_reruns"]
        if "internal_topics" in row:
            progress.is_internal = row["topic"] in row["internal_topics"]
            self._reader.add_application(row["group"], row["internal_topics"])
        progress.has_held_tasks = row.get("has_held_tasks", False)
        if "backlog" in row:
            progress.backlogs = [*progress.backlogs, row["backlog"]]
        if row["is_paused"]:
            progress.idle_reason = "The queue is paused."
        elif not row["members"]:
            progress.idle_reason = NO_MEMBERS
        # None if the group is no share group or has no such topic, and "" if the user may not read it.
        letter_topic = row["dead_letter_topic"]
        progress.keeps_dead_letters = row["kind"] == "consumer" or letter_topic is not None
        if letter_topic:
            self._letter_topics.add(letter_topic)
        if row["is_dead_letter_topic_missing"] and letter_topic and self._may_read(letter_topic):
            progress.missing_topics = [letter_topic]
        # With a `doubt`, a record that seems done is shown as unknown.
        if row["has_hidden_retries"] or letter_topic == "" or (letter_topic and not self._may_read(letter_topic)):
            progress.doubt = HIDDEN_FAILURES

    async def _read_retries(self, topic_name: str, progress: GroupProgress) -> None:
        """Read the retry topics of a group. If a retry or dead letter may have been missed, set `progress.doubt`."""
        names = select_retry_topics_of(topic_name, progress.group, self._cluster.get_topics())
        topics = self._select_readable(names)
        usual_letter_topics = [f"{topic_name}.dlq", f"{topic_name}.{progress.group}.dlq"]
        usual_letter_topics += list_own_dead_letter_topics(topic_name, progress.group)
        if len(topics) < len(names) or any(map(self._is_visible_but_unreadable, usual_letter_topics)):
            progress.doubt = HIDDEN_FAILURES
        if self.evidence.reads_all_topics:
            progress.missing_topics = _find_missing_retry_topics(names)
        for problem in (await self._reader.read_topics(topics)).values():
            progress.doubt = problem
        for topic in topics:
            logs = await self._cluster.load_bounds(topic, range(topic.partitions), fail_fast=True)
            for partition, log in enumerate(logs):
                if isinstance(log, KafkaError) or not log.log_start_offset:
                    continue
                # A deleted retry was unfinished when the commits were loaded. The group may have finished it since,
                # and stored its successor after our reads, so the round is repeated.
                if log.log_start_offset > progress.commits.get((topic.name, partition), 0):
                    has_offset = (topic.name, partition) in progress.commits
                    progress.doubt = DELETED_RETRIES if has_offset else UNCLAIMED_RETRIES
                    self.needs_another = True

    def _is_visible_but_unreadable(self, name: str) -> bool:
        is_visible = name in self._cluster.get_topics() and self._cluster.caller.sees_topic(name)
        return is_visible and not self._is_readable(name)

    async def _read_resent(self, topic_name: str, consumers: Collection[GroupProgress]) -> None:
        """Look for resent copies among the records that a group with a resent dead letter has not finished.

        They can be newer than the search. Finished ones are not needed: if they have failed, that has left a copy.
        """
        resent_groups = {
            copy.group
            for copy in self.evidence.copies
            if copy.original.position.topic == topic_name and self.evidence.letter_states.get(copy.position) == "resent"
        }
        waiting_groups = [progress for progress in consumers if progress.group in resent_groups]
        if not waiting_groups:
            return
        for topic in self._select_readable([topic_name]):
            problem = await self._reader.read_topic(topic, _find_lowest_commits(topic, waiting_groups))
            for progress in waiting_groups:
                progress.doubt = progress.doubt or problem

    async def _read_dead_letters(self) -> None:
        """Read all topics that may have dead letters. If one is not read to its end, any group may have one there."""
        names = [name for name in self._cluster.get_topics() if not RETRY_TOPIC.fullmatch(name)]
        topics = self._select_readable(self._letter_topics)
        topics += await select_dead_letter_topics(
            self._cluster, self._select_readable(set(names) - self._letter_topics)
        )
        for problem in (await self._reader.read_topics(topics)).values():
            for groups in self.evidence.progress.values():
                for progress in groups.values():
                    progress.doubt = progress.doubt or problem
        oldest_ms = min(copy.original.timestamp_ms for copy in self.evidence.copies)
        for topic in topics:
            if await has_lost_records_since(self._cluster, topic, oldest_ms):
                self.evidence.trimmed_topics.append(topic.name)


def _find_missing_retry_topics(names: Collection[str]) -> list[str]:
    """Return the retry topics of a group that are deleted, as far as the topic of the next attempt shows that."""
    missing_names = []
    for name in sorted(names):
        stem, _, attempt = name.rpartition("-")
        if attempt.isdecimal() and int(attempt) > 1 and f"{stem}-{int(attempt) - 1}" not in names:
            missing_names.append(f"{stem}-{int(attempt) - 1}")
    return missing_names


def _find_lowest_commits(topic: Topic, groups: Collection[GroupProgress]) -> Mapping[int, int]:
    """Return for each partition the first offset that one of these groups has not finished."""
    return {
        partition: min(progress.commits.get((topic.name, partition), 0) for progress in groups)
        for partition in range(topic.partitions)
    }
