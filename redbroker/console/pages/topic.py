"""The pages of one topic: its partitions, configs and groups. `messages.py` has the messages."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from starlette.responses import RedirectResponse
from starlette.routing import Route

from redbroker.admin.effects import effects
from redbroker.admin.reports.topics import count_records_in_ranges
from redbroker.admin.topics import alter_configs, describe_configs_for_people
from redbroker.base.errors import KafkaError
from redbroker.console.access import Permission
from redbroker.console.context import cluster_of, console_of, topic_of, visitor_of
from redbroker.console.faults import sentence_of, status_of
from redbroker.console.forms import form_of
from redbroker.console.listing import Listing
from redbroker.console.pages.streams import visible_applications
from redbroker.console.rendering import page
from redbroker.console.summary import duration
from redbroker.engine.health.status import COUNT_CALLS_MAX
from redbroker.operations.wording import format_size
from redbroker.settings.kafka_configs.tables import TOPIC_CONFIGS
from redbroker.settings.kafka_configs.types import INT_MAX, LONG_MAX, ConfigSource

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response


PARTITIONS_SHOWN = 500
"""Partitions on one page."""


async def partitions(request: Request) -> Response:
    """`/topics/NAME/partitions?page=…`."""
    topic = await topic_of(request)
    console = console_of(request)
    listing = Listing(request, PARTITIONS_SHOWN)
    shown = listing.page(range(topic.partitions))
    await console.history.refresh()
    rates = console.history.rates(topic.name)
    workers = console.engine.workers
    memory = dict(enumerate(console.history.memory.get(topic.name, ())))
    logs = await console.engine.status.partitions([(topic, index) for index in shown])
    known = {index: log for index, log in zip(shown, logs, strict=True) if log}
    ranges = [(index, log.log_start_offset, log.log_end_offset) for index, log in known.items()]
    counts = dict(
        zip(known, await count_records_in_ranges(console.engine, topic, ranges, COUNT_CALLS_MAX), strict=True)
    )
    rows = [
        {
            "partition": index,
            "log": log,
            "messages": counts.get(index),
            "memory": memory.get(index),
            "rate": rates[index] if index < len(rates) else None,
            "leader": workers.leader(topic.name, index) if workers.live() else None,
        }
        for index, log in zip(shown, logs, strict=True)
    ]
    return page(request, "topics/partitions.html", topic=topic, rows=rows, listing=listing)


async def groups(request: Request) -> Response:
    """`/topics/NAME/groups`. The other pages of the topic renew their summary from this one."""
    topic = await topic_of(request)
    await console_of(request).history.refresh()
    applications = list(await visible_applications(request, topic.name))
    return page(request, "topics/topic_groups.html", topic=topic, applications=applications)


def meaning(name: str, value: str | None) -> str:
    """Return a time or a size as people read it; empty for other configs."""
    if not value or not value.isdecimal():
        return "no limit" if value == "-1" and name in ("retention.ms", "retention.bytes") else ""
    if int(value) in (INT_MAX, LONG_MAX):
        return "no limit"
    if name.endswith(".ms"):
        return duration(int(value))
    return format_size(int(value)) if name.endswith(".bytes") else ""


async def configs(request: Request) -> Response:
    """`/topics/NAME/configs?edit=CONFIG`: all configs, and a form for one of them."""
    topic = await topic_of(request, Permission.DESCRIBE_CONFIGS_TOPIC)
    edited = request.query_params.get("edit", "")
    deletes = edited in ("retention.ms", "retention.bytes", "cleanup.policy")
    said = await effects(cluster_of(request), "configure", topic.name) if deletes else []
    return await listed(request, edited=edited, warnings=said)


async def change_config(request: Request) -> Response:
    """`POST /topics/NAME/configs`: set a config, or use its default again.

    If that harms jobs or streams, the form returns with the warnings, unless it has `seen` them, or lacks this field.
    """
    topic = await topic_of(request, Permission.ALTER_CONFIGS_TOPIC, change=True)
    form = await form_of(request)
    name = form.get("config", "")
    value = form.get("value", "")
    unset = "default" in form
    cluster = cluster_of(request)
    put = {} if unset else {name: value}
    wanted = "default" if unset else f"={value}"
    try:
        after = await alter_configs(cluster, topic.name, put, [name] * unset, dry_run=True)
        if form.get("seen", wanted) != wanted and (
            said := await effects(cluster, "configure", topic.name, after=after)
        ):
            return await listed(request, edited=name, value=value, warnings=said, seen=wanted)
        await alter_configs(cluster, topic.name, put, [name] * unset)
    except KafkaError as error:
        if name not in TOPIC_CONFIGS:  # the page has no form for it that could show the error
            raise
        return await listed(request, edited=name, value=value, error=error)
    return RedirectResponse(f"/topics/{topic.name}/configs#{name}", 303)


async def listed(
    request: Request, *, edited: str, value: str | None = None, error: Exception | None = None, **more: Any
) -> Response:
    """Return the configs. Those that are set on the topic come first, and those without an effect last."""
    topic = await topic_of(request, Permission.DESCRIBE_CONFIGS_TOPIC)
    visitor = visitor_of(request)
    described = sorted(
        describe_configs_for_people(console_of(request).engine, topic),
        key=lambda each: ("No effect" in each.documentation, each.source != ConfigSource.TOPIC, each.name),
    )
    return page(
        request,
        "topics/configs.html",
        status_of(error),
        topic=topic,
        edited=edited,
        value=value,
        error=sentence_of(error),
        meaning=meaning,
        **more,
        useful=[each for each in described if "No effect" not in each.documentation],
        useless=[each for each in described if "No effect" in each.documentation],
        own=topic.configs,
        may_change=visitor.changes(Permission.ALTER_CONFIGS_TOPIC, topic.name),
    )


routes = [
    Route("/topics/{topic}/partitions", partitions),
    Route("/topics/{topic}/groups", groups),
    Route("/topics/{topic}/configs", configs),
    Route("/topics/{topic}/configs", change_config, methods=["POST"]),
]
