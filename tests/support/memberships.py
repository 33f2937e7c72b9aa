"""Members of classic groups, for tests of the group APIs.

member = await joined(worker, "group")
first, second = await all_joined([worker, worker], "group")
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from redbroker.base.errors import ErrorCode
from redbroker.broker.api import Api, heartbeat, join_group, leave_group, sync_group
from redbroker.wire import schema
from tests.support.raw import framed
from tests.support.worker import DirectWorker


@dataclass
class Membership:
    """A member of a group, and the requests of its client."""

    worker: DirectWorker
    group: str
    id: str = ""
    generation: int = -1
    instance: str | None = None
    version: int = 9
    metadata: bytes = b"subscription"
    protocols: Sequence[str] = ("range",)
    join_response: Any = None
    sync_response: Any = None
    fields: dict[str, Any] = field(default_factory=dict)
    assignment: Callable[[str], bytes] = str.encode

    def to_join(self) -> dict[str, Any]:
        """Return the fields of a JoinGroup request."""
        return dict(
            group_id=self.group,
            member_id=self.id,
            group_instance_id=self.instance,
            protocol_type="consumer",
            protocols=[
                join_group.API.request.struct("protocols")(name=name, metadata=self.metadata) for name in self.protocols
            ],
            **{"session_timeout_ms": 60_000, "rebalance_timeout_ms": 60_000, **self.fields},
        )

    async def send_join(self) -> Any:
        """Send one JoinGroup request."""
        return await self.worker.send(join_group.API, self.version, **self.to_join())

    def frame_to_join(self, correlation_id: int) -> bytes:
        """Return a JoinGroup request for a raw connection."""
        return frame(join_group.API, self.version, correlation_id, **self.to_join())

    def frame_to_leave(self, correlation_id: int) -> bytes:
        """Return a LeaveGroup request for a raw connection."""
        return frame(leave_group.API, 5, correlation_id, group_id=self.group, members=[self.leaver])

    @property
    def leaver(self) -> Any:
        """The member in a LeaveGroup request."""
        return leave_group.API.request.struct("members")(self.id, self.instance, "enough")

    async def send_join_with(self, metadata: bytes) -> Any:
        """Change the subscription, so that the group rebalances."""
        self.metadata = metadata
        return await self.send_join()

    async def join(self) -> Any:
        """Join as clients do: if an id is required, send the request again with the new id."""
        response = await self.send_join()
        if response.error_code == ErrorCode.MEMBER_ID_REQUIRED:
            self.id = response.member_id
            response = await self.send_join()
        if not response.error_code:
            self.id = response.member_id
            self.generation = response.generation_id
        self.join_response = response
        return response

    async def sync(self, *, version: int = 5) -> Any:
        """Send SyncGroup. The leader assigns `assignment(member_id)` to each member, by default the id itself."""
        assignments = [
            sync_group.API.request.struct("assignments")(each.member_id, self.assignment(each.member_id))
            for each in (self.join_response.members if self.join_response else ())
        ]
        self.sync_response = await self.worker.send(
            sync_group.API,
            version,
            group_id=self.group,
            generation_id=self.generation,
            member_id=self.id,
            group_instance_id=self.instance,
            assignments=assignments,
        )
        return self.sync_response

    async def settle(self) -> Membership:
        """Send JoinGroup and SyncGroup until the group is stable."""
        while True:
            response = await self.join()
            assert response.error_code in (ErrorCode.NONE, ErrorCode.REBALANCE_IN_PROGRESS), ErrorCode(
                response.error_code
            )
            response = await self.sync()
            if response.error_code == ErrorCode.NONE:
                return self
            assert response.error_code == ErrorCode.REBALANCE_IN_PROGRESS, ErrorCode(response.error_code)

    async def beat(self, *, version: int = 4, **fields: Any) -> ErrorCode:
        """Send one Heartbeat, and return its error."""
        response = await self.worker.send(
            heartbeat.API,
            version,
            **{
                "group_id": self.group,
                "generation_id": self.generation,
                "member_id": self.id,
                "group_instance_id": self.instance,
                **fields,
            },
        )
        return ErrorCode(response.error_code)

    async def receives(self, error: ErrorCode, within_s: float = 20) -> None:
        """Send heartbeats until the response contains this error."""
        async with asyncio.timeout(within_s):
            while await self.beat() != error:  # noqa: ASYNC110 - only a heartbeat returns it
                await asyncio.sleep(0.01)

    async def leave(self) -> Any:
        """Leave the group."""
        return await self.worker.send(leave_group.API, 5, group_id=self.group, members=[self.leaver])


def frame(api: Api, version: int, correlation_id: int, **fields: Any) -> bytes:
    """Return the frame of a request in a flexible version."""
    assert version >= api.flexible
    head = api.key.to_bytes(2, "big") + version.to_bytes(2, "big") + correlation_id.to_bytes(4, "big")
    parts = [head, b"\0\4test\0"]
    schema.get_encoder(api.request, version, True)(api.Request(**fields), parts.append)
    return framed(b"".join(parts))


async def joined(worker: DirectWorker, group: str = "group", **fields: Any) -> Membership:
    """Return the only member of a stable group."""
    return await Membership(worker, group, **fields).settle()


async def all_joined(workers: Sequence[DirectWorker], group: str = "group", **fields: Any) -> list[Membership]:
    """Return members of a stable group, one for each worker. They join at about the same time."""
    members = [Membership(worker, group, **fields) for worker in workers]

    async def keep(member: Membership) -> None:
        await member.settle()
        while {each.generation for each in members} != {member.generation}:
            if await member.beat() == ErrorCode.REBALANCE_IN_PROGRESS:
                await member.settle()
            await asyncio.sleep(0.01)

    await asyncio.gather(*map(keep, members))
    return members
