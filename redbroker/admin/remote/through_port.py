"""A cluster for a process with a Kafka login. The worker checks the permissions, and writes the audit log."""

import secrets
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any

from redbroker.admin.caller import Caller
from redbroker.admin.cluster import Cluster
from redbroker.admin.erasure.request import Erasure
from redbroker.admin.remote.connection import PortConnection
from redbroker.admin.remote.log import RecordRequests
from redbroker.admin.remote.security import PortSecurity
from redbroker.admin.remote.topics import TopicRequests
from redbroker.admin.reports import catalog
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.remote.brokers import Brokers, raise_if_error
from redbroker.client.remote.done_journals import RemoteDoneJournals
from redbroker.client.remote.target import Target
from redbroker.engine.groups.group_list import ListedGroup
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.admin.extensions import AdminExtensions, QueueChange
    from redbroker.admin.reports import PartitionRange
    from redbroker.admin.reports.catalog import Report
    from redbroker.base.types import TopicPartition
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.reports.key_requests import KeyRequest
    from redbroker.settings.config import Settings

OLD_WORKER = "This worker is too old to erase a key. Fix: update all workers."
NO_WORKER = "Apache Kafka cannot erase a key. Fix: send a tombstone to a compacted topic, or wait for retention."


class ThroughPort(TopicRequests, RecordRequests, Cluster):
    """A `Cluster` that sends each call to a worker. It knows only what the logged-in user may see."""

    def __init__(self, settings: Settings, extensions: AdminExtensions, connection: PortConnection) -> None:
        super().__init__(connection)
        self.settings = settings
        self.extensions = extensions
        self.caller = Caller()

    @classmethod
    @asynccontextmanager
    async def open(
        cls, settings: Settings, extensions: AdminExtensions, password: Callable[[], str]
    ) -> AsyncIterator[ThroughPort]:
        """Connect to a worker, log in, and read the topics. The connection is closed at the end of the block."""
        brokers = Brokers(Target.from_settings(settings, password), only_one=True)
        try:
            await brokers.open()
            port = cls(settings, extensions, PortConnection(brokers))
            await port.reload_topics()
            yield port
        finally:
            brokers.close()

    @property
    def security(self) -> PortSecurity:
        return PortSecurity(self.connection)

    @property
    def done_journals(self) -> RemoteDoneJournals:
        return RemoteDoneJournals(self.connection.brokers)

    async def load_report[Result](
        self, report: Report[Result], name: str = "", ranges: Sequence[PartitionRange] = (), **options: str
    ) -> Result:
        return await self.connection.load_report(report, name, ranges, **options)

    async def require_permission(
        self, permission: Permission, name: str, *, or_on_cluster: Permission | None = None
    ) -> None:
        """Ask the worker whether the user has a permission, and raise its error if not.

        Apache Kafka cannot be asked, so it only refuses the change itself. Its "authorized operations" are no
        substitute: they lack Delete on the cluster, and a denial would not be in the audit log.
        """
        if not self.connection.brokers.are_workers:
            return
        options = {"permission": permission.name}
        if or_on_cluster is not None:
            options["or_on_cluster"] = or_on_cluster.name
        await self.connection.load_report(catalog.PERMISSION, name, **options)

    async def erase_key(self, topic: Topic, keys: Collection[bytes], *, dry_run: bool) -> Erasure:
        """Ask a worker to erase, and repeat the request until that has ended. The worker delays each response."""
        fields = {"topic": topic.name, "request_id": secrets.token_hex(8), "keys": [{"key": key} for key in keys]}
        json = None
        while json is None:
            try:
                response = await self.connection.ask("erase_key", dry_run=dry_run, **fields)
            except KafkaError as error:
                if error.code is ErrorCode.UNSUPPORTED_VERSION:
                    reason = OLD_WORKER if self.connection.brokers.are_workers else NO_WORKER
                    raise KafkaError(error.code, reason) from None
                raise
            json = raise_if_error(response).json
        return Erasure._parse(json)

    async def list_applications(self) -> Collection[str]:
        """Return no ids: only Redis lists stream applications."""
        return ()

    async def list_groups(self, types: Collection[str] = ()) -> list[ListedGroup]:
        response = raise_if_error(await self.connection.ask("list_groups", types_filter=list(types)))
        return [
            ListedGroup(group.group_id, group.group_type, group.protocol_type, group.group_state)
            for group in response.groups
        ]

    async def delete_offsets(self, name: str, topic: Topic) -> None:
        partitions = [{"partition_index": index} for index in range(topic.partitions)]
        topics = [{"name": topic.name, "partitions": partitions}]
        response = await self._change_group("offset_delete", name, group_id=name, topics=topics)
        if error := self.connection.parse_error(response, Permission.DELETE_GROUP, name):
            raise error
        for result in response.topics[0].partitions:
            if error := self.connection.parse_error(result, Permission.READ_TOPIC, topic.name):
                raise error

    async def delete_groups(self, names: Sequence[str]) -> list[KafkaError | None]:
        """Delete groups, each with its own request: on Apache Kafka, they can have different coordinators."""
        errors = {}
        for name in dict.fromkeys(names):
            response = await self._change_group("delete_groups", name, groups_names=[name])
            [result] = response.results
            errors[name] = self.connection.parse_error(result, Permission.DELETE_GROUP, name)
        return [errors[name] for name in names]

    async def _change_group(self, api: str, name: str, /, **fields: Any) -> Any:
        """Send a request that changes the group `name`, once, and return the response.

        Each worker serves each group, so the name is not needed here. `OnKafka` uses it to find the coordinator.
        """
        return await self.connection.ask_once(api, **fields)

    async def move_offsets(
        self,
        name: str,
        offsets: Mapping[TopicPartition, int],
        planned: Mapping[TopicPartition, int | None],
        *,
        share: bool,
        metadata: Mapping[TopicPartition, str] = {},
    ) -> None:
        """Set offsets of a group without members. If the user may not read one of the topics, none is moved.

        `planned` is ignored: Kafka's requests cannot compare the old offsets.
        """
        topics = {partition.topic: self._topics[partition.topic] for partition in offsets}
        for topic_name in topics:
            await self.require_readable(topic_name)
        structs = [_build_offsets_struct(topic, offsets, metadata, share=share) for topic in topics.values()]
        if share:
            response = await self._change_group("alter_share_group_offsets", name, group_id=name, topics=structs)
            topic_results = raise_if_error(response).responses
        else:
            response = await self._change_group("offset_commit", name, group_id=name, topics=structs)
            topic_results = response.topics
        for topic_result in topic_results:
            for result in topic_result.partitions:
                if result.error_code == ErrorCode.UNKNOWN_MEMBER_ID:
                    raise KafkaError(ErrorCode.NON_EMPTY_GROUP, f"Group {name} has a new member. Fix: stop it first.")
                if error := self.connection.parse_error(result, Permission.READ_GROUP, name):
                    raise error

    async def request_keys(self, group: str, request: KeyRequest) -> None:
        response = await self.connection.ask(
            "request_keys",
            group_id=group,
            request_id=request.id,
            action=request.action,
            members=request.members,
            topics=request.topics,
            until_ms=request.until_ms,
            positions=request.positions,
            cause=request.cause,
        )
        raise_if_error(response)

    async def store_rename(self, old: str, new: str) -> None:
        raise_if_error(await self.connection.ask("store_rename", group_id=old, new_group_id=new))

    async def change_queue(self, queue: str, change: QueueChange, job: str = "") -> str:
        return await self.extensions.request_queue_change(self.connection, queue, change, job)

    async def abort_transaction(self, transactional_id: str, number: int) -> bool:
        response = await self.connection.ask_once(
            "abort_transaction", transactional_id=transactional_id, transaction=number
        )
        return bool(raise_if_error(response).aborted)


def _build_offsets_struct(
    topic: Topic, offsets: Mapping[TopicPartition, int], metadata: Mapping[TopicPartition, str], *, share: bool
) -> dict[str, Any]:
    """Return the offsets of one topic as a struct of OffsetCommit, or with `share`, of AlterShareGroupOffsets."""
    own_offsets = {key: offset for key, offset in offsets.items() if key[0] == topic.name}
    if share:
        starts = [{"partition_index": key[1], "start_offset": offset} for key, offset in own_offsets.items()]
        return {"topic_name": topic.name, "partitions": starts}
    commits = [
        {"partition_index": key[1], "committed_offset": offset, "committed_metadata": metadata.get(key, "")}
        for key, offset in own_offsets.items()
    ]
    return {"name": topic.name, "topic_id": topic.id, "partitions": commits}
