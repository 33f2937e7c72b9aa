"""The calls of `RedisStore` for job sets. `Calls` describes them in full."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from redbroker.engine.log.dead_letter_states import has_open_letters
from redbroker.engine.shares.delayed import RecordLocation
from redbroker.features.jobs.rules.set_ids import FINAL
from redbroker.features.jobs.storage.changes import QueueChanges, replace_timestamp
from redbroker.features.jobs.storage.job_sets import SETS_PARTITION
from redbroker.features.jobs.storage.origin import Origin
from redbroker.features.jobs.storage.parts import JobParts
from redbroker.features.jobs.storage.store import JOBS_PER_CALL_MAX, split_members

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic
    from redbroker.features.jobs.storage.job_sets import MemberOutcome, MemberStatus, Selection, SetMember, StoredSet
    from redbroker.features.jobs.storage.store import NewMember


class RedisSets:
    """The part of `RedisStore` for the job sets whose final jobs are in its queue."""

    _engine: Engine
    _parts: JobParts
    _queue: str
    _changes: QueueChanges

    async def open_set(
        self,
        topic: Topic,
        id: str,
        data: bytes,
        *,
        final: str,
        creator: str,
        unique: str,
        keep_ms: int,
        follows: str | None = None,
    ) -> str:
        return await self._parts.job_sets.open(
            topic,
            id,
            data,
            final=final,
            creator=creator,
            unique=unique,
            keep_ms=keep_ms,
            follows=follows,
        )

    async def add_members(self, topic: Topic, id: str, members: Sequence[NewMember], data: bytes) -> list[int]:
        return await self._parts.job_sets.add(topic, id, split_members(members, data))

    async def close_set(self, topic: Topic, id: str, total: int) -> str:
        stored_id = await self._parts.job_sets.close(topic, id, total)
        if total == 0:
            await self.send_final_job(topic, id)
        return stored_id

    async def read_unsent(self, topic: Topic, id: str) -> list[SetMember]:
        members = await self._parts.job_sets.read_members(topic, id, "unsent", after=0, count=JOBS_PER_CALL_MAX)
        return [] if members and await self.is_set_held(topic, id) else members

    async def mark_sent(self, topic: Topic, id: str, numbers: Sequence[int]) -> None:
        await self._parts.job_sets.mark_sent(topic, id, numbers)

    async def read_set(self, topic: Topic, id: str) -> StoredSet | None:
        return await self._parts.job_sets.read(topic, id)

    async def read_members(
        self, topic: Topic, id: str, selection: Selection, after: int, count: int
    ) -> list[SetMember]:
        return await self._parts.job_sets.read_members(topic, id, selection, after, count)

    async def cancel_set(self, topic: Topic, id: str) -> bool:
        return await self._parts.job_sets.cancel(topic, id)

    async def find_member(self, topic: Topic, id: str, token: str) -> MemberStatus:
        return await self._parts.job_sets.find_member(topic, id, token)

    async def take_final_turn(self, topic: Topic, id: str) -> bool:
        holder_id = await self._parts.job_sets.take_final_turn(topic, id)
        if holder_id != id and await self._has_final_ended(topic, holder_id):
            holder_id = await self._parts.job_sets.take_final_turn(topic, id, ended_id=holder_id)
        return holder_id == id

    async def end_member(self, topic: Topic, id: str, token: str, outcome: MemberOutcome, data: bytes) -> None:
        is_complete = await self._parts.job_sets.end_member(topic, id, token, outcome, data)
        if is_complete:
            await self.send_final_job(topic, id)

    async def take_due_sets(self, topic: Topic) -> tuple[list[StoredSet], int | None]:
        ids, wait_ms = await self._parts.job_sets.take_due(topic)
        waiting_sets = []
        for id in ids:
            job_set = await self.read_set(topic, id)
            if job_set is not None and job_set.state == "finished":
                await self._release_unless_needed(topic, id)
            elif job_set is not None and job_set.unfinished:
                waiting_sets.append(job_set)
            else:  # a process may have died between the last member and the final job
                await self.send_final_job(topic, id)
        return waiting_sets, wait_ms

    async def is_set_held(self, topic: Topic, id: str) -> bool:
        """Return whether a set waits for the final job of the last set with its unique key.

        No process has to report the end of that job, so no crash or command can hold the set for ever.
        """
        awaited_id = await self._parts.job_sets.find_awaited(topic, id)
        return bool(awaited_id) and not await self._has_final_ended(topic, awaited_id)

    async def send_final_job(self, topic: Topic, id: str) -> None:
        """Send the final job of a set if all members have ended, unless another process has done that."""
        batch = await self._parts.job_sets.load_final(topic, id)
        if batch and not await self.is_set_held(topic, id):
            now_ms = await self._engine.delayed.now_ms(topic)
            await self._parts.job_sets.finish(topic, id, replace_timestamp(batch, now_ms))

    async def _release_unless_needed(self, topic: Topic, id: str) -> None:
        """Let a finished set expire, unless its final job can still run, or may be an open dead letter.

        Any open dead letter of the queue keeps the set, because finding its own one would take a read of all of them.
        """
        if await self._has_open_dead_letters() or not await self._has_final_ended(topic, id):
            return
        await self._parts.job_sets.end_member(topic, id, FINAL, "expired", b"")

    async def _has_open_dead_letters(self) -> bool:
        """Return whether the queue has a dead letter that was neither redriven nor dismissed."""
        engine = self._engine
        dead_letter_topic = await engine.topics.find(engine.topics.configs.get_dead_letter_topic(self._queue))
        return dead_letter_topic is not None and await has_open_letters(engine.storage, engine.log, dead_letter_topic)

    async def _has_final_ended(self, topic: Topic, id: str) -> bool:
        """Return whether the final job of a finished set neither runs nor can still start."""
        location = RecordLocation(topic, SETS_PARTITION, id)
        state = await self._parts.results.read(id, brief=True, queue=self._queue)
        if state is not None:
            if state.has_ended or state.is_running:
                return state.has_ended
            origin = Origin.from_state(state)
            if origin.topic_id == str(topic.id):  # it was redriven
                location = RecordLocation(topic, origin.partition, id, origin.offset)
        has_begun = state is not None and state.attempt > 0
        return not await self._changes.can_start(location, has_begun=has_begun)
