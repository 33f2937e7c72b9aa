"""Committed offsets, from the coordinator of their group."""

import asyncio
import time
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition, check_group_id
from redbroker.client.remote.appends import with_engine_code
from redbroker.client.remote.brokers import GROUP_KEY_TYPE
from redbroker.client.remote.leaders import PartitionApi
from redbroker.client.remote.remedies import BRIEF_WAIT_S, FAILOVER_WAIT_S, repeat
from redbroker.engine.groups.offsets import NO_COMMIT, UNSTABLE, Commit, Committed
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.client.remote.brokers import Brokers
    from redbroker.client.remote.leaders import Part
    from redbroker.client.remote.topics import RemoteTopics

APPLIED_S = 1.0
"""Apache Kafka applies the offsets of a transaction within this time after it has confirmed the commit."""
STRING_BYTES_MAX = 32_767
"""Apache Kafka closes the connection at a longer string."""
DELETED = frozenset({ErrorCode.UNKNOWN_TOPIC_ID, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION})


class RemoteOffsets:
    """Commits and fetches the offsets of groups at their coordinators. It implements `ClientOffsets`."""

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
    ) -> list[KafkaError | None]:
        """Commit offsets as `commit_once` does, and repeat that after temporary errors, for `BRIEF_WAIT_S`.

        The consumer repeats a commit a fixed number of times. With this wait, they outlast the failover of a broker.
        """
        commit = partial(self.commit_once, name, commits, member_id=member_id, epoch=epoch, instance_id=instance_id)
        return await repeat(commit, within_s=BRIEF_WAIT_S)

    async def commit_once(
        self,
        name: str,
        commits: Sequence[Commit],
        *,
        member_id: str,
        epoch: int,
        instance_id: str | None,
        **transaction: Any,
    ) -> list[KafkaError | None]:
        """Commit offsets of the group `name`. Return None for each commit, or its OFFSET_METADATA_TOO_LARGE error.

        Other errors are raised, but a topic that was just deleted is no error. With `transaction`, which has the other
        fields of TxnOffsetCommit, the offsets become part of that transaction.
        """
        check_group_id(name)
        partition_api = PartitionApi(
            "txn_offset_commit" if transaction else "offset_commit", Permission.READ_TOPIC, has_ids=True
        )
        needed = (
            (Permission.READ_GROUP, name),
            (Permission.WRITE_TRANSACTIONAL_ID, transaction.get("transactional_id", "")),
        )
        parts = []
        for commit in commits:
            part = await self._build_part(commit)
            parts.append(part)
        errors: list[KafkaError | None] = []
        async with self._brokers.use_coordinator(GROUP_KEY_TYPE, name) as coordinator:
            response = await self._brokers.ask(
                partition_api.api,
                to=coordinator,
                connection_name="" if transaction else "commits",
                group_id=name,
                member_id=member_id,
                generation_id_or_member_epoch=epoch,
                group_instance_id=instance_id,
                **partition_api.build_fields(parts),
                **transaction,
            )
            results = partition_api.parse_results(self._brokers, parts, response, *needed)
            if any(getattr(result, "code", None) in DELETED for result in results):
                await self._topics.refresh()
            for (topic, partition, _), result in zip(parts, results, strict=True):
                if not isinstance(result, KafkaError):
                    errors.append(None)
                elif result.code in DELETED and not self._topics.by_id(topic.id):
                    errors.append(None)  # the topic was deleted, so its offset is not needed
                elif result.code is ErrorCode.UNKNOWN_TOPIC_OR_PARTITION and transaction and member_id:
                    # Redis has gone back to before the partition was added. That error is retriable, and comes before
                    # the check of the member, so the transaction would be repeated for ever.
                    raise KafkaError(ErrorCode.FENCED_MEMBER_EPOCH, f"{topic.name}:{partition} no longer exists.")
                elif result.code is ErrorCode.OFFSET_METADATA_TOO_LARGE:
                    errors.append(result)
                else:
                    raise with_engine_code(result)
        return errors

    async def _build_part(self, commit: Commit) -> Part:
        """Return the partition of a commit with its request fields.

        Raises for an unknown topic or too long metadata.
        """
        topic = await self._topics.find(commit.topic)
        if topic is None:
            raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"There is no topic {commit.topic}.")
        if len(commit.metadata.encode()) > STRING_BYTES_MAX:
            raise KafkaError(ErrorCode.OFFSET_METADATA_TOO_LARGE, "The metadata exceeds offset.metadata.max.bytes.")
        fields = {
            "committed_offset": commit.offset,
            "committed_leader_epoch": commit.leader_epoch,
            "committed_metadata": commit.metadata,
        }
        return topic, commit.partition, fields

    async def fetch(
        self, name: str, partitions: Sequence[TopicPartition] | None = None, *, stable: bool = False
    ) -> dict[TopicPartition, Committed]:
        """Return the committed offsets of the group `name` in these partitions, or in all that have one.

        A listed partition without an offset gets `NO_COMMIT`. With `stable`, one that an open transaction may change
        gets `UNSTABLE`. Temporary errors are retried for `FAILOVER_WAIT_S`.
        """
        check_group_id(name)
        # Apache Kafka applies the offsets of a transaction a moment after it has confirmed the commit. So even without
        # `stable`, ask it for stable offsets at first, and repeat that for up to `APPLIED_S` while one is unstable.
        wait_end_s = time.monotonic() + (0 if stable or self._brokers.are_workers else APPLIED_S)
        while True:
            waits_for_transactions = time.monotonic() < wait_end_s
            fetch_once = partial(self._fetch_once, name, partitions, stable=stable or waits_for_transactions)
            offsets = await repeat(fetch_once, within_s=FAILOVER_WAIT_S)
            has_unstable = any(committed is UNSTABLE for committed in offsets.values())
            if not (waits_for_transactions and has_unstable):
                break
            await asyncio.sleep(APPLIED_S / 50)
        if partitions is None:
            return dict(sorted(offsets.items()))
        return {partition: offsets.get(partition, NO_COMMIT) for partition in partitions}

    async def _fetch_once(
        self, name: str, partitions: Sequence[TopicPartition] | None, stable: bool
    ) -> dict[TopicPartition, Committed]:
        """Send one OffsetFetch request, and return the offsets that exist. Without `partitions`, it asks for all."""
        if partitions is None:
            await self._topics.reload()  # the response may name any topic, and only by its id
            topic_entries = None
        else:
            topic_entries = await self._build_topic_entries(partitions)
        groups = [{"group_id": name, "topics": topic_entries}]
        async with self._brokers.use_coordinator(GROUP_KEY_TYPE, name) as coordinator:
            response = await self._brokers.ask("offset_fetch", to=coordinator, groups=groups, require_stable=stable)
            [group] = response.groups
            self._brokers.check(group, (Permission.DESCRIBE_GROUP, name))
            return self._parse_offsets(group.topics)

    async def _build_topic_entries(self, partitions: Sequence[TopicPartition]) -> list[dict[str, Any]]:
        """Group partitions by topic for an OffsetFetch request. Topics that do not exist are left out."""
        indexes_by_topic: dict[str, list[int]] = {}
        for partition in partitions:
            indexes_by_topic.setdefault(partition.topic, []).append(partition.partition)
        entries = []
        for name, indexes in indexes_by_topic.items():
            if topic := await self._topics.find(name):
                entries.append({"name": topic.name, "topic_id": topic.id, "partition_indexes": indexes})
        return entries

    def _parse_offsets(self, topic_results: Sequence[Any]) -> dict[TopicPartition, Committed]:
        """Return the offsets in an OffsetFetch response, without those of unknown topics.

        Raises a partition's error.
        """
        offsets = {}
        for topic_result in topic_results:
            topic = self._topics.by_id(topic_result.topic_id) or self._topics.get(topic_result.name)
            if topic is None:
                continue
            for result in topic_result.partitions:
                partition = TopicPartition(topic.name, result.partition_index)
                if result.error_code == ErrorCode.UNSTABLE_OFFSET_COMMIT:
                    offsets[partition] = UNSTABLE
                elif error := self._brokers.find_error(result, (Permission.DESCRIBE_TOPIC, topic.name)):
                    self._topics.changed()
                    raise error
                elif result.committed_offset >= 0:
                    offsets[partition] = Committed(
                        result.committed_offset, result.committed_leader_epoch, result.metadata or ""
                    )
        return offsets
