"""Deletes the records of retry topics that are done, as streams/tasks/purge.py does for internal topics.

They have no retention, so that no retry is lost. And if the offsets of a group expire because it has not run for a
week, it reads its retry topics from their beginning. Then they must contain only what is not done.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Mapping
from typing import TYPE_CHECKING

from redbroker.base.earlier_names import logger_name
from redbroker.base.errors import KafkaError
from redbroker.base.types import TopicPartition
from redbroker.streams.tasks.purge import delete_before

if TYPE_CHECKING:
    from redbroker.app.handlers.subscription import Subscription
    from redbroker.client.consumer.consumer import Consumer
    from redbroker.client.types import OffsetAndMetadata
    from redbroker.engine.interface import ClientEngine


log = logging.getLogger(logger_name(__name__))

PURGE_S = 30.0


class FinishedRetries:
    """Deletes what one subscription has done. Each member of the group does it for its partitions."""

    def __init__(self, engine: ClientEngine, consumer: Consumer, subscription: Subscription) -> None:
        self._engine = engine
        self._consumer = consumer
        self._subscription = subscription
        self._deleted: dict[TopicPartition, int] = {}

    async def run(self) -> None:
        """Run until cancelled. A failover can lose the newest commits, so their records stay for one interval."""
        before: Mapping[TopicPartition, int] = {}
        while True:
            await asyncio.sleep(PURGE_S)
            try:
                now = await self._done()
                await self._delete(
                    {partition: min(before[partition], now[partition]) for partition in before.keys() & now}
                )
                before = now
            except KafkaError as error:
                log.debug("%s: finished retries will be deleted later: %s", self._subscription.topic.name, error)

    async def delete(self) -> None:
        """Delete all that is committed."""
        await self._delete(await self._done())

    async def _delete(self, before: Mapping[TopicPartition, int]) -> None:
        """Only if there is more than last time: workers write each request into the audit log."""
        due = {each: at for each, at in before.items() if at != self._deleted.get(each, 0)}
        self._deleted |= await delete_before(self._engine, due)

    async def _done(self) -> dict[TopicPartition, int]:
        """Per partition of a retry topic, the offset before which all records are done."""
        partitions = [each for each in self._consumer.assignment() if each.topic != self._subscription.topic.name]
        if not partitions:
            return {}
        done: dict[TopicPartition, int] = {}
        for partition, commit in (await self._consumer.committed(*partitions)).items():
            if commit is not None:
                done[partition] = await self._done_before(partition, commit)
        for topic in {each.topic for each in done}:
            for group in await self._other_groups(topic):
                committed = await self._engine.offsets.fetch(group, [each for each in done if each.topic == topic])
                done |= {each: min(done[each], max(0, found.offset)) for each, found in committed.items()}
        return done

    async def _done_before(self, partition: TopicPartition, commit: OffsetAndMetadata) -> int:
        """Return the committed offset, or the truncation of the log if that is earlier: the retries there are new."""
        if commit.offset == self._deleted.get(partition, 0):
            return commit.offset  # saves a request, because nothing would be deleted
        end_offset = await self._consumer.commits.truncated_to(partition, commit.leader_epoch)
        return commit.offset if end_offset is None else min(commit.offset, end_offset)

    async def _other_groups(self, retry_topic: str) -> list[str]:
        """Other groups that may have records there: earlier versions also named it so for `a` and `b.c`, not only for
        `a.b` and `c`.
        """
        stem = retry_topic.rpartition(".retry-")[0]
        named = {stem.removeprefix(f"{name}.") for name in self._engine.topics.all() if stem.startswith(f"{name}.")}
        return [each for each in named - {self._subscription.group} if await self._has_offsets(each)]

    async def _has_offsets(self, group: str) -> bool:
        """A name with a digest is not shared, and a login may have no right on the group that it seems to name."""
        return not re.search(r"(^|\.)[0-9a-f]{16}$", group) and bool(await self._engine.offsets.fetch(group))
