"""Gives admin what it needs of jobs, streams, schemas, tiered storage and voters."""

from collections.abc import Awaitable, Sequence
from typing import TYPE_CHECKING

from redbroker.base.late_module import IMPORT_LOCK

if TYPE_CHECKING:
    from redbroker.admin.applications import StreamApplication
    from redbroker.admin.extensions import (
        AdminExtensions,
        JobReader,
        JobResender,
        QueueChange,
        QueueChanger,
        TypeNameReader,
        WorkerConnection,
    )
    from redbroker.admin.reports.extensions import Builder
    from redbroker.admin.reports.share_records import NamedRecord, ShareRecordRow
    from redbroker.admin.reports.voters import VoterStatus
    from redbroker.engine import Engine
    from redbroker.engine.health.findings import Finding
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.storage import Storage
    from redbroker.settings.config import Settings


class AdminFeatures:
    """Implements `AdminExtensions`, which describes each member. A feature is imported when it is first needed."""

    @property
    def job_reader(self) -> JobReader:
        with IMPORT_LOCK:
            from redbroker.features.jobs.admin import trace

        return trace

    @property
    def job_resender(self) -> JobResender:
        with IMPORT_LOCK:
            from redbroker.features.jobs.admin import resending

        return resending

    @property
    def queues(self) -> QueueChanger:
        with IMPORT_LOCK:
            from redbroker.features.jobs.admin import queue_changes

        return queue_changes

    async def request_queue_change(self, worker: WorkerConnection, queue: str, change: QueueChange, job: str) -> str:
        with IMPORT_LOCK:
            from redbroker.features.jobs.admin.port_changes import request_change

        return await request_change(worker, queue, change, job)

    def find_builder(self, name: str) -> Builder[object] | None:
        with IMPORT_LOCK:
            from redbroker.features.jobs.admin.queue_index import REPORTS

        return REPORTS.get(name)

    async def count_schedules(self, engine: Engine, topic: Topic) -> int:
        with IMPORT_LOCK:
            from redbroker.features.jobs.storage.parts import JobParts

        return await engine.part(JobParts).schedules.count(topic)

    async def load_share_records(
        self, engine: Engine, group: str, topic: Topic, records: Sequence[NamedRecord], now_ms: int
    ) -> list[ShareRecordRow]:
        with IMPORT_LOCK:
            from redbroker.features.jobs.admin.progress import load_records

        return await load_records(engine, group, topic, records, now_ms)

    def parse_application(self, engine: Engine, name: str, description: bytes) -> StreamApplication:
        with IMPORT_LOCK:
            from redbroker.features.streams.admin.overviews import ApplicationOverview

        return ApplicationOverview(engine, name, description)

    def open_schema_registry(self, url: str, timeout_s: float) -> TypeNameReader:
        with IMPORT_LOCK:
            from redbroker.features.schemas.admin.type_names import SchemaNames

        return SchemaNames(url, timeout_s)

    async def check_tier(self, engine: Engine, *, uses_bucket: bool) -> tuple[str, list[Finding]]:
        with IMPORT_LOCK:
            from redbroker.features.tier.admin.findings import check_tier

        return await check_tier(engine, uses_bucket=uses_bucket)

    def load_voters(self, storage: Storage, settings: Settings) -> Awaitable[VoterStatus | None]:
        """Return what to await for the state of the voters. It gives None if the storage has no quorum."""
        if storage.quorum is None:
            return _load_no_voters()
        with IMPORT_LOCK:
            from redbroker.features.quorum.problems import load_status

        return load_status(settings, storage.quorum)


async def _load_no_voters() -> None:
    """Return the status of a cluster without voters."""


ADMIN_EXTENSIONS: AdminExtensions = AdminFeatures()


def preload_admin_features() -> None:
    """Import what `AdminFeatures` uses over Redis, so that no import runs while other tasks wait with a timeout."""
    from redbroker.features.jobs.admin import progress, queue_changes, queue_index, resending, trace  # noqa: F401
    from redbroker.features.quorum import problems  # noqa: F401
    from redbroker.features.schemas.admin import type_names  # noqa: F401
    from redbroker.features.streams.admin import overviews  # noqa: F401
    from redbroker.features.tier.admin import findings  # noqa: F401
