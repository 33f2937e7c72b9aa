"""The report `topic.readers`: the declarations for a topic, if an app has ever declared that it reads it."""

from typing import TYPE_CHECKING

from redbroker.admin.reports.declarations import DeclarationsReport, load_declarations
from redbroker.engine.metadata.configs import queue_of
from redbroker.engine.reports.declarations import load_manifests
from redbroker.engine.rules.share_group import ShareGroup

if TYPE_CHECKING:
    from redbroker.admin.reports import ReportRequest
    from redbroker.admin.reports.extensions import ReportExtensions
    from redbroker.engine import Engine


async def load_if_read(
    engine: Engine, extensions: ReportExtensions, request: ReportRequest
) -> DeclarationsReport | None:
    """Build the report `declarations` for one topic. That reads all groups, so return None if no app reads it.

    For a priority such as `mails.high`, it has the rows of the queue `mails`.
    """
    topic = await _find_declared_topic(engine, request.name)
    manifests = await load_manifests(engine.activity)
    if not any(seen.manifest.reads(topic) for seen in manifests):
        return None
    report = await load_declarations(engine, extensions, request._replace(options={"topics": topic}))
    if topic != request.name:  # other groups that read `mails` do not get its priorities
        report["declarations"] = [row for row in report["declarations"] if row["is_queue"]]
    return report


async def _find_declared_topic(engine: Engine, topic: str) -> str:
    """Return the queue that reads this topic as one of its priorities, or else the topic."""
    queue = queue_of(topic)
    group = None if queue == topic else await engine.groups.get(queue)
    return queue if isinstance(group, ShareGroup) and topic in group.read_topics else topic
