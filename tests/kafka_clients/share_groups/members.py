"""A member of a share group that sends single requests."""

import asyncio
import uuid
from collections.abc import Awaitable, Callable
from typing import Any

from tests.kafka_clients.transactions.producer import PASSING, until
from tests.kafka_clients.transactions.stage import Stage

FIRST_HEARTBEATS = 6
"""Kafka creates the state of new share partitions between the first heartbeats."""


class ShareMember:
    """A member of a share group."""

    def __init__(self, stage: Stage, group: str) -> None:
        self.stage = stage
        self.group = group
        self.id = str(uuid.uuid4())
        self.epoch = 0
        self.previous = 0

    async def beat(self, epoch: int | None = None, **fields: Any) -> Any:
        """Send a heartbeat with the last epoch, or another one."""
        named = {"group_id": self.group, "member_id": self.id, "member_epoch": self.epoch if epoch is None else epoch}
        response = await self.stage.ask("ShareGroupHeartbeat", 1, **(named | fields))
        if not response.error_code and response.member_epoch > self.epoch:
            self.previous = self.epoch
            self.epoch = response.member_epoch
        return response

    async def join(self, *topics: str) -> Any:
        """Join, and send heartbeats until the member has partitions. Return the last assignment."""
        await self.configure("share.assignment.interval.ms", "0")  # the default of Kafka is a second
        response = await until(self._accepted(topics or (self.stage.topic,)))
        assigned = response.assignment
        for _ in range(FIRST_HEARTBEATS):
            if assigned.topic_partitions:
                break
            await asyncio.sleep(0.1)
            assigned = (await self.beat()).assignment or assigned
        return assigned

    async def configure(self, name: str, value: str) -> None:
        """Set a group config."""
        config = {"name": name, "config_operation": 0, "value": value}
        resource = {"resource_type": 32, "resource_name": self.group, "configs": [config]}
        await self.stage.ask("IncrementalAlterConfigs", 1, resources=[resource])

    def _accepted(self, topics: tuple[str, ...]) -> Callable[[], Awaitable[Any]]:
        async def ask() -> Any:
            response = await self.beat(0, subscribed_topic_names=list(topics))
            return response.error_code not in PASSING and response

        return ask
