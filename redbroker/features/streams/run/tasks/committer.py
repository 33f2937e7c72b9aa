"""Collects what an open task has done for its next commit."""

from collections.abc import Mapping
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from redbroker.features.streams.run.outputs.ahead import SentAhead
    from redbroker.features.streams.run.tasks.commits import Commits
    from redbroker.features.streams.run.tasks.input_buffer import InputBuffer
    from redbroker.features.streams.run.tasks.operator_context import OperatorContext
    from redbroker.features.streams.run.tasks.pipeline import Pipeline


class Committer:
    """Passes the positions, stream time and outputs of a task to its `Commits`.

    ahead         how far these commits are ahead of the other tasks that send to the same internal topics
    has_changes   something was accepted, or an offset has moved, since the last commit
    """

    def __init__(
        self, commits: Commits, context: OperatorContext, pipeline: Pipeline, buffer: InputBuffer, ahead: SentAhead
    ) -> None:
        self.commits = commits
        self.ahead = ahead
        self.has_changes = False
        self.must_report_wait = False
        self.stored_wait_fields: Mapping[str, str] = {}
        self._reached_ms = -1  # of the newest commit
        self._context = context
        self._pipeline = pipeline
        self._buffer = buffer

    @property
    def must_report_time(self) -> bool:
        """Whether a time has moved since the last commit that tasks downstream wait for, or those upstream follow."""
        time = self._context.time
        if self.must_report_wait or time.wanted_ms > self.commits.wanted_ms:
            return True
        has_moved = time.now_ms > self.commits.time_ms or time.reached_ms > self._reached_ms
        return has_moved and bool(self.ahead.topics)

    async def begin_commit(self) -> None:
        """Begin a commit of everything that was accepted. It waits for the commit before, but not for this one."""
        context = self._context
        sink_delays = self._pipeline.sink_delays
        held_results = self._pipeline.held_results
        # Due work can take several commits. Until the last one, readers must not learn of a time beyond that work.
        before_due_ms = max(-1, self._pipeline.next_due_ms - 1)
        done_ms = int(min(context.time.now_ms, before_due_ms))
        sent_ms = {
            topic: held_results.compute_sent_ms(topic, done_ms, delay_ms) for topic, delay_ms in sink_delays.items()
        }
        self._reached_ms = context.time.reached_ms
        self.must_report_wait = False
        self.stored_wait_fields = context.wait.encode_fields()
        commit_bytes = await self.commits.store(
            positions=self._buffer.get_positions(),
            orders=self._buffer.encode_orders(),
            time=context.time,
            outputs=context.outputs,
            sink_delays=sink_delays,
            next_due_ms=self._pipeline.next_due_ms,
            result_due_ms=held_results.compute_due_ms(),
            sent_ms=sent_ms,
            wait_fields=self.stored_wait_fields,
        )
        # Count these outputs toward the limit on how far this task may run ahead of the other senders.
        longest_delay_ms = max(sink_delays.values(), default=0)
        all_sent_until_ms = context.time.reached_ms - longest_delay_ms
        self.ahead.add(all_sent_until_ms, context.outputs.record_count, context.outputs.value_bytes)
        context.batch.committed_bytes += commit_bytes
        self.has_changes = False

    async def commit_and_wait(self) -> None:
        """Commit everything that was accepted, and wait until Redis has it. Raises if another process owns the task."""
        await self.begin_commit()
        await self.commits.wait_until_stored()

    async def flush(self) -> None:
        """Store and deliver everything that was accepted, so that other tasks see exactly how far this one is."""
        await self.commits.finish()
        for task_input in self._context.inputs.by_topic.values():
            if task_input.make_offset_exact():
                self.has_changes = True
        if self.has_changes or self.commits.can_trim:
            await self.begin_commit()
            await self.commits.finish()
