"""The groups that a user may see, and their changes."""

from __future__ import annotations

import builtins
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from redbroker.admin.remote.connection import checked
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.groups.group_list import ListedGroup
from redbroker.security.rights import Right

if TYPE_CHECKING:
    from redbroker.admin.remote.connection import PortConnection
    from redbroker.admin.remote.topics import PortTopics
    from redbroker.base.types import TopicPartition


class PortGroups:
    """Like `engine.groups`."""

    def __init__(self, connection: PortConnection, topics: PortTopics) -> None:
        self._connection, self._topics = connection, topics

    async def list(self, types: Collection[str] = ()) -> builtins.list[ListedGroup]:
        """All groups, or those of some types."""
        found = checked(await self._connection.ask("list_groups", types_filter=[*types])).groups
        return [ListedGroup(each.group_id, each.group_type, each.protocol_type, each.group_state) for each in found]

    async def delete(self, names: Sequence[str]) -> builtins.list[KafkaError | None]:
        """Delete empty groups and their offsets."""
        response = await self._connection.ask_once("delete_groups", groups_names=[*dict.fromkeys(names)])
        results = {each.group_id: each for each in response.results}
        return [await self._connection.error(results[name], Right.DELETE_GROUP, name) for name in names]

    async def move(self, name: str, offsets: Mapping[TopicPartition, int], *, share: bool) -> None:
        """Set the offsets of a group without members. If the user may not read one of the topics, none is moved."""
        topics = {at.topic: self._topics.all()[at.topic] for at in offsets}
        for each in topics:
            await self._topics.require_readable(each)
        field = "start_offset" if share else "committed_offset"
        wanted: builtins.list[dict[str, Any]] = [
            {"topic_name": each.name} if share else {"name": each.name, "topic_id": each.id} for each in topics.values()
        ]
        for each, entry in zip(topics, wanted, strict=True):
            entry["partitions"] = [
                {"partition_index": at.partition, field: offset} for at, offset in offsets.items() if at.topic == each
            ]
        api = "alter_share_group_offsets" if share else "offset_commit"
        response = await self._connection.ask_once(api, group_id=name, topics=wanted)
        for found in checked(response).responses if share else response.topics:
            for result in found.partitions:
                if result.error_code == ErrorCode.UNKNOWN_MEMBER_ID:
                    raise KafkaError(ErrorCode.NON_EMPTY_GROUP, f"Group {name} has a new member. Fix: stop it first.")
                if error := await self._connection.error(result, Right.READ_GROUP, name):
                    raise error
