"""Collects the jobs that a creator or a member adds to a set, and stores them in chunks."""

import asyncio
import threading
from abc import ABC, abstractmethod
from collections import Counter, deque
from itertools import islice
from typing import TYPE_CHECKING

from redbroker.features.jobs.app.send_batches import BATCH_BYTES_MAX
from redbroker.features.jobs.app.sets.members import send_members, send_to_queues
from redbroker.features.jobs.rules.set_ids import hash_to_id
from redbroker.features.jobs.storage.job_sets import ALREADY_SENT, TOO_LATE
from redbroker.features.jobs.storage.store import JOBS_PER_CALL_MAX, join_members

if TYPE_CHECKING:
    from redbroker.features.jobs.app.sets.new_jobs import NewSetJob
    from redbroker.features.jobs.app.sets.set_store import SetStore
    from redbroker.features.jobs.storage.job_sets import SetMember


class Additions(ABC):
    """The jobs that one attempt adds to a set. Any thread can call `append`.

    A token depends only on who adds which call, and for which time. So a retry gets the same tokens, in any order.
    """

    def __init__(self, adder: str) -> None:
        self._adder = adder
        self._call_counts = Counter[str]()
        self._unstored = deque[tuple[str, "NewSetJob"]]()
        self._unstored_bytes = 0
        self._lock = threading.Lock()
        self._storing = asyncio.Lock()
        self.stored_count = 0
        """How many jobs were stored. It is not counted in `append`, which `SoftTimeout` can interrupt anywhere."""

    @property
    @abstractmethod
    def must_store(self) -> bool:
        """Whether the caller of `append` has to call `store` now."""

    def append(self, job: NewSetJob) -> str:
        """Note a job for the next `store`, and return its token."""
        call_hash = hash_to_id(job.queue.name, job.identify_call())
        with self._lock:
            self._call_counts[call_hash] += 1
            token = hash_to_id(self._adder, call_hash, self._call_counts[call_hash])
            self._unstored.append((token, job))
            self._unstored_bytes += len(job.value)
        return token

    async def store(self, store: SetStore) -> None:
        """Store all appended jobs. After an error, the remaining ones stay, so that no job is left out in silence."""
        async with self._storing:
            while self._unstored:
                members = await self._encode_chunk(store)
                await self._store_chunk(store, members)
                self.stored_count += len(members)
                with self._lock:
                    for _ in members:
                        _, job = self._unstored.popleft()
                        self._unstored_bytes -= len(job.value)

    async def _encode_chunk(self, store: SetStore) -> list[SetMember]:
        """Return the first unstored jobs as members: as many as one call takes."""
        with self._lock:
            jobs = list(islice(self._unstored, JOBS_PER_CALL_MAX))
        members = []
        chunk_bytes = 0
        for token, job in jobs:
            member = await job.encode(store.set_id, token)
            members.append(member)
            chunk_bytes += len(member.batch)
            if chunk_bytes >= BATCH_BYTES_MAX:
                break
        return members

    @abstractmethod
    async def _store_chunk(self, store: SetStore, members: list[SetMember]) -> None:
        """Store members with one call. Raises KafkaError."""


class CreatorAdditions(Additions):
    """The jobs for an open set. None starts before it is closed, so they can wait here until a chunk is full.

    `is_new` is false if an earlier attempt has closed the set. Nothing is stored then.
    """

    def __init__(self, *, is_new: bool) -> None:
        super().__init__("creator")
        self._is_new = is_new

    @property
    def must_store(self) -> bool:
        return len(self._unstored) >= JOBS_PER_CALL_MAX or self._unstored_bytes >= BATCH_BYTES_MAX

    async def _store_chunk(self, store: SetStore, members: list[SetMember]) -> None:
        if self._is_new:
            await store.run(store.calls.add_members, *join_members(members))


class MemberAdditions(Additions):
    """The jobs that a member adds to its set. They are stored and sent at once.

    A redriven member also adds to a finished set. If the set is gone, or has ended without a failure, the jobs run
    without becoming members.
    """

    @property
    def must_store(self) -> bool:
        return True

    async def _store_chunk(self, store: SetStore, members: list[SetMember]) -> None:
        numbers = await store.run(store.calls.add_members, *join_members(members))
        numbered = [member._replace(number=number) for member, number in zip(members, numbers, strict=True)]
        if unsent_members := [member for member in numbered if member.number > ALREADY_SENT]:
            await send_members(store, unsent_members)
        if late_members := [member for member in numbered if member.number == TOO_LATE]:
            await send_to_queues(store, late_members)
