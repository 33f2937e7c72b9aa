"""What needs a person now in the work of services, for the overview of the console and for `redbroker doctor`.

`admin/reports/service_health.py` decides how each link and outbox is. This module makes one incident of all that
have one cause, and puts it into words.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Literal, NamedTuple

from redbroker.admin.reports import ReportRequest
from redbroker.admin.reports.dead_letters import load_open_dead_letters
from redbroker.admin.reports.service_facts import load_service_facts
from redbroker.admin.reports.services import PROBE_WAIT_S, build_service_map
from redbroker.base.command_lines import format_command
from redbroker.base.errors import KafkaError
from redbroker.base.units import format_count
from redbroker.operations.dead_letters.letters import generalize_cause
from redbroker.operations.trace.outboxes import LIST_COMMAND, describe_unsent_events
from redbroker.operations.wording import format_duration

if TYPE_CHECKING:
    from redbroker.admin.reports.dead_letters import DeadLetterRow
    from redbroker.admin.reports.services import LinkRow, OutboxRow, ServiceMap, ServiceRow
    from redbroker.engine import Engine
    from redbroker.engine.log.survey import LogSurvey

NAMES_MAX = 3
KEY_WAIT_S = 20.0
"""A key that has failed for so long explains a lag. The default retries end sooner."""
ERROR_LOCATION = re.compile(r" \(\S+:\d+ in [^()]+\)$")
"""The end of the reason of an outage, which differs for each function: ` (app.py:14 in book)`."""


class Incident(NamedTuple):
    """One cause for which work waits or has failed."""

    kind: Literal["outage", "stopped", "stuck", "outbox", "behind", "dead_letters", "unknown"]
    subject: Literal["service", "group", "queue", "topic", "cluster"]
    name: str
    """The name of the subject. Of several services, it is the first."""
    sentence: str
    """The headline, such as "Service billing has stopped"."""
    effect: str
    """What waits, and what to do."""
    fix: str = ""
    """The command that shows more."""
    groups: frozenset[str] = frozenset()
    """The groups and queues whose lag it explains."""


UNREADABLE = Incident(
    kind="unknown",
    subject="cluster",
    name="",
    sentence="Topics and groups could not be read",
    effect="Redis is slow, or returns errors. So it is not known whether all work gets done.",
)


async def load_incidents(engine: Engine, survey: LogSurvey) -> list[Incident]:
    """Return the incidents of the whole cluster. If something cannot be read, the last one is `UNREADABLE`."""
    try:
        if await engine.storage.rejections(PROBE_WAIT_S):
            return []  # no process can report that it runs, so all services would seem to have stopped
        await engine.topics.reload()
        names = [group.name for group in await engine.groups.list()]
        lags = await engine.lags.read(names, survey=survey)
        facts = await load_service_facts(engine, dict(zip(names, lags, strict=True)))
        dead_letters = await _load_dead_letters(engine, survey)
    except KafkaError:
        return [UNREADABLE]
    service_map = build_service_map(facts, dead_letters, ReportRequest())
    incidents = [*find_service_incidents(service_map), *find_dead_letter_incidents(dead_letters)]
    if service_map["unreadable_groups"] or any(link["error"] for link in service_map["links"]):
        incidents.append(UNREADABLE)
    return incidents


async def _load_dead_letters(engine: Engine, survey: LogSurvey) -> list[DeadLetterRow]:
    """Return all open dead letters, without searching the topics that the survey shows to be empty."""
    partitions = [(topic, index) for topic in engine.topics.all().values() for index in range(topic.partitions)]
    searched_topics = set()
    for (topic, _), status in zip(partitions, await survey.load_statuses(partitions), strict=True):
        if status is None or status.log_end_offset > status.log_start_offset:
            searched_topics.add(topic.name)
    return await load_open_dead_letters(engine, ReportRequest(allows=lambda _, topic: topic in searched_topics))


def find_service_incidents(service_map: ServiceMap) -> list[Incident]:
    """Return why work waits, the most urgent first. What an outage or a stop explains is no incident of its own."""
    queues = {topic["name"] for topic in service_map["topics"] if topic["kind"] == "queue"}
    links = sorted(service_map["links"], key=lambda link: -(link["lag_s"] or 0.0))
    stopped_services = [
        service
        for service in service_map["services"]
        if service["health"] == "stopped" and service["state"] == "stopped" and service["kind"] != "group"
    ]
    incidents = list(_find_outages(service_map["services"], links, queues))
    incidents += [_describe_stopped_service(service, links, queues) for service in stopped_services]
    explained_groups = {group for incident in incidents for group in incident.groups}

    late_links = defaultdict[str, list["LinkRow"]](list)
    for link in links:
        if link["group"] and link["group"] not in explained_groups and _is_late(link):
            late_links[link["group"]].append(link)
    group_incidents = [_describe_late_group(group, own_links, queues) for group, own_links in late_links.items()]
    incidents += [incident for incident in group_incidents if incident.kind != "behind"]

    services_in_outage = {link["service"] for link in links if link["outage"]}
    stopped_names = {service["name"] for service in stopped_services}
    for service in service_map["services"]:
        name = service["name"]
        for outbox in service["outboxes"]:
            is_explained = name in stopped_names or (name in services_in_outage and not outbox["failed"])
            if outbox["health"] not in ("fine", "outage") and not is_explained:
                incidents.append(_describe_late_outbox(name, outbox))
    return incidents + [incident for incident in group_incidents if incident.kind == "behind"]


def _is_late(link: LinkRow) -> bool:
    if link["health"] in ("stopped", "lags"):
        return True
    keys = link.get("waiting_keys")
    # The time of a key begins again in each process. The age of its record does not.
    return keys is not None and max(keys["duration_s"], link["lag_s"] or 0.0) >= KEY_WAIT_S


def find_dead_letter_incidents(rows: Sequence[DeadLetterRow]) -> Iterator[Incident]:
    """Yield an incident for each topic with open dead letters, that with the most first."""
    counts = Counter[str]()
    groups_by_topic = defaultdict[str, list[str]](list)
    for row in rows:
        counts[row["topic"]] += row["open"]
        if row["group"]:
            groups_by_topic[row["topic"]].append(row["group"])
    for topic, count in counts.most_common():
        effect = f"Apps could not process {format_count(count, 'message')}"
        if groups_by_topic[topic]:
            effect += f", in {_join_names('group', groups_by_topic[topic])}"
        yield Incident(
            kind="dead_letters",
            subject="topic",
            name=topic,
            sentence=f"Open dead letters in {topic}",
            effect=f"{effect}. See why, and retry or dismiss them.",
            fix=f"redbroker dlq list {topic}",
        )


def _find_outages(services: Sequence[ServiceRow], links: Sequence[LinkRow], queues: set[str]) -> Iterator[Incident]:
    """Yield one incident for all handlers and jobs that wait because of the same error, also in several services.

    Outboxes do not report their error. Those without their database join the outage that is most likely theirs.
    """
    links_by_cause = defaultdict[str, list["LinkRow"]](list)
    for link in links:
        if link["outage"]:
            error = ERROR_LOCATION.sub("", link["outage"]["reason"])
            links_by_cause[generalize_cause(error)].append(link)
    outage_s_by_outbox = {
        service["name"]: outbox["outage_s"]
        for service in services
        for outbox in service["outboxes"]
        if outbox["outage_s"] and outbox["has_relay"]
    }
    outages = list(links_by_cause.values())
    if outage_s_by_outbox:
        database_links = _find_database_outage(outages, outage_s_by_outbox)
        yield _describe_outage(database_links, outage_s_by_outbox, queues)
        outages = [own_links for own_links in outages if own_links is not database_links]
    for own_links in outages:
        yield _describe_outage(own_links, {}, queues)


def _find_database_outage(outages: Sequence[list[LinkRow]], outage_s_by_outbox: Mapping[str, float]) -> list[LinkRow]:
    """Return the links of an outage in a service of these outboxes, or else of the one that began nearest in time."""
    outage_s = max(outage_s_by_outbox.values())

    def measure_distance(links: Sequence[LinkRow]) -> tuple[bool, float]:
        is_elsewhere = not any(link["service"] in outage_s_by_outbox for link in links)
        duration_s = max(link["outage"]["duration_s"] for link in links if link["outage"])
        return is_elsewhere, abs(duration_s - outage_s)

    return min(outages, key=measure_distance, default=[])


def _describe_outage(links: Sequence[LinkRow], outage_s_by_outbox: Mapping[str, float], queues: set[str]) -> Incident:
    effect = ""
    outages = [link["outage"] for link in links if link["outage"]]
    if outages:
        first = min(outages, key=lambda outage: outage["since_ms"])
        functions = _list_names(sorted({outage["function"] for outage in outages}))
        reason = " ".join(first["reason"].split()).rstrip(".")
        effect += f"It began {format_duration(first['duration_s'])} ago, in {functions}: {reason}. "
    if outage_s_by_outbox:
        owners = _join_names("service", sorted(outage_s_by_outbox))
        duration = format_duration(max(outage_s_by_outbox.values()))
        effect += f"In {owners}, the outbox has not been able to use its database for {duration}; the log says why. "
    services = sorted({*(link["service"] for link in links), *outage_s_by_outbox})
    return Incident(
        kind="outage",
        subject="service",
        name=services[0],
        sentence=f"An outage holds up {_join_names('service', services)}",
        effect=f"{effect}{_describe_backlog(links, queues)}The work continues when the outage ends.",
        groups=_collect_groups(links),
    )


def _describe_stopped_service(service: ServiceRow, links: Sequence[LinkRow], queues: set[str]) -> Incident:
    name = service["name"]
    own_links = [link for link in links if link["service"] == name and not link["is_paused"]]
    effect = _describe_backlog(own_links, queues)
    for outbox in service["outboxes"]:
        if outbox["outage_s"]:
            effect += "Before that, its outbox could not use its database. "
        elif outbox["waiting"]:
            effect += f"Its outbox has {describe_unsent_events(outbox)}. "
    return Incident(
        kind="stopped",
        subject="service",
        name=name,
        sentence=f"Service {name} has stopped",
        effect=f"{effect}Read the end of its log, and start it again.",
        groups=_collect_groups(own_links),
    )


def _describe_late_group(group: str, links: Sequence[LinkRow], queues: set[str]) -> Incident:
    """Return the incident of a group or queue whose records wait, although no service has stopped as a whole."""
    subject: Literal["group", "queue"] = "queue" if group in queues else "group"
    title = f"{subject.capitalize()} {group}"
    backlog = _describe_backlog(links, queues)
    incident = Incident(
        kind="behind",
        subject=subject,
        name=group,
        sentence=f"{title} is behind",
        effect=backlog.strip(),
        groups=frozenset([group]),
    )
    if any(link["health"] == "stopped" for link in links):
        readers = "processes" if subject == "queue" else "consumers"
        effect = f"{backlog}Start its {readers}, or delete the {subject} if it is no longer needed."
        return incident._replace(kind="stopped", sentence=f"{title} has no {readers}", effect=effect)
    summaries = list(filter(None, (link.get("waiting_keys") for link in links)))
    failed_s = max((summary["duration_s"] for summary in summaries), default=0.0)
    keys = format_count(sum(summary["count"] for summary in summaries), "waiting key")
    if failed_s >= KEY_WAIT_S:
        return incident._replace(
            kind="stuck",
            sentence=f"{title} has {keys}",
            effect=f"A message has failed for {format_duration(failed_s)}, and holds up the later ones of its key. Fix"
            " its error before retention deletes them, or turn it into a dead letter.",
            fix=format_command("group describe", group),
        )
    if summaries:  # either the failures are new, or the process is
        return incident._replace(
            sentence=f"{title} is behind, and has {keys}",
            effect=f"{backlog}A message that fails holds up the later ones of its key.",
            fix=format_command("group describe", group),
        )
    # In a queue, a limit or a long job stops all progress, too.
    if subject == "group" and all(link["records_per_s"] == 0 for link in links):
        services = _join_names("service", sorted({link["service"] for link in links}))
        effect = f"{backlog}It has members, but they take no messages. Look for a handler that hangs in {services}."
        return incident._replace(kind="stuck", sentence=f"{title} seems stuck", effect=effect)
    return incident


def _describe_late_outbox(service: str, outbox: OutboxRow) -> Incident:
    condition = "has failed events" if outbox["failed"] else "is behind"
    return Incident(
        kind="outbox",
        subject="service",
        name=service,
        sentence=f"The outbox of service {service} {condition}",
        effect=f"It has {describe_unsent_events(outbox)}. They are in its database, and no group has them yet.",
        fix=LIST_COMMAND,
    )


def _describe_backlog(links: Sequence[LinkRow], queues: set[str]) -> str:
    """Return a sentence about what waits in these links, and a space. It is empty if nothing waits."""
    # Each service of a group has a link with the lag of the whole group.
    waiting_links = {(link["group"], link["topic"]): link for link in links if link["lag"]}.values()
    if not waiting_links:
        return ""
    topics = sorted({link["topic"] for link in waiting_links})
    count = sum(link["lag"] or 0 for link in waiting_links)
    oldest_s = max(link["lag_s"] or 0.0 for link in waiting_links)
    records = format_count(count, "job" if queues.issuperset(topics) else "message")
    if any(link.get("waiting_keys") for link in links):  # then the lag includes records that are done
        records = f"Up to {records}"
    verb = "waits" if count == 1 else "wait"
    return f"{records} of {_list_names(topics)} {verb}, the oldest for {format_duration(oldest_s)}. "


def _collect_groups(links: Sequence[LinkRow]) -> frozenset[str]:
    return frozenset(link["group"] for link in links if link["group"])


def _join_names(noun: str, names: Sequence[str]) -> str:
    """Return `service a`, or `services a and b`."""
    plural = "" if len(names) == 1 else "s"
    return f"{noun}{plural} {_list_names(names)}"


def _list_names(names: Sequence[str]) -> str:
    """Return `a`, `a, b and c`, or `a, b, c and 2 more`."""
    if len(names) > NAMES_MAX:
        names = [*names[:NAMES_MAX], f"{len(names) - NAMES_MAX:,} more"]
    *others, last = names
    return f"{', '.join(others)} and {last}" if others else last
