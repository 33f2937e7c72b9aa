"""How far the tasks are that send to an internal topic, computed from what they have stored. No I/O: see upstream.py.

A task that has more to process holds its readers at its own time. One that is at the end of its topics holds back only
the results that are not due yet, such as those of open windows. No record may come that makes them due. So it follows
the *shared time*: the largest one among the tasks whose records meet these results. Its producer may only be behind, so
it follows as late and as little as it can: only for results that have reached their deadline (`plan/deadlines.py`).

    sales:0 ─► task 0, at 12:05 ─────────────────────────────────────┐
    sales:1 ─► task 1, at its end, with a window that closes at 12:01 ─┴─► the reader waits, until task 1 has followed
"""

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from operator import ge
from types import MappingProxyType
from typing import TYPE_CHECKING, NamedTuple

from redbroker.features.streams.state.stream_time import Held

if TYPE_CHECKING:
    from redbroker.features.streams.plan.deadlines import Deadlines
    from redbroker.features.streams.plan.nodes import Source, Subtopology
    from redbroker.features.streams.plan.timing import Timing


STUCK_S = 15.0
"""After so long, the log names a task for which others wait."""
WAIT_GAP_S = 5.0
"""A task that waits for another one looks at it more often than this."""


@dataclass
class SenderProgress:
    """How far the tasks are that send to a topic.

    behind        the stream time of those that have more to process, by partition
    working       like `behind`, without those that can only get more through a circle of topics, as in a foreign-key
                  join
    fastest_ms    the largest stream time of all
    held          the first result that they, or the tasks before them, hold back
    delay_ms      how far their records can be behind the times in the application's topics
    caught_up_s   all of them have sent the results of what their topics had at this time
    causes        for messages: by time, what has moved the stream time of a sender there
    sent_ms       by partition: the time before which each of them will send no more records
    waiting       the partitions of those whose own time waits for a partition
    is_held       one of them, or a task before them, is held by a failure or paused for one
    """

    behind: dict[int, int] = field(default_factory=dict)
    working: dict[int, int] = field(default_factory=dict)
    fastest_ms: int = -1
    held: Held = field(default_factory=Held)
    delay_ms: int = 0
    caught_up_s: float = math.inf
    causes: dict[int, str] = field(default_factory=dict)
    sent_ms: list[int] = field(default_factory=list)
    waiting: set[int] = field(default_factory=set)
    is_held: bool = False

    def get_slowest_ms(self) -> float:
        """Return the smallest stream time of the senders that have more to process; infinite if there is none."""
        return min(self.behind.values(), default=math.inf)

    def get_slowest_other_ms(self, own_partition: int) -> float:
        """Return the stream time of the slowest working sender besides `own_partition`; infinite if there is none.

        The sender of `own_partition` must not get far ahead of this time. Senders that can get more records only
        through a cycle of topics do not count as working: they could be waiting for `own_partition` in turn.
        """
        return min(
            (time_ms for partition, time_ms in self.working.items() if partition != own_partition), default=math.inf
        )


class DelayedResults(NamedTuple):
    """The results that one task holds back for one internal topic.

    due_ms     the stream time at which it sends the first one; infinite if it has none now
    delay_ms   how far the time of a result can be behind the stream time at which it is sent
    """

    due_ms: float
    delay_ms: int


class TaskSnapshot(NamedTuple):
    """What Redis has of one task. Times are -1 if they are not stored.

    sent_ms       by internal topic: the stream time up to which its records are there
    delayed       by internal topic, if an operation before it holds results back. Empty if the task's last commit has
                  stored none: then it does not follow the shared time
    offsets       how far it has processed each of its topics
    latest_ms     the largest time that it has seen, or at which a record waits for the results of others
    due_ms        the stream time at which it has any delayed work
    outbox_size   how many batches of outputs may not be delivered yet
    reached_ms    its `StreamTime.reached_ms`
    progress_ms   like `sent_ms`, but without the records that it may still get from a partition for which it waits
    is_waiting    whether it waits for such a partition
    is_held       whether a failure holds it
    is_paused     whether it sends no more, because a failure holds another task
    """

    sent_ms: Mapping[str, int]
    delayed: Mapping[str, DelayedResults]
    causes: dict[int, str]
    commit: int
    delivered_commit: int
    offsets: Sequence[int]
    now_ms: int
    latest_ms: int
    due_ms: int
    outbox_size: int
    reached_ms: int = -1
    progress_ms: Mapping[str, int] = MappingProxyType({})
    is_waiting: bool = False
    is_held: bool = False
    is_paused: bool = False


class CatchUpTracker:
    """Finds the last moment, `caught_up_s`, for which one task has sent the results of all that its topics had then.

    Under load, a task never reaches the end of its topics. So the tracker notes where they end at one moment, and waits
    until the task has processed these records, and delivered their results:

        10:00  its topics end at 70    10:01  it has processed 75, in commit 8    10:02  commit 8 is delivered
    """

    def __init__(self) -> None:
        self.caught_up_s = -math.inf
        self._target_set_s = -math.inf
        self._target_ends: Sequence[float] = ()
        self._target_commit: int | None = 0  # the commit that has reached `_target_ends`; None if none has yet
        self._commit = -1
        self._stuck_since_s: float | None = None  # since when it is the slowest one, and has made no commit
        self._last_slowest_s = -math.inf

    def observe(
        self, now_s: float, offsets: Sequence[float], ends: Sequence[float], commit: int, delivered: float
    ) -> None:
        """Take in the state of the task at `now_s`, and move `caught_up_s` if it has reached the last target.

        The target is where its topics ended at an earlier call. It is reached when the commit that has processed these
        records is delivered. Then `ends` become the next target.

        offsets     how far it has processed each topic
        ends        where these topics end
        commit      the number of its last commit
        delivered   the last commit whose outputs are delivered; infinite if all are
        """
        if self._commit != commit:  # offsets and times can stay for many commits, as while many windows close
            self._commit = commit
            self._stuck_since_s = None
        if self._target_commit is None and _has_reached(offsets, self._target_ends):
            self._target_commit = commit
        if self._target_commit is not None and self._target_commit <= delivered:
            self.caught_up_s = self._target_set_s
            self._target_set_s = now_s
            self._target_ends = ends
            self._target_commit = commit if _has_reached(offsets, ends) else None
            if self._target_commit is not None and self._target_commit <= delivered:
                # The task has reached the new target already, too.
                self.caught_up_s = now_s

    def is_stuck(self, now_s: float) -> bool:
        """Return whether the task has made no commit for `STUCK_S` since this was first called. True only once.

        Call it while the task is the slowest one. After a gap between the calls, the time begins again: the task had
        nothing to do meanwhile, or none waited for it.
        """
        if self._stuck_since_s is None or now_s - self._last_slowest_s > WAIT_GAP_S:
            self._stuck_since_s = now_s
        self._last_slowest_s = now_s
        if now_s - self._stuck_since_s < STUCK_S:
            return False
        self._stuck_since_s = math.inf  # not stuck again until `observe` sees progress
        return True


Trackers = defaultdict[tuple[str, int], CatchUpTracker]
"""By internal topic, and the partition of the task that sends to it."""


class Survey:
    """The state of some subtopologies at one moment, and what follows from it for the readers of their topics.

    deadlines   by internal topic
    snapshots   those of all tasks of each subtopology, by partition. They were read after `began_s`
    ends        where each (topic, partition) of these subtopologies ends. They were read after all snapshots. So a task
                that has reached them has nothing that was written before any of the times in the snapshots
    """

    def __init__(
        self,
        timing: Timing,
        deadlines: Mapping[str, Deadlines],
        snapshots: Mapping[Subtopology, Sequence[TaskSnapshot]],
        ends: Mapping[tuple[str, int], int],
        trackers: Trackers,
        began_s: float,
    ) -> None:
        self.snapshots = snapshots
        self.ends = ends
        self.began_s = began_s
        self.progress_by_topic: dict[str, SenderProgress] = {}
        self._timing = timing
        self._deadlines = deadlines
        self._trackers = trackers

    def compute_progress(self, topic: str) -> SenderProgress:
        """Return how far the tasks are that send to an internal topic. The first call also updates their trackers."""
        if topic in self.progress_by_topic:
            return self.progress_by_topic[topic]
        self.progress_by_topic[topic] = SenderProgress()  # in a circle of topics, each one is looked at once
        sender = self._timing.sender_by_topic[topic]
        earlier = [self.compute_progress(source.topic) for source in sender.sources if source.internal]
        awaited = [self.compute_progress(source.topic) for source in sender.sources if source.is_awaited]
        observed_s = min([self.began_s, *(progress.caught_up_s for progress in earlier)])
        are_upstream_done = not any(progress.behind for progress in earlier)
        will_get_records = any(progress.behind for progress in awaited)
        held_upstream = self.compute_held(sender)
        timed_topics = [source.topic for source in sender.sources if source.is_awaited and source.reference is None]
        fastest_ms = max((self.compute_progress(timed_topic).fastest_ms for timed_topic in timed_topics), default=-1)
        upstream_ms = min(fastest_ms, held_upstream.time_ms)
        overdue_ms = self._compute_overdue_ms(sender, topic)
        result = SenderProgress(is_held=any(progress.is_held for progress in earlier))
        for partition, snapshot in enumerate(self.snapshots[sender]):
            sent_ms = snapshot.sent_ms[topic]
            now_ms = snapshot.now_ms
            result.sent_ms.append(sent_ms)
            keeps_order = topic in snapshot.delayed and self._timing.is_ordered_topic(topic)
            if now_ms < snapshot.reached_ms:
                result.waiting.add(partition)
                # Its records need not wait with it, unless they must stay in order with the results that it holds.
                if not keeps_order:
                    now_ms = snapshot.reached_ms
                    sent_ms = max(sent_ms, snapshot.progress_ms[topic])
            # A sender that gets no records learns the time of others a bit later. If it has results that are due by
            # that time, it still has work. So its time and its next due time are two more positions, with a target or
            # -1.
            due_ms = self._get_due_ms(snapshot, topic)
            has_due_work = now_ms < snapshot.due_ms <= upstream_ms
            has_due_work |= keeps_order and now_ms < snapshot.delayed[topic].due_ms <= upstream_ms
            must_follow = due_ms <= overdue_ms and self.is_at_end(sender, partition)
            reached = [*snapshot.offsets, now_ms, due_ms]
            targets: list[float] = [*self._list_ends(sender, partition)]
            targets.append(upstream_ms if has_due_work else -1)
            targets.append(overdue_ms + 1 if must_follow else -1)
            if snapshot.outbox_size or will_get_records or not _has_reached(reached, targets):
                result.working[partition] = sent_ms
            if partition in result.working or not are_upstream_done:
                result.behind[partition] = sent_ms
            result.fastest_ms = max(result.fastest_ms, sent_ms)
            result.causes |= snapshot.causes
            result.is_held |= snapshot.is_held or snapshot.is_paused
            tracker = self._trackers[topic, partition]
            delivered = snapshot.delivered_commit if snapshot.outbox_size else math.inf
            tracker.observe(observed_s, reached, targets, snapshot.commit, delivered)
            result.caught_up_s = min(result.caught_up_s, tracker.caught_up_s)
        result.delay_ms = self._compute_input_delay_ms(sender) + self._compute_own_delay_ms(sender, topic)
        result.held = self._find_first_held(sender, topic, held_upstream)
        self.progress_by_topic[topic] = result
        return result

    def compute_held(self, reader: Subtopology) -> Held:
        """Return the first result that is held back for the tasks of a subtopology, by their own stream time."""
        all_held = []
        for source in reader.sources:
            if source.is_awaited:
                held = self.compute_progress(source.topic).held
                if not self._deadlines[source.topic].leaders:
                    held = Held(earliest_ms=held.earliest_ms)
                all_held.append(held._replace(time_ms=held.time_ms + get_allowed_delay_ms(source)))
        return Held.find_first(all_held)

    def compute_follow_ms(self, sender: Subtopology, partition: int) -> int:
        """Return the stream time to which a task must go although it gets no records; -1 if it need not move.

        That is as far as the results need that have reached their deadline, among those that the task holds now.
        """
        if sender not in self.snapshots or not self._timing.get_peers(sender) or not self.is_at_end(sender, partition):
            return -1
        snapshot = self.snapshots[sender][partition]
        follow_ms = -1
        for topic, (_, delay_ms) in snapshot.delayed.items():
            due_ms = self._get_due_ms(snapshot, topic)
            overdue_ms = self._compute_overdue_ms(sender, topic)
            if due_ms > overdue_ms:
                continue
            # Timers have no delay, and nothing says when the last one is due.
            last_due_ms = max(int(due_ms), snapshot.now_ms + delay_ms) if delay_ms else overdue_ms
            follow_ms = max(follow_ms, min(overdue_ms, last_due_ms))
        return follow_ms

    def describe_shared_time(self, sender: Subtopology) -> str:
        """Return what has moved the time that the tasks of a subtopology follow. Empty if that is unknown."""
        causes: dict[int, str] = {}
        for peer in self._timing.get_peers(sender):
            for snapshot in self.snapshots[peer]:
                causes |= snapshot.causes
        return causes[max(causes)] if causes else ""

    def _compute_overdue_ms(self, sender: Subtopology, topic: str) -> int:
        """Return the stream time up to which the results for a topic must be sent now; -1 if none must."""
        first_due_ms = min(self._get_due_ms(snapshot, topic) for snapshot in self.snapshots[sender])
        if first_due_ms == math.inf:
            return -1
        delay_ms = self._compute_own_delay_ms(sender, topic)
        deadlines = self._deadlines[topic]
        reader_ms = self._compute_shared_ms(sender, topic) - delay_ms
        return deadlines.find_latest_overdue_ms(int(first_due_ms) - delay_ms, reader_ms) + delay_ms

    def _compute_shared_ms(self, sender: Subtopology, topic: str) -> int:
        """Return the largest time of the tasks that the delayed results for a topic meet; -1 if there are none.

        It is reduced by the delay of the sender's own inputs, so that records that are still to come there are in time.
        """
        latest_ms = -1
        for leader in self._deadlines[topic].leaders & self._timing.get_peers(sender):
            if leader.has_only_rows:  # its time need not be on the clock of the events
                continue
            for snapshot in self.snapshots[leader]:
                latest_ms = max(latest_ms, snapshot.latest_ms)
        return max(-1, latest_ms - self._compute_input_delay_ms(sender))

    def _find_first_held(self, sender: Subtopology, topic: str, held_upstream: Held) -> Held:
        """Return the first result for a topic that the tasks of `sender` hold back, or that they have yet to get."""
        if not self._timing.is_timed_topic(topic):
            return Held()
        delay_ms = self._compute_own_delay_ms(sender, topic)
        input_delay_ms = self._compute_input_delay_ms(sender)
        all_held = [
            Held(held_upstream.time_ms - delay_ms, held_upstream.release_ms, held_upstream.earliest_ms - delay_ms)
        ]
        passes_on_delayed = self._timing.has_delayed_input(sender)
        for partition, snapshot in enumerate(self.snapshots[sender]):
            is_passing_on = passes_on_delayed and (snapshot.outbox_size or not self.is_at_end(sender, partition))
            if is_passing_on or (snapshot.outbox_size and topic in snapshot.delayed):
                # A result that this task or an earlier one has released is still on its way.
                all_held.append(Held(time_ms=snapshot.sent_ms[topic], earliest_ms=snapshot.sent_ms[topic]))
            due_ms = self._get_due_ms(snapshot, topic)
            if due_ms < math.inf:
                earliest_ms = int(due_ms) - delay_ms
                if due_ms > snapshot.now_ms:  # the delay is that of the longest window, and months differ
                    earliest_ms = max(earliest_ms, snapshot.sent_ms[topic])
                deadline_ms = self._deadlines[topic].compute_ms(earliest_ms)
                release_ms = deadline_ms + delay_ms + input_delay_ms
                all_held.append(Held(max(earliest_ms, deadline_ms - 1), release_ms, earliest_ms))
        return Held.find_first(all_held)

    def _get_due_ms(self, snapshot: TaskSnapshot, topic: str) -> float:
        """Return when a task sends its next delayed result to a topic; infinite if no reader needs to wait for one."""
        has_peers = bool(self._timing.get_peers(self._timing.sender_by_topic[topic]))
        if has_peers and topic in snapshot.delayed and self._timing.is_timed_topic(topic):
            return snapshot.delayed[topic].due_ms
        return math.inf

    def _compute_own_delay_ms(self, sender: Subtopology, topic: str) -> int:
        """Return how far the records of a subtopology for a topic can be behind the stream time of its tasks."""
        snapshots = [snapshot for snapshot in self.snapshots[sender] if topic in snapshot.delayed]
        return max((snapshot.delayed[topic].delay_ms for snapshot in snapshots), default=0)

    def _compute_input_delay_ms(self, sender: Subtopology) -> int:
        """Return how far the stream time of a subtopology must stay behind the times in the application's topics."""
        delay_ms = 0
        for source in sender.sources:
            if source.is_awaited:
                delay_ms = max(delay_ms, self.compute_progress(source.topic).delay_ms - get_allowed_delay_ms(source))
        return delay_ms

    def _list_ends(self, subtopology: Subtopology, partition: int) -> list[int]:
        return [self.ends[source.topic, partition] for source in subtopology.sources]

    def is_at_end(self, subtopology: Subtopology, partition: int) -> bool:
        """Return whether a task has processed all records of its topics."""
        offsets = self.snapshots[subtopology][partition].offsets
        return _has_reached(offsets, self._list_ends(subtopology, partition))


def get_allowed_delay_ms(source: Source) -> int:
    """Return how far the operators behind an internal topic stay behind the stream time of their task."""
    return 0 if source.node.delay is None else source.node.delay.max_ms


def _has_reached(positions: Sequence[float], targets: Sequence[float]) -> bool:
    """Return whether each position is at or beyond the target with the same index."""
    return all(map(ge, positions, targets))
