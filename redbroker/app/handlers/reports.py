"""Loads the reports with which a subscription checks the name of its group."""

from typing import TYPE_CHECKING, cast

from redbroker.admin.reports import ReportRequest
from redbroker.base.errors import KafkaError
from redbroker.engine.interface import require_redis

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from redbroker.admin.reports.catalog import Report
    from redbroker.client.remote.engine import RemoteEngine
    from redbroker.engine import Engine
    from redbroker.engine.interface import ClientEngine


async def load_names(
    engine: ClientEngine,
    report: Report[list[str]],
    build: Callable[[Engine, ReportRequest], Awaitable[list[str]]],
    request: ReportRequest,
) -> list[str]:
    """Return a report that is a list of names. It is empty if a worker refuses it, and on Apache Kafka."""
    return await load_report(engine, report, build, request) or []


async def load_report[Result](
    engine: ClientEngine,
    report: Report[Result],
    build: Callable[[Engine, ReportRequest], Awaitable[Result]],
    request: ReportRequest,
) -> Result | None:
    """Build a report on Redis, or ask a worker for it. It is None if a worker refuses it, and on Apache Kafka.

    Raises retriable errors. The caller names `build`, because the index of all reports takes long to import.
    """
    try:
        if not engine.is_remote:
            return await build(require_redis(engine), request)
        from redbroker.admin.remote.connection import PortConnection

        brokers = cast("RemoteEngine", engine).brokers
        if not brokers.are_workers:
            return None
        return await PortConnection(brokers).load_report(report, request.name, **request.options)
    except KafkaError as error:
        if error.retriable:
            raise
        return None
