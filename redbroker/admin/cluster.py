"""What administration needs of a cluster. There are two ways to one: `OverRedis` and `ThroughPort`.

The changes here check no guards: use the functions of topics.py, groups.py and queues.py.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, Protocol

from redbroker.base.errors import UsageError

if TYPE_CHECKING:
    from redbroker.admin.caller import Caller
    from redbroker.base.errors import KafkaError
    from redbroker.base.types import TopicPartition
    from redbroker.engine.groups.group_list import ListedGroup
    from redbroker.engine.log.log import Bounds, Read, ReadResult
    from redbroker.engine.metadata.topic import Topic
    from redbroker.security.acls import AclBinding
    from redbroker.security.quotas import QuotaEntity, Quotas
    from redbroker.security.scram import Mechanism
    from redbroker.settings.config import Settings
    from redbroker.settings.kafka_configs.values import ConfigValue

DELIVERY_TIMEOUT_MS = 30_000
"""For so long, commands and the console try to store a record in Redis."""

QueueChange = Literal["cancel", "run", "pause", "resume", "empty"]


class RefusedError(UsageError):
    """A change would damage data. `force=True` makes it all the same."""


class MovedMeanwhileError(UsageError):
    """A plan no longer fits, because another process has committed an offset."""

    def __init__(self, at: TopicPartition) -> None:
        super().__init__(
            f"Another process has committed an offset of {at} meanwhile. So nothing was moved; plan again."
        )


class Cluster(Protocol):
    """A cluster as one caller sees it. Calls raise `KafkaError`, or return one for each partition or group."""

    settings: Settings
    caller: Caller
    removes_delayed: bool = False
    """Whether `remove_delayed` has an effect. Kafka's requests do not know delayed jobs."""

    @property
    def security(self) -> ClusterSecurity:
        """The users, ACLs and quotas."""

    async def report(
        self, kind: str, name: str = "", ranges: Sequence[tuple[int, int, int]] = (), **options: str
    ) -> Any:
        """One of the reports in `reports/index.py`, about a topic, group, queue or transactional id."""

    # --- topics ---------------------------------------------------------------------------------------------------

    def topics(self) -> Mapping[str, Topic]:
        """The topics by name, as they were last read. Only those from `find_topic` are sure to have their configs."""

    async def reload_topics(self) -> None:
        """Read the topics again."""

    async def find_topic(self, name: str) -> Topic | None:
        """A topic, also a new one. Raises TOPIC_AUTHORIZATION_FAILED if the caller may not know whether it exists."""

    def default_config(self, name: str) -> str:
        """The value of a config for a new topic. If that is hidden, one that limits nothing."""

    async def create_topic(
        self, name: str, partitions: int | None, configs: Mapping[str, ConfigValue], *, validate_only: bool = False
    ) -> Topic:
        """Create a topic. Its number of partitions is 0 if that is the default, and the caller may not know it."""

    async def ensure_topic(self, name: str) -> Topic:
        """A topic. If there is none, create it with the defaults."""

    async def delete_topic(self, name: str) -> None:
        """Delete a topic with its records."""

    async def add_partitions(self, name: str, to: int, *, validate_only: bool = False) -> Topic:
        """Raise the number of partitions."""

    async def alter_configs(
        self, name: str, put: Mapping[str, ConfigValue], unset: Collection[str], *, validate_only: bool = False
    ) -> Topic:
        """Remove the configs of a topic in `unset`, then add those in `put`."""

    # --- records --------------------------------------------------------------------------------------------------

    def is_readable(self, name: str) -> bool:
        """Whether `read` can return the records of a topic."""

    async def require_readable(self, name: str) -> None:
        """Raise unless a topic `is_readable`. Otherwise, an empty one would hide this."""

    async def bounds(
        self, topic: Topic, partitions: Iterable[int], *, fail_fast: bool = False
    ) -> list[Bounds | KafkaError]:
        """Where the logs start and end."""

    async def find_time(
        self, topic: Topic, partitions: Iterable[int], time_ms: int
    ) -> Sequence[tuple[int, ...] | KafkaError | None]:
        """The offset and time of the first record at or after a time. None if there is none."""

    async def count(self, topic: Topic, ranges: Sequence[tuple[int, int, int]]) -> list[int]:
        """The records that consumers receive in each (partition, start, end). If it cannot be read, its offsets."""

    async def read(self, reads: Sequence[Read], *, max_bytes: int) -> list[ReadResult | KafkaError]:
        """The batches from some offsets of one topic on."""

    async def wait(self, reads: Sequence[tuple[Read, ReadResult]], timeout_s: float) -> None:
        """Wait for records after these results. It may end earlier."""

    async def delete_records(self, topic: Topic, before: Mapping[int, int]) -> list[int | KafkaError]:
        """Delete the records before an offset of each partition. Returns the new log start offsets."""

    async def remove_delayed(self, partitions: Iterable[TopicPartition], queue: str = "") -> int:
        """Cancel the jobs that wait outside of partitions, of any queue or of this one. Returns their number."""
        return 0

    # --- groups and transactions ----------------------------------------------------------------------------------

    async def groups(self, types: Collection[str] = ()) -> list[ListedGroup]:
        """All groups, or those of some types."""

    async def applications(self) -> Collection[str]:
        """The ids of the stream applications. Only Redis lists them."""

    async def delete_groups(self, names: Sequence[str]) -> list[KafkaError | None]:
        """Delete groups without members, and their offsets."""

    async def move_offsets(
        self,
        name: str,
        offsets: Mapping[TopicPartition, int],
        planned: Mapping[TopicPartition, int | None],
        *,
        share: bool,
    ) -> None:
        """Set offsets of a group without members. Those of a `share` group change one after another.

        `planned` has the offsets that a person has seen, if any. Over Redis, a script compares them, and this raises
        `MovedMeanwhileError`. Kafka's requests and share groups cannot do that.
        """

    async def change_queue(self, queue: str, change: QueueChange, job: str = "") -> str:
        """Change a queue, or one of its jobs. Returns `no queue`, `unchanged`, or a `Changed` of `jobs/changes.py`.

        The outcome of `empty` is the number of jobs.
        """

    async def abort_transaction(self, transactional_id: str, number: int) -> bool:
        """Abort the transaction with this number, and never a later one. False if it is no longer open."""


class ClusterSecurity(Protocol):
    """The users, ACLs and quotas of a cluster."""

    async def users(self) -> dict[str, list[Mechanism]]:
        """The users with their mechanisms."""

    async def set_password(self, name: str, password: str, mechanisms: Collection[Mechanism]) -> None:
        """Give a user this password for these mechanisms, and none for the others."""

    async def delete_users(self, names: Collection[str]) -> None:
        """Delete users."""

    async def acls(self) -> list[AclBinding]:
        """All ACLs that this version can read."""

    async def add_acls(self, acls: Collection[AclBinding]) -> None:
        """Add ACLs."""

    async def remove_acls(self, acls: Collection[AclBinding]) -> None:
        """Remove exactly these ACLs."""

    async def quotas(self) -> Quotas:
        """All quotas."""

    async def change_quotas(self, entity: QuotaEntity, values: Mapping[str, float | None]) -> None:
        """Set quotas of an entity. None removes one."""
