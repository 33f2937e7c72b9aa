"""Turns the records that a search has found into a time line, with what became of each of them."""

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from redbroker.admin.trace.delayed import find_delayed_events
from redbroker.admin.trace.delayed_jobs import find_delayed_jobs
from redbroker.admin.trace.evidence import NO_MEMBERS, Evidence, load_evidence
from redbroker.admin.trace.lines import Line, Timeline
from redbroker.admin.trace.outcomes import (
    UNFINISHED_RENAME,
    GroupProgress,
    decide_outcome,
    decide_without_progress,
    find_corrected_record,
)
from redbroker.admin.trace.record_kinds import classify_record
from redbroker.base.errors import KafkaError
from redbroker.engine.metadata.configs import queue_of

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.trace.record_kinds import Copy, Original
    from redbroker.admin.trace.search import Search

HIDDEN_TOPICS_NOTE = (
    "This shows only the topics and groups that you may see. A record whose dead letter is in another topic seems done."
)


async def build_timeline(cluster: Cluster, search: Search, *, may_read: Callable[[str], bool]) -> Timeline:
    """Return the time line of the records that a search has found so far.

    This looks for their retries and dead letters itself, so the search need not be complete. It also adds the
    matching jobs and events that are delayed. If one of these reads fails, the lines have no states, and a note says
    why.

    Groups are left out unless the user may see them. `may_read` says whether the user may read a topic, as for
    `open_search`.
    """
    topics = cluster.get_topics()
    copies = [
        classify_record(topics[found.topic], found.partition, found.record)
        for found in search.found
        if found.topic in topics
    ]
    try:
        delayed = await find_delayed_jobs(cluster, search.query, search.progress.ends, may_read)
        events = await find_delayed_events(cluster, search.query, search.progress.ends, may_read)
        appended_events = [copy for copy in events.copies if copy.position.offset >= 0]
        evidence = await load_evidence(cluster, copies + delayed.copies + appended_events, may_read, with_backlogs=True)
    except KafkaError as error:
        note = f"The delayed jobs and events, and what became of these records, cannot be loaded: {error.message}"
        lines = [Line(copy.position, copy.record, copy.position, copy.record.timestamp) for copy in copies]
        return Timeline(sorted(lines, key=_rank_by_time), [note], is_complete=False)
    lines = build_lines(cluster, evidence)
    lines += [_build_waiting_line(copy) for copy in events.copies if copy.position.offset < 0]
    notes = [
        f"Not all delayed jobs of {name} were searched. `redbroker queue jobs {queue_of(name)} --state delayed` "
        "lists all of them."
        for name in delayed.unfinished_topics
    ]
    notes += [
        f"Not all delayed events of {topic} were searched, so one can be missing. `redbroker topic delayed {topic}`"
        " lists all of them."
        for topic in events.unfinished_topics
    ]
    if evidence.trimmed_topics and any(outcome.state == "done" for line in lines for outcome in line.outcomes):
        names = ", ".join(evidence.trimmed_topics)
        notes.append(f"Old dead letters were deleted from {names}. A record that has become one of them seems done.")
    for name in _list_missing_topics(lines, evidence):
        notes.append(f"The topic {name} was deleted. A record that had failed and was stored there seems done.")
    done_groups = {outcome.group for line in lines for outcome in line.outcomes if outcome.state == "done"}
    for group in sorted(done_groups & evidence.failed_results.keys()):
        letter = evidence.failed_results[group]
        notes.append(
            f"A result of {group} has failed, for example in a window or a join. The record that has caused it seems"
            f" done, because the dead letter does not name it. See `redbroker dlq show {letter.topic}"
            f" {letter.partition}:{letter.offset}`. It cannot always be resent: then send a new record, or reset the"
            " application, and dismiss it."
        )
    if not evidence.reads_all_topics:
        notes.append(HIDDEN_TOPICS_NOTE)
    is_complete = not (delayed.unfinished_topics or events.unfinished_topics)
    return Timeline(sorted(lines, key=_rank_by_time), notes, is_complete=is_complete)


def _build_waiting_line(copy: Copy) -> Line:
    """Return the line of a delayed event. One that is overdue has no `due_ms`, but its timestamp says the same."""
    return Line(copy.position, copy.record, copy.position, copy.due_ms or copy.record.timestamp, is_delayed_event=True)


def _rank_by_time(line: Line) -> tuple[int, str, int, int]:
    return line.timestamp_ms, *line.origin


def _list_missing_topics(lines: Sequence[Line], evidence: Evidence) -> list[str]:
    """Return the deleted retry topics and dead-letter topics of the groups that seem done with one of these lines."""
    names: set[str] = set()
    for line in lines:
        groups = evidence.progress.get(line.origin.topic, {})
        for outcome in line.outcomes:
            if outcome.state == "done" and outcome.group in groups:
                names.update(groups[outcome.group].missing_topics)
    return sorted(names)


def build_lines(cluster: Cluster, evidence: Evidence) -> list[Line]:
    """Return one line for each record of which `evidence` has copies, in any order."""
    copies_by_original: defaultdict[Original, list[Copy]] = defaultdict(list)
    for copy in evidence.copies:
        copies_by_original[copy.original].append(copy)
    return [_build_line(cluster, related, evidence) for related in copies_by_original.values()]


def _build_line(cluster: Cluster, copies: Sequence[Copy], evidence: Evidence) -> Line:
    """Return the line for all known copies of one record, without the groups that the caller may not see.

    The copies are the original, and its retries, dead letters and resent records. The line shows the original, or else
    the oldest copy, with one outcome for each group.
    """
    jobs = cluster.extensions.job_reader
    shown = min(copies, key=lambda copy: (copy.kind != "original", copy.record.timestamp))
    timestamp_ms, origin, delayed_id = shown.original
    timestamp_ms = min(timestamp_ms, max(0, shown.record.timestamp))  # the headers of a copy can have any number
    groups = {
        group: replace(progress, correction=evidence.corrections.get(shown.original))
        for group, progress in evidence.progress.get(origin.topic, {}).items()
    }
    if not any(copy.kind in ("original", "resent") for copy in copies):
        # The original may be deleted, or be another record than the copies say. So they speak only for their groups.
        groups = {copy.group: groups[copy.group] for copy in copies if copy.group in groups}
    # A retry that still has an earlier name of its group was left behind by a rename.
    retrying_groups = {copy.group for copy in copies if copy.kind == "retry"}
    for progress in groups.values():
        if any(predecessor.group in retrying_groups for predecessor in progress.predecessors):
            progress.doubt = UNFINISHED_RENAME
    outcomes = [decide_outcome(progress, copies, evidence.letter_states, jobs) for progress in groups.values()]
    # If a record of an internal topic fails, its dead letter names the original. So only that can be known to be done.
    outcomes = [outcome for outcome in outcomes if outcome.state != "done" or not groups[outcome.group].is_internal]
    failed_groups = {copy.group for copy in copies if copy.kind in ("retry", "dead letter")}
    for group in filter(cluster.caller.sees_group, (failed_groups & evidence.visible_groups) - groups.keys()):
        exists = group not in evidence.missing_groups
        outcomes.append(decide_without_progress(group, copies, evidence.letter_states, jobs, exists=exists))
    queue = next((progress.group for progress in groups.values() if progress.kind == "queue"), "")
    if delayed_id and not queue:  # no process of its queue has started yet, so it has no group
        queue = queue_of(origin.topic)
        outcomes.append(decide_outcome(GroupProgress(queue, "queue", NO_MEMBERS), copies, evidence.letter_states, jobs))
    outcomes = [
        replace(outcome, corrected=find_corrected_record(outcome.group, copies, shown.record)) for outcome in outcomes
    ]
    job_id = ""
    function = ""
    if queue:
        job_id = delayed_id or str(origin)
        function = jobs.read_job(shown.record).function
    return Line(
        position=shown.position,
        record=shown.record,
        origin=origin,
        timestamp_ms=timestamp_ms,
        outcomes=tuple(sorted(outcomes, key=lambda outcome: outcome.group)),
        queue=queue,
        job_id=job_id,
        function=function,
    )
