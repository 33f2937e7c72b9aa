"""A cluster for a process with the password of Redis. Each change is made here, and gets its audit line here."""

import logging
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from functools import partial
from typing import TYPE_CHECKING, cast

from redbroker.admin.applications import load_descriptions
from redbroker.admin.caller import Caller, ThisProcess
from redbroker.admin.cluster import Cluster, MovedMeanwhileError
from redbroker.admin.counts import count_records_between
from redbroker.admin.giving_up import plan_give_up
from redbroker.admin.key_requests import store_key_request
from redbroker.admin.lookups import get_topic
from redbroker.admin.reports import ReportRequest
from redbroker.admin.reports.index import find_builder
from redbroker.admin.reports.topics import count_records_in_ranges
from redbroker.admin.reports.transactions import wait_until_finished
from redbroker.admin.reports.waiting_keys import format_position
from redbroker.admin.reports.work import find_queue_of_topic
from redbroker.admin.security import StoredSecurity
from redbroker.base.errors import KafkaError, value_or_raise
from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.engine.audit.changes import format_assignments, format_offsets
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.metadata.configs import list_queue_topics, queue_of
from redbroker.engine.rules.share_group import ShareGroup

if TYPE_CHECKING:
    from redbroker.admin.erasure.request import Erasure
    from redbroker.admin.extensions import AdminExtensions, QueueChange
    from redbroker.admin.reports import PartitionRange
    from redbroker.admin.reports.catalog import Report
    from redbroker.engine import Engine
    from redbroker.engine.groups.done_journals import DoneJournals
    from redbroker.engine.groups.group_list import ListedGroup
    from redbroker.engine.log.log import Bounds, Read, ReadResult
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.reports.key_requests import KeyRequest
    from redbroker.security.permissions import Permission
    from redbroker.settings.kafka_configs.values import ConfigValue

log = logging.getLogger(__name__)

TRIMMED_AT_ONCE = 1_000
NO_OFFSET = -1
"""Kafka's committed offset of a partition without a commit."""


class OverRedis(Cluster):
    """A `Cluster` that uses the engine directly. Changes are logged for `caller`, by default for this process."""

    removes_delayed = True

    def __init__(self, engine: Engine, extensions: AdminExtensions, caller: Caller | None = None) -> None:
        self.engine = engine
        self.extensions = extensions
        self.settings = engine.settings
        self.caller = caller or ThisProcess(engine.changes)

    @property
    def security(self) -> StoredSecurity:
        return StoredSecurity(self.engine.security, self.caller)

    async def require_permission(
        self, permission: Permission, name: str, *, or_on_cluster: Permission | None = None
    ) -> None:
        self.caller.require_change(permission, name)

    @property
    def done_journals(self) -> DoneJournals:
        return self.engine.done_journals

    async def load_report[Result](
        self, report: Report[Result], name: str = "", ranges: Sequence[PartitionRange] = (), **options: str
    ) -> Result:
        build = find_builder(report.name, self.extensions)
        if build is None:
            raise KeyError(report.name)
        return cast("Result", await build(self.engine, ReportRequest(name, ranges, options=options)))

    # --- topics ---------------------------------------------------------------------------------------------------

    def get_topics(self) -> Mapping[str, Topic]:
        return self.engine.topics.all()

    async def reload_topics(self) -> None:
        await self.engine.topics.reload()

    async def find_topic(self, name: str) -> Topic | None:
        # A name that is passed as bytes would be found in Redis, and would then stay in the cache of topics as bytes.
        if not (isinstance(name, str) and name.isascii()):
            return None
        return await self.engine.topics.find(name)

    def get_default_config(self, name: str) -> str:
        return self.engine.topics.default(name)

    async def create_topic(
        self, name: str, partitions: int | None, configs: Mapping[str, ConfigValue], *, validate_only: bool = False
    ) -> Topic:
        count = self.settings.num_partitions if partitions in (None, -1) else partitions  # -1 is Kafka's "default"
        async with self._audit_topic_change("create topic", name, validate_only, partitions=str(count)):
            return await self.engine.topics.create(name, partitions, configs, validate_only=validate_only)

    async def ensure_topic(self, name: str) -> Topic:
        default_count = str(self.settings.num_partitions)
        audit_creation = partial(self._audit_topic_change, "create topic", name, partitions=default_count)
        return await self.engine.topics.ensure(name, creating=audit_creation)

    async def delete_topic(self, name: str) -> None:
        """Delete a topic with its records. If it has the jobs of a queue, the unfinished ones get the result `lost`.

        If the queue then has neither a topic nor a group left, its configs are deleted, too.
        """
        topic = self.engine.topics.get(name)
        ending_jobs: AbstractAsyncContextManager[None] = nullcontext()
        # If the queue cannot be looked up, the topic is deleted anyway, and the stored results expire later.
        with suppress(KafkaError):
            if topic and (queue := await find_queue_of_topic(self.engine, name)):
                ending_jobs = self.extensions.queues.end_jobs_with_topic(self.engine, queue, topic)
        async with ending_jobs, self._audit_topic_change("delete topic", name):
            await self.engine.topics.delete(name)
        # `mails.high` can be a queue of its own, or a priority topic of the queue `mails`.
        for possible_queue in {name, queue_of(name)}:
            await self._delete_configs_if_queue_is_gone(possible_queue)

    async def add_partitions(self, name: str, to: int, *, validate_only: bool = False) -> Topic:
        async with self._audit_topic_change("add partitions", name, validate_only, partitions=str(to)):
            return await self.engine.topics.grow(name, to, validate_only=validate_only)

    async def alter_configs(
        self, name: str, put: Mapping[str, ConfigValue], unset: Collection[str], *, validate_only: bool = False
    ) -> Topic:
        audit_fields = format_assignments(dict.fromkeys(unset) | dict(put))
        async with self._audit_topic_change("change configs", name, validate_only, **audit_fields):
            return await self.engine.topics.configure(name, put, unset, validate_only=validate_only)

    def _audit_topic_change(
        self, change: str, name: str, validate_only: bool = False, /, **details: str
    ) -> AbstractAsyncContextManager[object]:
        """Return a context that writes the change of a topic to the audit log.

        The context does nothing if the change is only validated, or if the Lua script that makes the change also stores
        the audit line for this caller.
        """
        if validate_only or self.caller.is_audited_by_scripts:
            return nullcontext()
        return self.caller.audit_block(change, topic=name, **details)

    # --- records --------------------------------------------------------------------------------------------------

    def is_readable(self, name: str) -> bool:
        return True

    async def require_readable(self, name: str) -> None:
        """Do nothing: a process that connects to Redis directly may read every topic."""

    async def load_bounds(
        self, topic: Topic, partitions: Iterable[int], *, fail_fast: bool = False
    ) -> list[Bounds | KafkaError]:
        return await self.engine.log.bounds([(topic, partition) for partition in partitions], fail_fast=fail_fast)

    async def find_time(
        self, topic: Topic, partitions: Iterable[int], time_ms: int
    ) -> Sequence[tuple[int, ...] | KafkaError | None]:
        return await self.engine.log.find_time([(topic, partition, time_ms) for partition in partitions])

    async def count_records(self, topic: Topic, ranges: Sequence[PartitionRange]) -> list[int]:
        return await count_records_in_ranges(self.engine, topic, ranges)

    async def read(self, reads: Sequence[Read], *, max_bytes: int) -> list[ReadResult | KafkaError]:
        return await self.engine.log.read(reads, max_bytes=max_bytes)

    async def wait(self, reads: Sequence[tuple[Read, ReadResult]], timeout_s: float) -> None:
        missing_bytes = 1  # any new record ends the wait
        await self.engine.log.wait(reads, missing_bytes, timeout_s)

    async def delete_records(self, topic: Topic, before: Mapping[int, int]) -> list[int | KafkaError]:
        """Delete the records before an offset of each partition. Return the new log start offsets, or the errors.

        The records are counted first, so that the audit line can say how many were deleted.
        """
        starts = {}
        for partition, bounds in zip(before, await self.load_bounds(topic, before), strict=True):
            if not isinstance(bounds, KafkaError):
                starts[partition] = bounds.log_start_offset
        record_counts = await count_records_between(self, topic, starts, before)
        targets = [(topic, partition, offset) for partition, offset in before.items()]
        return await self.trim(targets, record_counts)

    async def trim(
        self, targets: Sequence[tuple[Topic, int, int]], record_counts: Mapping[int, int] | None = None
    ) -> list[int | KafkaError]:
        """Delete the records before each (topic, partition, offset). Return the new log start offsets, or the errors.

        Each topic gets a line in the audit log. If all targets are of one topic, `record_counts` can have the records
        to delete by partition. Then the line also says how many were deleted.
        """
        results: list[int | KafkaError] = []
        for chunk in split_into_chunks(targets, TRIMMED_AT_ONCE):
            results += await self.engine.log.trim(chunk)

        # The rest writes the audit log. For each topic, one line has the partitions that were trimmed, and another one
        # those that have returned an error but may be trimmed anyway.
        new_starts = defaultdict[str, dict[TopicPartition, int]](dict)
        perhaps_trimmed = defaultdict[str, list[str]](list)
        first_errors: dict[str, KafkaError] = {}
        for (topic, partition, _), result in zip(targets, results, strict=True):
            if not isinstance(result, KafkaError):
                new_starts[topic.name][TopicPartition(topic.name, partition)] = result
            elif result.may_be_done:
                perhaps_trimmed[topic.name].append(f"{topic.name}:{partition}")
                first_errors.setdefault(topic.name, result)
        for name, offsets in new_starts.items():
            details = {"before": format_offsets(offsets)}
            if record_counts is not None:
                deleted_count = sum(record_counts.get(partition, 0) for _, partition in offsets)
                details["messages"] = f"{deleted_count:,}".replace(",", "")  # "at most" stays
            await self.caller.audit_change("delete messages", failure=None, topic=name, **details)
        for name, partition_names in perhaps_trimmed.items():
            partitions = " ".join(partition_names)
            await self.caller.audit_change(
                "delete messages", failure=first_errors[name], topic=name, partitions=partitions
            )
        return results

    async def erase_key(self, topic: Topic, keys: Collection[bytes], *, dry_run: bool) -> Erasure:
        from redbroker.admin.erasure.erasing import Eraser  # few processes ever need it

        eraser = Eraser(self.engine, self.extensions, self.caller, topic, keys)
        return await (eraser.preview() if dry_run else eraser.erase())

    async def remove_delayed(self, partitions: Iterable[TopicPartition], queue: str = "") -> int:
        partitions_by_topic = defaultdict[str, list[int]](list)
        for name, partition in sorted(partitions):
            partitions_by_topic[name].append(partition)
        removed_count = 0
        for name, topic_partitions in partitions_by_topic.items():
            owning_queue = await find_queue_of_topic(self.engine, name)
            is_other_queue = bool(queue) and queue != owning_queue
            if owning_queue is None or is_other_queue:
                continue
            topic = get_topic(self, name)
            removed_count += await self.extensions.queues.remove_delayed(
                self.engine, self.caller, owning_queue, topic, topic_partitions
            )
        return removed_count

    # --- groups, transactions and workers -------------------------------------------------------------------------

    async def list_groups(self, types: Collection[str] = ()) -> list[ListedGroup]:
        return await self.engine.groups.list(types=types)

    async def list_applications(self) -> Collection[str]:
        return await load_descriptions(self.engine)

    async def delete_offsets(self, name: str, topic: Topic) -> None:
        partitions = [TopicPartition(topic.name, index) for index in range(topic.partitions)]
        async with self.caller.audit_block("delete offsets", group=name, partitions=" ".join(map(str, partitions))):
            for error in await self.engine.offsets.delete(name, partitions):
                if error:
                    raise error

    async def delete_groups(self, names: Sequence[str]) -> list[KafkaError | None]:
        # Stored renames that have ended are forgotten before and after the deletion. Otherwise one would hold again
        # when its old group has lost its offsets, or when an unrelated group gets its new name.
        await self._forget_ended_renames()
        errors = await self.engine.groups.delete(names)
        for name, error in zip(names, errors, strict=True):
            await self.caller.audit_change("delete group", group=name, failure=error)
            if error is None:
                await self._delete_configs_if_queue_is_gone(name)
        await self._forget_ended_renames()
        return errors

    async def _forget_ended_renames(self) -> None:
        with suppress(KafkaError):  # another group may be unavailable; the next deletion tries again
            await self.engine.renames.forget_ended()

    async def give_up_record(self, group: str, topic: str, partition: int, offset: int) -> None:
        """Store a request that the member in which this record waits makes its last attempt. It reads that later.

        Only commands of 0.12.0 ask a worker for this. Later ones use `request_keys`, which gets an answer.
        """
        plan = await plan_give_up(self, group, topic, partition, offset)
        request = {format_position(topic, partition, offset): plan.member.encode()}
        subject = {"group": group, "topic": topic, "partition": str(partition), "offset": str(offset)}
        async with self.caller.audit_block("give up record", **subject):
            await self.engine.activity.store(group, "given_up", request)

    async def request_keys(self, group: str, request: KeyRequest) -> None:
        await store_key_request(self.engine.activity, self.caller, group, request)

    async def store_rename(self, old: str, new: str) -> None:
        async with self.caller.audit_block("store rename", group=old, to=new):
            await self.engine.renames.store(old, new)

    async def move_offsets(
        self,
        name: str,
        offsets: Mapping[TopicPartition, int],
        planned: Mapping[TopicPartition, int | None],
        *,
        share: bool,
        metadata: Mapping[TopicPartition, str] = {},
    ) -> None:
        """Set the offsets of a group without members, and write an audit line. With `share`, it is a share group.

        `planned` has the committed offsets that a person saw before confirming the change. If it is not empty, and
        another process has changed one of them since, `MovedMeanwhileError` is raised and nothing is moved. Share
        groups ignore `planned`.
        """
        if share:
            share_offsets = {
                (get_topic(self, topic), partition): offset for (topic, partition), offset in offsets.items()
            }
            for result in await self.move_share_offsets(name, share_offsets):
                value_or_raise(result)
            return
        commits = [Commit(*key, offset, metadata=metadata.get(key, "")) for key, offset in offsets.items()]
        expected_entries = await self._load_planned_entries(name, offsets, planned) if planned else None
        async with self.caller.audit_block("move offsets", group=name, **_describe_move(offsets)):
            if expected_entries is None:
                for result in await self.engine.offsets.commit(name, commits):
                    value_or_raise(result)
            elif changed_partition := await self.engine.offsets.move(name, commits, expected_entries):
                raise MovedMeanwhileError(changed_partition)

    async def _load_planned_entries(
        self, name: str, offsets: Mapping[TopicPartition, int], planned: Mapping[TopicPartition, int | None]
    ) -> list[bytes]:
        """Return the bytes that Redis stores for a group's commit in each partition of `offsets`, or b"" without one.

        The Lua script that moves the offsets gets these entries, and only moves if they are still the same. Raises
        `MovedMeanwhileError` if a stored offset is neither the old one in `planned` nor the new one in `offsets`.
        """
        stored = {}
        for field, entry, commit in await self.engine.offsets.load_entries(name):
            stored[field.decode()] = (entry, commit.offset)
        entries = []
        for partition, new_offset in offsets.items():
            entry, stored_offset = stored.get(str(partition), (b"", NO_OFFSET))
            old_offset = NO_OFFSET if planned[partition] is None else planned[partition]
            if stored_offset not in (old_offset, new_offset):
                raise MovedMeanwhileError(partition)
            entries.append(entry)
        return entries

    async def move_share_offsets(self, name: str, offsets: Mapping[tuple[Topic, int], int]) -> list[KafkaError | None]:
        """Let a share group continue at an offset of each partition, and return the error of each, or None.

        The group is created if necessary. The moved partitions share one line in the audit log.
        """
        async with self.caller.audit_failure("move offsets", group=name):
            errors = await self.engine.share_offsets.move(name, offsets)
        moved: dict[TopicPartition, int] = {}
        for ((topic, partition), offset), error in zip(offsets.items(), errors, strict=True):
            move = {TopicPartition(topic.name, partition): offset}
            if error:
                await self.caller.audit_change("move offsets", group=name, failure=error, **_describe_move(move))
            else:
                moved |= move
        if moved:
            await self.caller.audit_change("move offsets", group=name, failure=None, **_describe_move(moved))
        return errors

    async def change_queue(self, queue: str, change: QueueChange, job: str = "") -> str:
        return await self.extensions.queues.change_queue(self.engine, self.caller, queue, change, job)

    async def _delete_configs_if_queue_is_gone(self, name: str) -> None:
        """Delete the group configs of a queue if its share group and all its topics are deleted. Errors are logged.

        As in Kafka, other types of groups keep their configs after they are deleted. So configs that begin with
        `consumer.` or `streams.` stay: they are for such a group with the same name.
        """
        engine = self.engine
        configs = engine.topics.configs
        try:
            if not configs.is_queue(name):
                return
            has_share_group = isinstance(await engine.groups.get(name), ShareGroup)
            if has_share_group:
                return
            await engine.topics.reload()
            if any(engine.topics.get(topic) for topic in list_queue_topics(self.get_topics(), name)):
                return
            unset = [
                config for config in configs.get_group_configs(name) if not config.startswith(("consumer.", "streams."))
            ]
            await configs.change_group(name, {}, unset, audit=False)
        except KafkaError as error:
            log.warning("Configs of the queue %s may be left: %s See `redbroker config --group`.", name, error.message)

    async def abort_transaction(self, transactional_id: str, number: int) -> bool:
        async with self.caller.audit_block("abort transaction", transactional_id=transactional_id) as audit_fields:
            aborted = await self.engine.transactions.abort(transactional_id, number)
            if not aborted:
                audit_fields.clear()  # nothing has changed, so write no audit line
        await wait_until_finished(self.engine, transactional_id)
        return aborted

    async def forget_worker(self, address: str) -> bool:
        """Stop reporting a worker as missing, that is, as one that has ended without being stopped.

        Return False if the worker with this address is not missing.
        """
        async with self.caller.audit_block("forget worker", worker=address) as audit_fields:
            forgotten = await self.engine.workers.forget(address)
            if not forgotten:
                audit_fields.clear()  # nothing has changed, so write no audit line
        return forgotten

    async def forget_losses(self, until_ms: int | None = None) -> None:
        """Stop reporting the records that Redis has lost so far, or up to a time."""
        async with self.caller.audit_block("forget losses") as audit_fields:
            losses = await self.engine.log.losses.forget(until_ms)
            if losses:
                audit_fields["records"] = str(sum(loss.records for loss in losses))
            else:
                audit_fields.clear()  # nothing has changed, so write no audit line


def _describe_move(offsets: Mapping[TopicPartition, int]) -> dict[str, str]:
    """Return the fields of the audit line for moved offsets."""
    return {"partitions": str(len(offsets)), "offsets": format_offsets(offsets)}
