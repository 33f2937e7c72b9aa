"""What admin needs of features. It imports none: the layer above passes this in when it creates a `Cluster`."""

from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, Protocol

from redbroker.admin.reports.extensions import ReportExtensions

if TYPE_CHECKING:
    from redbroker.admin.caller import Caller
    from redbroker.client.failure_headers import History
    from redbroker.client.types import Sent
    from redbroker.engine import Engine
    from redbroker.engine.health.findings import Finding
    from redbroker.engine.metadata.topic import Topic
    from redbroker.wire.records import Record

type Append = Callable[[], Awaitable[Sent]]
"""A function that appends a dead letter to its topic like any record."""
QueueChange = Literal["cancel", "run", "retry", "pause", "resume", "empty"]
JobErrorKind = Literal["expired", "result_not_stored", "failed"]
"""What the stored error of a job means. With `result_not_stored`, its function has succeeded."""


class JobFacts(NamedTuple):
    """What a trace reads from the record of a job."""

    id: str
    """The id that the SDK has given it, or an empty string."""
    function: str
    """The name of the function that it calls, or an empty string."""
    expiry_ms: float
    """The last time at which it may start, or infinity."""


class WorkerConnection(Protocol):
    """A connection to the Kafka port of a worker."""

    async def ask(self, api: Any, /, **fields: Any) -> Any:
        """Send a request of an API that the feature declares, and return its response. It may be sent repeatedly."""

    async def ask_once(self, api: Any, /, **fields: Any) -> Any:
        """Send a request that is never repeated, and return its response."""


class JobReader(Protocol):
    """Reads jobs for a trace."""

    def read_job(self, record: Record) -> JobFacts:
        """Read a record as a job. This never raises, also for another record."""

    def classify_error(self, error: str) -> JobErrorKind:
        """Return what the stored error of a job means."""


class JobResender(Protocol):
    """Sends dead letters that are jobs again, so that they keep what Redis stores beside them."""

    def is_final_job(self, record: Record) -> bool:
        """Return whether a record is the final job of a set, which must be sent after the other jobs."""

    def is_unique(self, record: Record) -> bool:
        """Return whether a record is a job with `unique=`."""

    def has_stored_state(self, record: Record) -> bool:
        """Return whether a record is a job with `unique=` or `result=`. Others are resent like any record."""

    async def resend_over_redis(
        self, engine: Engine, topic: Topic, job: Record, history: History, append: Append
    ) -> str:
        """Send a dead job with `unique=` or `result=` again. Return why it was not sent, or an empty string."""

    async def resend_through_port(self, worker: WorkerConnection, topic: Topic, job: Record, history: History) -> str:
        """Send a dead job with `unique=` again. Return why it was not sent, or an empty string."""


class QueueChanger(Protocol):
    """Changes queues in Redis. It writes the audit lines for `caller`, and checks no permission."""

    async def change_queue(self, engine: Engine, caller: Caller, queue: str, change: QueueChange, job: str) -> str:
        """Change a queue or one of its jobs, and return the outcome: see `Cluster.change_queue`."""

    async def remove_delayed(
        self, engine: Engine, caller: Caller, queue: str, topic: Topic, partitions: Iterable[int]
    ) -> int:
        """Cancel the delayed jobs in these partitions of a queue's topic, and return their number."""

    def end_jobs_with_topic(self, engine: Engine, queue: str, topic: Topic) -> AbstractAsyncContextManager[None]:
        """Return a context for deleting a queue's topic. If that succeeds, unfinished jobs get the result `lost`."""


class TypeNameReader(Protocol):
    """Reads the names of types with the schemas of one registry."""

    async def read(self, data: bytes) -> str | None:
        """Return the name of the Avro record or Protobuf message in a value, or None. Raises `UnknownTypeError`."""


class AdminExtensions(ReportExtensions, Protocol):
    """All that admin needs of features. Each member may import its feature when it is first used."""

    @property
    def job_reader(self) -> JobReader:
        """What a trace knows of jobs."""

    @property
    def job_resender(self) -> JobResender:
        """What a resend of dead letters knows of jobs."""

    @property
    def queues(self) -> QueueChanger:
        """The changes of queues, for a process on Redis."""

    async def request_queue_change(self, worker: WorkerConnection, queue: str, change: QueueChange, job: str) -> str:
        """Ask a worker to change a queue or one of its jobs, and return the outcome: see `Cluster.change_queue`."""

    def open_schema_registry(self, url: str, timeout_s: float) -> TypeNameReader:
        """Return a reader for the schemas of this registry. It sends no request yet."""

    async def check_tier(self, engine: Engine, *, uses_bucket: bool) -> tuple[str, list[Finding]]:
        """Check tiered storage for the doctor. Return the URL of the bucket or an empty string, and the findings.

        With `uses_bucket`, the bucket itself is tested, too.
        """
