"""The heartbeats of consumer groups (KIP-848), and the list of groups."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any
from uuid import UUID

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.groups.errors import check_group_id
from redbroker.engine.groups.group_list import ListedGroup
from redbroker.engine.groups.pauses import Pauses
from redbroker.machines.assigned_group import HeartbeatResponse
from redbroker.remote.brokers import GROUP, SERVER
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.machines.assignors import Partitions
    from redbroker.machines.consumer_group import ConsumerHeartbeat
    from redbroker.remote.brokers import Brokers
    from redbroker.remote.topics import RemoteTopics
    from redbroker.settings.config import Settings

GROUP_CONFIGS = 32
"""The type of resource in DescribeConfigs."""
SESSION = "consumer.session.timeout.ms"
SOON_S = 0.1
GROUPS_MAX = 10_000


@dataclass
class Seen:
    """What the members in this process know of their group."""

    settings: Settings
    changed_s: float


class RemoteGroups:
    """See `ClientGroups`."""

    def __init__(self, brokers: Brokers, topics: RemoteTopics, settings: Settings) -> None:
        self._brokers = brokers
        self._topics = topics
        self._settings = settings
        self._seen: dict[str, Seen] = {}
        self.pauses = Pauses(SERVER)

    def settings_of(self, name: str) -> Settings:
        """The settings with the heartbeat interval and the session timeout that the brokers have for a group."""
        return self._seen[name].settings if name in self._seen else self._settings

    def version(self, name: str) -> int:
        return 0

    async def wait_for_change(self, name: str, version: int, timeout_s: float) -> bool:
        """Only a heartbeat shows a change. One often follows another, so the pauses after a change are short."""
        quiet_s = time.monotonic() - self._seen[name].changed_s if name in self._seen else 0
        await asyncio.sleep(min(timeout_s, max(SOON_S, quiet_s / 4)))
        return False

    async def consumer_heartbeat(self, name: str, heartbeat: ConsumerHeartbeat) -> HeartbeatResponse:
        check_group_id(name)
        if heartbeat.member_epoch == 0 or name not in self._seen:
            await self._read_configs(name)
        seen = self._seen[name]
        async with self._brokers.coordinator(GROUP, name) as coordinator:
            response = await self._brokers.ask(
                "consumer_group_heartbeat",
                to=coordinator,
                lane="heartbeats",
                group_id=name,
                member_id=heartbeat.member_id,
                member_epoch=heartbeat.member_epoch,
                instance_id=heartbeat.instance_id,
                rack_id=heartbeat.rack_id,
                rebalance_timeout_ms=min(heartbeat.rebalance_timeout_ms, 2**31 - 1),
                subscribed_topic_names=heartbeat.topics,
                subscribed_topic_regex=heartbeat.pattern,
                server_assignor=heartbeat.assignor,
                topic_partitions=None if heartbeat.owned is None else _by_topic(heartbeat.owned),
            )
            if response.error_code == ErrorCode.GROUP_ID_NOT_FOUND and heartbeat.member_epoch > 0:
                raise KafkaError(ErrorCode.UNKNOWN_MEMBER_ID, "The group was deleted.")
            if response.error_code == ErrorCode.TOPIC_AUTHORIZATION_FAILED:
                await self._topics.catch_up(heartbeat.topics or ())  # its error names the topic
            self._brokers.check(response, (Permission.READ_GROUP, name))
        if response.member_epoch != heartbeat.member_epoch or response.assignment is not None:
            seen.changed_s = time.monotonic()
        if response.heartbeat_interval_ms not in (0, seen.settings.group_consumer_heartbeat_interval_ms):
            interval = {"group_consumer_heartbeat_interval_ms": response.heartbeat_interval_ms}
            seen.settings = seen.settings.model_copy(update=interval)
        return HeartbeatResponse(heartbeat.member_id, response.member_epoch, assigned_in(response))

    async def _read_configs(self, name: str) -> None:
        """Without the right to read the session timeout, that of this process's settings is assumed."""
        resource = {"resource_type": GROUP_CONFIGS, "resource_name": name, "configuration_keys": [SESSION]}
        [result] = (await self._brokers.ask("describe_configs", resources=[resource])).results
        values = {each.name: each.value for each in result.configs}
        found = {"group_consumer_session_timeout_ms": int(values[SESSION])} if values.get(SESSION) else {}
        if len(self._seen) >= GROUPS_MAX:
            self._seen.clear()
        self._seen[name] = Seen(self._settings.model_copy(update=found), time.monotonic())

    async def list(self, types: Collection[str] = (), states: Collection[str] = ()) -> Sequence[ListedGroup]:
        found = {}
        await self._brokers.metadata(topics=[])
        for node in [None] if self._brokers.only_one else [*self._brokers.nodes.values()]:
            response = await self._brokers.ask("list_groups", to=node, types_filter=[*types], states_filter=[*states])
            for each in self._brokers.check(response).groups:
                found[each.group_id] = ListedGroup(each.group_id, each.group_type, each.protocol_type, each.group_state)
        return [found[name] for name in sorted(found)]


def assigned_in(response: Any) -> Partitions | None:
    """The partitions in the response to a heartbeat. None if they have not changed."""
    if response.assignment is None:
        return None
    topics = response.assignment.topic_partitions
    return frozenset((each.topic_id.hex, number) for each in topics for number in each.partitions)


def _by_topic(partitions: Partitions) -> list[dict[str, Any]]:
    numbers: dict[str, list[int]] = {}
    for topic, number in partitions:
        numbers.setdefault(topic, []).append(number)
    return [{"topic_id": UUID(topic), "partitions": each} for topic, each in numbers.items()]
