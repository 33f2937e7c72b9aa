"""Runs a record again for one group: `redbroker group rerun`, and `dlq retry`.

The record is appended to the group's retry topic for attempt 0, such as `orders.billing.retry-0`. Each subscription
reads its retry topics by a pattern, also without `retry=`, and no other group reads them.
"""

import time
from typing import TYPE_CHECKING, NamedTuple

from redbroker.admin.cluster import DELIVERY_TIMEOUT_MS
from redbroker.admin.dead_letters.letters import resolve_span
from redbroker.admin.lookups import find_topic
from redbroker.admin.records.reader import Reader
from redbroker.admin.remote.producer import PortProducer
from redbroker.admin.remote.through_port import ThroughPort
from redbroker.admin.reports import catalog
from redbroker.admin.visible_renames import describe_rename, load_visible_renames
from redbroker.base.command_lines import continue_message
from redbroker.base.errors import ErrorCode, KafkaError, UsageError
from redbroker.base.types import format_record_position
from redbroker.client.failure_headers import History, build_rerun_headers, parse_origin
from redbroker.client.producer.producer import Producer
from redbroker.client.types import ConsumerRecord
from redbroker.client.work_topics import READABLE_BYTES, WORK_TOPIC_CONFIGS, FailureTopic
from redbroker.engine.groups.renames import find_new_name
from redbroker.engine.metadata.durability import MIN_INSYNC
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.client.connection import Connection
    from redbroker.engine.metadata.topic import Topic
    from redbroker.wire.records import Record

INBOX_NOTE = "A handler with an inbox skips a record that it has handled before with the same key and value."
PERMISSION_ERRORS = (ErrorCode.TOPIC_AUTHORIZATION_FAILED, ErrorCode.GROUP_AUTHORIZATION_FAILED)
ROUTES_MAX = 1_000
"""So many routes are remembered. The writers of dead letters can name any number of groups."""


class Route(NamedTuple):
    """How the records of the topic `source` reach one group."""

    group: str
    source: str
    topic: str = ""
    """The topic that they are appended to. For the jobs of a queue, it is `source`."""
    refusal: str = ""
    """Why they cannot reach only this group. Then `topic` is empty."""
    note: str = ""
    """Why they will not be handled at once, or under another name. Show it before and after sending."""


async def find_route(cluster: Cluster, group: str, source: str) -> Route:
    """Return how the caller can send a record of the topic `source` to only one group. This changes nothing.

    If the group was renamed, the route leads to its new name.
    """
    new_name = find_new_name(await load_visible_renames(cluster), group, source)
    if new_name is None:
        return await _find_direct_route(cluster, group, source)
    if not new_name:
        return Route(group, source, refusal=f"the group {group} was renamed to a group that you may not see")
    route = await _find_direct_route(cluster, new_name, source)
    return route._replace(note=f"{describe_rename(group, new_name)} {route.note}".strip())


async def _find_direct_route(cluster: Cluster, group: str, source: str) -> Route:
    """Return the topic through which a record of `source` reaches only this group, or why there is none.

    That is a retry topic of the group, or for a job queue, `source` itself. Renames are not followed here.
    """
    if not group:
        return Route(group, source, refusal="it names no group")
    if not cluster.caller.sees_group(group):
        return Route(group, source, refusal=f"you do not have the permission Describe Group on {group}")
    if not cluster.caller.sees_topic(source):
        return Route(group, source, refusal=f"you do not have the permission Describe Topic on {source}")
    try:
        if await cluster.find_topic(source) is None:
            return Route(group, source, refusal=f"there is no topic {source}")
        report = await cluster.load_report(catalog.GROUP_RERUN_TOPICS, group, topic=source)
        if report["refusal"]:
            return Route(group, source, refusal=report["refusal"])
        topic = await _choose_writable(cluster, report["topics"])
    except KafkaError as error:
        if error.code not in PERMISSION_ERRORS:
            raise
        return Route(group, source, refusal=error.message.removesuffix("."))
    note = ""
    if not report["has_members"] and topic != source:
        note = (
            f"No member of the group {group} reads {source} now. Records wait in {topic} until its service starts."
            " Only handlers of `subscribe` read that topic."
        )
    return Route(group, source, topic, note=note)


async def _choose_writable(cluster: Cluster, names: list[str]) -> str:
    """Return the first topic that the caller may write to, and create if it is missing. Else raise the first error."""
    errors = []
    for name in names:
        try:
            await cluster.require_permission(Permission.WRITE_TOPIC, name)
            if await cluster.find_topic(name) is None:
                await cluster.require_permission(Permission.CREATE_TOPIC, name, or_on_cluster=Permission.CREATE_CLUSTER)
        except KafkaError as error:
            if error.code not in PERMISSION_ERRORS:
                raise
            errors.append(error)
        else:
            return name
    raise errors[0]


class Routes:
    """Finds routes, and asks only once for each group and topic."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._routes: dict[tuple[str, str], Route] = {}

    async def find(self, group: str, source: str) -> Route:
        """Return how the caller can send a record of the topic `source` to only one group."""
        if (group, source) not in self._routes:
            if len(self._routes) >= ROUTES_MAX:
                self._routes.clear()
            self._routes[group, source] = await find_route(self._cluster, group, source)
        return self._routes[group, source]


async def create_rerun_topic(cluster: Cluster, route: Route) -> None:
    """Create the retry topic of a route if it is missing, with the partitions and limits for the source's records."""
    if await cluster.find_topic(route.topic) is not None:
        return
    source = await find_topic(cluster, route.source)
    needs = FailureTopic([source], WORK_TOPIC_CONFIGS)
    configs = {**needs.configs, "max.message.bytes": max(needs.record_bytes, READABLE_BYTES)}
    if MIN_INSYNC in source.configs:
        configs[MIN_INSYNC] = source.configs[MIN_INSYNC]
    try:
        await cluster.create_topic(route.topic, needs.partitions, configs)
    except KafkaError as error:
        if error.code is not ErrorCode.TOPIC_ALREADY_EXISTS:
            raise
    await cluster.find_topic(route.topic)  # `PortProducer` only knows the topics that were found


async def append_rerun(producer: Producer | PortProducer, route: Route, record: Record, origin: History) -> None:
    """Append a record to the existing topic of a route, and wait until it is stored. Raises `KafkaError`."""
    now_ms = time.time_ns() // 1_000_000
    headers = build_rerun_headers(record.headers, origin, route.group, now_ms)
    await producer.send(route.topic, record.value, key=record.key, headers=headers)


# --- any single record ----------------------------------------------------------------------------------------------


class Rerun(NamedTuple):
    """A record that is to run again for one group."""

    route: Route
    record: Record
    origin: History
    partition: int

    @property
    def position(self) -> str:
        """Where the record is, as `orders:0:17`."""
        return format_record_position(self.route.source, self.partition, self.record.offset)


async def plan_rerun(cluster: Cluster, group: str, topic: Topic, partition: int, offset: int) -> Rerun:
    """Read a record, and find its route to a group. Change nothing. Raises `UsageError` if either does not exist."""
    await cluster.require_readable(topic.name)
    position = format_record_position(topic.name, partition, offset)
    route = await find_route(cluster, group, topic.name)
    if route.refusal:
        raise UsageError(continue_message(f"{position} cannot run again for one group: {route.refusal}", "."))
    if route.topic == route.source:
        raise UsageError(f"{position} is a job. Fix: to run a failed job again, resend its dead letter.")
    record = await _read_record(cluster, topic, partition, offset)
    if record is None:
        raise UsageError(f"There is no record {position}.")
    origin = parse_origin(ConsumerRecord(topic.name, partition, *record))
    return Rerun(route, record, origin, partition)


async def _read_record(cluster: Cluster, topic: Topic, partition: int, offset: int) -> Record | None:
    """Return the record at an offset, or None if consumers receive none there."""
    if not 0 <= partition < topic.partitions:
        return None
    starts, ends = await resolve_span(cluster, topic, [(partition, offset)])
    reader = Reader(cluster, topic, starts, ends)
    while not reader.is_done:
        for _, record in await reader.read_records():
            if record.offset == offset:
                return record
    return None


async def rerun(cluster: Cluster, connection: Connection | None, plan: Rerun) -> None:
    """Send the record of a plan to its group, and write that to the audit log. Each call runs it once more.

    `connection` is None if the cluster is reached through the Kafka port.
    """
    route = plan.route
    producer: Producer | PortProducer
    if isinstance(cluster, ThroughPort):
        producer = PortProducer(cluster)
    else:
        producer = Producer(connection, delivery_timeout_ms=DELIVERY_TIMEOUT_MS)
    await create_rerun_topic(cluster, route)
    position = {"topic": route.source, "partition": str(plan.partition), "offset": str(plan.record.offset)}
    async with producer, cluster.caller.audit_block("rerun record", group=route.group, **position):
        await append_rerun(producer, route, plan.record, plan.origin)
