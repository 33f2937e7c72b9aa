"""How far share groups have read, for operators: `engine.share_offsets`.

This progress is in the slots of the partitions (`engine/shares/`). The group has the names of their topics.
"""

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import split_into_chunks
from redbroker.engine.groups.group_types import wrong_type_error
from redbroker.engine.log.log import gather_results
from redbroker.engine.rules.share_group import ChangeOffsets, ShareGroup
from redbroker.engine.shares.shares import AT_ONCE

if TYPE_CHECKING:
    from redbroker.engine.groups.groups import Groups
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.metadata.topics import Topics
    from redbroker.engine.shares.shares import Shares


class ShareOffsets:
    """Changes how far share groups without members have read.

    Raises NON_EMPTY_GROUP, and GROUP_ID_NOT_FOUND if there is no group, or one of another type.
    """

    def __init__(self, groups: Groups, shares: Shares, topics: Topics) -> None:
        self._groups = groups
        self._shares = shares
        self._topics = topics

    async def create(self, name: str, topics: Collection[str]) -> None:
        """Create a group that will read topics from their beginning, unless there is a group with this name."""
        if await self._groups.get(name) is None:
            await self._topics.configs.change_group(name, {"share.auto.offset.reset": "earliest"})
            try:
                await self._groups.handle(name, ChangeOffsets(moved=frozenset(topics)))
            except KafkaError as error:
                if error.code is not ErrorCode.NON_EMPTY_GROUP:  # a member has just created it
                    raise

    async def move(self, name: str, offsets: Mapping[tuple[Topic, int], int]) -> list[KafkaError | None]:
        """Set the offset at which a share group continues in each partition. Return an error or None for each.

        The group must have no members, and is created if it does not exist. The offset -1 removes its position, so that
        it begins there as a new group would.
        """
        if await self._groups.get(name) is not None:
            # Check the type here, because `handle` does not see a classic group that only has offsets.
            await self._require_empty_group(name)
        topic_names = frozenset(topic.name for topic, _ in offsets)
        # This only adds the topics to the group, which it creates if necessary. The offsets follow below.
        await self._groups.handle(name, ChangeOffsets(moved=topic_names))
        errors: list[KafkaError | None] = []
        for chunk in split_into_chunks(list(offsets.items()), AT_ONCE):
            moves = (self._shares.of(topic, partition, name).move(offset) for (topic, partition), offset in chunk)
            results = await gather_results(moves)
            errors += [result if isinstance(result, KafkaError) else None for result in results]
        return errors

    async def forget(self, name: str, topics: Collection[Topic]) -> list[Topic]:
        """Delete the progress of an empty group in these topics. Return those among them that it had read."""
        group = await self._require_empty_group(name)
        read_topics = [topic for topic in topics if topic.name in group.read_topics]
        await self._shares.forget(name, read_topics)
        await self._groups.handle(name, ChangeOffsets(forgotten=frozenset(topic.name for topic in read_topics)))
        await self._groups.after_forgetting(name, [topic.name for topic in read_topics])
        return read_topics

    async def _require_empty_group(self, name: str) -> ShareGroup:
        """Load a share group. Raise GROUP_ID_NOT_FOUND if there is none, and NON_EMPTY_GROUP if it has members."""
        await self._groups.catch_up([name])
        group = await self._groups.get(name)
        if group is None:
            raise KafkaError(ErrorCode.GROUP_ID_NOT_FOUND, f"Group {name} not found.")
        if not isinstance(group, ShareGroup):
            raise wrong_type_error("share")
        if group.members:
            raise KafkaError(ErrorCode.NON_EMPTY_GROUP, "The group has members. Stop them first.")
        return group
