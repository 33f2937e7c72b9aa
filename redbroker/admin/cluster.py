"""What administration needs of a cluster. There are two ways to one: `OverRedis` and `ThroughPort`.

The changes here do not check whether they would damage data: use the functions of topics.py, groups.py and queues.py.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Protocol

from redbroker.base.errors import UsageError

if TYPE_CHECKING:
    from redbroker.admin.caller import Caller
    from redbroker.admin.erasure.request import Erasure
    from redbroker.admin.extensions import AdminExtensions, QueueChange
    from redbroker.admin.reports import PartitionRange
    from redbroker.admin.reports.catalog import Report
    from redbroker.base.errors import KafkaError
    from redbroker.base.types import TopicPartition
    from redbroker.engine.groups.group_list import ListedGroup
    from redbroker.engine.interface import ClientDoneJournals
    from redbroker.engine.log.log import Bounds, Read, ReadResult
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.reports.key_requests import KeyRequest
    from redbroker.security.acls import AclBinding
    from redbroker.security.permissions import Permission
    from redbroker.security.quotas import QuotaEntity, Quotas
    from redbroker.security.scram import Mechanism
    from redbroker.settings.config import Settings
    from redbroker.settings.kafka_configs.values import ConfigValue

DELIVERY_TIMEOUT_MS = 30_000
"""For so long, commands and the console try to store a record in Redis."""


class RefusedError(UsageError):
    """A change was refused because it would damage data. Pass `force=True` to make it anyway."""


class MovedMeanwhileError(UsageError):
    """A group's offsets were not moved, because another process has committed one since the move was planned."""

    def __init__(self, partition: TopicPartition) -> None:
        super().__init__(
            f"Another process has committed an offset of {partition} meanwhile. So nothing was moved; plan again."
        )


class Cluster(Protocol):
    """A cluster as one caller sees it. Calls raise `KafkaError`, or return one for each partition or group."""

    settings: Settings
    extensions: AdminExtensions
    caller: Caller
    removes_delayed: bool = False
    """Whether `remove_delayed` has an effect. Kafka's requests do not know delayed jobs."""

    @property
    def decompressed_bytes_max(self) -> int:
        """The largest batch that a reader unpacks: what a worker accepts. The SDK has the default of that setting."""
        return self.settings.frame_bytes_max

    @property
    def security(self) -> ClusterSecurity:
        """The users, ACLs and quotas."""

    @property
    def done_journals(self) -> ClientDoneJournals:
        """What groups have done beyond their commits. `group_positions.py` uses them."""

    async def load_report[Result](
        self, report: Report[Result], name: str = "", ranges: Sequence[PartitionRange] = (), **options: str
    ) -> Result:
        """Return a report of `reports/catalog.py` about the topic, group, queue or transactional id `name`."""

    async def require_permission(
        self, permission: Permission, name: str, *, or_on_cluster: Permission | None = None
    ) -> None:
        """Raise unless the caller has a permission on the resource `name`. This changes nothing.

        A function that makes several changes calls this for each of them before the first one, so that it is not
        refused halfway. `or_on_cluster` is a permission on the cluster that the Kafka port accepts instead.
        """

    # --- topics ---------------------------------------------------------------------------------------------------

    def get_topics(self) -> Mapping[str, Topic]:
        """Return the topics by name, as they were last read, without a request.

        A topic in the result may lack its configs. Use `find_topic` if you need them.
        """

    async def reload_topics(self) -> None:
        """Read the topics again."""

    async def find_topic(self, name: str) -> Topic | None:
        """Return a topic, also one that was created since the topics were read, or None if it does not exist.

        Raises TOPIC_AUTHORIZATION_FAILED if the caller may not know whether it exists.
        """

    def get_default_config(self, name: str) -> str:
        """Return the value that a new topic gets for the config `name`.

        If the caller may not see the defaults of the cluster, return a value that sets no limit, such as -1 for
        retention.ms.
        """

    async def create_topic(
        self, name: str, partitions: int | None, configs: Mapping[str, ConfigValue], *, validate_only: bool = False
    ) -> Topic:
        """Create a topic, and return it. With `partitions=None`, it gets the cluster's default number of partitions.

        If the caller may not see that default, the returned `Topic` can have `partitions == 0`, which means unknown.
        """

    async def ensure_topic(self, name: str) -> Topic:
        """Return a topic. If it does not exist, create it with the defaults."""

    async def delete_topic(self, name: str) -> None:
        """Delete a topic with its records."""

    async def add_partitions(self, name: str, to: int, *, validate_only: bool = False) -> Topic:
        """Increase the number of partitions of a topic to `to`, and return the changed topic."""

    async def alter_configs(
        self, name: str, put: Mapping[str, ConfigValue], unset: Collection[str], *, validate_only: bool = False
    ) -> Topic:
        """Remove the configs of a topic in `unset`, then set those in `put`. Return the changed topic."""

    # --- records --------------------------------------------------------------------------------------------------

    def is_readable(self, name: str) -> bool:
        """Return whether the caller may `read` the records of a topic."""

    async def require_readable(self, name: str) -> None:
        """Raise unless the caller may read the records of a topic.

        Call this before reading. No read is sent for an empty topic, so a missing permission would go unnoticed there.
        """

    async def load_bounds(
        self, topic: Topic, partitions: Iterable[int], *, fail_fast: bool = False
    ) -> list[Bounds | KafkaError]:
        """Return where the log of each of these partitions starts and ends."""

    async def find_time(
        self, topic: Topic, partitions: Iterable[int], time_ms: int
    ) -> Sequence[tuple[int, ...] | KafkaError | None]:
        """Return for each partition the offset and the time of its first record at or after `time_ms`, or None."""

    async def count_records(self, topic: Topic, ranges: Sequence[PartitionRange]) -> list[int]:
        """Count the records that consumers receive in each range. A count is exact, or else an `AtMost`."""

    async def read(self, reads: Sequence[Read], *, max_bytes: int) -> list[ReadResult | KafkaError]:
        """Read batches of one topic, from the offset of each read on."""

    async def wait(self, reads: Sequence[tuple[Read, ReadResult]], timeout_s: float) -> None:
        """Wait until there are records after these results, or for `timeout_s`. It may return earlier."""

    async def delete_records(self, topic: Topic, before: Mapping[int, int]) -> list[int | KafkaError]:
        """Delete the records before an offset of each partition. Returns the new log start offsets."""

    async def erase_key(self, topic: Topic, keys: Collection[bytes], *, dry_run: bool) -> Erasure:
        """Erase the records that have one of these forms of a key, and their copies. `dry_run` only counts them."""

    async def remove_delayed(self, partitions: Iterable[TopicPartition], queue: str = "") -> int:
        """Cancel the delayed jobs of these partitions, and return their number. With `queue`, only of that queue.

        This default cancels nothing, because Kafka's requests cannot remove delayed jobs. `OverRedis` overrides it.
        """
        return 0

    # --- groups and transactions ----------------------------------------------------------------------------------

    async def list_groups(self, types: Collection[str] = ()) -> list[ListedGroup]:
        """List all groups, or only those of these types."""

    async def list_applications(self) -> Collection[str]:
        """Return the ids of the stream applications. Through the Kafka port there are none: only Redis lists them."""

    async def delete_offsets(self, name: str, topic: Topic) -> None:
        """Delete the offsets of a group in one topic. Raises GROUP_SUBSCRIBED_TO_TOPIC if a member reads it."""

    async def delete_groups(self, names: Sequence[str]) -> list[KafkaError | None]:
        """Delete groups without members, and their offsets. Return the error of each group, or None."""

    async def move_offsets(
        self,
        name: str,
        offsets: Mapping[TopicPartition, int],
        planned: Mapping[TopicPartition, int | None],
        *,
        share: bool,
        metadata: Mapping[TopicPartition, str] = {},
    ) -> None:
        """Set offsets of a group without members. With `share`, it is a share group, and the change is not atomic.

        `planned` has the committed offsets that a person saw before confirming the change, or is empty to skip this
        check. `OverRedis` raises `MovedMeanwhileError` if another process has changed one of them since. Through the
        Kafka port, and for share groups, `planned` is ignored. `metadata` is stored with the offsets.
        """

    async def request_keys(self, group: str, request: KeyRequest) -> None:
        """Store a request about the waiting keys of a group, for its members. This does not wait."""

    async def store_rename(self, old: str, new: str) -> None:
        """Store that the group `new` continues the work of `old`. It must have got the offsets of `old` before."""

    async def change_queue(self, queue: str, change: QueueChange, job: str = "") -> str:
        """Pause, resume or empty a queue, or cancel or run its `job`. Return the outcome as a string.

        The outcome is `done`, `no queue`, `unchanged` (already paused or resumed), `running` (the job has begun), or
        `unknown` (there is no such job). For `empty`, the number of removed jobs replaces `done`.

        `retry` ends the backoff of the records in `job`, which spaces separate. Their number replaces `done`.
        """

    async def abort_transaction(self, transactional_id: str, number: int) -> bool:
        """Abort the open transaction of a transactional id. Return False if it is no longer open.

        `number` identifies one transaction of this id, so that a later one is never aborted by mistake.
        """


class ClusterSecurity(Protocol):
    """The users, ACLs and quotas of a cluster."""

    async def load_users(self) -> dict[str, list[Mechanism]]:
        """Return each user with the mechanisms for which it has a password."""

    async def set_password(self, name: str, password: str, mechanisms: Collection[Mechanism]) -> None:
        """Give a user this password for these mechanisms, and none for the others."""

    async def delete_users(self, names: Collection[str]) -> None:
        """Delete users."""

    async def load_acls(self) -> list[AclBinding]:
        """Return all ACLs that this version can read."""

    async def add_acls(self, acls: Collection[AclBinding]) -> None:
        """Add ACLs."""

    async def remove_acls(self, acls: Collection[AclBinding]) -> None:
        """Remove exactly these ACLs."""

    async def load_quotas(self) -> Quotas:
        """Return all quotas."""

    async def change_quotas(self, entity: QuotaEntity, values: Mapping[str, float | None]) -> None:
        """Set quotas of an entity. None removes one."""
