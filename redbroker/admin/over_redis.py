"""A cluster for a process with the password of Redis. Each change is made here, and gets its audit line here."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from redbroker.admin.caller import Caller, ThisProcess
from redbroker.admin.cluster import Cluster, MovedMeanwhileError, QueueChange
from redbroker.admin.lookups import topic_named
from redbroker.admin.reports import Question, queues
from redbroker.admin.reports.applications import applications_of
from redbroker.admin.reports.index import REPORTS
from redbroker.admin.reports.topics import records_in_ranges
from redbroker.admin.reports.transactions import finish
from redbroker.admin.reports.work import queue_with
from redbroker.admin.security import StoredSecurity
from redbroker.base.errors import KafkaError, raised
from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.engine.audit.changes import assignments, places
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.metadata.configs import PAUSED, queue_of
from redbroker.machines.share_group import ShareGroup

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.groups.group_list import ListedGroup
    from redbroker.engine.log.log import Bounds, Read, ReadResult
    from redbroker.engine.metadata.topic import Topic
    from redbroker.settings.kafka_configs.values import ConfigValue

log = logging.getLogger(__name__)

TRIMMED_AT_ONCE = 1_000
JOB_CHANGE_S = 10.0
"""For so long, a call to Redis is repeated. A command waits twice as long for a worker."""


class OverRedis(Cluster):
    """The default `caller` is this process."""

    removes_delayed = True

    def __init__(self, engine: Engine, caller: Caller | None = None) -> None:
        self.engine = engine
        self.settings = engine.settings
        self.caller = caller or ThisProcess(engine.changes)

    @property
    def security(self) -> StoredSecurity:
        return StoredSecurity(self.engine.security, self.caller)

    async def report(
        self, kind: str, name: str = "", ranges: Sequence[tuple[int, int, int]] = (), **options: str
    ) -> Any:
        return await REPORTS[kind](self.engine, Question(name, ranges, options=options))

    # --- topics ---------------------------------------------------------------------------------------------------

    def topics(self) -> Mapping[str, Topic]:
        return self.engine.topics.all()

    async def reload_topics(self) -> None:
        await self.engine.topics.reload()

    async def find_topic(self, name: str) -> Topic | None:
        is_text = isinstance(name, str) and name.isascii()  # Redis would also find bytes, and the cache would keep them
        return await self.engine.topics.find(name) if is_text else None

    def default_config(self, name: str) -> str:
        return self.engine.topics.default(name)

    async def create_topic(
        self, name: str, partitions: int | None, configs: Mapping[str, ConfigValue], *, validate_only: bool = False
    ) -> Topic:
        count = self.settings.num_partitions if partitions in (None, -1) else partitions
        async with self._changing_topic("create topic", name, validate_only, partitions=str(count)):
            return await self.engine.topics.create(name, partitions, configs, validate_only=validate_only)

    async def ensure_topic(self, name: str) -> Topic:
        creating = partial(self._changing_topic, "create topic", name, partitions=str(self.settings.num_partitions))
        return await self.engine.topics.ensure(name, creating=creating)

    async def delete_topic(self, name: str) -> None:
        from redbroker.jobs.removed import end_results, unfinished_ids

        owner = None
        ids = list[str]()
        with suppress(KafkaError):  # then they expire later
            if (topic := self.engine.topics.get(name)) and (owner := await queue_with(self.engine, name)):
                ids = await unfinished_ids(self.engine, topic, owner)
        async with self._changing_topic("delete topic", name):
            await self.engine.topics.delete(name)
        with suppress(KafkaError):
            await end_results(self.engine, owner or "", ids, "lost")
        for queue in {name, queue_of(name)}:
            await self._forget_queue(queue)

    async def add_partitions(self, name: str, to: int, *, validate_only: bool = False) -> Topic:
        async with self._changing_topic("add partitions", name, validate_only, partitions=str(to)):
            return await self.engine.topics.grow(name, to, validate_only=validate_only)

    async def alter_configs(
        self, name: str, put: Mapping[str, ConfigValue], unset: Collection[str], *, validate_only: bool = False
    ) -> Topic:
        changes = assignments(dict.fromkeys(unset) | dict(put))
        async with self._changing_topic("change configs", name, validate_only, **changes):
            return await self.engine.topics.configure(name, put, unset, validate_only=validate_only)

    def _changing_topic(
        self, change: str, name: str, validate_only: bool = False, /, **details: str
    ) -> AbstractAsyncContextManager[object]:
        if validate_only or self.caller.has_notes:
            return nullcontext()
        return self.caller.changing(change, topic=name, **details)

    # --- records --------------------------------------------------------------------------------------------------

    def is_readable(self, name: str) -> bool:
        return True

    async def require_readable(self, name: str) -> None:
        """Redis hides nothing."""

    async def bounds(
        self, topic: Topic, partitions: Iterable[int], *, fail_fast: bool = False
    ) -> list[Bounds | KafkaError]:
        return await self.engine.log.bounds([(topic, number) for number in partitions], fail_fast=fail_fast)

    async def find_time(
        self, topic: Topic, partitions: Iterable[int], time_ms: int
    ) -> Sequence[tuple[int, ...] | KafkaError | None]:
        return await self.engine.log.find_time([(topic, number, time_ms) for number in partitions])

    async def count(self, topic: Topic, ranges: Sequence[tuple[int, int, int]]) -> list[int]:
        return await records_in_ranges(self.engine, topic, ranges)

    async def read(self, reads: Sequence[Read], *, max_bytes: int) -> list[ReadResult | KafkaError]:
        return await self.engine.log.read(reads, max_bytes=max_bytes)

    async def wait(self, reads: Sequence[tuple[Read, ReadResult]], timeout_s: float) -> None:
        await self.engine.log.wait(reads, 1, timeout_s)

    async def delete_records(self, topic: Topic, before: Mapping[int, int]) -> list[int | KafkaError]:
        bounds = zip(before, await self.bounds(topic, before), strict=True)
        starts = {number: each.log_start_offset for number, each in bounds if not isinstance(each, KafkaError)}
        return await self.trim([(topic, *each) for each in before.items()], starts)

    async def trim(
        self, wanted: Sequence[tuple[Topic, int, int]], starts: Mapping[int, int] | None = None
    ) -> list[int | KafkaError]:
        """The same for (topic, partition, offset). With the `starts` of one topic, the line says how many are gone."""
        results = [
            each for some in split_into_chunks(wanted, TRIMMED_AT_ONCE) for each in await self.engine.log.trim(some)
        ]
        trimmed = defaultdict[str, dict[TopicPartition, int]](dict)
        unsure = defaultdict[str, list[Any]](list)
        for (topic, number, _), result in zip(wanted, results, strict=True):
            if not isinstance(result, KafkaError):
                trimmed[topic.name][TopicPartition(topic.name, number)] = result
            elif result.may_be_done:
                unsure[topic.name].append((f"{topic.name}:{number}", result))
        for name, offsets in trimmed.items():
            details = {"before": places(offsets)}
            if starts is not None:
                details["messages"] = str(sum(to - starts.get(at.partition, to) for at, to in offsets.items()))
            await self.caller.changed("delete messages", failure=None, topic=name, **details)
        for name, errors in unsure.items():
            partitions = " ".join(place for place, _ in errors)
            await self.caller.changed("delete messages", failure=errors[0][1], topic=name, partitions=partitions)
        return results

    async def remove_delayed(self, partitions: Iterable[TopicPartition], queue: str = "") -> int:
        from redbroker.jobs.changes import QueueChanges

        total = 0
        partitions = sorted(partitions)
        for name in dict.fromkeys(at.topic for at in partitions):
            if (owner := await queue_with(self.engine, name)) is None or queue not in ("", owner):
                continue
            topic = topic_named(self, name)
            changes = QueueChanges(self.engine, owner)
            removed = 0
            async with self.caller.changing("remove delayed jobs", topic=name) as logged:
                for number in (at.partition for at in partitions if at.topic == name):
                    enough = removed + await self.engine.delayed.count(topic, number)  # senders may continue
                    while removed < enough and (some := await changes.remove_delayed(topic, number)):
                        removed += some
                        logged["jobs"] = str(removed)
                if not removed:
                    logged.clear()
            total += removed
        return total

    # --- groups, transactions and workers -------------------------------------------------------------------------

    async def groups(self, types: Collection[str] = ()) -> list[ListedGroup]:
        return await self.engine.groups.list(types=types)

    async def applications(self) -> Collection[str]:
        return await applications_of(self.engine).all()

    async def delete_groups(self, names: Sequence[str]) -> list[KafkaError | None]:
        errors = await self.engine.groups.delete(names)
        for name, error in zip(names, errors, strict=True):
            await self.caller.changed("delete group", group=name, failure=error)
            if error is None:
                await self._forget_queue(name)
        return errors

    async def move_offsets(
        self,
        name: str,
        offsets: Mapping[TopicPartition, int],
        planned: Mapping[TopicPartition, int | None],
        *,
        share: bool,
    ) -> None:
        if share:
            wanted = {(topic_named(self, at.topic), at.partition): offset for at, offset in offsets.items()}
            for result in await self.move_share_offsets(name, wanted):
                raised(result)
            return
        commits = [Commit(*at, offset) for at, offset in offsets.items()]
        entries = await self._entries(name, offsets, planned) if planned else None
        async with self.caller.changing("move offsets", group=name, **_moved(offsets)):
            if entries is None:
                for result in await self.engine.offsets.commit(name, commits):
                    raised(result)
            elif changed := await self.engine.offsets.move(name, commits, entries):
                raise MovedMeanwhileError(changed)

    async def _entries(
        self, name: str, offsets: Mapping[TopicPartition, int], planned: Mapping[TopicPartition, int | None]
    ) -> list[bytes]:
        """The stored entries that a plan replaces."""
        stored = {
            field.decode(): (entry, each.offset) for field, entry, each in await self.engine.offsets.entries(name)
        }
        for at, to in offsets.items():
            if stored.setdefault(str(at), (b"", -1))[1] not in (-1 if planned[at] is None else planned[at], to):
                raise MovedMeanwhileError(at)
        return [stored[str(at)][0] for at in offsets]

    async def move_share_offsets(self, name: str, offsets: Mapping[tuple[Topic, int], int]) -> list[KafkaError | None]:
        """Let a share group continue at an offset of each partition. It is created if necessary."""
        async with self.caller.trying("move offsets", group=name):
            errors = await self.engine.share_offsets.move(name, offsets)
        moved = dict[TopicPartition, int]()
        for ((topic, number), offset), error in zip(offsets.items(), errors, strict=True):
            place = {TopicPartition(topic.name, number): offset}
            if error:
                await self.caller.changed("move offsets", group=name, failure=error, **_moved(place))
            else:
                moved |= place
        if moved:
            await self.caller.changed("move offsets", group=name, failure=None, **_moved(moved))
        return errors

    async def change_queue(self, queue: str, change: QueueChange, job: str = "") -> str:
        from redbroker.jobs.changes import QueueChanges  # it loads pydantic

        exists = await queues.exists(self.engine, queue)
        configs = self.engine.topics.configs
        if change == "empty":
            return str(await self._empty(queue)) if exists else "no queue"
        jobs = QueueChanges(self.engine, queue, JOB_CHANGE_S)
        is_pause = change == "pause"
        subject = {"job": job} if change in ("cancel", "run") else {}
        async with self.caller.changing(f"{change} {'job' if subject else 'queue'}", queue=queue, **subject) as logged:
            if not exists:  # schedules and delayed jobs stay when its group is deleted
                outcome = "done" if change == "cancel" and await jobs.cancel_unique(job, jobs.topics) else "no queue"
            elif subject:
                outcome = await (jobs.cancel if change == "cancel" else jobs.run_now)(job) if job else "unknown"
            elif configs.is_paused(queue) == is_pause:
                outcome = "unchanged"
            else:
                await configs.change_group(queue, {PAUSED: "true"} if is_pause else {}, [PAUSED], noted=False)
                outcome = "done"
            if outcome != "done":
                logged.clear()
        return outcome

    async def _empty(self, queue: str) -> int:
        from redbroker.jobs.emptying import skip_waiting

        names = [
            each for each in queues.topic_names(self.topics(), queue) if await queue_with(self.engine, each) == queue
        ]
        partitions = [
            (topic, n) for topic in filter(None, map(self.topics().get, names)) for n in range(topic.partitions)
        ]
        async with self.caller.changing("empty queue", queue=queue) as logged:
            removed = await self.remove_delayed(TopicPartition(topic.name, number) for topic, number in partitions)
            for topic, number in partitions:
                removed += await skip_waiting(self.engine, topic, number, queue)
                logged["jobs"] = str(removed)
        return removed

    async def _forget_queue(self, name: str) -> None:
        """Delete the configs of a queue whose group and topics are gone. Other groups keep theirs, as in Kafka."""
        engine = self.engine
        configs = self.engine.topics.configs
        try:
            if configs.is_queue(name) and not isinstance(await engine.groups.get(name), ShareGroup):
                await engine.topics.reload()
                if not any(map(engine.topics.get, queues.topic_names(self.topics(), name))):
                    own = [each for each in configs.of_group(name) if not each.startswith(("consumer.", "streams."))]
                    await configs.change_group(name, {}, own, noted=False)
        except KafkaError as error:
            log.warning("Configs of the queue %s may be left: %s See `redbroker config --group`.", name, error.message)

    async def abort_transaction(self, transactional_id: str, number: int) -> bool:
        async with self.caller.changing("abort transaction", transactional_id=transactional_id) as logged:
            if not (aborted := await self.engine.transactions.abort(transactional_id, number)):
                logged.clear()
        await finish(self.engine, transactional_id)
        return aborted

    async def forget_worker(self, address: str) -> bool:
        """Expect a missing worker no longer. False if it is not missing."""
        async with self.caller.changing("forget worker", worker=address) as logged:
            if not (forgotten := await self.engine.workers.forget(address)):
                logged.clear()
        return forgotten


def _moved(offsets: Mapping[TopicPartition, int]) -> dict[str, str]:
    return {"partitions": str(len(offsets)), "offsets": places(offsets)}
