"""What reports need of features. `AdminExtensions` includes it."""

from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from redbroker.admin.applications import StreamApplication
    from redbroker.admin.reports import ReportRequest
    from redbroker.admin.reports.share_records import NamedRecord, ShareRecordRow
    from redbroker.admin.reports.voters import VoterStatus
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.storage import Storage
    from redbroker.settings.config import Settings

type Builder[Result] = Callable[[Engine, ReportRequest], Awaitable[Result]]
"""A function that builds a report."""


class ReportExtensions(Protocol):
    """The reports of features, and the part of each feature in reports about the whole cluster.

    A call may import the feature. So call these only for what exists: a queue, a stream application, or voters.
    """

    def find_builder(self, name: str) -> Builder[object] | None:
        """Return the function that builds the report of a feature, or None if no feature has one with this name."""

    async def count_schedules(self, engine: Engine, topic: Topic) -> int:
        """Return how many schedules the topic of a queue has."""

    async def load_share_records(
        self, engine: Engine, group: str, topic: Topic, records: Sequence[NamedRecord], now_ms: int
    ) -> list[ShareRecordRow]:
        """Return what a queue or another share group has done with each of these records."""

    def parse_application(self, engine: Engine, name: str, description: bytes) -> StreamApplication:
        """Parse the stored description of a stream application. Raises `KafkaError` if it needs a later version."""

    def load_voters(self, storage: Storage, settings: Settings) -> Awaitable[VoterStatus | None]:
        """Ask the voters and their copies how they are. The result is None in a cluster without voters.

        The call itself does the imports, before anything is awaited. During a slow import, the servers that other tasks
        wait for would seem to hang.
        """
