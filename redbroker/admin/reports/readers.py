"""The report `topic.readers`: the declarations for a topic, if an app has ever declared that it reads it."""

from typing import TYPE_CHECKING

from redbroker.admin.reports.declarations import DeclarationsReport, load_declarations
from redbroker.engine.reports.declarations import load_manifests

if TYPE_CHECKING:
    from redbroker.admin.reports import ReportRequest
    from redbroker.admin.reports.extensions import ReportExtensions
    from redbroker.engine import Engine


async def load_if_read(
    engine: Engine, extensions: ReportExtensions, request: ReportRequest
) -> DeclarationsReport | None:
    """Build the report `declarations` for one topic. That reads all groups, so return None if no app reads it."""
    manifests = await load_manifests(engine.activity)
    if not any(seen.manifest.reads(request.name) for seen in manifests):
        return None
    return await load_declarations(engine, extensions, request._replace(options={"topics": request.name}))
