"""The map of services as text, and as a Mermaid diagram."""

import re
from typing import TYPE_CHECKING

from redbroker.admin.reports.lag import get_unfinished
from redbroker.admin.reports.problems.selection import select_for_service
from redbroker.admin.reports.problems.symptoms import get_due, get_wait_s
from redbroker.admin.reports.waiting_keys import format_next_attempt
from redbroker.admin.wording import format_duration, format_rate
from redbroker.base.errors import ErrorCode, KafkaError, suggest_similar_name
from redbroker.base.logs import escape_controls
from redbroker.base.units import format_count
from redbroker.cli.problems_view import STYLES

if TYPE_CHECKING:
    from rich.console import RenderableType

    from redbroker.admin.reports.service_rows import MapPart
    from redbroker.admin.reports.services import LinkRow, OutboxRow, ServiceMap, ServiceRow

MERMAID_COLOURS = {"red": "#d33b3b", "yellow": "#d98a00"}
MERMAID_SPECIAL = re.compile(r"[^\w .,/()-]")
"""All else could end a label, or be taken for HTML, Markdown or a directive."""


def focus_on_service(service_map: ServiceMap, name: str) -> ServiceMap:
    """Return the part of the map with a service, its topics, and the services at their other ends.

    Raises RESOURCE_NOT_FOUND if the map has no such service.
    """
    names = [service["name"] for service in service_map["services"]]
    if name not in names:
        suggestion = suggest_similar_name(name, names, "; `redbroker services` shows all of them.")
        raise KafkaError(ErrorCode.RESOURCE_NOT_FOUND, f"there is no service {name}{suggestion}")
    own_links = [link for link in service_map["links"] if link["service"] == name]
    other_ends = {(link["topic"], "reads" if link["direction"] == "writes" else "writes") for link in own_links}
    links = [
        link
        for link in service_map["links"]
        if link["service"] == name or (link["topic"], link["direction"]) in other_ends
    ]
    shown_services = {name} | {link["service"] for link in links}
    shown_topics = {link["topic"] for link in links}
    return {
        **service_map,
        "services": [service for service in service_map["services"] if service["name"] in shown_services],
        "topics": [topic for topic in service_map["topics"] if topic["name"] in shown_topics],
        "links": links,
        "problems": select_for_service(service_map, name),
    }


def render_services(service_map: ServiceMap) -> RenderableType:
    """Return a heading for each service, and below it a line for each of its links and outboxes."""
    from rich.console import Group as Lines
    from rich.text import Text

    queues = {topic["name"] for topic in service_map["topics"] if topic["kind"] == "queue"}
    rows_by_service: dict[str, list[tuple[str, str, str, str, str]]] = {}
    for link in service_map["links"]:
        subject = link["topic"]
        if subject in queues:
            subject = f"queue {subject}"
        elif link["group"] is not None:
            subject += f" as {escape_controls(link['group'])}"
        elif link["direction"] == "reads":
            subject += " (broadcast)"
        row = (link["direction"], subject, describe_rate(link), describe_link(link), get_style(link))
        rows_by_service.setdefault(link["service"], []).append(row)
    all_rows = [row for rows in rows_by_service.values() for row in rows]
    subject_width = max((len(row[1]) for row in all_rows), default=0)
    rate_width = max((len(row[2]) for row in all_rows), default=0)

    lines = []
    for service in service_map["services"]:
        name = escape_controls(service["name"])
        lines.append(Text.assemble((name, "bold"), "  ", (describe_service(service), get_style(service))))
        for direction, subject, rate, remark, style in rows_by_service.get(service["name"], ()):
            line = f"  {direction:<6}  {subject:<{subject_width}}  {rate:>{rate_width}}  "
            lines.append(Text.assemble(line, (escape_controls(remark), style)))
            lines[-1].rstrip()
        for outbox in service["outboxes"]:
            style = get_style(outbox)
            lines.append(Text.assemble("  outbox  ", (describe_outbox(outbox), style)))
        lines.append(Text())
    return Lines(*lines[:-1])


def get_style(part: MapPart) -> str:
    """Return the colour of a part of the map, or an empty string."""
    return STYLES.get(part["severity"], "")


def describe_service(service: ServiceRow) -> str:
    """Say whether a service runs, and what it is if that is not an app of the SDK."""
    parts: list[str] = [service["state"]]
    if service["problem"] == "crash_loop":
        parts.append("keeps crashing")
    elif service["problem"] == "crashed" and service["state"] == "stopped":
        parts.append("has crashed")
    if service["kind"] == "kafka":
        parts.append("Kafka client")
    elif service["kind"] == "group":
        parts.append("known only by its group")
    elif service["processes"]:
        count = len(service["processes"])
        parts.append("1 process" if count == 1 else f"{count} processes")
    return ", ".join(parts)


def describe_link(link: LinkRow) -> str:
    """Say what waits in a link, and why. It is empty if nothing does."""
    parts = []
    if link["is_paused"]:
        parts.append("paused")
    if link["members"] == 0:
        parts.append("no members")
    if link["outage"] is not None:
        parts.append(f"outage for {format_duration(link['outage']['duration_s'])} ({link['outage']['reason']})")
    if keys := link["waiting_keys"]:
        parts.append(f"{format_count(keys['count'], 'key')} failing for up to {format_duration(keys['duration_s'])}")
        if "due_ms" in keys:
            parts.append(f"next attempt {format_next_attempt(keys['due_ms'])}")
        parts.append(f"{get_due(link):,} waiting")
    elif link["lag"] and link["is_paused"]:
        parts.append(f"{link['lag']:,} waiting for up to {format_duration(link['lag_s'] or 0)}")
    elif link["lag"]:
        due = get_due(link)
        if due:
            parts.append(f"{due:,} waiting for up to {format_duration(get_wait_s(link))}")
        if due < get_unfinished(link):
            parts.append(f"{get_unfinished(link) - due:,} running or not due")
        oldest_job_s = link.get("oldest_job_s", 0.0)
        if oldest_job_s >= get_wait_s(link) + 1:  # the wait of a job begins again with each attempt
            parts.append(f"oldest job sent {format_duration(oldest_job_s)} ago")
    if link["open_dead_letters"]:
        parts.append(f"{format_count(link['open_dead_letters'], 'open dead letter')} in {link['dead_letter_topic']}")
    if link["error"]:
        parts.append(link["error"])
    return "; ".join(parts)


def describe_outbox(outbox: OutboxRow) -> str:
    """Say how many rows wait in an outbox."""
    if outbox["outage_s"]:
        return f"outage for {format_duration(outbox['outage_s'])} (it cannot use its database)"
    if not outbox["waiting"]:
        return "empty" if outbox["has_relay"] else "not counted"
    description = f"{outbox['waiting']:,} waiting for up to {format_duration(outbox['oldest_s'])}"
    if outbox["failed"]:
        description += f"; {outbox['failed']:,} failed"
    return description


def describe_rate(link: LinkRow) -> str:
    """Return the rate of a link, such as `1,200/s`, or `-` if it is unknown."""
    return "-" if link["records_per_s"] is None else f"{format_rate(link['records_per_s'])}/s"


def format_mermaid(service_map: ServiceMap) -> str:
    """Return a flowchart with the services, and the topics that have a link. Its ids are numbers, never names."""
    lines = ["flowchart LR"]
    styles = []
    service_ids = {}
    for index, service in enumerate(service_map["services"]):
        service_ids[service["name"]] = f"s{index}"
        label = [service["name"], describe_service(service)]
        label += [f"outbox {describe_outbox(outbox)}" for outbox in service["outboxes"]]
        lines.append(f"    s{index}({quote_for_mermaid(*label)})")
        styles += _format_style(f"style s{index}", service)

    linked_topics = {link["topic"] for link in service_map["links"]}
    topic_ids = {}
    for index, topic in enumerate(topic for topic in service_map["topics"] if topic["name"] in linked_topics):
        topic_ids[topic["name"]] = f"t{index}"
        name = quote_for_mermaid(topic["name"])
        lines.append(f"    t{index}[[{name}]]" if topic["kind"] == "queue" else f"    t{index}[{name}]")
        styles += _format_style(f"style t{index}", topic)

    for index, link in enumerate(service_map["links"]):
        start = service_ids[link["service"]]
        end = topic_ids[link["topic"]]
        if link["direction"] == "reads":
            start, end = end, start
        rate = "" if link["records_per_s"] is None else describe_rate(link)
        label = [text for text in (rate, describe_link(link)) if text]
        arrow = f"-->|{quote_for_mermaid(*label)}|" if label else "-->"
        lines.append(f"    {start} {arrow} {end}")
        styles += _format_style(f"linkStyle {index}", link)
    return "\n".join(lines + styles)


def _format_style(subject: str, part: MapPart) -> list[str]:
    """Return the line that colours a node or an arrow, or none if it is fine."""
    style = get_style(part)
    if not style:
        return []
    return [f"    {subject} stroke:{MERMAID_COLOURS[style]},stroke-width:3px"]


def quote_for_mermaid(*lines: str) -> str:
    """Return lines of any text as one label, with Mermaid's entity codes for special characters."""
    escaped_lines = [MERMAID_SPECIAL.sub(lambda match: f"#{ord(match[0])};", escape_controls(line)) for line in lines]
    return '"' + "<br>".join(escaped_lines) + '"'
