"""The heartbeats of consumer groups (KIP-848), and the list of groups."""

import asyncio
import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any
from uuid import UUID

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import check_group_id
from redbroker.client.remote.brokers import GROUP_KEY_TYPE, INT32_MAX
from redbroker.client.remote.remedies import BRIEF_WAIT_S, repeat
from redbroker.engine.groups.group_list import ListedGroup
from redbroker.engine.rules.assigned_group import HeartbeatResponse
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.client.remote.brokers import Brokers
    from redbroker.client.remote.topics import RemoteTopics
    from redbroker.engine.rules.assignors import Partitions
    from redbroker.engine.rules.consumer_group import ConsumerHeartbeat
    from redbroker.settings.config import Settings

GROUP_RESOURCE_TYPE = 32
"""The type of resource in DescribeConfigs."""
SESSION_TIMEOUT_CONFIG = "consumer.session.timeout.ms"
HEARTBEAT_GAP_S_MIN = 0.1
"""The shortest time between two heartbeats, right after a change of the group."""
GROUPS_MAX = 10_000


@dataclass
class CachedGroup:
    """What the members in this process know of their group: its timeouts, and when a heartbeat last showed a change."""

    settings: Settings
    changed_s: float


class RemoteGroups:
    """Sends heartbeats to the coordinators of groups, and lists groups. It implements `ClientGroups`."""

    def __init__(self, brokers: Brokers, topics: RemoteTopics, settings: Settings) -> None:
        self._brokers = brokers
        self._topics = topics
        self._settings = settings
        self._cached_groups: dict[str, CachedGroup] = {}

    def settings_of(self, name: str) -> Settings:
        """Return the settings with the heartbeat interval and the session timeout that the brokers have for a group."""
        return self._cached_groups[name].settings if name in self._cached_groups else self._settings

    def version(self, name: str) -> int:
        """Return 0: Kafka's protocol has no version of a group that `wait_for_change` could watch."""
        return 0

    async def wait_for_change(self, name: str, version: int, timeout_s: float) -> bool:
        """Sleep until the next heartbeat should be sent, at most for `timeout_s`, and return False.

        Only a heartbeat shows a change. One change often follows another, so the sleep is short after a change, and
        grows while the group stays the same.
        """
        unchanged_s = time.monotonic() - self._cached_groups[name].changed_s if name in self._cached_groups else 0
        await asyncio.sleep(min(timeout_s, max(HEARTBEAT_GAP_S_MIN, unchanged_s / 4)))
        return False

    async def consumer_heartbeat(self, name: str, heartbeat: ConsumerHeartbeat) -> HeartbeatResponse:
        """Send a heartbeat to the coordinator of the group `name`, and return the member's epoch and assignment.

        It also notes the group's heartbeat interval and, when the member joins, its session timeout. Raises the error
        in the response; for a deleted group that is UNKNOWN_MEMBER_ID, so the member joins again.
        """
        is_leaving = heartbeat.member_epoch < 0  # no later heartbeat would make up for this one
        return await repeat(partial(self._send_heartbeat, name, heartbeat), within_s=BRIEF_WAIT_S if is_leaving else 0)

    async def _send_heartbeat(self, name: str, heartbeat: ConsumerHeartbeat) -> HeartbeatResponse:
        """Send one ConsumerGroupHeartbeat, and return the member's epoch and assignment. Raises its error.

        The cached group gets the brokers' timeouts, for `settings_of`, and the time of a change, after which
        `wait_for_change` lets the next heartbeats follow sooner.
        """
        check_group_id(name)
        is_joining = heartbeat.member_epoch == 0
        if is_joining or name not in self._cached_groups:
            await self._read_configs(name)
        group = self._cached_groups[name]
        async with self._brokers.use_coordinator(GROUP_KEY_TYPE, name) as coordinator:
            response = await self._brokers.ask(
                "consumer_group_heartbeat",
                to=coordinator,
                connection_name="heartbeats",
                group_id=name,
                member_id=heartbeat.member_id,
                member_epoch=heartbeat.member_epoch,
                instance_id=heartbeat.instance_id,
                rack_id=heartbeat.rack_id,
                rebalance_timeout_ms=min(heartbeat.rebalance_timeout_ms, INT32_MAX),
                subscribed_topic_names=heartbeat.topics,
                subscribed_topic_regex=heartbeat.pattern,
                server_assignor=heartbeat.assignor,
                topic_partitions=None if heartbeat.owned is None else _group_by_topic(heartbeat.owned),
                label=None if heartbeat.label is None else heartbeat.label._asdict(),
                owes_topics=heartbeat.owes_topics,
                asks_if_reconciling=True,  # only workers answer: whether the member still waits for partitions
            )
            if response.error_code == ErrorCode.GROUP_ID_NOT_FOUND and heartbeat.member_epoch > 0:
                raise KafkaError(ErrorCode.UNKNOWN_MEMBER_ID, "The group was deleted.")
            if response.error_code == ErrorCode.TOPIC_AUTHORIZATION_FAILED:
                await self._topics.catch_up(heartbeat.topics or ())  # this raises an error that names the topic
            self._brokers.check(response, (Permission.READ_GROUP, name))
        if response.member_epoch != heartbeat.member_epoch or response.assignment is not None:
            group.changed_s = time.monotonic()
        if response.heartbeat_interval_ms not in (0, group.settings.group_consumer_heartbeat_interval_ms):
            interval = {"group_consumer_heartbeat_interval_ms": response.heartbeat_interval_ms}
            group.settings = group.settings.model_copy(update=interval)
        assigned = parse_assignment(response)
        return HeartbeatResponse(
            heartbeat.member_id, response.member_epoch, assigned, reconciled=not response.reconciling
        )

    async def _read_configs(self, name: str) -> None:
        """Read the session timeout of a group from the brokers, and begin a new entry for the group with it.

        Without the permission to read it, the timeout in this process's settings is assumed.
        """
        resource = {
            "resource_type": GROUP_RESOURCE_TYPE,
            "resource_name": name,
            "configuration_keys": [SESSION_TIMEOUT_CONFIG],
        }
        response = await self._brokers.ask("describe_configs", resources=[resource])
        [result] = response.results
        values = {config.name: config.value for config in result.configs}
        overrides = (
            {"group_consumer_session_timeout_ms": int(values[SESSION_TIMEOUT_CONFIG])}
            if values.get(SESSION_TIMEOUT_CONFIG)
            else {}
        )
        if len(self._cached_groups) >= GROUPS_MAX:
            self._cached_groups.clear()
        self._cached_groups[name] = CachedGroup(self._settings.model_copy(update=overrides), time.monotonic())

    async def list_read_topics(self, name: str) -> set[str]:
        """Return the topics that the members of a consumer group have subscribed to by name."""
        async with self._brokers.use_coordinator(GROUP_KEY_TYPE, name) as coordinator:
            response = await self._brokers.ask("consumer_group_describe", to=coordinator, group_ids=[name])
            [group] = response.groups
            if group.error_code == ErrorCode.GROUP_ID_NOT_FOUND:
                return set()
            self._brokers.check(group, (Permission.DESCRIBE_GROUP, name))
        return {topic for member in group.members for topic in member.subscribed_topic_names}

    async def list(self, types: Collection[str] = (), states: Collection[str] = ()) -> Sequence[ListedGroup]:
        """Return the groups of all brokers, sorted by name. Empty `types` or `states` mean all."""
        groups = {}
        await self._brokers.load_metadata(topics=[])
        addresses = [None] if self._brokers.uses_one_broker else [*self._brokers.nodes.values()]  # None: any broker
        for address in addresses:
            response = await self._brokers.ask(
                "list_groups", to=address, types_filter=[*types], states_filter=[*states]
            )
            for group in self._brokers.check(response).groups:
                groups[group.group_id] = ListedGroup(
                    group.group_id, group.group_type, group.protocol_type, group.group_state
                )
        return [groups[name] for name in sorted(groups)]


def parse_assignment(response: Any) -> Partitions | None:
    """Return the assigned partitions in the response to a heartbeat; None if they have not changed."""
    if response.assignment is None:
        return None
    assigned: list[tuple[str, int]] = []
    for topic in response.assignment.topic_partitions:
        assigned.extend((topic.topic_id.hex, partition) for partition in topic.partitions)
    return frozenset(assigned)


def _group_by_topic(partitions: Partitions) -> list[dict[str, Any]]:
    """Group partitions by topic id, as the field `topic_partitions` of a heartbeat has them."""
    indexes_by_topic: dict[str, list[int]] = {}
    for topic_id, partition in partitions:
        indexes_by_topic.setdefault(topic_id, []).append(partition)
    return [{"topic_id": UUID(topic_id), "partitions": indexes} for topic_id, indexes in indexes_by_topic.items()]
