"""Members of classic groups for tests."""

import asyncio
import time
from collections.abc import Iterable
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine.groups.groups import Groups
from redbroker.engine.rules.classic_group import JoinGroup, JoinGroupResponse, SyncGroup, SyncGroupResponse
from redbroker.wire.consumer_protocol import SUBSCRIPTION, write_assignment
from redbroker.wire.schema import get_encoder


def subscription(topics: Iterable[str]) -> bytes:
    """The metadata of a consumer that subscribes to these topics (version 0)."""
    parts: list[bytes] = [b"\0\0"]
    get_encoder(SUBSCRIPTION, 0, False)(SUBSCRIPTION.cls(topics=list(topics)), parts.append)
    return b"".join(parts)


class Member:
    """One member. As the leader, it assigns the partitions."""

    def __init__(
        self,
        groups: Groups,
        group: str,
        label: str,
        *,
        topics: Iterable[str] = ("orders",),
        partitions: int = 8,
        instance_id: str | None = None,
        session_timeout_ms: int = 60_000,
        rebalance_timeout_ms: int = 60_000,
    ) -> None:
        self.groups = groups
        self.group = group
        self.label = label
        self.instance_id = instance_id
        self.topics = tuple(topics)
        self.partitions = partitions
        self.session_timeout_ms = session_timeout_ms
        self.rebalance_timeout_ms = rebalance_timeout_ms
        self.member_id = ""
        self.generation = -1
        self.assignment = b""
        self.asked = 0
        self.active_s = time.monotonic()  # its session has begun at this time, or later

    def join_event(self, **changes: Any) -> JoinGroup:
        """Its JoinGroup."""
        self.asked += 1
        fields: dict[str, Any] = {
            "member_id": self.member_id,
            "new_member_id": f"{self.label}-{self.asked}",
            "instance_id": self.instance_id,
            "client_id": self.label,
            "client_host": "127.0.0.1",
            "session_timeout_ms": self.session_timeout_ms,
            "rebalance_timeout_ms": self.rebalance_timeout_ms,
            "protocol_type": "consumer",
            "protocols": (("range", subscription(self.topics)),),
        }
        return JoinGroup(**(fields | changes))

    async def join(self, **changes: Any) -> JoinGroupResponse:
        """Send JoinGroup, and again if a member id is required."""
        joined: JoinGroupResponse = await self.groups.handle(self.group, self.join_event(**changes))
        if joined.error is ErrorCode.MEMBER_ID_REQUIRED:
            self.member_id = joined.member_id
            joined = await self.groups.handle(self.group, self.join_event(**changes))
        if joined.error is ErrorCode.NONE:
            self.member_id = joined.member_id
            self.generation = joined.generation
        return joined

    async def sync(self, joined: JoinGroupResponse) -> SyncGroupResponse:
        """Send SyncGroup. The leader includes all assignments."""
        assignments = []
        if joined.leader == self.member_id:
            ids = [member_id for member_id, _, _ in joined.members]
            for index, member_id in enumerate(ids):
                mine = [
                    TopicPartition(topic, number)
                    for topic in self.topics
                    for number in range(index, self.partitions, len(ids))
                ]
                assignments.append((member_id, write_assignment(mine)))
        event = SyncGroup(self.member_id, self.generation, self.instance_id, assignments=tuple(assignments))
        synced: SyncGroupResponse = await self.groups.handle(self.group, event)
        self.assignment = synced.assignment
        return synced

    async def enter(self) -> SyncGroupResponse:
        """Join and sync until no other rebalance begins.

        On a busy machine, a short session can end meanwhile. Only then the member joins as a new one, as clients do.
        """
        while True:
            began_s = time.monotonic()
            try:
                joined = await self.join()
                if joined.error is not ErrorCode.NONE:
                    raise KafkaError(joined.error)
                self.active_s = began_s
                return await self.sync(joined)
            except KafkaError as error:
                expired = time.monotonic() - self.active_s > self.session_timeout_ms / 1000
                if expired and error.code is ErrorCode.UNKNOWN_MEMBER_ID:
                    self.member_id = ""
                    self.active_s = time.monotonic()
                elif self.active_s != began_s or error.code not in REJOIN:  # only SyncGroup may report these
                    raise

    async def heartbeat(self) -> bool:
        """Heartbeat."""
        return await self.groups.heartbeat(self.group, self.member_id, self.generation, self.instance_id)


async def enter_together(*members: Member) -> None:
    """Return when these members have one generation.

    On a busy machine, one may miss the first rebalance. The others then join again, or the group would remove them.
    """

    async def stay(member: Member) -> None:
        await member.enter()
        while any(each.generation != member.generation for each in members):
            await asyncio.sleep(0.05)
            try:
                await member.heartbeat()
            except KafkaError:
                await member.enter()

    await asyncio.gather(*map(stay, members))


REJOIN = {ErrorCode.REBALANCE_IN_PROGRESS, ErrorCode.ILLEGAL_GENERATION}
