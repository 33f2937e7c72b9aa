"""The block in which a job set is created: `function.open_set(…)` returns it."""

import contextlib
import logging
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING

from redbroker.app.calls.after_set import ANY_SET, find_after_set_ids
from redbroker.app.sending.handler_call import runs_in_app_loop
from redbroker.base.errors import KafkaError
from redbroker.engine.shares.delayed import new_id
from redbroker.features.jobs.app.set_creators import name_next_set
from redbroker.features.jobs.app.sets.additions import CreatorAdditions
from redbroker.features.jobs.app.sets.job_set import BlockingJobSet, JobSet
from redbroker.features.jobs.app.sets.members import register_held_members, send_unsent_members
from redbroker.features.jobs.app.sets.set_store import SetStore
from redbroker.features.jobs.app.stores import has_only_kafka_apis
from redbroker.features.jobs.rules.records import NO_OFFSET, parse_function_name
from redbroker.features.jobs.rules.set_ids import FINAL, SetId, hash_unique_key
from redbroker.features.jobs.storage.job_sets import DISCARD, SETS_PARTITION

if TYPE_CHECKING:
    from redbroker.features.jobs.app.sets.new_jobs import NewSetJob

log = logging.getLogger(__name__)

DISCARD_TIMEOUT_S = 1.0
IN_TRANSACTION = (
    "A job set cannot be part of the transaction of a handler or job with exactly_once or inbox. Fix: send one job"
    " whose function has no inbox=, and open the set in that job."
)


class OpenSet:
    """Opens a job set, and closes it at the end of the block. If the block raises, the set is discarded.

    `async with` gives a `JobSet`, and `with` a `BlockingJobSet`.
    """

    def __init__(self, final: NewSetJob) -> None:
        if final.options.start.is_later:
            raise ValueError("The final job of a set cannot have delay= or at=. Fix: delay the members instead.")
        self._final = final
        self._sender = final.sender
        self._calls = final.sender.calls

    async def __aenter__(self) -> JobSet:
        creator = name_next_set(self._final.identify_call())
        return await self._open(creator, find_after_set_ids())

    async def __aexit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._leave(has_failed=error is not None)

    def __enter__(self) -> BlockingJobSet:
        creator = name_next_set(self._final.identify_call())
        return self._calls.run(partial(self._open, creator, find_after_set_ids())).blocking

    def __exit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._calls.run(partial(self._leave, has_failed=error is not None))

    @runs_in_app_loop
    async def _open(self, creator: str, followed_ids: str) -> JobSet:
        """Store the open set, or find the one that has this creator or unique key, and return its handle.

        The caller is the final job of the sets in `followed_ids`, or comes from it. So it does not wait for them.
        """
        sender = self._sender
        final = self._final
        if sender.results is not None or sender.outbox_sends is not None:
            raise RuntimeError(IN_TRANSACTION)
        self._set_id = SetId(final.queue.name, final.options.topic, new_id())
        encoded = await final.encode(self._set_id, FINAL)
        if has_only_kafka_apis(sender, final.queue.name):
            raise ValueError("Apache Kafka has no job sets. Fix: use a redis:// URL, or workers of RedBroker.")
        store = SetStore(sender, self._set_id)
        function = parse_function_name(final.value)
        stored_id = await store.run(
            store.calls.open_set,
            encoded.batch,
            final=function,
            creator=creator,
            unique=hash_unique_key(final.options.unique, function) if final.options.unique else "",
            keep_ms=final.keep_ms,
            follows=followed_ids if final.options.unique and followed_ids != ANY_SET else None,
        )
        is_new = stored_id == self._set_id.id
        self._additions = CreatorAdditions(is_new=is_new)
        self._job_set = JobSet(sender, str(self._set_id._replace(id=stored_id)), self._additions, is_new=is_new)
        return self._job_set

    @runs_in_app_loop
    async def _leave(self, *, has_failed: bool) -> None:
        """Close the set and send its members. If the block `has_failed`, or closing does, discard the set."""
        job_set = self._job_set
        job_set._additions = None
        if has_failed:
            if job_set.is_new:
                await self._discard()
            return
        if job_set.is_new:
            await self._close()
        store = await job_set._open_store()
        if job_set.is_new:
            await self._start(store)
        else:
            log.info("No job was added: the set %s has the same creator or unique key.", job_set.id)
            await self._register_if_left_out(store)

    async def _close(self) -> None:
        """Store the remaining members, and close the set. If that fails, discard it."""
        job_set = self._job_set
        store = SetStore(self._sender, self._set_id)
        try:
            await self._additions.store(store)
            stored_id = await store.run(store.calls.close_set, self._additions.stored_count)
        except Exception:
            await self._discard()
            raise
        if stored_id != self._set_id.id:  # another process has closed the same set first
            job_set.id = str(self._set_id._replace(id=stored_id))
            job_set.is_new = False

    async def _discard(self) -> None:
        """Delete the set if it is still open. After an error, it is deleted a day later."""
        store = SetStore(self._sender, self._set_id, DISCARD_TIMEOUT_S)
        with contextlib.suppress(KafkaError):
            await store.run(store.calls.close_set, DISCARD)

    async def _start(self, store: SetStore) -> None:
        """Give the final job a status, and send the members. The set runs in any case, so an error is only logged."""
        try:
            await self._register_final(store, parse_function_name(self._final.value))
            await send_unsent_members(store)
            if self._final.options.unique:
                await register_held_members(store)
        except KafkaError as error:
            message = "The job set %s is stored. A process that runs its queue sends the remaining members, because: %s"
            log.warning(message, self._set_id, error)

    async def _register_if_left_out(self, store: SetStore) -> None:
        """Give the final job of an earlier set a status: its creator may have stopped right after closing it."""
        with contextlib.suppress(KafkaError):
            stored = await store.run(store.calls.read_set)
            if stored is None:
                return
            is_recent = self._sender.clock.now_ms() - stored.changed_ms < self._final.keep_ms
            if stored.state == "running" or is_recent:  # otherwise the job may have ended, and its status expired
                await self._register_final(store, stored.final)

    async def _register_final(self, store: SetStore, function: str) -> None:
        """Give the final job a status, unless it has one. Raises KafkaError."""
        location = None, SETS_PARTITION, store.set_id.id, NO_OFFSET, ""  # no topic, because the job is not there yet
        register = partial(store.calls.register, *location, function=function, keep_ms=self._final.keep_ms)
        await store.retry(partial(register, due_ms=0, delay_ms=0, durable=False))
