"""Committed offsets, from the coordinator of their group."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine.groups.errors import check_group_id
from redbroker.engine.groups.offsets import NO_COMMIT, UNSTABLE, Commit, Committed
from redbroker.remote.appends import as_of_engine
from redbroker.remote.brokers import GROUP
from redbroker.remote.leaders import Shape
from redbroker.remote.log import MOVE_S
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.remote.brokers import Brokers
    from redbroker.remote.leaders import Part
    from redbroker.remote.topics import RemoteTopics

APPLIED_S = 1.0
STRING_BYTES_MAX = 32_767
"""Apache Kafka closes the connection at a longer string."""
DELETED = frozenset({ErrorCode.UNKNOWN_TOPIC_ID, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION})


class RemoteOffsets:
    """See `ClientOffsets`."""

    def __init__(self, brokers: Brokers, topics: RemoteTopics) -> None:
        self._brokers = brokers
        self._topics = topics

    async def commit(
        self,
        name: str,
        commits: Sequence[Commit],
        *,
        member_id: str = "",
        epoch: int = -1,
        instance_id: str | None = None,
        **transaction: Any,
    ) -> list[KafkaError | None]:
        """`transaction`: the other fields of TxnOffsetCommit. A topic that was just deleted is no error."""
        check_group_id(name)
        shape = Shape("txn_offset_commit" if transaction else "offset_commit", Permission.READ_TOPIC, has_ids=True)
        needed = (
            (Permission.READ_GROUP, name),
            (Permission.WRITE_TRANSACTIONAL_ID, transaction.get("transactional_id", "")),
        )
        parts = [await self._part(each) for each in commits]
        errors: list[KafkaError | None] = []
        async with self._brokers.coordinator(GROUP, name) as coordinator:
            response = await self._brokers.ask(
                shape.api,
                to=coordinator,
                lane="" if transaction else "commits",
                group_id=name,
                member_id=member_id,
                generation_id_or_member_epoch=epoch,
                group_instance_id=instance_id,
                **shape.fields(parts),
                **transaction,
            )
            results = shape.results(self._brokers, parts, response, *needed)
            if any(getattr(each, "code", None) in DELETED for each in results):
                await self._topics.refresh()
            for (topic, *_), each in zip(parts, results, strict=True):
                if not isinstance(each, KafkaError) or (each.code in DELETED and not self._topics.by_id(topic.id)):
                    errors.append(None)
                elif each.code is ErrorCode.OFFSET_METADATA_TOO_LARGE:
                    errors.append(each)
                else:
                    raise as_of_engine(each)
        return errors

    async def _part(self, commit: Commit) -> Part:
        if (topic := await self._topics.find(commit.topic)) is None:
            raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"There is no topic {commit.topic}.")
        if len(commit.metadata.encode()) > STRING_BYTES_MAX:
            raise KafkaError(ErrorCode.OFFSET_METADATA_TOO_LARGE, "The metadata exceeds offset.metadata.max.bytes.")
        fields = {"committed_offset": commit.offset, "committed_leader_epoch": commit.leader_epoch}
        return topic, commit.partition, {**fields, "committed_metadata": commit.metadata}

    async def fetch(
        self, name: str, partitions: Sequence[TopicPartition] | None = None, *, stable: bool = False
    ) -> dict[TopicPartition, Committed]:
        check_group_id(name)
        # Apache Kafka applies the offsets of a transaction a moment after it has confirmed the commit.
        end_s = time.monotonic() + (0 if stable or self._brokers.are_workers else APPLIED_S)
        while True:
            waits = time.monotonic() < end_s
            found = await Backoff(0.05, 1.0).retry(
                partial(self._fetch, name, partitions, stable or waits), within_s=MOVE_S
            )
            if not (waits and any(each is UNSTABLE for each in found.values())):
                break
            await asyncio.sleep(APPLIED_S / 50)
        return (
            dict(sorted(found.items())) if partitions is None else {at: found.get(at, NO_COMMIT) for at in partitions}
        )

    async def _fetch(
        self, name: str, partitions: Sequence[TopicPartition] | None, stable: bool
    ) -> dict[TopicPartition, Committed]:
        numbers: dict[str, list[int]] = {}
        for at in partitions or ():
            numbers.setdefault(at.topic, []).append(at.partition)
        if partitions is None:
            await self._topics.reload()
        topics = filter(None, [await self._topics.find(each) for each in numbers])
        wanted = [{"name": each.name, "topic_id": each.id, "partition_indexes": numbers[each.name]} for each in topics]
        groups = [{"group_id": name, "topics": None if partitions is None else wanted}]
        found = {}
        async with self._brokers.coordinator(GROUP, name) as to:
            [group] = (await self._brokers.ask("offset_fetch", to=to, groups=groups, require_stable=stable)).groups
            for result in self._brokers.check(group, (Permission.DESCRIBE_GROUP, name)).topics:
                if (topic := self._topics.by_id(result.topic_id) or self._topics.get(result.name)) is None:
                    continue
                for each in result.partitions:
                    at = TopicPartition(topic.name, each.partition_index)
                    if each.error_code == ErrorCode.UNSTABLE_OFFSET_COMMIT:
                        found[at] = UNSTABLE
                    elif error := self._brokers.error(each, (Permission.DESCRIBE_TOPIC, topic.name)):
                        self._topics.changed()
                        raise error
                    elif each.committed_offset >= 0:
                        found[at] = Committed(each.committed_offset, each.committed_leader_epoch, each.metadata or "")
        return found
