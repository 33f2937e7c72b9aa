"""The `QueueStore` of an app with a `kafka://` URL. It polls for schedules and cancellations."""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Concatenate, cast

from redbroker.base.errors import ErrorCode, KafkaError, value_or_raise
from redbroker.base.folded_log import RateLimitedLog
from redbroker.client.remote.brokers import GROUP_KEY_TYPE
from redbroker.client.remote.remedies import BRIEF_WAIT_S, repeat
from redbroker.engine.shares.delayed import ID_CHARACTERS
from redbroker.features.jobs.apis import WAIT_FOR_REQUESTS
from redbroker.features.jobs.remote.plain_reader import PlainReader, load_group_offsets
from redbroker.features.jobs.remote.reader import WorkerReader
from redbroker.features.jobs.remote.result_waits import Waited
from redbroker.features.jobs.storage.call_format import get_call_format
from redbroker.features.jobs.storage.repeated import call_with_retries
from redbroker.features.jobs.storage.results import (
    CHECK_S,
    CHECK_S_MAX,
    COPY_WARNING,
    LAST_CALL_S,
    MayRun,
)
from redbroker.features.jobs.storage.store import Calls, OnDead, Reader, Wait
from redbroker.security.permissions import Permission
from redbroker.settings.kafka_configs.types import ConfigSource

if TYPE_CHECKING:
    from redbroker.client.remote.log import RemoteLog
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.rules.share_group import ShareHeartbeat
    from redbroker.engine.shares.shares import ShareRules
    from redbroker.features.jobs.remote.calls import QueueCalls
    from redbroker.features.jobs.remote.result_waits import ResultWaits
    from redbroker.features.jobs.rules.records import JobDelivery

GROUP_RESOURCE = 32
POLL_INTERVALS_S = (0.001, 0.005, 0.02, 0.1, 0.5, 1.0)
SCHEDULES_POLL_S = 2.0
REQUESTS_WAIT_S = 5.0
REQUESTS_BACKOFF_S = 0.1
RESULTS_WITHOUT_WORKER = {"begin_unique": True, "begin": True, "note": False, "end": None, "report": None}
"""What these calls return if the brokers have only Kafka's APIs. As with Kafka's clients, a member then runs each job
that it gets, and stores nothing about it."""


def forward_to_worker[**P, R](method: Callable[Concatenate[Any, P], R]) -> Callable[Concatenate[Any, P], R]:
    """Return a method for `RemoteStore` that lets a worker run this method of `Calls`.

    If the brokers have only Kafka's APIs, no worker can run it. The new method then returns its value in
    `RESULTS_WITHOUT_WORKER`, or raises KafkaError if it has none there.
    """
    name = method.__name__

    async def call(store: RemoteStore, *args: Any, **kwargs: Any) -> Any:
        if not store.has_only_kafka_apis:
            parameter_names = get_call_format(name).types
            arguments = dict(zip(parameter_names, args, strict=False), **kwargs)
            return await store.calls.call(store.queue, name, arguments)
        if name not in RESULTS_WITHOUT_WORKER:
            raise KafkaError(
                ErrorCode.UNSUPPORTED_VERSION,
                "A job has no status and cannot be cancelled here: the brokers are Apache Kafka. Fix: use a redis://"
                " URL, or workers of RedBroker.",
            )
        return RESULTS_WITHOUT_WORKER[name]

    return cast("Any", call)  # type: ignore[no-any-return]


async def sleep_until_next_poll(waited_s: float) -> None:
    """Sleep for up to a quarter of the time that the caller has waited so far.

    Sleeps end at multiples of their interval, so that the polls of many callers share a request.
    """
    longest_s = max(POLL_INTERVALS_S[0], waited_s / 4)
    interval_s = max(candidate_s for candidate_s in POLL_INTERVALS_S if candidate_s <= longest_s)
    until_multiple_s = interval_s - asyncio.get_running_loop().time() % interval_s
    shortest_s = min(interval_s, POLL_INTERVALS_S[1])
    await asyncio.sleep(max(shortest_s, until_multiple_s))


class RemoteStore:
    """The store of one queue, through the Kafka port. `Calls` and `QueueStore` describe its methods in full.

    `timeout_s` is for how long `cancel_unique` waits for a worker.
    """

    def __init__(
        self, calls: QueueCalls, result_waits: ResultWaits, log: RemoteLog, queue: str, timeout_s: float
    ) -> None:
        self.calls = calls
        self._result_waits = result_waits
        self.queue = queue
        self.has_only_kafka_apis = calls.has_only_kafka_apis
        self._brokers = calls.brokers
        self._log = log
        self._timeout_s = timeout_s
        self._copies_log = RateLimitedLog(logging.getLogger(__name__))

    create = forward_to_worker(Calls.create)
    add = forward_to_worker(Calls.add)
    add_many = forward_to_worker(Calls.add_many)
    has_delayed = forward_to_worker(Calls.has_delayed)
    now_ms = forward_to_worker(Calls.now_ms)
    release_awaited = forward_to_worker(Calls.release_awaited)
    register = forward_to_worker(Calls.register)
    register_many = forward_to_worker(Calls.register_many)
    schedule = forward_to_worker(Calls.schedule)
    scheduled = forward_to_worker(Calls.scheduled)
    send_due = forward_to_worker(Calls.send_due)
    read = forward_to_worker(Calls.read)
    find = forward_to_worker(Calls.find)
    read_unique = forward_to_worker(Calls.read_unique)
    cancel = forward_to_worker(Calls.cancel)
    note = forward_to_worker(Calls.note)
    end = forward_to_worker(Calls.end)
    acknowledge = forward_to_worker(Calls.acknowledge)
    copied = forward_to_worker(Calls.copied)
    take_permits = forward_to_worker(Calls.take_permits)
    take_key_permits = forward_to_worker(Calls.take_key_permits)
    line_up = forward_to_worker(Calls.line_up)
    advance_lines = forward_to_worker(Calls.advance_lines)
    parked_keys = forward_to_worker(Calls.parked_keys)
    has_limits = forward_to_worker(Calls.has_limits)
    park = forward_to_worker(Calls.park)
    wake = forward_to_worker(Calls.wake)
    report = forward_to_worker(Calls.report)
    swap_stamp = forward_to_worker(Calls.swap_stamp)
    begin_unique = forward_to_worker(Calls.begin_unique)
    open_set = forward_to_worker(Calls.open_set)
    add_members = forward_to_worker(Calls.add_members)
    close_set = forward_to_worker(Calls.close_set)
    read_unsent = forward_to_worker(Calls.read_unsent)
    mark_sent = forward_to_worker(Calls.mark_sent)
    read_set = forward_to_worker(Calls.read_set)
    read_members = forward_to_worker(Calls.read_members)
    cancel_set = forward_to_worker(Calls.cancel_set)
    find_member = forward_to_worker(Calls.find_member)
    take_final_turn = forward_to_worker(Calls.take_final_turn)
    end_member = forward_to_worker(Calls.end_member)
    take_due_sets = forward_to_worker(Calls.take_due_sets)
    send_requests = forward_to_worker(Calls.send_requests)
    take_requests = forward_to_worker(Calls.take_requests)
    send_replies = forward_to_worker(Calls.send_replies)
    read_replies = forward_to_worker(Calls.read_replies)
    _cancel_unique = forward_to_worker(Calls.cancel_unique)
    _begin = forward_to_worker(Calls.begin)

    async def begin(
        self, id: str, attempt: int, lock_ms: int, keep_ms: int, delivery: JobDelivery | None = None
    ) -> MayRun:
        """Store that an attempt begins, and warn of a copy: the owner of an app may not see the worker's log."""
        may_run = await self._begin(id, attempt, lock_ms, keep_ms, delivery)
        if may_run == "copy" and delivery is not None:
            self._copies_log.add("copy", logging.WARNING, COPY_WARNING, delivery.record_name, id)
        return may_run

    async def cancel_unique(self, topic: Topic, unique: str) -> bool:
        """Cancel the waiting job, or delete the schedule, with a unique key. Return whether there was one.

        The cancellation is not idempotent, so it cannot be retried after a lost response. To make a loss unlikely, a
        harmless read is first retried until a worker responds.
        """
        unused_id = "0" * ID_CHARACTERS
        await call_with_retries(partial(self.read, unused_id), self._timeout_s)
        return await self._cancel_unique(topic, unique)

    async def load_configs(self, broker: Any = None) -> Mapping[str, str]:
        """Return the configs that are set on the share group, as this broker, or any, knows them."""
        resource = {"resource_type": GROUP_RESOURCE, "resource_name": self.queue, "configuration_keys": None}
        response = await self._brokers.ask("describe_configs", to=broker, resources=[resource])
        [result] = response.results
        self._brokers.check(result, (Permission.DESCRIBE_CONFIGS_GROUP, self.queue))
        return {config.name: config.value for config in result.configs if config.config_source == ConfigSource.GROUP}

    async def set_configs(self, configs: Mapping[str, str]) -> None:
        """Set these configs of the share group. Others stay as they are."""
        entries = [{"name": name, "value": value} for name, value in configs.items()]
        resource = {"resource_type": GROUP_RESOURCE, "resource_name": self.queue, "configs": entries}
        response = await self._brokers.ask("incremental_alter_configs", resources=[resource])
        [result] = response.responses
        self._brokers.check(result, (Permission.ALTER_CONFIGS_GROUP, self.queue))

    async def heartbeat(self, heartbeat: ShareHeartbeat) -> tuple[int, list[str], Wait]:
        """Send a heartbeat. Return the member's epoch, the ids of its topics if new, and the wait for the next one."""
        is_leaving = heartbeat.member_epoch < 0  # no later heartbeat would make up for this one
        return await repeat(partial(self._send_heartbeat, heartbeat), within_s=BRIEF_WAIT_S if is_leaving else 0)

    async def _send_heartbeat(self, heartbeat: ShareHeartbeat) -> tuple[int, list[str], Wait]:
        """Send one heartbeat. For a deleted group, raise UNKNOWN_MEMBER_ID, so that the member joins again."""
        async with self._brokers.use_coordinator(GROUP_KEY_TYPE, self.queue) as coordinator:
            response = await self._brokers.ask(
                "share_group_heartbeat",
                to=coordinator,
                group_id=self.queue,
                member_id=heartbeat.member_id,
                member_epoch=heartbeat.member_epoch,
                subscribed_topic_names=heartbeat.topics,
                label=None if heartbeat.label is None else heartbeat.label._asdict(),
            )
            if response.error_code == ErrorCode.GROUP_ID_NOT_FOUND and heartbeat.member_epoch > 0:
                raise KafkaError(ErrorCode.UNKNOWN_MEMBER_ID, "The group was deleted.")
            self._brokers.check(response, (Permission.READ_GROUP, self.queue))
        topic_ids = []
        if response.assignment:
            topic_ids = [str(topic.topic_id) for topic in response.assignment.topic_partitions]
        return response.member_epoch, topic_ids, partial(asyncio.sleep, response.heartbeat_interval_ms / 1000)

    def create_reader(
        self, member: str, rules: Callable[[], ShareRules], on_dead: OnDead, now_s: Callable[[], float]
    ) -> Reader:
        if self.has_only_kafka_apis:
            return PlainReader(self._brokers, self.calls.topics, self.queue, member, self.load_configs)
        return WorkerReader(self.calls, self.queue, member, rules, on_dead)

    def watch_schedules(self, topic: Topic) -> Wait:
        """Return a function that sleeps until the schedules are polled again."""
        return partial(asyncio.sleep, SCHEDULES_POLL_S)

    async def watch_requests(self, address: str, on_message: Callable[[bytes], None], is_due: asyncio.Event) -> None:
        """Let a worker wait for requests or replies whenever that `is_due`, on a connection of its own."""
        connection_name = f"requests {self.queue} {address}"
        try:
            while True:
                await is_due.wait()
                try:
                    response = await self.calls.send_request(
                        WAIT_FOR_REQUESTS,
                        connection_name=connection_name,
                        wait_s=REQUESTS_WAIT_S,
                        queue=self.queue,
                        address=address,
                        max_wait_ms=round(REQUESTS_WAIT_S * 1000),
                    )
                except KafkaError as error:  # if it lasts, the next read gets it, too
                    await asyncio.sleep(REQUESTS_BACKOFF_S if error.retriable else REQUESTS_WAIT_S)
                    on_message(b"")
                    continue
                if response.has_any:
                    is_due.clear()
                    on_message(b"" if address else b"new")
        finally:
            self._brokers.close_named_connections(connection_name)

    async def wait_for_result(
        self, job_id: str, timeout_s: float, find_error: Callable[[], Awaitable[bytes | None]]
    ) -> bytes | None:
        """Wait for the encoded result of a job and return it, or None after `timeout_s`.

        A worker responds when the result is there. While none can do that, this polls.

        `find_error` is called at growing intervals, and at the end. If it returns an error, this returns that instead.
        A retriable KafkaError is only raised at the end.
        """
        now_s = asyncio.get_running_loop().time
        began_s = now_s()
        next_check_s = CHECK_S  # since `began_s`
        has_state = True  # a worker waits only for a job that has one. A job in the outbox gets it later
        has_polled = False

        async def read_result() -> bytes | None:
            nonlocal has_state
            job = await self.read(job_id)
            has_state = job is not None
            return None if job is None else job.value

        while True:
            waited_s = now_s() - began_s
            until_check_s = min(next_check_s, timeout_s) - waited_s
            waited = Waited()
            if has_state and until_check_s > 0:
                waited = await self._result_waits.wait(self.queue, job_id, until_check_s)
            if waited.result is not None:
                return waited.result
            if has_polled and not waited.has_waited:
                # The sleep lasts up to a quarter of the argument, so the second one keeps it within the timeout.
                await sleep_until_next_poll(min(waited_s, 4 * (began_s + timeout_s - now_s())))
            has_polled = True
            waited_s = now_s() - began_s
            remaining_s = timeout_s - waited_s
            result = None
            try:
                async with asyncio.timeout(max(LAST_CALL_S, remaining_s)):
                    result = await read_result()
                    if result is None and waited_s >= min(next_check_s, timeout_s):
                        next_check_s = waited_s + min(2 * next_check_s, CHECK_S_MAX)
                        final_error = await find_error()
                        if final_error is not None:
                            result = await read_result() or final_error  # a result may have arrived meanwhile
            except TimeoutError:
                return None
            except KafkaError as error:
                if not error.retriable or waited_s >= timeout_s:
                    raise
            if result is not None or waited_s >= timeout_s:
                return result

    async def wait_for_cancel(self, job_id: str) -> None:
        """Poll until a job should be cancelled. Errors are ignored."""
        now_s = asyncio.get_running_loop().time
        began_s = now_s() - 1  # as if it had waited for a second, to skip the shortest intervals
        while True:
            with contextlib.suppress(KafkaError):
                job = await self.read(job_id)
                if job is not None and job.cancel:
                    return
            await sleep_until_next_poll(now_s() - began_s)

    async def delete_finished(self, topic: Topic, partition: int, keep_ms: int, now_ms: int) -> None:
        """Delete the finished jobs that are older than `keep_ms`, if the brokers have only Kafka's APIs.

        Workers of RedBroker do it themselves.
        """
        if not self.has_only_kafka_apis:
            return
        offsets = await load_group_offsets(self._brokers, self.queue)
        progress = offsets.get((topic.id, partition))
        if not progress:
            return
        [search_result] = await self._log.find_time([(topic, partition, max(0, now_ms - keep_ms))])
        first_recent = value_or_raise(search_result)
        delete_before = progress.start_offset  # all earlier jobs are finished
        if first_recent is not None:
            first_recent_offset = first_recent[0]
            delete_before = min(delete_before, first_recent_offset)
        if delete_before > 0:
            [trim_result] = await self._log.trim([(topic, partition, delete_before)])
            value_or_raise(trim_result)
