"""Looks up the jobs for which running jobs wait: a wait knows only the id of a job or a set."""

import asyncio
import contextlib
from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.errors import KafkaError, value_or_raise
from redbroker.engine.log.log import Read
from redbroker.engine.metadata.configs import list_priority_topics
from redbroker.features.jobs.app.stores import get_queue_store
from redbroker.features.jobs.rules.set_ids import SetId
from redbroker.features.jobs.storage.origin import Origin
from redbroker.wire.records import iter_records, read_header

if TYPE_CHECKING:
    from redbroker.app.sending.sender import Sender
    from redbroker.client.types import ConsumerRecord
    from redbroker.features.jobs.app.lending.lent_slots import LentSlots
    from redbroker.features.jobs.app.locked_partition import LockedJob
    from redbroker.features.jobs.app.options import QueueOptions
    from redbroker.features.jobs.app.worker import Worker
    from redbroker.features.jobs.storage.job_sets import SetMember
    from redbroker.features.jobs.storage.results import StoredJob

KEYS_INTERVAL_S = 0.2
AWAITED_MAX = 10
"""A lookup reads so many of the jobs for which one job or set waits."""


class NeededJob(NamedTuple):
    """An unfinished job for which a running one waits. Its `key` is known only if it is a member of a set."""

    id: str
    state: StoredJob
    key: bytes | None = None


class AwaitedJobs:
    """The awaited jobs, as one queue sees them."""

    def __init__(
        self,
        queue: QueueOptions,
        worker: Worker,
        sender: Sender,
        slots: LentSlots,
        find_function: Callable[[ConsumerRecord], str | None],
    ) -> None:
        self._queue_name = queue.name
        self._sender = sender
        self._slots = slots
        self._find_function = find_function
        self._lined_functions = {
            name for name, target in worker.targets.items() if queue.limit.per_key_max or target.limit.per_key_max
        }
        self._keys = set[bytes | None]()  # None stands for an unknown one
        self._are_keys_needed = False
        self._next_update_s = 0.0

    def may_have_key_of(self, job: LockedJob) -> bool:
        """Return whether an awaited job can be behind a job in the line of its key, as of the last `update_keys`."""
        self._are_keys_needed = True
        if job.record.key in self._keys:
            return True
        if None not in self._keys:
            return False
        # A guess must not start all jobs of a function that waits. But a job often waits for one of its own key.
        function = self._find_function(job.record)
        lenders = [lender.record for lender in self._slots.waits if self._find_function(lender.record) == function]
        return not lenders or any(lender.key == job.record.key for lender in lenders)

    async def update_keys(self) -> None:
        """Look up the keys of the awaited jobs that could start, if they were needed since the last time."""
        now_s = asyncio.get_running_loop().time()
        if not self._are_keys_needed or now_s < self._next_update_s:
            return
        self._are_keys_needed = False
        self._next_update_s = now_s + KEYS_INTERVAL_S
        awaited_ids = self._slots.awaited_ids
        keys = set[bytes | None]()
        with contextlib.suppress(KafkaError):  # the search goes on, and asks again
            for job_id in {*awaited_ids[:AWAITED_MAX], *awaited_ids[-AWAITED_MAX:]}:  # waits can be nested
                for job in await self.load_needed_jobs(self._queue_name, job_id):
                    origin = Origin.from_state(job.state)
                    is_waiting = not job.state.is_running and origin.due_ms <= job.state.now_ms
                    if is_waiting and origin.function in self._lined_functions:
                        keys.add(job.key or await self.load_key(origin))
        self._keys = keys

    async def load_needed_jobs(self, queue: str, job_id: str) -> list[NeededJob]:
        """Return a job unless it has ended. For a final job, return the first unfinished members, if there are any."""
        store = get_queue_store(self._sender, queue)
        state = await store.read(job_id)
        if state is None or state.has_ended or state.queue != queue:
            return []
        if not Origin.from_state(state).topic:  # a final job has no position
            for topic in filter(None, map(self._sender.engine.topics.get, list_priority_topics(queue))):
                if members := await store.read_members(topic, job_id, "sent", 0, AWAITED_MAX):
                    return await self._load_members(SetId(queue, topic.name, job_id), members)
        return [NeededJob(job_id, state)]

    async def _load_members(self, set_id: SetId, members: list[SetMember]) -> list[NeededJob]:
        """Return those members of a set that have not ended."""
        needed_jobs = []
        for member in members:
            job_id = set_id.compute_job_id(member.token)
            state = await get_queue_store(self._sender, member.queue).read(job_id)
            if state is not None and not state.has_ended:
                record = next(iter_records(member.batch))
                needed_jobs.append(NeededJob(job_id, state, record.key))
        return needed_jobs

    async def load_key(self, origin: Origin) -> bytes | None:
        """Return the key of a job, or None if its offset is unknown."""
        engine = self._sender.engine
        topic = engine.topics.get(origin.topic)
        if topic is None or origin.offset < 0:
            return None
        one_batch_bytes = 1  # a read returns its first batch, however large it is
        read = Read(topic, origin.partition, origin.offset, one_batch_bytes)
        [result] = await engine.log.read([read], max_bytes=one_batch_bytes)
        for stored in value_or_raise(result).batches:
            offset_shift = stored.base_offset - read_header(stored.batch).base_offset
            for record in iter_records(stored.batch):
                if record.offset + offset_shift == origin.offset:
                    return record.key
        return None
