"""How far the tasks are that send to an internal topic. Tasks that read it do not pass them (`stream_time.py`).

All tasks store their offsets and stream time in Redis, so any process can read them there. A task that has processed
all its records limits nothing, whatever its time is.

In a replay, the tasks also wait for each other before they send: otherwise the fast ones would fill the internal topics
with records that cannot be processed yet.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from operator import ge
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.earlier_names import get_earlier_logger_name
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.keys import TaskKeys
from redbroker.streams.stream_time import Limit, StreamTime, read_cause
from redbroker.streams.tasks.inputs import LIVE_MS

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic
    from redbroker.streams.tasks.task import Task
    from redbroker.streams.topology import Subtopology


log = logging.getLogger(get_earlier_logger_name(__name__))

STUCK_S = 15.0
"""After so long, the log names a task for which others wait."""


@dataclass
class SenderProgress:
    """How far the tasks are that send to a topic.

    behind        the stream time of those that have more to process, by partition
    working       like `behind`, without those that can only get more through a circle of topics, as in a foreign-key
                  join
    fastest_ms    the largest stream time of all
    caught_up_s   all of them have sent the results of what their topics had at this time
    causes        for messages: by time, what has moved the stream time of a sender there
    """

    behind: dict[int, int] = field(default_factory=dict)
    working: dict[int, int] = field(default_factory=dict)
    fastest_ms: int = -1
    caught_up_s: float = math.inf
    causes: dict[int, str] = field(default_factory=dict)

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


class SenderSnapshot(NamedTuple):
    """What Redis has of one task that sends to an internal topic. Times are -1 if they are not stored.

    sent_ms       the stream time up to which its records are in that topic
    offsets       how far it has processed each of its own topics, which end at `end_offsets`
    due_ms        the stream time at which it has delayed results
    outbox_size   how many batches of outputs may not be delivered yet
    """

    task_key: bytes
    sent_ms: int
    causes: dict[int, str]
    commit: int
    delivered_commit: int
    offsets: list[int]
    end_offsets: list[int]
    now_ms: int
    due_ms: int
    outbox_size: int


class CatchUpTracker:
    """Finds the last moment, `caught_up_s`, for which one task has sent the results of all that its topics had then.

    Under load, a task never reaches the end of its topics. So the tracker notes where they end at one moment, and waits
    until the task has processed these records, and delivered their results:

        10:00  its topics end at 70    10:01  it has processed 75, in commit 8    10:02  commit 8 is delivered
    """

    def __init__(self) -> None:
        self.caught_up_s = -math.inf
        self._target_set_s = -math.inf
        self._target_ends: Sequence[int] = ()
        self._target_commit: int | None = 0  # the commit that has reached `_target_ends`; None if none has yet
        self._offsets: Sequence[int] = ()
        self._stuck_since_s: float | None = None  # since when it is the slowest one, and has processed nothing

    def observe(self, now_s: float, offsets: Sequence[int], ends: Sequence[int], commit: int, delivered: float) -> None:
        """Take in the state of the task at `now_s`, and move `caught_up_s` if it has reached the last target.

        The target is where its topics ended at an earlier call. It is reached when the commit that has processed these
        records is delivered. Then `ends` become the next target.

        offsets     how far it has processed each topic
        ends        where these topics end
        commit      the number of its last commit
        delivered   the last commit whose outputs are delivered; infinite if all are
        """
        if self._offsets != offsets:
            self._offsets = offsets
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
        """Return whether the task has processed nothing for `STUCK_S` since this was first called. True only once.

        Call it while the task is the slowest one.
        """
        if self._stuck_since_s is None:
            self._stuck_since_s = now_s
        if now_s - self._stuck_since_s < STUCK_S:
            return False
        self._stuck_since_s = math.inf  # not stuck again until `observe` sees progress
        return True


class Upstream:
    """Follows how far the tasks are that send to internal topics, so that the readers of these do not pass them."""

    def __init__(
        self, engine: Engine, application_id: str, subtopologies: Iterable[Subtopology], clock: Callable[[], int]
    ) -> None:
        self._engine = engine
        self._application_id = application_id
        self._clock = clock
        self._senders: dict[str, Subtopology] = {}  # by internal topic
        self._awaited_topics: set[str] = set()  # internal topics whose readers wait for the slowest sender
        for subtopology in subtopologies:
            self._awaited_topics |= {source.topic for source in subtopology.sources if source.is_awaited}
            self._senders |= {
                node.topic: subtopology for node in subtopology.nodes if node.topic and node.operation == "sink"
            }
        self._refresh_lock = asyncio.Lock()
        self._trackers: defaultdict[bytes, CatchUpTracker] = defaultdict(CatchUpTracker)  # by task

    @property
    def task_count(self) -> int:
        """How many tasks upstream are being followed."""
        return len(self._trackers)

    async def refresh(self, tasks: Sequence[Task]) -> bool:
        """Update the limits of some tasks, and wake those that can go on now. Return whether there is one.

        It reads how far the tasks upstream are, and then where the records end that they had sent until then.
        """
        async with self._refresh_lock:
            return await self._refresh(tasks)

    async def _refresh(self, tasks: Sequence[Task]) -> bool:
        """Update the limits of some tasks, wake those that can go on, and return whether there is one.

        The caller holds the lock. First, each task that has sent much to internal topics learns how far the slowest
        other sender is. Then each task that reads internal topics gets a limit for its stream time: that of its slowest
        sender.
        """
        readers = [
            (task, task.inputs.latest_ms) for task in tasks if task.awaited_topics and not task.time.has_pending_limit
        ]
        live_until_ms = self._clock() + 2 * LIVE_MS
        began_s = self._get_loop_time()
        progress_by_topic: dict[str, SenderProgress] = {}
        tasks_far_ahead = [task for task in tasks if task.ahead.is_large]
        for task in tasks_far_ahead:
            slowest_ms = math.inf
            for topic in self._awaited_topics & task.ahead.topics:
                progress = await self._load_progress(topic, progress_by_topic)
                slowest_ms = min(slowest_ms, progress.get_slowest_other_ms(task.partition))
            task.ahead.release_until(slowest_ms)
        logs = []
        for task, _ in readers:
            for topic in task.awaited_topics:
                await self._load_progress(topic, progress_by_topic)
                logs.append((topic, task.partition))
        end_by_log = dict(zip(logs, await self._load_end_offsets(logs), strict=True))
        has_woken = False
        for task, latest_ms in readers:
            senders = [progress_by_topic[topic] for topic in task.awaited_topics]
            _update_causes(task.time, senders)
            slowest_ms = min(sender.get_slowest_ms() for sender in senders)
            caught_up_s = min(sender.caught_up_s for sender in senders)
            are_senders_live = began_s - caught_up_s <= 2 * LIVE_MS / 1000
            task.inputs.live_until_ms = live_until_ms if are_senders_live else -1
            # The checkpoint is an earlier moment, and the latest time of the records that the task had then. Once all
            # senders have caught up to that moment, these records stop waiting, and a new checkpoint is set.
            checkpoint_s, checkpoint_record_ms = task.inputs.checkpoint
            if caught_up_s >= checkpoint_s:
                slowest_ms = max(slowest_ms, checkpoint_record_ms + 1)
                task.inputs.checkpoint = (began_s, latest_ms)
            fastest_ms = max(sender.fastest_ms for sender in senders)
            ends = {topic: end_by_log[topic, task.partition] for topic in task.awaited_topics}
            if task.time.set_limit(Limit(slowest_ms, fastest_ms, ends, latest_ms)):
                task.wake()
                has_woken = True
        return has_woken

    async def _load_progress(self, topic: str, progress_by_topic: dict[str, SenderProgress]) -> SenderProgress:
        """Read how far the tasks are that send to an internal topic, and those that send to them.

        `progress_by_topic` is a cache for one refresh, to which the results are added. Logs a warning if the slowest
        task seems stuck.
        """
        if topic in progress_by_topic:
            return progress_by_topic[topic]
        progress_by_topic[topic] = SenderProgress()  # in a circle of topics, each one is looked at once
        sender = self._senders[topic]
        earlier = []  # the progress of the tasks that send to these senders
        for source in sender.sources:
            if source.internal:
                source_progress = await self._load_progress(source.topic, progress_by_topic)
                earlier.append(source_progress)
        observed_s = min([self._get_loop_time(), *(progress.caught_up_s for progress in earlier)])
        snapshots = await self._load_snapshots(sender, topic)
        awaited = [progress_by_topic[source.topic] for source in sender.sources if source.is_awaited]
        are_upstream_done = not any(progress.behind for progress in earlier)
        will_get_records = any(progress.behind for progress in awaited)
        upstream_ms = max((progress.fastest_ms for progress in awaited), default=-1)
        result = SenderProgress()
        for partition, snapshot in enumerate(snapshots):
            result.causes |= snapshot.causes
            # A sender that gets no records learns the stream time of its own senders a bit later. If it has results
            # that are due by that time, it still has work. So its time is one more position, with a target or -1.
            has_due_results = snapshot.now_ms < snapshot.due_ms <= upstream_ms
            reached = [*snapshot.offsets, snapshot.now_ms]
            targets = [*snapshot.end_offsets, upstream_ms if has_due_results else -1]
            if snapshot.outbox_size or will_get_records or not _has_reached(reached, targets):
                result.working[partition] = snapshot.sent_ms
            if partition in result.working or not are_upstream_done:
                result.behind[partition] = snapshot.sent_ms
            result.fastest_ms = max(result.fastest_ms, snapshot.sent_ms)
            tracker = self._trackers[snapshot.task_key]
            delivered = snapshot.delivered_commit if snapshot.outbox_size else math.inf
            tracker.observe(observed_s, reached, targets, snapshot.commit, delivered)
            result.caught_up_s = min(result.caught_up_s, tracker.caught_up_s)
        if result.behind and are_upstream_done:
            slowest_partition = min(result.behind, key=result.behind.__getitem__)
            if self._trackers[snapshots[slowest_partition].task_key].is_stuck(self._get_loop_time()):
                log.warning(
                    "Task %s:%d has processed nothing for %.0f s, and others wait for it. Either one of its functions"
                    " takes so long, or its process was killed: then another one continues when its session expires.",
                    sender.name,
                    slowest_partition,
                    STUCK_S,
                )
        progress_by_topic[topic] = result
        return result

    async def _load_snapshots(self, sender: Subtopology, topic: str) -> list[SenderSnapshot]:
        """Read the last commit of each task of a subtopology that sends to `topic`, and where its own topics end.

        The length of each outbox is read after the task's offsets. Results are in the outbox from the commit of their
        records until they are delivered. So an empty outbox proves that all results up to these offsets are delivered.
        """
        storage = self._engine.storage
        input_topics = [source.topic for source in sender.sources]
        partitions = range(max(self._get_topic(name).partitions for name in input_topics))
        prefix = self._engine.settings.key_prefix
        tasks = [TaskKeys(prefix, self._application_id, sender.name, partition) for partition in partitions]
        offset_fields = [f"in {name}" for name in input_topics]
        fields = [f"sent {topic}", "cause", "commit", "delivered", *offset_fields, "time", "due"]
        requests = []
        for task in tasks:
            requests.append(storage.call(task.task, "HMGET", task.task, *fields))
            requests.append(storage.call(task.outbox, "LLEN", task.outbox))
        logs = [(name, partition) for partition in partitions for name in input_topics]
        end_offsets, *replies = await asyncio.gather(self._load_end_offsets(logs), *requests)
        snapshots = []
        for partition, task in enumerate(tasks):
            field_values, outbox_size = replies[2 * partition : 2 * partition + 2]  # of HMGET and LLEN
            sent, cause, commit, delivered, *offsets, now_ms, due_ms = field_values
            first_log = partition * len(input_topics)
            snapshot = SenderSnapshot(
                task_key=task.task,
                sent_ms=int(sent or -1),
                causes=read_cause(cause),
                commit=int(commit or 0),
                delivered_commit=int(delivered or 0),
                offsets=[int(offset or 0) for offset in offsets],
                end_offsets=end_offsets[first_log : first_log + len(input_topics)],
                now_ms=int(now_ms or -1),
                due_ms=int(due_ms or -1),
                outbox_size=outbox_size,
            )
            snapshots.append(snapshot)
        return snapshots

    async def _load_end_offsets(self, logs: Sequence[tuple[str, int]]) -> list[int]:
        """Return the last stable offset of each (topic, partition); 0 if the topic does not have this partition."""
        existing_logs = []
        for name, partition in logs:
            topic = self._get_topic(name)
            if partition < topic.partitions:
                existing_logs.append((topic, partition))
        all_bounds = iter(await self._engine.log.bounds(existing_logs))
        ends = []
        for name, partition in logs:
            bounds = next(all_bounds) if partition < self._get_topic(name).partitions else None
            if isinstance(bounds, KafkaError):
                raise bounds
            ends.append(0 if bounds is None else bounds.last_stable_offset)
        return ends

    def _get_loop_time(self) -> float:
        return asyncio.get_running_loop().time()

    def _get_topic(self, name: str) -> Topic:
        """Return a topic from the metadata in memory. Raises UNKNOWN_TOPIC_OR_PARTITION if it does not exist."""
        topic = self._engine.topics.get(name)
        if topic is None:
            raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"Topic {name} does not exist.")
        return topic


def _has_reached(positions: Sequence[int], targets: Sequence[int]) -> bool:
    """Return whether each position is at or beyond the target with the same index."""
    return all(map(ge, positions, targets))


def _update_causes(time: StreamTime, senders: Iterable[SenderProgress]) -> None:
    """Replace `time.causes`, which says for warnings what has moved the stream time to certain values.

    It keeps the cause of the task's own latest time, and gets the causes that its senders have stored.
    """
    own_cause = time.describe_cause(time.seen_ms)
    causes = {time.seen_ms: own_cause} if own_cause else {}
    for sender in senders:
        causes |= sender.causes
    time.causes = causes
