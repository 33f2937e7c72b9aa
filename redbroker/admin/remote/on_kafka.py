"""What the SDK's admin client needs of Apache Kafka. That has no reports, and only leaders and coordinators respond."""

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from redbroker.admin.remote.connection import RETRY_S
from redbroker.admin.remote.through_engine import ThroughEngine
from redbroker.admin.reports import ReportRequest, catalog
from redbroker.admin.reports.done import load_done_rows
from redbroker.admin.reports.skipped import build_ledger_rows
from redbroker.admin.topics import load_all_bounds
from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import check_group_id
from redbroker.base.units import AtMost
from redbroker.client.remote.brokers import GROUP_KEY_TYPE, parse_error, raise_if_error
from redbroker.client.remote.remedies import repeat
from redbroker.engine.groups.group_positions import GroupPositions
from redbroker.security.permissions import Permission
from redbroker.settings.kafka_configs.types import ConfigSource
from redbroker.wire.consumer_protocol import read_assignment

if TYPE_CHECKING:
    from redbroker.admin.reports import PartitionRange
    from redbroker.admin.reports.catalog import Report
    from redbroker.admin.reports.groups import GroupOffsets
    from redbroker.engine.log.log import Bounds
    from redbroker.engine.metadata.topic import Topic

DESCRIBE_APIS = {
    "consumer": ("consumer_group_describe", "group_ids"),
    "classic": ("describe_groups", "groups"),
    "share": ("share_group_describe", "group_ids"),
    "streams": ("streams_group_describe", "group_ids"),
}
"""The API that describes each type of group, and the field of its request for the names of the groups."""
COORDINATOR_ERRORS = frozenset(
    {ErrorCode.NOT_COORDINATOR, ErrorCode.COORDINATOR_NOT_AVAILABLE, ErrorCode.COORDINATOR_LOAD_IN_PROGRESS}
)


class _KafkaGroup(NamedTuple):
    name: str
    type: str
    description: Any
    """The struct of the group in the response of its API."""


class OnKafka(ThroughEngine):
    """A cluster of Apache Kafka, for the SDK's admin client.

    Kafka lacks RedBroker's Report API. So the few reports that the admin client needs are built here, from standard
    requests.
    """

    async def load_report[Result](
        self, report: Report[Result], name: str = "", ranges: Sequence[PartitionRange] = (), **options: str
    ) -> Result:
        """Build a report from Kafka's requests. It has only the keys that the admin client reads."""
        result: object
        if report in (catalog.TOPIC_APPLICATIONS, catalog.TOPIC_WORK, catalog.TOPIC_DELAYED_EVENTS):
            result = []  # Kafka has no stream applications, queues or delayed events of RedBroker
        elif report.name == catalog.TOPIC_UNHANDLED.name:
            result = []  # Kafka does not know which groups have handlers
        elif report.name == catalog.GROUP_SKIPPED.name:
            result = build_ledger_rows(await self.engine.offsets.fetch(name), ReportRequest(name))
        elif report.name == catalog.GROUP_DONE.name:
            engine = self.engine
            positions = GroupPositions(engine.offsets, engine.done_journals, engine.topics, engine.log)
            result = await load_done_rows(positions, name, await engine.offsets.fetch(name))
        elif report.name == catalog.GROUP_IS_APPLICATION.name:
            result = False
        elif report.name == catalog.GROUP_REQUIRE_EMPTY.name:
            await self._require_no_members(name)
            result = None
        elif report.name == catalog.GROUP_OFFSETS.name:
            result = await self._build_offsets_report(name)
        elif report.name == catalog.GROUP_SNAPSHOT.name:
            result = await self._build_partial_snapshot(name)
        else:
            return await super().load_report(report, name, ranges, **options)
        return cast("Result", result)

    async def _require_no_members(self, name: str) -> None:
        group = await self._find_group(name)
        if group is not None and group.description.members:
            raise KafkaError(ErrorCode.NON_EMPTY_GROUP, f"Group {name} has members. Fix: stop its processes first.")

    async def _build_offsets_report(self, name: str) -> GroupOffsets | None:
        """Return where a group continues in each partition, or None if it does not exist."""
        group = await self._find_group(name)
        if group is None:
            return None
        offsets = await self._load_offsets(group)
        rows = [(topic, partition, offset) for (topic, partition), offset in offsets.items()]
        return {"share": group.type == "share", "offsets": rows, "internal": []}

    async def _build_partial_snapshot(self, name: str) -> dict[str, object] | None:
        """Return those keys of a `GroupSnapshot` that the admin client reads, or None if the group does not exist."""
        group = await self._find_group(name)
        if group is None:
            return None
        offsets = await self._load_offsets(group)
        topic_names = {topic for topic, _ in offsets} | _list_assigned_topics(group)
        existing_topics = self.get_topics()
        total_lag = 0
        rows = []
        for topic_name in topic_names:
            topic = existing_topics.get(topic_name)
            if topic is None:
                continue
            for partition, bounds in enumerate(await load_all_bounds(self, topic)):
                committed = offsets.get((topic_name, partition))
                end = bounds.high_watermark
                lag = AtMost(max(0, end - max(bounds.log_start_offset, committed or 0)))
                total_lag += lag
                rows.append(
                    {"topic": topic_name, "partition": partition, "committed": committed, "end": end, "lag": lag}
                )
        members = [{"member": member.member_id, "client": member.client_id} for member in group.description.members]
        return {
            "type": group.type,
            "state": group.description.group_state,
            "members": members,
            "lag": total_lag,
            "partitions": rows,
        }

    async def load_bounds(
        self, topic: Topic, partitions: Iterable[int], *, fail_fast: bool = False
    ) -> list[Bounds | KafkaError]:
        await self.engine.topics.catch_up([topic.name])
        return await self.engine.log.bounds([(topic, partition) for partition in partitions], fail_fast=fail_fast)

    async def delete_records(self, topic: Topic, before: Mapping[int, int]) -> list[int | KafkaError]:
        return await self.engine.log.trim([(topic, partition, offset) for partition, offset in before.items()])

    async def _load_configs(self, name: str) -> tuple[Mapping[str, str], Mapping[str, str]]:
        """Return the configs that are set on a topic, and the defaults of the others, from DescribeConfigs."""
        configs = [config for config in await self.describe_configs(name) if config.value is not None]
        own_configs = {config.name: config.value for config in configs if config.config_source == ConfigSource.TOPIC}
        defaults = dict(self._topics[name].defaults or {})
        defaults |= {config.name: config.value for config in configs if config.name not in own_configs}
        return own_configs, defaults

    async def _change_group(self, api: str, name: str, /, **fields: Any) -> Any:
        """Send a request that changes a group to its coordinator, and return the response.

        It is repeated while a broker responds that it is not the coordinator, or not ready. If it gets no response, the
        change may be stored, so it is not.
        """

        async def ask() -> Any:
            async with self.engine.brokers.use_coordinator(GROUP_KEY_TYPE, name) as coordinator:
                response = await self.connection.ask_once(api, to=coordinator, **fields)
                for error in _list_errors(response):
                    if error.code in COORDINATOR_ERRORS:
                        raise error
                return response

        return await Backoff(0.05, 1.0).retry(ask, lambda error: error.code in COORDINATOR_ERRORS, within_s=RETRY_S)

    async def _find_group(self, name: str) -> _KafkaGroup | None:
        """Try the API of each type of group until one knows this group. Return None if none does."""
        check_group_id(name)
        for group_type, (api, names_field) in DESCRIBE_APIS.items():
            try:
                description = await self._ask_coordinator(api, name, **{names_field: [name]})
            except KafkaError as error:
                if error.code not in (ErrorCode.GROUP_ID_NOT_FOUND, ErrorCode.UNSUPPORTED_VERSION):
                    raise
            else:
                return _KafkaGroup(name, group_type, description)
        return None

    async def _load_offsets(self, group: _KafkaGroup) -> dict[tuple[str, int], int]:
        """Return a group's committed offsets by (topic, partition). For a share group, these are its start offsets."""
        if group.type != "share":
            commits = await self.engine.offsets.fetch(group.name)
            return {partition: commit.offset for partition, commit in commits.items()}
        request_groups = [{"group_id": group.name}]
        result = await self._ask_coordinator("describe_share_group_offsets", group.name, groups=request_groups)
        offsets = {}
        for topic in result.topics:
            for partition in topic.partitions:
                raise_if_error(partition)
                if partition.start_offset >= 0:  # it is -1 if the group has not begun to read the partition
                    offsets[topic.topic_name, partition.partition_index] = partition.start_offset
        return offsets

    async def _ask_coordinator(self, api: str, name: str, /, **fields: Any) -> Any:
        """Send a request about one group to its coordinator, with retries. Return its struct, or raise its error."""
        brokers = self.engine.brokers

        async def ask() -> Any:
            async with brokers.use_coordinator(GROUP_KEY_TYPE, name) as coordinator:
                response = await brokers.ask(api, to=coordinator, **fields)
                return brokers.check(response.groups[0], (Permission.DESCRIBE_GROUP, name))

        return await repeat(ask, within_s=RETRY_S)


def _list_errors(response: Any) -> list[KafkaError]:
    """Return the errors in a response to DeleteGroups, OffsetCommit or AlterShareGroupOffsets."""
    results = [response] if hasattr(response, "error_code") else []
    results += getattr(response, "results", ())
    for topic in getattr(response, "topics", ()):
        results += topic.partitions
    return [error for error in map(parse_error, results) if error is not None]


def _list_assigned_topics(group: _KafkaGroup) -> set[str]:
    """Return the topics that the members of a group read now. For a streams group, these are its source topics."""
    description = group.description
    topics: set[str] = set()
    if group.type == "streams":
        subtopologies = getattr(description.topology, "subtopologies", None) or ()
        for subtopology in subtopologies:
            topics.update(subtopology.source_topics)
    elif group.type != "classic":
        for member in description.members:
            topics.update(topic.topic_name for topic in member.assignment.topic_partitions)
    elif description.protocol_type == "consumer":  # the assignments of other protocols have other formats
        for member in description.members:
            if assignment := bytes(member.member_assignment):
                topics.update(partition.topic for partition in read_assignment(assignment))
    return topics
