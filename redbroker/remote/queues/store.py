"""The `QueueStore` of an app with a `kafka://` URL. Where Redis would announce a change, it asks again and again."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, TypeVar, cast

from redbroker.base.errors import ErrorCode, KafkaError, raised
from redbroker.base.timeouts import timeout
from redbroker.engine.shares.delayed import ID_CHARACTERS
from redbroker.engine.shares.results import CHECK_S, CHECK_S_MAX, LAST_CALL_S
from redbroker.jobs.call_format import format_of
from redbroker.jobs.repeated import repeated
from redbroker.jobs.store import Calls, OnDead, Reader, Wait
from redbroker.remote.brokers import GROUP
from redbroker.remote.queues.plain_reader import PlainReader, progress
from redbroker.remote.queues.reader import WorkerReader
from redbroker.security.permissions import Permission
from redbroker.settings.kafka_configs.types import ConfigSource

if TYPE_CHECKING:
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.shares.reader import ShareRules
    from redbroker.machines.share_group import ShareHeartbeat
    from redbroker.remote.log import RemoteLog
    from redbroker.remote.queues.calls import QueueCalls

P = ParamSpec("P")
R = TypeVar("R")
GROUP_RESOURCE = 32
POLLS_S = (0.001, 0.005, 0.02, 0.1, 0.5, 1.0)
SCHEDULES_S = 2.0
IF_PLAIN = {"begin_unique": True, "begin": True, "note": False, "end": None, "report": None}
"""As Kafka's clients do, a member runs each job that it gets, and stores nothing about it."""


def asked(method: Callable[Concatenate[Any, P], R]) -> Callable[Concatenate[Any, P], R]:
    """A method of `Calls` that a worker runs."""
    name = method.__name__

    async def call(store: RemoteStore, *values: Any, **named: Any) -> Any:
        if not store.is_plain:
            return await store.calls.call(
                store.queue, name, dict(zip(format_of(name).types, values, strict=False), **named)
            )
        if name not in IF_PLAIN:
            raise KafkaError(
                ErrorCode.UNSUPPORTED_VERSION,
                "A job has no status and cannot be cancelled here: the brokers are Apache Kafka, or older workers of"
                " RedBroker. Fix: use workers with the version of this SDK.",
            )
        return IF_PLAIN[name]

    return cast("Any", call)  # type: ignore[no-any-return]


async def next_poll(waited_s: float) -> None:
    """Pause for up to a quarter of the time so far. Pauses end together, so that their calls share a request."""
    pause_s = max(each for each in POLLS_S if each <= max(POLLS_S[0], waited_s / 4))
    await asyncio.sleep(max(min(pause_s, POLLS_S[1]), pause_s - asyncio.get_running_loop().time() % pause_s))


class RemoteStore:
    """`timeout_s`: for so long, `cancel_unique` waits for a worker."""

    def __init__(self, calls: QueueCalls, log: RemoteLog, queue: str, timeout_s: float) -> None:
        self.calls = calls
        self.queue = queue
        self.is_plain = calls.is_plain
        self._brokers = calls.brokers
        self._log = log
        self._timeout_s = timeout_s

    create = asked(Calls.create)
    add = asked(Calls.add)
    register = asked(Calls.register)
    schedule = asked(Calls.schedule)
    scheduled = asked(Calls.scheduled)
    send_due = asked(Calls.send_due)
    read = asked(Calls.read)
    find = asked(Calls.find)
    cancel = asked(Calls.cancel)
    begin = asked(Calls.begin)
    note = asked(Calls.note)
    end = asked(Calls.end)
    acknowledge = asked(Calls.acknowledge)
    copied = asked(Calls.copied)
    report = asked(Calls.report)
    begin_unique = asked(Calls.begin_unique)
    _cancel_unique = asked(Calls.cancel_unique)

    async def cancel_unique(self, topic: Topic, unique: str) -> bool:
        """It cannot be repeated, so it first finds a worker that responds."""
        await repeated(partial(self.read, "0" * ID_CHARACTERS), self._timeout_s)
        return await self._cancel_unique(topic, unique)

    async def configs(self, to: Any = None) -> Mapping[str, str]:
        wanted = {"resource_type": GROUP_RESOURCE, "resource_name": self.queue, "configuration_keys": None}
        [result] = (await self._brokers.ask("describe_configs", to=to, resources=[wanted])).results
        self._brokers.check(result, (Permission.DESCRIBE_CONFIGS_GROUP, self.queue))
        return {each.name: each.value for each in result.configs if each.config_source == ConfigSource.GROUP}

    async def configure(self, configs: Mapping[str, str]) -> None:
        named = [{"name": name, "value": value} for name, value in configs.items()]
        wanted = {"resource_type": GROUP_RESOURCE, "resource_name": self.queue, "configs": named}
        [result] = (await self._brokers.ask("incremental_alter_configs", resources=[wanted])).responses
        self._brokers.check(result, (Permission.ALTER_CONFIGS_GROUP, self.queue))

    async def heartbeat(self, heartbeat: ShareHeartbeat) -> tuple[int, list[str], Wait]:
        async with self._brokers.coordinator(GROUP, self.queue) as to:
            response = await self._brokers.ask(
                "share_group_heartbeat",
                to=to,
                group_id=self.queue,
                member_id=heartbeat.member_id,
                member_epoch=heartbeat.member_epoch,
                subscribed_topic_names=heartbeat.topics,
            )
            self._brokers.check(response, (Permission.READ_GROUP, self.queue))
        ids = [str(each.topic_id) for each in response.assignment.topic_partitions] if response.assignment else []
        return response.member_epoch, ids, partial(asyncio.sleep, response.heartbeat_interval_ms / 1000)

    def reader(
        self, member: str, rules: Callable[[], ShareRules], on_dead: OnDead, now_s: Callable[[], float]
    ) -> Reader:
        if self.is_plain:
            return PlainReader(self._brokers, self.calls.topics, self.queue, member, self.configs)
        return WorkerReader(self.calls, self.queue, member, rules, on_dead)

    def watch_schedules(self, topic: Topic) -> Wait:
        return partial(asyncio.sleep, SCHEDULES_S)

    async def wait(self, id: str, timeout_s: float, instead: Callable[[], Awaitable[bytes | None]]) -> bytes | None:
        now_s = asyncio.get_running_loop().time
        began_s = now_s()
        check_s = CHECK_S

        async def value() -> bytes | None:
            return None if (job := await self.read(id)) is None else job.value

        while True:
            waited_s = now_s() - began_s
            found = None
            try:
                async with timeout(max(LAST_CALL_S, timeout_s - waited_s)):
                    if (found := await value()) is None and waited_s >= min(check_s, timeout_s):
                        check_s = waited_s + min(2 * check_s, CHECK_S_MAX)
                        if (other := await instead()) is not None:
                            found = await value() or other  # it may have been stored meanwhile
            except TimeoutError:
                return None
            except KafkaError as error:
                if not error.retriable or waited_s >= timeout_s:
                    raise
            if found is not None or waited_s >= timeout_s:
                return found
            await next_poll(min(waited_s, 4 * (timeout_s - waited_s)))

    async def wait_for_cancel(self, id: str) -> None:
        now_s = asyncio.get_running_loop().time
        began_s = now_s() - 1
        while True:
            with contextlib.suppress(KafkaError):
                if (job := await self.read(id)) is not None and job.cancel:
                    return
            await next_poll(now_s() - began_s)

    async def delete_finished(self, topic: Topic, number: int, keep_ms: int, now_ms: int) -> None:
        """Otherwise workers do it themselves."""
        if self.is_plain and (read := (await progress(self._brokers, self.queue)).get((topic.id, number))):
            kept = raised(*await self._log.find_time([(topic, number, max(0, now_ms - keep_ms))]))
            if (offset := read.start_offset if kept is None else min(read.start_offset, kept[0])) > 0:
                raised(*await self._log.trim([(topic, number, offset)]))
