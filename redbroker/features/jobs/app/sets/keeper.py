"""What the process that runs a queue does for job sets."""

import asyncio
import logging
import math
from collections.abc import Coroutine, Hashable
from functools import partial
from typing import TYPE_CHECKING, Any

from redbroker.base.background import run_until_first_ends
from redbroker.base.backoff import Backoff
from redbroker.base.error_text import format_error
from redbroker.base.errors import KafkaError, value_or_raise
from redbroker.base.resent_header import is_resent
from redbroker.base.troubles import Line, Troubles
from redbroker.engine.log.log import gather_results
from redbroker.features.jobs.app.failed_calls import SLOW_REPEAT_S, note_failed_call
from redbroker.features.jobs.app.sets.members import check_member, check_repair, copy_outcome, send_unsent_members
from redbroker.features.jobs.app.sets.set_store import SetGoneError, SetStore
from redbroker.features.jobs.rules.expiry import read_expiry_ms
from redbroker.features.jobs.rules.records import AFTER_SET_HEADER, find_header
from redbroker.features.jobs.rules.set_ids import FINAL, SetId, read_set_header
from redbroker.features.jobs.storage.parts import JobParts
from redbroker.features.jobs.storage.redis_store import RedisStore
from redbroker.features.jobs.storage.store import JOBS_PER_CALL_MAX

if TYPE_CHECKING:
    from redbroker.app.sending.sender import Sender
    from redbroker.client.types import ConsumerRecord
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic
    from redbroker.features.jobs.app.options import QueueOptions
    from redbroker.features.jobs.storage.job_sets import MemberStatus, Selection, StoredSet
    from redbroker.features.jobs.storage.store import QueueStore

log = logging.getLogger(__name__)

FIRST_MEMBERS = 10
"""A check looks at so many unfinished members. If none has ended unnoticed, the set must wait for them in any case."""
CALL_TIMEOUT_S = 5.0
"""After this time, a call that a later check can make up for is given up."""
PAUSE_S = 0.05
"""The pause for each set that was checked, so that very many sets leave time for the jobs."""
RETRY_S = 2.0
FINAL_DELAY_MS_MIN = 500
FINAL_DELAY_MS_MAX = 30_000
"""A final job that waits for a repair looks again after a quarter of its age, within these limits."""
TEST_SETS_MAX = 10_000


class SetKeeper:
    """Connects the jobs of one queue with their sets, and checks the sets whose final jobs belong to this queue."""

    def __init__(self, queue: QueueOptions, sender: Sender, store: QueueStore, troubles: Troubles) -> None:
        self._queue = queue
        self._sender = sender
        self._store = store
        self._troubles = troubles

    async def check_start(self, record: ConsumerRecord) -> MemberStatus:
        """Return what the set of a job says about it. Only an "unfinished" job should run, as is one without a set.

        A dead letter that was sent again always runs. So does a job whose set is gone, or may not be read.
        """
        membership = read_set_header(record)
        if membership is None:
            return "unfinished"
        set_id, token = membership
        if token == FINAL or is_resent(record.headers):
            return "unfinished"
        store = SetStore(self._sender, set_id, timeout_s=math.inf)
        try:
            return await store.run(store.calls.find_member, token)
        except KafkaError as error:
            self._log_error(error)
            return "unfinished"

    async def find_final_delay_ms(self, record: ConsumerRecord) -> int:
        """Return for how long a job should go back to its queue, because it is a final job that waits for a redrive.

        It waits for redriven members, and takes turns with the other final jobs of its unique key. The delay is 0
        for any other job, and if the set is gone or may not be read.
        """
        membership = read_set_header(record)
        if membership is None:
            return 0
        set_id, token = membership
        if token != FINAL:
            return 0
        store = SetStore(self._sender, set_id, timeout_s=math.inf)
        now_ms = self._sender.clock.now_ms()
        delay_ms = max(FINAL_DELAY_MS_MIN, min(FINAL_DELAY_MS_MAX, (now_ms - record.timestamp_ms) // 4))
        try:
            if await store.retry(partial(self._check_repairs, store)):
                return delay_ms
            if await self._take_turn(store, record):
                return 0
        except KafkaError as error:
            self._log_error(error)
            return 0
        would_expire = now_ms + 2 * delay_ms > read_expiry_ms(record.headers, record.timestamp_ms)
        return 0 if would_expire else delay_ms  # the redrive of an old set must not cost the result of a new one

    async def report_end(self, record: ConsumerRecord) -> None:
        """Report the end of a job to its set, if it has one. After an error, a later check does that."""
        membership = read_set_header(record)
        if membership is None:
            return
        set_id, token = membership
        timeout_s = math.inf if is_resent(record.headers) else CALL_TIMEOUT_S  # no check looks at a failed member
        try:
            await copy_outcome(SetStore(self._sender, set_id, timeout_s), self._queue.name, token)
        except KafkaError as error:
            self._log_error(error)

    async def run(self, topic_name: str) -> None:
        """Check the sets of one topic of the queue whenever they are due, until cancelled."""
        backoff = Backoff(RETRY_S)
        while True:
            topic = self._sender.engine.topics.get(topic_name)
            if topic is None:
                await backoff.sleep()
                continue
            try:
                await self._check_due_and_wait(topic)
            except KafkaError as error:
                log.debug("%s: looking for job sets failed, and is repeated: %s", topic_name, error)
                await backoff.sleep()

    async def check_all_in_test(self, engine: Engine) -> bool:
        """Check each running set now, because the clock of a test stands still. Return whether one has advanced."""
        has_changed = False
        store = RedisStore(engine, self._queue.name, CALL_TIMEOUT_S)
        job_sets = engine.part(JobParts).job_sets
        for topic in filter(None, map(engine.topics.get, self._queue.topics)):
            for job_set in await job_sets.load_first(topic, TEST_SETS_MAX):
                if job_set.state == "running" and not await store.is_set_held(topic, job_set.id):
                    has_changed |= bool(await job_sets.find_awaited(topic, job_set.id))  # it starts now
                    has_changed |= await self._check_set(topic, job_set) or not job_set.unfinished
                    if not job_set.unfinished:
                        await store.send_final_job(topic, job_set.id)
        return has_changed

    async def _check_due_and_wait(self, topic: Topic) -> None:
        """Check some sets that are due, and wait until more may be."""
        wait_for_change = self._store.watch_schedules(topic)
        due_sets, wait_ms = await self._store.take_due_sets(topic)
        await gather_results(self._check_or_log(topic, job_set) for job_set in due_sets)
        if due_sets or wait_ms == 0:
            await asyncio.sleep(PAUSE_S * len(due_sets))
            return
        waits: list[Coroutine[Any, Any, Any]] = [wait_for_change()]
        if wait_ms is not None:
            waits.append(self._sender.clock.sleep_at_least(wait_ms / 1000))
        await run_until_first_ends(*waits)

    async def _check_or_log(self, topic: Topic, job_set: StoredSet) -> None:
        """Check a set, and only log an error. One that cannot be decoded would else stop each process in turn."""
        try:
            await self._check_set(topic, job_set)
        except KafkaError as error:
            self._log_error(error)
        except Exception as error:
            set_id = SetId(self._queue.name, topic.name, job_set.id)
            message = "The job set %s cannot be checked, so its final job may not be sent: %s"
            self._note_failure(Line(log, logging.ERROR, message, set_id, format_error(error)), "unreadable", error)

    async def _check_set(self, topic: Topic, job_set: StoredSet) -> bool:
        """Send the unsent members of a set, and end those that are gone. Return whether a member has ended.

        If the set is cancelled, cancel all its members. Raises KafkaError.
        """
        store = SetStore(self._sender, SetId(self._queue.name, topic.name, job_set.id), CALL_TIMEOUT_S)
        cancels = bool(job_set.is_cancelled)
        if await store.run(store.calls.read_members, "unsent", 0, 1):  # only then does a check need Write
            try:
                await send_unsent_members(store)
            except KafkaError:
                if not cancels:
                    raise
                await self._check_members(store, "unsent", cancels=True)  # a full Redis must not prevent a cancel
        return await self._check_members(store, "sent", cancels=cancels)

    async def _take_turn(self, store: SetStore, final_job: ConsumerRecord) -> bool:
        """Return whether no other final job with the same unique key is under way. Raises KafkaError."""
        if find_header(final_job, AFTER_SET_HEADER) != store.set_id.id.encode():
            return True  # it has no key, or continues a chain, whose earlier final jobs may be waiting for it
        return await store.run(store.calls.take_final_turn)

    async def _check_repairs(self, store: SetStore) -> bool:
        """Update a finished set. Return whether a redriven member waits or runs, or a job that one has added."""
        job_set = await store.run(store.calls.read_set)
        if job_set is not None and job_set.failed:
            if await self._check_failed_members(store, job_set.failed):
                return True
            job_set = await store.run(store.calls.read_set)  # they may have added jobs meanwhile
        if job_set is not None and job_set.unfinished:
            await send_unsent_members(store)
            await self._check_members(store, "sent", cancels=False)
            job_set = await store.run(store.calls.read_set)
        return job_set is not None and job_set.unfinished > 0

    async def _check_failed_members(self, store: SetStore, failed_count: int) -> bool:
        """Return whether one of the failed members of a set waits or runs again."""
        after = 0
        while failed_count > 0:
            members = await store.run(store.calls.read_members, "all", after, JOBS_PER_CALL_MAX)
            if not members:
                break
            failed_members = [member for member in members if member.outcome == "failed"]
            results = await gather_results(check_repair(store, member) for member in failed_members)
            if any(map(value_or_raise, results)):
                return True
            failed_count -= len(failed_members)
            after = members[-1].number
        return False

    async def _check_members(self, store: SetStore, selection: Selection, *, cancels: bool) -> bool:
        """End the first members that are gone, or with `cancels` all that can be. Return whether one has ended."""
        has_changed = False
        members = await store.run(store.calls.read_members, selection, 0, FIRST_MEMBERS)
        while members:
            results = await gather_results(check_member(store, member, cancels=cancels) for member in members)
            ended_count = sum(map(value_or_raise, results))
            if not ended_count and not cancels:
                break
            has_changed |= ended_count > 0
            members = await store.run(store.calls.read_members, selection, members[-1].number, JOBS_PER_CALL_MAX)
        return has_changed

    def _log_error(self, error: KafkaError) -> None:
        """Log an error of a call for a set: as a warning if it does not pass by itself."""
        message = "Queue %s: a job set cannot be read or updated: %s"
        if error.retriable or isinstance(error, SetGoneError):
            log.debug(message, self._queue.name, error)
        else:
            self._note_failure(Line(log, logging.WARNING, message, self._queue.name, error), error.code, error)

    def _note_failure(self, line: Line, part: Hashable, error: Exception) -> None:
        note_failed_call(
            self._troubles,
            self._queue.name,
            line,
            cause="a job set cannot be checked",
            error=format_error(error),
            part=part,
            repeated_within_s=SLOW_REPEAT_S,
        )
