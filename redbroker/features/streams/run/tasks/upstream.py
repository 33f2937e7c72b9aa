"""Reads how far other tasks are, and sets how far the tasks of this process can go (`state/stream_time.py`).

All tasks store their offsets and stream time in Redis, so any process can read them there. `senders.py` has the rules.

In a replay, the tasks also wait for each other before they send: otherwise the fast ones would fill the internal topics
with records that cannot be processed yet.
"""

import asyncio
import logging
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import TYPE_CHECKING

from redbroker.features.streams.plan.deadlines import find_deadlines, find_overtakable
from redbroker.features.streams.plan.timing import Timing
from redbroker.features.streams.run.tasks.inputs import LIVE_MS
from redbroker.features.streams.run.tasks.log_ends import get_topic, load_end_offsets
from redbroker.features.streams.run.tasks.passed_senders import PassedSenders
from redbroker.features.streams.run.tasks.row_limits import RowLimits
from redbroker.features.streams.run.tasks.senders import (
    STUCK_S,
    CatchUpTracker,
    DelayedResults,
    SenderProgress,
    Survey,
    TaskSnapshot,
    Trackers,
)
from redbroker.features.streams.state.stored_waits import WAIT_FIELD
from redbroker.features.streams.state.stream_time import Limit, Passed, StreamTime, read_cause
from redbroker.features.streams.storage.keys import TaskKeys
from redbroker.features.streams.storage.stored_task import STANDSTILL_FIELDS, is_marked

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.features.streams.plan.nodes import Subtopology
    from redbroker.features.streams.plan.waits import Waits
    from redbroker.features.streams.run.tasks.task import Task


log = logging.getLogger(__name__)


class Upstream:
    """Follows how far the tasks are that send to internal topics, so that the readers of these do not pass them.

    overtakable   the operations that can get held results out of order
    """

    def __init__(
        self,
        engine: Engine,
        application_id: str,
        subtopologies: Sequence[Subtopology],
        clock: Callable[[], int],
        *,
        strict_order: bool = False,
        waits: Mapping[Subtopology, Waits] = MappingProxyType({}),
    ) -> None:
        self._waits = waits
        self._engine = engine
        self._application_id = application_id
        self._clock = clock
        self._timing = Timing(subtopologies)
        self._deadlines = find_deadlines(self._timing, strict_order=strict_order)
        self.overtakable = find_overtakable(self._timing)
        self._awaited_topics: set[str] = set()  # internal topics whose readers wait for the slowest sender
        for subtopology in subtopologies:
            self._awaited_topics |= {source.topic for source in subtopology.sources if source.is_awaited}
        self._refresh_lock = asyncio.Lock()
        self._trackers: Trackers = defaultdict(CatchUpTracker)

    @property
    def task_count(self) -> int:
        """How many tasks upstream are being followed."""
        return len({(self._timing.sender_by_topic[topic], partition) for topic, partition in self._trackers})

    async def refresh(self, tasks: Sequence[Task]) -> None:
        """Update the limits of some tasks, and wake those that can go on now.

        A task that has sent much to internal topics learns how far the slowest other sender is. One that reads internal
        topics gets a limit for its stream time. One that holds results back learns the shared time.
        """
        async with self._refresh_lock:
            # The times of the records are noted first: what is read after that covers all that was written before them.
            latest_ms_by_task = {}
            for task in tasks:
                if (task.awaited_topics or task.holds_results) and not task.time.has_pending_limit:
                    latest_ms_by_task[task] = _get_latest_ms(task)
            rows_by_task = {task: RowLimits(task) for task in latest_ms_by_task}
            passed_by_task = {task: PassedSenders(task, self._timing, self._waits) for task in latest_ms_by_task}
            tasks_far_ahead = [task for task in tasks if task.ahead.is_large]
            began_ms = self._clock()
            survey = await self._load_survey(list(latest_ms_by_task), tasks_far_ahead)
            for task in tasks_far_ahead:
                self._update_ahead(task, survey)
            for task, latest_ms in latest_ms_by_task.items():
                passed = passed_by_task[task].observe(survey)
                if self._update_limit(task, latest_ms, rows_by_task[task], passed, survey, began_ms):
                    task.wake()
            self._warn_of_stuck_tasks(survey)

    def _update_ahead(self, task: Task, survey: Survey) -> None:
        """Stop counting those records that a task has sent to internal topics which their readers can process now."""
        ahead = task.ahead
        connected = self._timing.find_connected(task.subtopology)
        ahead.awaits_held_task = any(snapshot.is_held for part in connected for snapshot in survey.snapshots[part])
        if ahead.awaits_held_task:  # whatever the other senders do, its records may pile up in front of a reader
            return
        senders = [survey.compute_progress(topic) for topic in self._awaited_topics & ahead.topics]
        times_ms = [sender.get_slowest_other_ms(task.partition) for sender in senders]
        if task.wait.sends_waiting_records:
            times_ms.append(task.wait.usable_ms)
        ahead.release_until(min(times_ms, default=math.inf))

    def _update_limit(
        self, task: Task, latest_ms: int, rows: RowLimits, passed: Passed, survey: Survey, began_ms: int
    ) -> bool:
        """Give a task the limit that follows from a survey. Return whether this changes how far it can go.

        `latest_ms` is the latest time that the task knew when the survey began, at the time `began_ms` of the clock.
        """
        all_senders = {topic: survey.compute_progress(topic) for topic in task.awaited_topics}
        senders = [sender for topic, sender in all_senders.items() if topic not in rows.topics]
        _update_causes(task.time, senders)
        fastest_ms = max((sender.fastest_ms for sender in senders), default=-1)
        slowest_ms = min((sender.get_slowest_ms() for sender in senders), default=math.inf)
        slowest_ms = rows.hold_events(all_senders, slowest_ms, known_ms=max(latest_ms, fastest_ms))
        caught_up_s = min((sender.caught_up_s for sender in all_senders.values()), default=math.inf)
        task.has_held_sender = any(sender.is_held for sender in all_senders.values())
        are_senders_live = survey.began_s - caught_up_s <= 2 * LIVE_MS / 1000 and not task.has_held_sender
        task.inputs.live_until_ms = began_ms + 2 * LIVE_MS if are_senders_live else -1
        # The checkpoint is an earlier moment, and the latest time of the records that the task had then. Once all
        # senders have caught up to that moment, these records stop waiting, and a new checkpoint is set.
        checkpoint_s, checkpoint_record_ms = task.inputs.checkpoint
        if caught_up_s >= checkpoint_s:
            slowest_ms = max(slowest_ms, checkpoint_record_ms + 1)
            task.inputs.checkpoint = (survey.began_s, latest_ms)
        follow_ms = survey.compute_follow_ms(task.subtopology, task.partition)
        if follow_ms > fastest_ms:
            fastest_ms = follow_ms
            task.time.causes[follow_ms] = survey.describe_shared_time(task.subtopology)
        ends = {}
        for source in task.subtopology.sources:
            end = survey.ends[source.topic, task.partition]
            if source.is_awaited:
                ends[source.topic] = end
            elif source.depends_on_time:
                task.inputs.known_ends[source.topic] = end
        held = survey.compute_held(task.subtopology)
        row_limits = rows.compute(all_senders, survey.began_s)
        if task.time.set_limit(Limit(slowest_ms, fastest_ms, ends, latest_ms, held, row_limits, passed)):
            return True
        # If a fetch finds that a topic is at its end, no record wakes the task.
        time = task.time
        reachable_ms = time.compute_reachable_ms(task.inputs.next_ms)
        return reachable_ms > time.reached_ms or time.cap_due_time(reachable_ms) > time.now_ms

    def _warn_of_stuck_tasks(self, survey: Survey) -> None:
        """Log the slowest sender of each topic, once, if it does not go on although nothing holds it back."""
        for topic, progress in survey.progress_by_topic.items():
            sender = self._timing.sender_by_topic[topic]
            earlier = [survey.progress_by_topic[source.topic] for source in sender.sources if source.internal]
            if not progress.behind or progress.is_held or any(upstream.behind for upstream in earlier):
                continue
            slowest_partition = min(progress.behind, key=progress.behind.__getitem__)
            if self._waits_for_partition(survey, sender, slowest_partition):
                continue
            if self._trackers[topic, slowest_partition].is_stuck(survey.began_s):
                log.warning(
                    "Task %s:%d has stored no progress for %.0f s, and others wait for it. One of its functions may"
                    " take so long, or its process may be overloaded. If its machine is gone, another process"
                    " continues when its session expires.",
                    sender.name,
                    slowest_partition,
                    STUCK_S,
                )

    def _waits_for_partition(self, survey: Survey, sender: Subtopology, partition: int) -> bool:
        """Return whether the wait for a partition explains why a task does not go on."""
        if not survey.snapshots[sender][partition].is_waiting:
            return False
        waits = self._waits[sender]
        holds_records = waits.feeds_order or waits.waiting_records != "none" or self._timing.has_delayed_input(sender)
        return holds_records or survey.is_at_end(sender, partition)

    # --- requests ------------------------------------------------------------------------------------------------

    async def _load_survey(self, limited_tasks: Sequence[Task], tasks_far_ahead: Sequence[Task]) -> Survey:
        """Read the last commits of all tasks on which these depend, and after that where all their topics end."""
        timing = self._timing
        senders: set[Subtopology] = set()
        for task in limited_tasks:
            senders.update(timing.sender_by_topic[topic] for topic in task.awaited_topics)
            if task.holds_results:
                senders.update(timing.get_peers(task.subtopology))
        for task in tasks_far_ahead:
            senders.update(timing.find_connected(task.subtopology))
        subtopologies = list(timing.find_needed(senders))
        began_s = asyncio.get_running_loop().time()
        all_snapshots = await asyncio.gather(*map(self._load_snapshots, subtopologies))
        snapshots = dict(zip(subtopologies, all_snapshots, strict=True))
        logs = {(source.topic, task.partition) for task in limited_tasks for source in task.subtopology.sources}
        for subtopology, task_snapshots in snapshots.items():
            for source in subtopology.sources:
                logs.update((source.topic, partition) for partition in range(len(task_snapshots)))
        ends = await load_end_offsets(self._engine, logs)
        return Survey(timing, self._deadlines, snapshots, ends, self._trackers, began_s)

    async def _load_snapshots(self, subtopology: Subtopology) -> list[TaskSnapshot]:
        """Read the last commit of each task of a subtopology.

        The length of each outbox is read after the task's offsets. Results are in the outbox from the commit of their
        records until they are delivered. So an empty outbox proves that all results up to these offsets are delivered.
        """
        storage = self._engine.storage
        input_topics = [source.topic for source in subtopology.sources]
        output_topics = self._timing.list_internal_outputs(subtopology)
        fields = ["cause", "delivered", "time", "seen", "wanted", "due", "reached", WAIT_FIELD, *STANDSTILL_FIELDS]
        fields += (f"in {topic}" for topic in input_topics)
        for topic in output_topics:
            fields += f"sent {topic}", f"held {topic}", f"reached {topic}"
        requests = []
        for partition in range(max(get_topic(self._engine, name).partitions for name in input_topics)):
            keys = TaskKeys(self._engine.settings.key_prefix, self._application_id, subtopology.name, partition)
            requests.append(storage.call(keys.task, "HMGET", keys.task, *fields))
            requests.append(storage.call(keys.outbox, "LLEN", keys.outbox))
        replies = await asyncio.gather(*requests)
        snapshots = []
        for values, outbox_size in zip(replies[::2], replies[1::2], strict=True):
            stored = dict(zip(fields, values, strict=True))
            snapshots.append(_decode_snapshot(stored, outbox_size, input_topics, output_topics))
        return snapshots


def _get_latest_ms(task: Task) -> int:
    """Return the latest time to which a task wants to go: for its records, or because its partition is quiet."""
    latest_ms = max(task.inputs.latest_ms, task.time.seen_ms)
    follow_ms = task.time.follow_ms
    if follow_ms > latest_ms and task.next_result_ms <= follow_ms:
        return follow_ms
    return latest_ms


def _decode_snapshot(
    stored: dict[str, bytes | None], outbox_size: int, input_topics: Sequence[str], output_topics: Sequence[str]
) -> TaskSnapshot:
    """Make a snapshot of the fields of a task's hash (see storage/keys.py)."""
    commit = int(stored["commit"] or 0)
    delayed = {}
    for topic in output_topics:
        if held := stored[f"held {topic}"]:
            held_commit, due_ms, delay_ms = map(int, held.split())
            if held_commit == commit:  # otherwise the field is left over from an earlier commit
                delayed[topic] = DelayedResults(math.inf if due_ms < 0 else due_ms, delay_ms)
    return TaskSnapshot(
        sent_ms={topic: int(stored[f"sent {topic}"] or -1) for topic in output_topics},
        delayed=delayed,
        causes=read_cause(stored["cause"]),
        commit=commit,
        delivered_commit=int(stored["delivered"] or 0),
        offsets=[int(stored[f"in {topic}"] or 0) for topic in input_topics],
        now_ms=int(stored["time"] or -1),
        latest_ms=max(int(stored["seen"] or -1), int(stored["wanted"] or -1)),
        due_ms=int(stored["due"] or -1),
        outbox_size=outbox_size,
        reached_ms=int(stored["reached"] or -1),
        progress_ms={topic: int(stored[f"reached {topic}"] or -1) for topic in output_topics},
        is_waiting=bool(stored[WAIT_FIELD]),
        is_held=is_marked(stored, "failed"),
        is_paused=is_marked(stored, "paused"),
    )


def _update_causes(time: StreamTime, senders: Iterable[SenderProgress]) -> None:
    """Replace `time.causes`, which says for warnings what has moved the stream time to certain values.

    It keeps the cause of the task's own latest time, and gets the causes that its senders have stored.
    """
    own_cause = time.describe_cause(time.seen_ms)
    causes = {time.seen_ms: own_cause} if own_cause else {}
    for sender in senders:
        causes |= sender.causes
    time.causes = causes
