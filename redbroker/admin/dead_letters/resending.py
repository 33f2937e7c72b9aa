"""Sends dead letters to the topics that they came from, for `redbroker dlq retry`, `dlq resend` and the console.

A dead letter is sent with its own key, value and headers, without the headers of its failure. Unless it is corrected,
one more header names its original: see `base/resent_header.py`.

With `only_failed_group`, it goes to a retry topic of its group instead: see `reruns.py`. Either way, a record is sent
once for all dead letters that it repairs: see `siblings.py`.

`ResendPlanner` decides what becomes of each dead letter. `resend` carries that out, and `resend_plan.py` counts it for
the previews.

Which ones were sent is stored after each chunk, so a killed process repeats at most one chunk. Only one process at a
time resends the dead letters of a topic, so that two of them never send the same one.

A job of a queue is sent with its `unique` string, unless an unfinished job has the same string. Final jobs of sets
are sent last, so that they find their members waiting.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.admin.dead_letters.failed_parts import extract_failed_part
from redbroker.admin.dead_letters.inbox_limits import InboxLimits
from redbroker.admin.dead_letters.lease import hold_lease
from redbroker.admin.dead_letters.letters import (
    DeadLetter,
    Span,
    load_closed_offsets,
    read_dead_letters,
    resolve_span,
)
from redbroker.admin.dead_letters.reruns import Route, Routes, append_rerun, create_rerun_topic
from redbroker.admin.dead_letters.siblings import Position, Siblings
from redbroker.admin.dead_letters.unread_topics import UnreadTopics
from redbroker.admin.wording import generalize_cause
from redbroker.base.background import await_shielded, ensure_own_future
from redbroker.base.command_lines import continue_message
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.resent_header import CORRECTED_HEADER, build_corrected_headers, build_resent_headers
from redbroker.base.retry_topics import KEPT_HEADER, RESUME_HEADERS
from redbroker.base.types import split_into_chunks
from redbroker.base.units import format_count
from redbroker.client.errors import BrokenBatchError
from redbroker.client.failure_headers import format_origin
from redbroker.engine.audit.resends import LISTED_POSITIONS_MAX, format_resend_details
from redbroker.engine.log.offset_ranges import OffsetRanges
from redbroker.engine.shares.dead_letters import MESSAGES

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.dead_letters.senders import Sender
    from redbroker.engine.metadata.topic import Topic
    from redbroker.wire.records import Record

CHUNK_SIZE = 100
"""Dead letters per chunk. As many may be sent twice if the process is killed."""
FINAL_JOBS_MAX = 10_000
"""The most final jobs that are held in memory until the other dead letters are sent."""
MARKED_AT_ONCE = 1_000
"""The most dead letters that a worker marks in one request."""
PROPOSED_MAX = 100
"""The most dead letters that a proposed command names."""


@dataclass(frozen=True, slots=True)
class Selection:
    """Which dead letters to send. By default, all that were not sent before."""

    positions: frozenset[tuple[int, int]] = frozenset()
    """If not empty, only the dead letters at these (partition, offset)."""
    again: bool = False
    """Also send those at `positions` that were sent before, or that are marked to be kept."""
    cause: str = ""
    """If not empty, only those for which `generalize_cause` returns this."""
    corrected: bytes | None = None
    """A value that replaces theirs."""
    only_failed_group: bool = False
    """Send each one only to the group that has failed on it, and not to its topic."""
    sends_parts: bool = False
    """With `only_failed_group`, send a failed part to its internal topic, which only its stream application reads."""

    def needs_route(self, dead_letter: DeadLetter) -> bool:
        """Return whether a dead letter goes through a topic of its group, and not to its own target."""
        is_sent_as_part = dead_letter.target != dead_letter.history.topic and self.corrected is None
        return self.only_failed_group and not (self.sends_parts and is_sent_as_part)

    def includes(self, dead_letter: DeadLetter) -> bool:
        """Return whether a dead letter has one of the positions, and the cause. It may have been sent before."""
        if self.positions and (dead_letter.partition, dead_letter.record.offset) not in self.positions:
            return False
        return not self.cause or generalize_cause(dead_letter.get_failure_header("cause")) == self.cause


@dataclass(slots=True)
class ResendOutcome:
    """What was sent, and what was not."""

    missing: set[tuple[int, int]]
    """The selected positions at which there is no dead letter."""
    next_offsets: dict[int, int]
    """Where the rest begins in each partition, if the time was over before the end."""
    sent: Counter[str] = field(default_factory=Counter)
    """The number of sent records by their destination topic."""
    groups: dict[str, str] = field(default_factory=dict)
    """The group of each of these topics that is a retry topic."""
    skipped: Counter[str] = field(default_factory=Counter)
    """The number of selected dead letters that were not sent, by the reason."""
    merged_count: int = 0
    """The number of further dead letters that are marked as resent, because a record that was sent repairs them."""
    notes: set[str] = field(default_factory=set)
    """Sentences that the user must see, for example that records wait for a service."""
    for_all_groups: list[Position] = field(default_factory=list)
    """The first skipped dead letters that can reach their group only through their topic."""


class ResendStep(NamedTuple):
    """What a resend does with one dead letter."""

    dead_letter: DeadLetter
    """The dead letter. That of a failed part stands for its whole record if that is sent."""
    target: str
    """The topic that its record is appended to."""
    route: Route | None = None
    """How it reaches only its group, or why it cannot. None if that was not asked for."""
    obstacle: str = ""
    """Why it cannot be sent."""
    refusal: str = ""
    """Why this resend may not write to `target`."""


class ResendPlanner:
    """Decides for each dead letter whether and where it is sent, and which others that repairs. It changes nothing.

    Call `load_siblings` or `add_siblings` first. Then, for each dead letter that `is_pending`, call `plan_step`, and if
    it is sent, `take_siblings`.
    """

    def __init__(
        self,
        cluster: Cluster,
        selection: Selection,
        closed_offsets: list[OffsetRanges],
        refusal: Callable[[str], str],
    ) -> None:
        self._cluster = cluster
        self._selection = selection
        self._closed_offsets = closed_offsets
        self._explain_refusal = refusal
        self._routes = Routes(cluster)
        self._unread_topics = UnreadTopics(cluster)
        self._inbox_limits = InboxLimits(cluster)
        self._siblings = Siblings(
            only_failed_group=selection.only_failed_group, is_corrected=selection.corrected is not None
        )
        self._merged_positions: set[Position] = set()

    @property
    def notes(self) -> set[str]:
        """Warnings about the siblings that were loaded and taken so far."""
        return self._siblings.notes

    async def load_siblings(self, topic: Topic) -> None:
        """Read the open dead letters of the topic, to find those that one record repairs."""
        await self._siblings.load(
            self._cluster,
            topic,
            self._closed_offsets,
            included=self._selection.positions,
            is_sent=self._is_sendable,
        )

    def add_siblings(self, open_letters: Iterable[DeadLetter]) -> None:
        """Look for siblings among these dead letters only, instead of reading the topic."""
        for dead_letter in open_letters:
            self._siblings.add(dead_letter, is_sent=self._is_sendable(dead_letter))

    def is_selected(self, dead_letter: DeadLetter) -> bool:
        """Return whether the selection includes a dead letter, and it is open or is to be sent again."""
        is_closed = dead_letter.record.offset in self._closed_offsets[dead_letter.partition]
        return self._selection.includes(dead_letter) and (self._selection.again or not is_closed)

    def is_merged(self, dead_letter: DeadLetter) -> bool:
        """Return whether the record of an earlier step repairs a dead letter."""
        return (dead_letter.partition, dead_letter.record.offset) in self._merged_positions

    def is_pending(self, dead_letter: DeadLetter) -> bool:
        """Return whether a dead letter is selected, and needs a step of its own."""
        return self.is_selected(dead_letter) and not self.is_merged(dead_letter)

    async def plan_step(self, dead_letter: DeadLetter) -> ResendStep:
        """Return where a dead letter is sent, or why it is not.

        `obstacle` in the result says why it cannot be sent, and `refusal` why this resend may not write to its topic. A
        route is the way to only the group that has failed, through a retry topic of that group.
        """
        selection = self._selection
        dead_letter = self._siblings.widen_to_whole_record(dead_letter)
        target = dead_letter.target if selection.corrected is None else dead_letter.history.topic
        if obstacle := _find_obstacle(dead_letter, selection):
            return ResendStep(dead_letter, target, obstacle=obstacle)
        route = None
        if selection.needs_route(dead_letter):
            route = await self._routes.find(dead_letter.history.group, dead_letter.source)
            obstacle = _explain_no_route(route, dead_letter)
            if route.topic != route.source:  # only its queue reads the topic of a job
                target = route.topic
        else:
            obstacle = await self._unread_topics.explain(dead_letter)
            if not obstacle and selection.corrected is None:  # a corrected value is a new event at any age
                obstacle = await self._inbox_limits.explain(dead_letter)
        if obstacle:
            return ResendStep(dead_letter, target, route, obstacle=obstacle)
        return ResendStep(dead_letter, target, route, refusal=self._explain_refusal(target))

    def take_siblings(self, step: ResendStep) -> list[Position]:
        """Return the other dead letters that the record of a step repairs. From now on, they are not pending."""
        siblings = self._siblings.take(step.dead_letter)
        self._merged_positions.update(siblings)
        return siblings

    def _is_sendable(self, dead_letter: DeadLetter) -> bool:
        return self.is_selected(dead_letter) and not _find_obstacle(dead_letter, self._selection)


class _Copy(NamedTuple):
    """A record that is about to be sent."""

    dead_letter: DeadLetter
    target: str
    siblings: list[Position]
    """The other dead letters that it repairs."""
    route: Route | None
    """How it reaches only its group. None if it is appended to its original topic."""
    is_corrected: bool = False


async def resend(
    sender: Sender,
    selection: Selection,
    advance: Callable[[int], Any] = lambda count: None,
    *,
    span: Span | None = None,
    seconds_max: float = math.inf,
    refusal: Callable[[str], str] = lambda topic: "",
) -> ResendOutcome:
    """Send the selected dead letters of the sender's topic to their original topics, and write that to the audit log.

    `span` limits this to a part of the topic, and after `seconds_max` it stops early. `advance` is called with the size
    of each finished chunk. `refusal` returns why nothing may be sent to a topic, or an empty string.

    Raises `BusyError` if another process resends dead letters of this topic.
    """
    cluster = sender.cluster
    topic = sender.topic
    async with (
        hold_lease(sender),
        sender.producer,
        cluster.caller.audit_block("resend dead letters", topic=topic.name) as audit_fields,
    ):
        closed_offsets = await load_closed_offsets(cluster, topic)
        starts, ends = span or await resolve_span(cluster, topic, selection.positions)
        outcome = ResendOutcome(missing=set(selection.positions), next_offsets=dict(starts))
        run = _ResendRun(sender, selection, closed_offsets, outcome, advance=advance, refusal=refusal)
        try:
            await run.send_span(starts, ends, seconds_max)
        except KafkaError as error:
            note = f"{format_count(outcome.sent.total(), 'dead letter')} resent. To continue, repeat this."
            if run.chunk:
                note += f" It may send up to {len(run.chunk)} twice."
            error.add_note(note)
            raise
        finally:
            if outcome.sent:
                audit_fields.update(run.describe_for_audit())
        if not outcome.sent:
            audit_fields.clear()  # nothing has changed, so write no audit line
    return outcome


class _ResendRun:
    """Selects and sends the dead letters for one call of `resend`, and counts them in `outcome`."""

    def __init__(
        self,
        sender: Sender,
        selection: Selection,
        closed_offsets: list[OffsetRanges],
        outcome: ResendOutcome,
        *,
        advance: Callable[[int], Any],
        refusal: Callable[[str], str],
    ) -> None:
        self._sender = sender
        self._selection = selection
        self._closed_offsets = closed_offsets
        self._outcome = outcome
        self._on_chunk_done = advance
        self._planner = ResendPlanner(sender.cluster, selection, closed_offsets, refusal)
        self.chunk: list[_Copy] = []
        """The records that are sent next, or right now."""
        self._final_jobs: list[_Copy] = []
        self._first_positions: list[Position] = []
        self._corrected_count = 0

    def describe_for_audit(self) -> dict[str, str]:
        """Return the fields of the audit line for what was sent."""
        sent = self._outcome.sent
        return format_resend_details(
            self._first_positions,
            count=sent.total() + self._outcome.merged_count,
            targets=sent,
            corrected_count=self._corrected_count,
        )

    async def send_span(self, starts: dict[int, int], ends: dict[int, int], seconds_max: float) -> None:
        """Read the dead letters between these offsets, and send the selected ones in chunks.

        Stop after sending for `seconds_max`, and leave in `next_offsets` of the outcome where to continue. But always
        examine at least `CHUNK_SIZE` dead letters, so that even a slow call makes progress.
        """
        now_s = asyncio.get_running_loop().time
        await self._planner.load_siblings(self._sender.topic)  # so that a record with several dead letters is sent once
        deadline_s = now_s() + seconds_max
        examined_count = 0
        span = (dict(starts), dict(ends))  # copies, because `read_dead_letters` changes its dicts
        async for dead_letter in read_dead_letters(self._sender.cluster, self._sender.topic, span):
            if now_s() > deadline_s and examined_count >= CHUNK_SIZE:
                break
            examined_count += 1
            self._outcome.next_offsets[dead_letter.partition] = dead_letter.record.offset + 1
            if self._check_selected(dead_letter):
                await self._add_to_chunk(dead_letter)
            if len(self.chunk) == CHUNK_SIZE:
                await self._flush_chunk()
        else:  # the whole span was read before the deadline
            self._outcome.next_offsets = dict(ends)
        self._outcome.notes |= self._planner.notes
        await self._flush_chunk()
        # The final job of a set of jobs is sent last, so that it finds the other jobs of its set waiting.
        for final_jobs in split_into_chunks(self._final_jobs, CHUNK_SIZE):
            self.chunk += final_jobs
            await self._flush_chunk()

    def _check_selected(self, dead_letter: DeadLetter) -> bool:
        """Return whether a dead letter must be sent: it is selected, and no record of this run repairs it already.

        This also updates the outcome if the selection names positions: it removes this one from `missing`, and counts
        the dead letter as skipped if it was resent or dismissed before.
        """
        selection = self._selection
        position = (dead_letter.partition, dead_letter.record.offset)
        if selection.positions and position not in selection.positions:
            return False
        self._outcome.missing.discard(position)
        if self._planner.is_pending(dead_letter):
            return True
        is_closed = dead_letter.record.offset in self._closed_offsets[dead_letter.partition]
        if selection.positions and is_closed and not self._planner.is_merged(dead_letter):
            self._outcome.skipped["sent before"] += 1
        return False

    async def _add_to_chunk(self, dead_letter: DeadLetter) -> None:
        """Add a dead letter to the chunk, with the corrected value if there is one, or count why it cannot be sent.

        Its siblings, the other dead letters that the same record repairs, go with it and are not sent themselves. The
        final job of a set of jobs is held back, for `send_span` to send after all others.
        """
        step = await self._planner.plan_step(dead_letter)
        add_for_all_groups(self._outcome.for_all_groups, step)
        copy = _prepare_copy(step, self._selection.corrected)
        reason = step.obstacle or step.refusal or await _prepare_target(self._sender.cluster, copy)
        if reason:
            self._outcome.skipped[reason] += 1
            return
        copy = copy._replace(siblings=self._planner.take_siblings(step))
        jobs = self._sender.cluster.extensions.job_resender
        if jobs.is_final_job(dead_letter.record) and len(self._final_jobs) < FINAL_JOBS_MAX:
            self._final_jobs.append(copy)
        else:
            self.chunk.append(copy)

    async def _flush_chunk(self) -> None:
        """Send the chunk, also if the task is cancelled meanwhile. Then report the progress, and begin a new chunk."""
        await _finish_despite_cancellation(self._send_chunk())
        self._on_chunk_done(sum(1 + len(copy.siblings) for copy in self.chunk))
        self.chunk.clear()

    async def _send_chunk(self) -> None:
        """Send the dead letters of the chunk concurrently, and store which ones were sent.

        A dead letter that its topic rejects is counted as skipped. A retriable error is raised, but only after the
        successful ones are stored as sent, so that a second attempt does not send them again.
        """
        results = await asyncio.gather(*map(self._send, self.chunk), return_exceptions=True)
        failures: list[KafkaError] = []
        sent_copies: dict[Position, _Copy] = {}  # by each dead letter that they repair
        for copy, result in zip(self.chunk, results, strict=True):
            if isinstance(result, KafkaError):
                failures.append(result)
            elif isinstance(result, BaseException):
                raise result
            elif result:  # the reason why it was not sent
                self._outcome.skipped[result] += 1
            else:
                self._outcome.sent[copy.target] += 1
                self._outcome.merged_count += len(copy.siblings)
                if copy.route:
                    self._outcome.groups[copy.target] = copy.route.group
                if copy.route and copy.route.note:
                    self._outcome.notes.add(copy.route.note)
                position = (copy.dead_letter.partition, copy.dead_letter.record.offset)
                sent_copies |= dict.fromkeys([position, *copy.siblings], copy)
        await self._mark_resent(sent_copies)
        for failure in failures:
            if failure.retriable:
                raise failure
            self._outcome.skipped[str(failure)] += 1

    async def _mark_resent(self, copies: dict[Position, _Copy]) -> None:
        """Store that the dead letters at these positions were sent, and remember that for the audit log."""
        for partition, offset in copies:
            self._closed_offsets[partition].add(offset)
        self._first_positions = [*self._first_positions, *copies][:LISTED_POSITIONS_MAX]
        self._corrected_count += sum(copy.is_corrected for copy in copies.values())
        for positions in split_into_chunks(list(copies), MARKED_AT_ONCE):
            targets = sorted({copies[position].target for position in positions})
            corrected_count = sum(copies[position].is_corrected for position in positions)
            await self._sender.mark_resent(positions, targets=targets, corrected_count=corrected_count)

    async def _send(self, copy: _Copy) -> str:
        """Send one record. Return why it was not sent, or an empty string."""
        if copy.route is None:
            return await self._sender.send(copy.dead_letter)
        await append_rerun(self._sender.producer, copy.route, copy.dead_letter.record, copy.dead_letter.history)
        return ""


def _explain_no_route(route: Route, dead_letter: DeadLetter) -> str:
    """Return why a dead letter cannot go to only its group, with the way out. Empty if it can."""
    if not route.refusal:
        return ""
    was_read_in_other_topic = dead_letter.source != dead_letter.history.topic
    if was_read_in_other_topic:  # so a resend to its original topic would not reach that handler
        return route.refusal
    return continue_message(route.refusal, f". To reach all groups of {route.source} instead, resend it to the topic")


def add_for_all_groups(positions: list[Position], step: ResendStep) -> None:
    """Add the position of a dead letter that cannot be sent to only its group, but would reach it through its topic.

    The user is later offered to resend these `positions` to all groups.
    """
    dead_letter = step.dead_letter
    lacks_route = step.route is not None and bool(step.route.refusal)
    if lacks_route and dead_letter.source == dead_letter.history.topic and len(positions) < PROPOSED_MAX:
        positions.append((dead_letter.partition, dead_letter.record.offset))


def _prepare_copy(step: ResendStep, corrected: bytes | None) -> _Copy:
    """Return the record that a step sends, and where to. The caller adds the other dead letters that it repairs.

    If only a part of the record has failed in a stream application, that part is sent, unless a `corrected` value
    replaces the whole record. The route is kept only if it leads to a retry topic: a job goes back to its own topic.
    """
    part = extract_failed_part(step.dead_letter) if corrected is None else step.dead_letter
    record = _build_copy(part, corrected)
    is_rerun = step.route is not None and step.route.topic != step.route.source
    return _Copy(
        part._replace(record=record),
        step.target,
        siblings=[],
        route=step.route if is_rerun else None,
        is_corrected=record.value != part.record.value,
    )


def _build_copy(dead_letter: DeadLetter, corrected: bytes | None) -> Record:
    """Return the record to send for a dead letter, with a header that names its original.

    By that header, an inbox recognises an event that it has handled. A `corrected` value makes a new event, so it gets
    another header, which only a trace reads. An earlier correction, and the failed part of a record in a stream
    application, are new records too, and stay unchanged.
    """
    record = dead_letter.record
    history = dead_letter.history
    origin = format_origin(history).encode()
    if corrected is not None and corrected != record.value:
        headers = build_corrected_headers(record, history.topic, origin)
        return record._replace(value=corrected, headers=headers)
    stored_headers = dict(record.headers)
    # A value that was corrected for one group has the origin of the wrong one. It stays a correction of that.
    is_correction = stored_headers.get(CORRECTED_HEADER) == origin
    is_failed_part = bool(stored_headers.get(RESUME_HEADERS[0]))
    if is_correction or is_failed_part:
        return record
    headers = build_resent_headers(record, history.topic, origin)
    return record._replace(headers=headers)


def _find_obstacle(dead_letter: DeadLetter, selection: Selection) -> str:
    """Return why a selected dead letter is not sent, or an empty string if it is.

    A dead letter can have a header (`KEPT_HEADER`) with a reason not to resend it. That is ignored if a person has
    asked for exactly this one.
    """
    if selection.corrected is None:
        dead_letter = extract_failed_part(dead_letter)
    record = dead_letter.record
    origin = dead_letter.history.topic
    cause = dead_letter.get_failure_header("cause")
    if cause.startswith(BrokenBatchError.__name__):
        return "a whole batch that cannot be decoded, so no consumer could read it"
    is_from_share_group = cause in MESSAGES.values()
    if is_from_share_group and record.key is None and record.value is None:
        return "it has no copy of its record. Fix: set errors.deadletterqueue.copy.record.enable=true for the group"
    # No topic name has a colon, so such an origin names an operation of a stream application.
    if ":" in origin:
        return f"it comes from the operation {origin}, and not from a topic"
    reason_to_keep = dict(record.headers).get(KEPT_HEADER)
    if reason_to_keep and not selection.again:
        reason = bytes(reason_to_keep).decode(errors="replace")
        return f"{reason}. Fix: to send it anyway, name it in `redbroker dlq resend`"
    return ""


async def _prepare_target(cluster: Cluster, copy: _Copy) -> str:
    """Look up the topic that a record is about to be sent to. Return why it cannot be used, or "".

    With a route, that is a retry topic of one group, which is created if it is missing.
    """
    try:
        if copy.route:
            await create_rerun_topic(cluster, copy.route)
        topic = await cluster.find_topic(copy.target)
    except KafkaError as error:
        if error.code not in (ErrorCode.TOPIC_AUTHORIZATION_FAILED, ErrorCode.POLICY_VIOLATION):
            raise
        return str(error)
    # Sending to a missing topic would create it, which is not wanted here.
    return "" if topic else f"there is no topic {copy.target}"


async def _finish_despite_cancellation(work: Coroutine[Any, Any, None]) -> None:
    """Await the work. If Ctrl-C cancels this task meanwhile, let the work finish, and then raise `CancelledError`."""
    task = ensure_own_future(work)
    try:
        await await_shielded(task)
    except asyncio.CancelledError:
        await task
        raise
