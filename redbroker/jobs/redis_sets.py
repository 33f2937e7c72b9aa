"""The calls of `RedisStore` for job sets. `Calls` describes them in full."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from redbroker.jobs.changes import replace_timestamp
from redbroker.jobs.store import JOBS_PER_CALL_MAX, split_members

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.shares.job_sets import MemberOutcome, MemberStatus, Selection, SetMember, StoredSet
    from redbroker.jobs.store import NewMember


class RedisSets:
    """The part of `RedisStore` for the job sets whose final jobs are in its queue."""

    _engine: Engine

    async def open_set(
        self, topic: Topic, id: str, data: bytes, *, final: str, creator: str, unique: str, keep_ms: int
    ) -> str:
        job_sets = self._engine.job_sets
        return await job_sets.open(topic, id, data, final=final, creator=creator, unique=unique, keep_ms=keep_ms)

    async def add_members(self, topic: Topic, id: str, members: Sequence[NewMember], data: bytes) -> list[int]:
        return await self._engine.job_sets.add(topic, id, split_members(members, data))

    async def close_set(self, topic: Topic, id: str, total: int) -> str:
        stored_id = await self._engine.job_sets.close(topic, id, total)
        if total == 0:
            await self._send_final_job(topic, id)
        return stored_id

    async def read_unsent(self, topic: Topic, id: str) -> list[SetMember]:
        return await self._engine.job_sets.read_members(topic, id, "unsent", after=0, count=JOBS_PER_CALL_MAX)

    async def mark_sent(self, topic: Topic, id: str, numbers: Sequence[int]) -> None:
        await self._engine.job_sets.mark_sent(topic, id, numbers)

    async def read_set(self, topic: Topic, id: str) -> StoredSet | None:
        return await self._engine.job_sets.read(topic, id)

    async def read_members(
        self, topic: Topic, id: str, selection: Selection, after: int, count: int
    ) -> list[SetMember]:
        return await self._engine.job_sets.read_members(topic, id, selection, after, count)

    async def cancel_set(self, topic: Topic, id: str) -> bool:
        return await self._engine.job_sets.cancel(topic, id)

    async def find_member(self, topic: Topic, id: str, token: str) -> MemberStatus:
        return await self._engine.job_sets.find_member(topic, id, token)

    async def end_member(self, topic: Topic, id: str, token: str, outcome: MemberOutcome, data: bytes) -> None:
        is_complete = await self._engine.job_sets.end_member(topic, id, token, outcome, data)
        if is_complete:
            await self._send_final_job(topic, id)

    async def take_due_sets(self, topic: Topic) -> tuple[list[StoredSet], int | None]:
        ids, wait_ms = await self._engine.job_sets.take_due(topic)
        waiting_sets = []
        for id in ids:
            job_set = await self.read_set(topic, id)
            if job_set is not None and job_set.unfinished:
                waiting_sets.append(job_set)
            else:  # a process may have died between the last member and the final job
                await self._send_final_job(topic, id)
        return waiting_sets, wait_ms

    async def _send_final_job(self, topic: Topic, id: str) -> None:
        """Send the final job of a set if all members have ended, unless another process has done that."""
        batch = await self._engine.job_sets.load_final(topic, id)
        if batch:
            now_ms = await self._engine.delayed.now_ms(topic)
            await self._engine.job_sets.finish(topic, id, replace_timestamp(batch, now_ms))
