"""Decides what became of a record in a group, from its stored copies and the group's progress. There is no I/O here.

A copy is open for a group if the group has not finished it, or if it is an open dead letter. The newest open copy gives
the state. Without one, the newest closed dead letter does. Without that, the record is done.

A stream application is done only if nothing that the record has caused can wait in one of its internal topics.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from redbroker.admin.trace.lines import Outcome, Repetition
from redbroker.admin.trace.waiting_keys import describe_waiting_key
from redbroker.base.command_lines import format_command
from redbroker.base.resent_header import CORRECTED_HEADER, read_original_position
from redbroker.base.retry_topics import KEPT_HEADER, RESUME_HEADERS, ROW_STAYS_IN_TOTAL
from redbroker.base.types import TopicPartition
from redbroker.client.failure_headers import BEHIND_HEADER

if TYPE_CHECKING:
    from redbroker.admin.applications import Backlog
    from redbroker.admin.extensions import JobReader
    from redbroker.admin.reports.share_records import ShareRecordRow
    from redbroker.admin.reports.waiting_keys import WaitingKeyRow
    from redbroker.admin.trace.lines import RecordPosition, Repair
    from redbroker.admin.trace.record_kinds import Copy, Original
    from redbroker.engine.log.dead_letter_states import DeadLetterState
    from redbroker.engine.rules.group_position import GroupPosition
    from redbroker.engine.rules.skipped_events import Ledger
    from redbroker.wire.records import Record

NO_PROGRESS = "It has a retry, but the group is deleted or renamed, or you may not read the topic of the original."
UNFINISHED_RENAME = "Its retry still waits under the old name of this group. Fix: repeat `redbroker group rename`."
NO_GROUP = "The group no longer exists."
SKIPPED_BY_RENAME = "The group began after this record, with the offsets of a rename that has ended."
AFTER_REPAIR = "It had failed, and was sent again."
HANDLED_AGAIN = "The group has handled it again since, but this dead letter is still open."
WAITS_AGAIN = "The record also waits: the group has not passed it, and handles it again when it continues."
NOT_COMMITTED = (
    "The record also waits: the group has not committed it yet. The group handles it again if it has gone back, or if"
    " it restarts or rebalances before the commit."
)
MAYBE_HANDLED_AGAIN = (
    "The group may have handled it again since: when it failed, an earlier record waited for its next attempt."
    " Only a restart or rebalance during that wait would have repeated it, and it is not known whether there was one."
)
REPETITIONS: Mapping[Repetition, str] = {
    "": "",
    "handled": HANDLED_AGAIN,
    "waits": WAITS_AGAIN,
    "not_committed": NOT_COMMITTED,
    "maybe_handled": MAYBE_HANDLED_AGAIN,
}
KEPT_WARNING = "Results can come twice if it is resent: its record may have other results, or still wait in a join."
STREAM_WARNING = (
    "Windows and joins of a stream application count a resent record at the time of the resend. With timestamp=, it"
    " keeps its time, but is late if its window has closed. A resent row of a table replaces the current row, also a"
    " newer one."
)
UNKNOWN_AFTER_RESEND = (
    "The outcome of the resend is not known. If it has failed again, `redbroker dlq list` shows a new dead letter."
)
MOVED_RETRY = "A rename has moved its retry to another group, so this group has not finished it."
NO_DEAD_LETTERS = "It has ended, but may have failed: the group keeps no dead letters."
MAYBE_EXPIRED = "It has either run or expired. Only a stored result (result=) shows which."


@dataclass(slots=True)
class GroupProgress:
    """How far one group has come in one topic, and in its retry topics."""

    group: str
    kind: str = "consumer"
    """`consumer`, `share` or `queue`."""
    idle_reason: str = ""
    """A sentence that says why the group handles nothing now, or nothing."""
    commits: Mapping[tuple[str, int], int] = field(default_factory=dict)
    """By topic and partition."""
    noted_positions: Mapping[TopicPartition, GroupPosition] = field(default_factory=dict)
    """Where it has finished records after `commits`."""
    waiting_keys: Sequence[WaitingKeyRow] = ()
    has_held_tasks: bool = False
    share_records: Mapping[tuple[int, int], ShareRecordRow] = field(default_factory=dict)
    """By partition and offset."""
    now_ms: float = math.inf
    """The time of `share_records`, if it is known."""
    skipped_ends: Mapping[int, int] = field(default_factory=dict)
    """By partition, the offset at which it began because of a rename that has ended."""
    ledgers: Mapping[int, Ledger] = field(default_factory=dict)
    """By partition, the ranges of events for which it had no handler."""
    skipped: dict[RecordPosition, Outcome] = field(default_factory=dict)
    """The outcome of each known record that is or may be in `ledgers`."""
    takes_reruns: bool = False
    is_internal: bool = False
    """Whether the group is a stream application, and the topic is one of its internal topics."""
    keeps_dead_letters: bool = True
    """False for a share group that finishes a failed record without a copy. A consumer does not pass such a record."""
    moved_ms: dict[Original, int] = field(default_factory=dict)
    """The records of which a rename has moved a retry away from this group, with the time of the newest such retry."""
    predecessors: list[GroupProgress] = field(default_factory=list)
    """Its progress under earlier names."""
    correction: Copy | None = None
    """The newest record that was sent with a corrected value instead of the one whose outcome is decided."""
    missing_topics: list[str] = field(default_factory=list)
    """Its retry topics and its dead-letter topic, as far as they are known to be deleted."""
    doubt: str = ""
    """A sentence that says why a retry or dead letter may have been missed, or nothing."""
    backlogs: Sequence[Backlog] = ()
    """What waits in the internal topics behind this topic, if it is a stream application: one for each request."""

    def has_finished(self, copy: Copy) -> bool:
        """Return whether a consumer group has committed a copy, or has stored that it is done."""
        topic, partition, offset = copy.position
        if offset < self.commits.get((topic, partition), 0):
            return True
        position = self.noted_positions.get(TopicPartition(topic, partition))
        return position is not None and position.is_done(offset, copy.record.key)


def decide_outcome(
    progress: GroupProgress,
    copies: Sequence[Copy],
    letter_states: Mapping[RecordPosition, DeadLetterState],
    jobs: JobReader,
) -> Outcome:
    """Return what became of a record in a group. `copies` are all known ones of the record, also of other groups.

    A copy is the original, a resent record, a retry or a dead letter. The newest one that is unfinished or an open dead
    letter gives the state. Without one, the newest closed dead letter does, and without that, the record is finished.
    It becomes unknown if a copy may have been missed (`doubt`).
    """
    own_copies = [copy for copy in copies if copy.kind in ("original", "resent") or copy.group == progress.group]
    own_copies.sort(key=_rank_by_age)
    letters = [copy for copy in own_copies if copy.kind == "dead letter"]
    deliveries = [copy for copy in own_copies if copy.kind != "dead letter"]
    open_letters = [letter for letter in letters if letter_states[letter.position] == "open"]
    unfinished = [copy for copy in deliveries if not _is_finished(progress, copy)]
    newest_open = max([*unfinished, *open_letters], key=_rank_by_age, default=None)

    if newest_open is None and letters:
        outcome = _describe_closed(progress, letters[-1], letter_states[letters[-1].position], deliveries, jobs)
    elif newest_open is None and _is_skipped_by_rename(progress, deliveries):
        outcome = Outcome(progress.group, "unknown", detail=SKIPPED_BY_RENAME)
    elif newest_open is None:
        outcome = _describe_finished(progress, deliveries, jobs)
    elif newest_open.kind == "dead letter":
        outcome = _describe_open_letter(progress, newest_open, letters, deliveries)
    else:
        outcome = _describe_unfinished(progress, newest_open)

    if newest_open is None and _is_moved_away(progress, own_copies):
        outcome = replace(outcome, state="unknown", detail=MOVED_RETRY)
    if progress.doubt and newest_open is None and outcome.state in ("done", "resent", "dismissed"):
        outcome = replace(outcome, state="unknown", detail=progress.doubt)
    if outcome.state == "done" and (in_backlog := _describe_backlog(progress, deliveries)):
        outcome = in_backlog
    if letters:
        letter = (open_letters or letters)[-1]
        outcome = replace(outcome, dead_letter=letter.position, repair=_choose_repair(progress, letter))
        # In a stream, only a part of the record can have failed: a result of it in an internal topic.
        is_part = bool(dict(letter.record.headers).get(RESUME_HEADERS[0]))
        outcome = replace(outcome, is_part=is_part)
        if is_part and len(open_letters) > 1 and outcome.state == "dead" and not outcome.detail:
            outcome = replace(outcome, detail=f"{len(open_letters)} of its parts have failed. Each needs a repair.")
        if outcome.state == "dead" and not outcome.is_handled:
            warning = _explain_repair(progress, letter)
            outcome = replace(outcome, repair_warning=warning, repairs_in_stream=_is_stream_application(progress))
    has_original = any(copy.kind == "original" for copy in deliveries)
    return replace(
        outcome, can_rerun=progress.takes_reruns and has_original and not unfinished and outcome.state != "skipped"
    )


def decide_without_progress(
    group: str,
    copies: Sequence[Copy],
    letter_states: Mapping[RecordPosition, DeadLetterState],
    jobs: JobReader,
    *,
    exists: bool,
) -> Outcome:
    """Return what became of a record in a group that has a retry or dead letter of it, but no known offsets."""
    own_copies = [copy for copy in copies if copy.group == group and copy.kind in ("retry", "dead letter")]
    newest = max(own_copies, key=_rank_by_age)
    if newest.kind == "retry":
        return Outcome(group, "unknown", newest.attempts, newest.error, retry=newest.position, detail=NO_PROGRESS)
    letters = [copy for copy in own_copies if copy.kind == "dead letter"]
    outcome = decide_outcome(GroupProgress(group, takes_reruns=exists), letters, letter_states, jobs)
    return outcome if exists else replace(outcome, detail=NO_GROUP)


def find_corrected_record(group: str, copies: Sequence[Copy], shown: Record) -> Record | None:
    """Return the copy of a record that a group has got last, if its value is a correction of the `shown` one."""
    own_copies = [copy for copy in copies if copy.kind in ("original", "resent") or copy.group == group]
    if not own_copies:
        return None
    newest = max(own_copies, key=_rank_by_age).record
    headers = dict(newest.headers)
    is_part = bool(headers.get(RESUME_HEADERS[0]))  # it has another value without a correction
    return newest if CORRECTED_HEADER in headers and not is_part and newest.value != shown.value else None


def _choose_repair(progress: GroupProgress, letter: Copy) -> Repair:
    """Return how the record of a dead letter can get to its group again."""
    if progress.takes_reruns and letter.names_other_origin:
        return "rerun"
    if progress.takes_reruns or progress.kind == "queue":
        return "resend to group"
    return "resend to all"


def explain_kept(reason: bytes) -> str:
    """Return the warning for a dead letter whose `KEPT_HEADER` has this value."""
    if reason == ROW_STAYS_IN_TOTAL.encode():
        return f"A resend is no repair: {ROW_STAYS_IN_TOTAL}."
    return KEPT_WARNING


def _explain_repair(progress: GroupProgress, letter: Copy) -> str:
    """Return what the user must know before a dead letter is resent, or nothing."""
    sentences = []
    if reason := dict(letter.record.headers).get(KEPT_HEADER):
        sentences.append(explain_kept(reason))
    if _is_stream_application(progress):
        sentences.append(STREAM_WARNING)
    return " ".join(sentences)


def _is_stream_application(progress: GroupProgress) -> bool:
    """Return whether a group looks like a stream application: it has offsets, but reads no retry topics."""
    return progress.kind == "consumer" and bool(progress.commits) and not progress.takes_reruns


def _rank_by_age(copy: Copy) -> tuple[bool, int, int, int]:
    """Return a sort key that puts older copies first. The original is the oldest, whatever timestamp it was given."""
    return copy.kind != "original", copy.record.timestamp, copy.attempts, copy.position.offset


def _is_finished(progress: GroupProgress, copy: Copy) -> bool:
    """Return whether the group needs no further attempt at this copy. It may have stored another one."""
    _, partition, offset = copy.position
    if offset < 0:
        return False
    if progress.kind == "consumer":
        return progress.has_finished(copy)
    row = progress.share_records.get((partition, offset))
    return row is not None and row["state"] not in ("waiting", "running", "retrying")


def _is_skipped_by_rename(progress: GroupProgress, deliveries: Sequence[Copy]) -> bool:
    """Return whether all copies lie before the offsets that the group has from a rename that has ended."""
    return bool(deliveries) and all(
        copy.kind != "retry" and 0 <= copy.position.offset < progress.skipped_ends.get(copy.position.partition, 0)
        for copy in deliveries
    )


def _has_repair_after(letter: Copy, letters: Sequence[Copy], deliveries: Sequence[Copy]) -> bool:
    """Return whether the record was resent or run again after it became this dead letter, and has not died again.

    Each repair that fails for the last time leaves one of the group's `letters`.
    """
    repair_count = sum(copy.is_repair and copy.record.timestamp > letter.record.timestamp for copy in deliveries)
    death_count = sum(other.record.timestamp > letter.record.timestamp for other in letters)
    return repair_count > death_count


def _has_handled_resent_copy(letters: Sequence[Copy], deliveries: Sequence[Copy]) -> bool:
    """Return whether only the original has died in the group, and a copy that was resent to its topic has not.

    That copy is older than the dead letter if the group was behind. All `deliveries` must be finished.
    """
    if any(copy.kind == "retry" and copy.is_repair for copy in deliveries):
        return False  # the dead letter can be that of a rerun, which was sent although the copy was done
    resent_count = sum(copy.kind == "resent" for copy in deliveries)
    # A dead letter has the position of an original only if it is that of a resent copy. None: the original has died.
    positions = [read_original_position(letter.record, letter.original.position.topic) for letter in letters]
    death_count = sum(position is not None for position in positions)
    return None in positions and resent_count > death_count


def _is_moved_away(progress: GroupProgress, own_copies: Sequence[Copy]) -> bool:
    """Return whether a rename has taken a retry from the group, and no copy has reached the group since.

    `own_copies` are sorted, the oldest first.
    """
    if not own_copies:
        return False
    newest = own_copies[-1]
    moved_ms = progress.moved_ms.get(newest.original)
    return moved_ms is not None and (newest.kind == "original" or newest.record.timestamp <= moved_ms)


def _describe_open_letter(
    progress: GroupProgress, letter: Copy, letters: Sequence[Copy], deliveries: Sequence[Copy]
) -> Outcome:
    """Return the outcome of a record whose newest unfinished copy is the open dead letter `letter`."""
    repetition = _find_repetition(progress, letter, letters, deliveries)
    outcome = Outcome(progress.group, "dead", letter.attempts, letter.error, error_location=letter.error_location)
    if repetition == "handled" and (in_backlog := _describe_backlog(progress, deliveries)):
        # A stream application has read it again, but has not handled it while its results wait.
        return replace(outcome, detail=f"It was sent again. {in_backlog.detail}")
    return replace(outcome, detail=REPETITIONS[repetition], repetition=repetition)


def _find_repetition(
    progress: GroupProgress, letter: Copy, letters: Sequence[Copy], deliveries: Sequence[Copy]
) -> Repetition:
    """Return how the group gets the record of an open dead letter again without a resend. Empty if it does not."""
    if _has_repair_after(letter, letters, deliveries):
        return "handled"
    if not all(_is_finished(progress, copy) for copy in deliveries):
        # In a running group, this is usual between a dead letter and the next commit.
        return "waits" if progress.idle_reason else "not_committed"
    if _has_handled_resent_copy(letters, deliveries):
        return "handled"
    # It failed while an earlier record waited for a retry, so a restart in that time would have repeated it.
    if BEHIND_HEADER in dict(letter.record.headers):
        return "maybe_handled"
    return ""


def _describe_backlog(progress: GroupProgress, deliveries: Sequence[Copy]) -> Outcome | None:
    """Return the outcome of a record that a stream application has read, or None if none of its results can wait.

    Its results can wait in the application's internal topics (`backlogs`), where only their timestamps identify them. A
    backlog that is not exact may lack some timestamps.
    """
    times_ms = {copy.record.timestamp for copy in deliveries}
    names = ", ".join(sorted({name for backlog in progress.backlogs for name in backlog["topics"]}))
    place = f"the internal topic {names}" if names else "an internal topic"
    if "," in names:
        place = f"the internal topics {names}"
    activity = _explain_wait(progress) or "The application runs."
    if any(times_ms.intersection(backlog["times_ms"]) for backlog in progress.backlogs):
        detail = f"It was read, but a record with its timestamp still waits in {place}. {activity}"
        return Outcome(progress.group, "waiting", detail=detail)
    if not all(backlog["is_exact"] for backlog in progress.backlogs):
        detail = f"It was read, but its results may be among the records that wait in {place}. {activity}"
        return Outcome(progress.group, "unknown", detail=detail)
    return None


def _explain_wait(progress: GroupProgress) -> str:
    """Return why a group may not get on with its records, or "" if nothing is known."""
    if progress.idle_reason or not progress.has_held_tasks:
        return progress.idle_reason
    command = format_command("streams describe", progress.group)
    return f"A failure holds tasks of this application. `{command}` shows why."


def _describe_unfinished(progress: GroupProgress, copy: Copy) -> Outcome:
    """Return the outcome of a record whose newest open copy is one that the group has not finished."""
    if outcome := describe_waiting_key(progress.group, progress.waiting_keys, copy):
        return outcome
    waiting = Outcome(progress.group, "waiting", detail=_explain_wait(progress))
    if copy.kind == "retry" and copy.attempts:
        return replace(
            waiting, state="retrying", attempts=copy.attempts, error=copy.error, due_ms=copy.due_ms, retry=copy.position
        )
    if copy.kind == "retry":  # without a failed attempt: an operator has sent it to this group again
        return replace(waiting, retry=copy.position)
    if copy.due_ms:
        return replace(waiting, state="delayed", due_ms=copy.due_ms)
    # Only a queue or share group stores the state of each record.
    row = progress.share_records.get((copy.position.partition, copy.position.offset))
    if row is None or row["state"] == "waiting":
        return waiting
    if row["state"] == "running":
        return Outcome(progress.group, "running", row["attempts"], row["error"])
    return replace(waiting, state="retrying", attempts=row["attempts"], error=row["error"], due_ms=row["due_ms"])


def _describe_closed(
    progress: GroupProgress, letter: Copy, letter_state: DeadLetterState, deliveries: Sequence[Copy], jobs: JobReader
) -> Outcome:
    """Return the outcome of a record that has no open copy, and whose newest dead letter is resent or dismissed."""
    if _has_repair_after(letter, [letter], deliveries):
        outcome = _describe_finished(progress, deliveries, jobs)
        return replace(outcome, detail=AFTER_REPAIR) if outcome.state == "done" else outcome
    if letter_state == "dismissed":
        return Outcome(progress.group, "dismissed", letter.attempts, letter.error)
    if progress.correction and progress.correction.record.timestamp >= letter.record.timestamp:
        detail = f"It was resent with a corrected value, as {progress.correction.position}."
        return Outcome(progress.group, "resent", letter.attempts, letter.error, detail=detail)
    return Outcome(progress.group, "resent", letter.attempts, letter.error, detail=UNKNOWN_AFTER_RESEND)


def _describe_finished(progress: GroupProgress, deliveries: Sequence[Copy], jobs: JobReader) -> Outcome:
    """Return the outcome of a record whose copies are all finished, and whose last one has left no dead letter."""
    for copy in deliveries:
        if copy.position in progress.skipped:
            return progress.skipped[copy.position]
    if progress.kind == "consumer" or not deliveries:
        return Outcome(progress.group, "done")
    return _describe_finished_job(progress, deliveries[-1], jobs)


def _describe_finished_job(progress: GroupProgress, delivery: Copy, jobs: JobReader) -> Outcome:
    """Return the outcome of the last copy of a record that a share group has finished without a dead letter."""
    _, partition, offset = delivery.position
    row = progress.share_records[partition, offset]
    if row["state"] == "cancelled":
        return Outcome(progress.group, "cancelled")
    error_kind = jobs.classify_error(row["error"])
    if error_kind == "expired":
        return Outcome(progress.group, "expired")
    if row["state"] == "failed" and error_kind == "failed":
        return Outcome(progress.group, "dead", row["attempts"], row["error"])
    # "finished" means that no stored result shows how it has ended.
    if row["state"] == "finished" and not progress.keeps_dead_letters:
        return Outcome(progress.group, "unknown", detail=NO_DEAD_LETTERS)
    is_past_expiry = progress.kind == "queue" and jobs.read_job(delivery.record).expiry_ms < progress.now_ms
    if row["state"] == "finished" and is_past_expiry:
        return Outcome(progress.group, "unknown", detail=MAYBE_EXPIRED)
    return Outcome(progress.group, "done")
