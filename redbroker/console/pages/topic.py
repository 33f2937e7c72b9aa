"""The pages of one topic: its partitions, configs and groups. `messages.py` has the messages."""

import contextlib
from typing import TYPE_CHECKING, Any

from starlette.responses import RedirectResponse
from starlette.routing import Route

from redbroker.admin.config_effects import describe_config_risks
from redbroker.admin.losses import format_losses, has_losses
from redbroker.admin.reports.delayed_events import summarize_partitions
from redbroker.admin.reports.topics import count_records_in_ranges
from redbroker.admin.topic_plans import plan_config_change
from redbroker.admin.topics import alter_configs, describe_configs_for_people
from redbroker.admin.wording import format_duration_ms, format_size
from redbroker.base.errors import KafkaError
from redbroker.console.access import Permission
from redbroker.console.context import get_cluster, get_console, get_user, load_topic
from redbroker.console.faults import format_error, get_http_status
from redbroker.console.forms import read_form
from redbroker.console.listing import Listing
from redbroker.console.pages.streams import load_visible_applications
from redbroker.console.rendering import render_page
from redbroker.engine.health.status import COUNT_CALLS_MAX
from redbroker.settings.kafka_configs.tables import TOPIC_CONFIGS
from redbroker.settings.kafka_configs.types import INT_MAX, LONG_MAX, ConfigSource
from redbroker.settings.kafka_configs.without_effect import TOPIC_CONFIGS_WITHOUT_EFFECT

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response


PARTITIONS_SHOWN = 500
"""Partitions on one page."""


async def show_partitions(request: Request) -> Response:
    """Show the offsets, size and rate of each partition: `/topics/NAME/partitions?page=…`."""
    topic = await load_topic(request)
    console = get_console(request)
    listing = Listing(request, PARTITIONS_SHOWN)
    listed_partitions = listing.select_page(range(topic.partitions))
    await console.history.refresh()
    rates = console.history.get_partition_rates(topic.name)
    workers = console.engine.workers
    memory = dict(enumerate(console.history.memory.get(topic.name, ())))
    logs = await console.engine.status.load_partitions([(topic, partition) for partition in listed_partitions])
    readable_logs = {partition: log for partition, log in zip(listed_partitions, logs, strict=True) if log}
    ranges = [(partition, log.log_start_offset, log.log_end_offset) for partition, log in readable_logs.items()]
    record_counts = await count_records_in_ranges(console.engine, topic, ranges, COUNT_CALLS_MAX)
    count_by_partition = dict(zip(readable_logs, record_counts, strict=True))
    delayed_events = {}
    with contextlib.suppress(KafkaError):  # the row of a master that does not reply says so
        delayed_events = dict(enumerate(await summarize_partitions(console.engine, topic)))
    rows = [
        {
            "partition": partition,
            "log": log,
            "messages": count_by_partition.get(partition),
            "memory": memory.get(partition),
            "delayed": delayed_events.get(partition),
            "rate": rates[partition] if partition < len(rates) else None,
            "leader": workers.leader(topic.name, partition) if workers.live() else None,
        }
        for partition, log in zip(listed_partitions, logs, strict=True)
    ]
    has_delayed = any(row["count"] for row in delayed_events.values())
    return render_page(
        request, "topics/partitions.html", topic=topic, rows=rows, listing=listing, has_delayed=has_delayed
    )


async def show_groups(request: Request) -> Response:
    """Show the groups that read a topic: `/topics/NAME/groups`.

    The other pages of the topic also request this URL, to update the summary at their top.
    """
    topic = await load_topic(request)
    await get_console(request).history.refresh()
    applications = list(await load_visible_applications(request, topic.name))
    return render_page(request, "topics/topic_groups.html", topic=topic, applications=applications)


def explain_config_value(name: str, value: str | None) -> str:
    """Return a time or a size as people read it; empty for other configs."""
    if value == "-1" and name in ("retention.ms", "retention.bytes"):
        return "no limit"
    if not value or not value.isdecimal():
        return ""
    if int(value) in (INT_MAX, LONG_MAX):
        return "no limit"
    if name.endswith(".ms"):
        return format_duration_ms(int(value))
    return format_size(int(value)) if name.endswith(".bytes") else ""


async def show_configs(request: Request) -> Response:
    """Show all configs of a topic, and a form for one of them: `/topics/NAME/configs?edit=CONFIG`."""
    topic = await load_topic(request, Permission.DESCRIBE_CONFIGS_TOPIC)
    edited = request.query_params.get("edit", "")
    can_delete_messages = edited in ("retention.ms", "retention.bytes", "cleanup.policy")
    warnings = await describe_config_risks(get_cluster(request), topic) if can_delete_messages else []
    return await render_configs(request, edited=edited, warnings=warnings)


async def change_config(request: Request) -> Response:
    """Set a config of a topic, or use its default again: `POST /topics/NAME/configs`.

    A change that deletes unhandled records must be confirmed. The form is then shown again with the warnings. Its
    hidden field `seen` has the change that they are about, and `losses` says whose records they have named.
    """
    topic = await load_topic(request, Permission.ALTER_CONFIGS_TOPIC, change=True)
    form = await read_form(request)
    name = form.get("config", "")
    value = form.get("value", "")
    uses_default = "default" in form
    cluster = get_cluster(request)
    configs_to_set = {} if uses_default else {name: value}
    configs_to_unset = [name] if uses_default else []
    change = "default" if uses_default else f"={value}"
    try:
        plan = await plan_config_change(cluster, topic.name, configs_to_set, configs_to_unset)
        confirmed = form.get("losses", "") if form.get("seen") == change else ""
        if has_losses(plan.warnings, confirmed=confirmed):
            losses = format_losses(plan.warnings)
            return await render_configs(
                request, edited=name, value=value, warnings=plan.warnings, seen=change, losses=losses
            )
        await alter_configs(cluster, topic.name, configs_to_set, configs_to_unset)
    except KafkaError as error:
        if name not in TOPIC_CONFIGS:  # the page has no form for it that could show the error
            raise
        return await render_configs(request, edited=name, value=value, error=error)
    return RedirectResponse(f"/topics/{topic.name}/configs#{name}", 303)


async def render_configs(
    request: Request, *, edited: str, value: str | None = None, error: Exception | None = None, **page_values: Any
) -> Response:
    """Return the page of configs: first those that are set on the topic, and last those without an effect.

    The config `edited` has a form, which shows `value` and `error` after a rejected change.
    """
    topic = await load_topic(request, Permission.DESCRIBE_CONFIGS_TOPIC)
    user = get_user(request)
    all_configs = sorted(
        describe_configs_for_people(get_console(request).engine, topic),
        key=lambda config: (config.source != ConfigSource.TOPIC, config.name),
    )
    return render_page(
        request,
        "topics/configs.html",
        get_http_status(error),
        topic=topic,
        edited=edited,
        value=value,
        error=format_error(error),
        meaning=explain_config_value,
        **page_values,
        useful=[config for config in all_configs if config.name not in TOPIC_CONFIGS_WITHOUT_EFFECT],
        useless=[config for config in all_configs if config.name in TOPIC_CONFIGS_WITHOUT_EFFECT],
        topic_configs=topic.configs,
        may_change=user.may_change(Permission.ALTER_CONFIGS_TOPIC, topic.name),
    )


routes = [
    Route("/topics/{topic}/partitions", show_partitions),
    Route("/topics/{topic}/groups", show_groups),
    Route("/topics/{topic}/configs", show_configs),
    Route("/topics/{topic}/configs", change_config, methods=["POST"]),
]
