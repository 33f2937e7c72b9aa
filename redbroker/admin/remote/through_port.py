"""A cluster for a process with a Kafka login. The worker checks the permissions, and writes the audit log."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any

from redbroker.admin.caller import Caller
from redbroker.admin.cluster import Cluster, QueueChange
from redbroker.admin.remote.connection import PortConnection
from redbroker.admin.remote.log import RecordRequests
from redbroker.admin.remote.security import PortSecurity
from redbroker.admin.remote.topics import TopicRequests
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.groups.group_list import ListedGroup
from redbroker.remote.brokers import Brokers, checked
from redbroker.remote.target import Target
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.base.types import TopicPartition
    from redbroker.settings.config import Settings


class ThroughPort(TopicRequests, RecordRequests, Cluster):
    """It has only what the user may see."""

    def __init__(self, settings: Settings, connection: PortConnection) -> None:
        super().__init__(connection)
        self.settings = settings
        self.caller = Caller()

    @classmethod
    @asynccontextmanager
    async def open(cls, settings: Settings, password: Callable[[], str]) -> AsyncIterator[ThroughPort]:
        """Connect, log in, and read the topics."""
        brokers = Brokers(Target.of(settings, password), only_one=True)
        try:
            await brokers.open()
            port = cls(settings, PortConnection(brokers))
            await port.reload_topics()
            yield port
        finally:
            brokers.close()

    @property
    def security(self) -> PortSecurity:
        return PortSecurity(self.connection)

    async def report(
        self, kind: str, name: str = "", ranges: Sequence[tuple[int, int, int]] = (), **options: str
    ) -> Any:
        return await self.connection.report(kind, name, ranges, **options)

    async def applications(self) -> Collection[str]:
        return ()

    async def groups(self, types: Collection[str] = ()) -> list[ListedGroup]:
        found = checked(await self.connection.ask("list_groups", types_filter=[*types])).groups
        return [ListedGroup(each.group_id, each.group_type, each.protocol_type, each.group_state) for each in found]

    async def delete_groups(self, names: Sequence[str]) -> list[KafkaError | None]:
        errors = {}
        for name in dict.fromkeys(names):
            [result] = (await self._change_group("delete_groups", name, groups_names=[name])).results
            errors[name] = await self.connection.error(result, Permission.DELETE_GROUP, name)
        return [errors[name] for name in names]

    async def _change_group(self, api: str, name: str, /, **fields: Any) -> Any:
        """Each worker serves each group."""
        return await self.connection.ask_once(api, **fields)

    async def move_offsets(
        self,
        name: str,
        offsets: Mapping[TopicPartition, int],
        planned: Mapping[TopicPartition, int | None],
        *,
        share: bool,
    ) -> None:
        """If the user may not read one of the topics, none is moved."""
        topics = {at.topic: self._topics[at.topic] for at in offsets}
        for each in topics:
            await self.require_readable(each)
        field = "start_offset" if share else "committed_offset"
        wanted: list[dict[str, Any]] = [
            {"topic_name": each.name} if share else {"name": each.name, "topic_id": each.id} for each in topics.values()
        ]
        for each, entry in zip(topics, wanted, strict=True):
            entry["partitions"] = [
                {"partition_index": at.partition, field: offset} for at, offset in offsets.items() if at.topic == each
            ]
        api = "alter_share_group_offsets" if share else "offset_commit"
        response = await self._change_group(api, name, group_id=name, topics=wanted)
        for found in checked(response).responses if share else response.topics:
            for result in found.partitions:
                if result.error_code == ErrorCode.UNKNOWN_MEMBER_ID:
                    raise KafkaError(ErrorCode.NON_EMPTY_GROUP, f"Group {name} has a new member. Fix: stop it first.")
                if error := await self.connection.error(result, Permission.READ_GROUP, name):
                    raise error

    async def change_queue(self, queue: str, change: QueueChange, job: str = "") -> str:
        return str(checked(await self.connection.ask_once("change_queue", queue=queue, change=change, job=job)).outcome)

    async def abort_transaction(self, transactional_id: str, number: int) -> bool:
        fields = {"transactional_id": transactional_id, "transaction": number}
        return bool(checked(await self.connection.ask_once("abort_transaction", **fields)).aborted)
