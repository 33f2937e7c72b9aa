"""Reports with the jobs that wait beside the log."""

from typing import TYPE_CHECKING

from redbroker.admin.reports.delayed_search import DelayedMatches, parse_needles, search_delayed
from redbroker.engine.metadata.configs import list_queue_topics
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.admin.reports import ReportRequest
    from redbroker.engine import Engine


async def find_delayed_jobs(engine: Engine, request: ReportRequest) -> DelayedMatches:
    """Return the waiting jobs that contain one of the option `needles`: bytes in hex, with commas between them.

    It searches the queues whose group the reader may see, in the topics that the reader may read. Without
    that option, it only lists these topics.
    """
    needles = parse_needles(request.options["needles"]) if "needles" in request.options else []
    await engine.topics.reload()
    topics = engine.topics.all()
    names = set()
    for group in await engine.groups.list(types=("share",)):
        if group.name in topics and request.sees_group(group.name):
            names.update(list_queue_topics(topics, group.name))
    # A queue has no group until its first process starts, but its jobs can be sent before.
    names.update(name for name in topics if request.sees_group(name) and engine.topics.configs.is_queue(name))
    readable_names = [name for name in sorted(names) if request.allows(Permission.READ_TOPIC, name)]
    if not needles:
        return {"jobs": [], "topics": readable_names, "unfinished_topics": []}
    return await search_delayed(engine, [topics[name] for name in readable_names], needles)


async def list_delayed_jobs(engine: Engine, request: ReportRequest) -> DelayedMatches:
    """Return the waiting jobs of the requested queue, in those of its topics that the reader may read."""
    await engine.topics.reload()
    topics = engine.topics.all()
    own_names = [name for name in list_queue_topics(topics, request.name) if name in topics]
    readable_names = [name for name in own_names if request.allows(Permission.READ_TOPIC, name)]
    return await search_delayed(engine, [topics[name] for name in readable_names], needles=[b""])
