"""What the Kafka port needs of features. The layer that starts a worker passes it in: see `cli/wiring.py`."""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

if TYPE_CHECKING:
    from redbroker.admin.extensions import AdminExtensions
    from redbroker.base.errors import KafkaError
    from redbroker.engine import Engine
    from redbroker.engine.groups.lag import GroupLag
    from redbroker.engine.metadata.topic import Topic
    from redbroker.metrics import Text


class FeatureApi(NamedTuple):
    """An API that a feature adds. ApiVersions advertises the versions from `low` to `high`, without loading it.

    `load` imports the module with its handler, which registers the API. A worker calls it for the first request.
    """

    low: int
    high: int
    load: Callable[[], object]


class VoterMetrics(NamedTuple):
    """The metrics of the voters, and for each master the Redis servers that they list as in sync, including itself."""

    text: bytes
    in_sync_by_master: Mapping[str, Collection[str]]


class BrokerExtensions(Protocol):
    """The parts of features in requests and in metrics."""

    @property
    def admin(self) -> AdminExtensions:
        """What the reports and the changes of admin need, which requests and metrics use."""

    @property
    def apis(self) -> Mapping[int, FeatureApi]:
        """The APIs that are not in `api/`, by their keys. Only RedBroker's own clients see them advertised."""

    async def open_tier(self, engine: Engine, tier_url: str | None) -> None:
        """Begin to use the bucket of this cluster or of `tier_url`, if there is one. Raises StorageError."""

    async def run_tier(self, engine: Engine) -> None:
        """Copy records to the bucket, and delete old objects. Returns only if `open_tier` has found no bucket."""

    def preload_metrics(self, engine: Engine) -> None:
        """Import the metrics of the voters and of the bucket, if the engine has any, before a timeout can run."""

    async def write_queue_metrics(self, text: Text, engine: Engine, groups: Mapping[str, GroupLag]) -> None:
        """Read and append the metrics of those groups that are job queues."""

    async def find_tier_offsets(
        self, engine: Engine, lookups: Sequence[tuple[Topic, int, int]]
    ) -> Sequence[tuple[int, int, int] | KafkaError]:
        """Return (offset, timestamp, leader epoch) for each (tiered topic, partition, special timestamp)."""

    def write_tier_metrics(self, text: Text, engine: Engine, *, kafka_names: bool) -> None:
        """Append what this worker has done with the bucket. Append nothing if its engine has opened none."""

    async def write_tiered_partition_metrics(
        self, text: Text, engine: Engine, partitions: Sequence[tuple[Topic, int]]
    ) -> None:
        """Read and append how much of these tiered partitions is in the bucket."""

    async def describe_voters(self, request: Any, engine: Engine, timeout_s: float) -> Any | None:
        """Ask the voters, and return the response to this DescribeQuorum request. None if the cluster has no voters."""

    async def load_voter_metrics(self, engine: Engine, timeout_s: float, *, kafka_names: bool) -> VoterMetrics | None:
        """Ask the voters, and return their metrics. None if the cluster has no voters."""
