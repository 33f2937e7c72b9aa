"""What the SDK's admin client needs of Apache Kafka. That has no reports, and only leaders and coordinators respond."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from redbroker.admin.remote.connection import RETRY_S
from redbroker.admin.remote.through_engine import ThroughEngine
from redbroker.admin.topics import bounds_of
from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.groups.errors import check_group_id
from redbroker.remote.brokers import GROUP, checked
from redbroker.security.permissions import Permission
from redbroker.settings.kafka_configs.types import ConfigSource
from redbroker.wire.consumer_protocol import read_assignment

if TYPE_CHECKING:
    from redbroker.engine.log.log import Bounds
    from redbroker.engine.metadata.topic import Topic

DESCRIBING = {
    "consumer": ("consumer_group_describe", "group_ids"),
    "classic": ("describe_groups", "groups"),
    "share": ("share_group_describe", "group_ids"),
    "streams": ("streams_group_describe", "group_ids"),
}
"""The API for each type of group, and its field for the names."""


class OnKafka(ThroughEngine):
    """Its reports have only the keys that the admin client reads."""

    async def report(
        self, kind: str, name: str = "", ranges: Sequence[tuple[int, int, int]] = (), **options: str
    ) -> Any:
        if kind in ("topic.applications", "topic.work", "group.is_application"):
            return []
        if kind not in ("group.require_empty", "group.offsets", "group.snapshot"):
            return await super().report(kind, name, ranges, **options)
        type, group = await self._group(name)
        if group is None or (kind == "group.require_empty" and not group.members):
            return None
        if kind == "group.require_empty":
            raise KafkaError(ErrorCode.NON_EMPTY_GROUP, f"Group {name} has members. Fix: stop its processes first.")
        offsets = await self._offsets(name, type)
        if kind == "group.offsets":
            return {"share": type == "share", "offsets": [[*at, offset] for at, offset in offsets.items()]}
        names = {topic for topic, _ in offsets} | _topics_of(type, group)
        lag = 0
        for topic in filter(None, map(self.topics().get, names)):
            for number, log in enumerate(await bounds_of(self, topic)):
                lag += max(0, log.high_watermark - max(log.log_start_offset, offsets.get((topic.name, number), 0)))
        members = [{"member": each.member_id, "client": each.client_id} for each in group.members]
        return {"type": type, "state": group.group_state, "members": members, "lag": lag}

    async def bounds(
        self, topic: Topic, partitions: Iterable[int], *, fail_fast: bool = False
    ) -> list[Bounds | KafkaError]:
        await self.engine.topics.catch_up([topic.name])
        return await self.engine.log.bounds([(topic, number) for number in partitions], fail_fast=fail_fast)

    async def delete_records(self, topic: Topic, before: Mapping[int, int]) -> list[int | KafkaError]:
        return await self.engine.log.trim([(topic, *each) for each in before.items()])

    async def _configs(self, name: str) -> tuple[Mapping[str, str], Mapping[str, str]]:
        found = [each for each in await self.described_configs(name) if each.value is not None]
        own = {each.name: each.value for each in found if each.config_source == ConfigSource.TOPIC}
        return own, {
            **(self._topics[name].defaults or {}),
            **{each.name: each.value for each in found if each.name not in own},
        }

    async def _change_group(self, api: str, name: str, /, **fields: Any) -> Any:
        async with self.engine.brokers.coordinator(GROUP, name) as to:
            return await self.connection.ask_once(api, to=to, **fields)

    async def _group(self, name: str) -> tuple[str, Any]:
        """The type and the description of a group, which is None if it does not exist."""
        check_group_id(name)
        for type, (api, field) in DESCRIBING.items():
            try:
                return type, await self._ask_group(api, name, **{field: [name]})
            except KafkaError as error:
                if error.code not in (ErrorCode.GROUP_ID_NOT_FOUND, ErrorCode.UNSUPPORTED_VERSION):
                    raise
        return "", None

    async def _offsets(self, name: str, type: str) -> dict[tuple[str, int], int]:
        if type != "share":
            return {at: each.offset for at, each in (await self.engine.offsets.fetch(name)).items()}
        found = await self._ask_group("describe_share_group_offsets", name, groups=[{"group_id": name}])
        return {
            (topic.topic_name, each.partition_index): each.start_offset
            for topic in found.topics
            for each in topic.partitions
            if checked(each).start_offset >= 0
        }

    async def _ask_group(self, api: str, name: str, /, **fields: Any) -> Any:
        brokers = self.engine.brokers

        async def ask() -> Any:
            async with brokers.coordinator(GROUP, name) as to:
                return brokers.check(
                    (await brokers.ask(api, to=to, **fields)).groups[0], (Permission.DESCRIBE_GROUP, name)
                )

        return await Backoff(0.05, 1.0).retry(ask, within_s=RETRY_S)


def _topics_of(type: str, group: Any) -> set[str]:
    """The topics that a group reads now."""
    if type == "streams":
        return {name for each in getattr(group.topology, "subtopologies", None) or () for name in each.source_topics}
    if type == "classic":
        given = [bytes(each.member_assignment) for each in group.members if group.protocol_type == "consumer"]
        return {at.topic for each in given if each for at in read_assignment(each)}
    return {topic.topic_name for each in group.members for topic in each.assignment.topic_partitions}
