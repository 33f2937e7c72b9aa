"""Finds the links of the map of services: which service writes or reads which topic."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from redbroker.admin.reports.lag import get_due, get_due_s
from redbroker.admin.reports.problems.symptoms import assess_link
from redbroker.admin.reports.waiting_keys import NO_MEMBER, summarize_keys
from redbroker.base.types import BROADCAST

if TYPE_CHECKING:
    from redbroker.admin.reports.dead_letters import DeadLetterRow
    from redbroker.admin.reports.service_facts import GroupFacts, ServiceFacts
    from redbroker.admin.reports.service_rows import LinkRow

LAG_ERROR = "Redis has not returned the lag"
"""Stands for the error, which can have addresses of Redis. `redbroker lag` shows it."""


class LinkKey(NamedTuple):
    """Identifies a link. `group` is empty if the service writes."""

    service: str
    topic: str
    group: str


class Reported(NamedTuple):
    """What the reports of processes say about links.

    rates               the sum of the processes that run, for each link that any report has
    last_readers        by (group, topic): the service that has last reported it
    dead_letter_topics  by (group, topic)
    """

    rates: dict[LinkKey, float]
    last_readers: dict[tuple[str, str], str]
    dead_letter_topics: dict[tuple[str, str], str]


def find_links(
    facts: ServiceFacts, owner_topics: Mapping[str, str], dead_letters: Sequence[DeadLetterRow]
) -> list[LinkRow]:
    """Return the links of all services that are known, sorted. `owner_topics` has the topics that are folded.

    A link says that a service writes a topic, or reads it with a group. A folded topic, such as a retry topic, counts
    as a part of its main topic, to which `owner_topics` maps it.
    """
    reported = _collect_reports(facts, owner_topics)
    links = [_build_link(key, rate) for key, rate in reported.rates.items() if key.group in ("", BROADCAST)]
    letters_by_group = defaultdict[str | None, list["DeadLetterRow"]](list)
    for letters in dead_letters:
        letters_by_group[letters["group"]].append(letters)
    for name, group in facts.groups.items():
        group_links = list(_find_reading_links(name, group, owner_topics, reported))
        for link in group_links:
            declared = facts.queues.get(name) or reported.dead_letter_topics.get((name, link["topic"]))
            link["dead_letter_topic"] = declared if declared in facts.topics else None
        for letters in letters_by_group[name]:
            _add_dead_letters(group_links, letters, owner_topics)
        links += group_links
    for link in links:
        link["health"] = assess_link(link)
    return sorted(links, key=lambda link: (link["service"], link["direction"], link["topic"], link["group"] or ""))


def _collect_reports(facts: ServiceFacts, owner_topics: Mapping[str, str]) -> Reported:
    """Add up the rates that running processes report, and find each group's last service and dead-letter topic.

    The reports come newest first. `owner_topics` maps retry topics and the like to their main topic.
    """
    reported = Reported(rates={}, last_readers={}, dead_letter_topics={})
    reports = facts.list_reports()
    running_services = {seen.report.service for seen in reports if facts.is_running(seen)}
    recent_ms = min((seen.time_ms for seen in facts.processes), default=facts.now_ms)
    for seen in reports:
        report = seen.report
        is_running = facts.is_running(seen)
        is_replaced = report.service in running_services and seen.time_ms < recent_ms  # by a new version
        for flow, rate in report.rates.items():
            topic = owner_topics.get(flow.topic, flow.topic)
            if flow.group:
                reported.last_readers.setdefault((flow.group, topic), report.service)
                if flow.dead_letter_topic:
                    reported.dead_letter_topics.setdefault((flow.group, topic), flow.dead_letter_topic)
            # Retries, dead letters and internal records are no new input. The jobs of all priorities are.
            is_input = topic == flow.topic or flow.topic in facts.priorities
            if flow.topic in facts.topics and is_input and not is_replaced:
                key = LinkKey(report.service, topic, flow.group)
                reported.rates[key] = reported.rates.get(key, 0.0) + (rate if is_running else 0.0)
    return reported


def _find_reading_links(
    name: str, group: GroupFacts, owner_topics: Mapping[str, str], reported: Reported
) -> Iterator[LinkRow]:
    """Yield a link for each topic of a group, and each service that reads it. Without members, that is the last one.

    A link includes its `parts`: the topic, and those that `owner_topics` folds into it, such as retry topics.
    """
    parts_by_topic = defaultdict[str, list[str]](list)
    for topic in group.lags:
        parts_by_topic[owner_topics.get(topic, topic)].append(topic)
    for topic, parts in parts_by_topic.items():
        member_ids_by_service = defaultdict[str, set[str]](set)
        for member in group.members:
            if not member.topics.isdisjoint(parts):
                member_ids_by_service[member.service].add(member.id)
        lag_rows = [group.lags[part] for part in parts]
        lag = sum(row["lag"] or 0 for row in lag_rows)
        due = sum(map(get_due, lag_rows))
        if not member_ids_by_service:
            is_left = any(row["not_due"] == "left" for row in lag_rows)
            # The group runs, but no longer reads this topic, and nothing waits for it there.
            if group.members and not due and (is_left or not lag):
                continue
            last_service = group.last_services.get(topic) or reported.last_readers.get((name, topic)) or name
            member_ids_by_service[last_service] = set()

        for service, member_ids in member_ids_by_service.items():
            key = LinkKey(service, topic, name)
            rate = reported.rates.get(key)
            # The rate of a member that has left is past. But a reader with `assign()` (epoch 0) is never a member.
            if not member_ids and (group.epoch or rate is None):
                rate = 0.0
            link = _build_link(key, rate)
            link["members"] = len(member_ids)
            link["is_paused"] = group.is_paused
            link["outage"] = next((row for row in group.outages if not member_ids.isdisjoint(row["members"])), None)
            # Waiting keys that no member reports now are shown once: with the first service.
            key_owners = {*member_ids, NO_MEMBER} if service == min(member_ids_by_service) else member_ids
            key_reports = [report for member_id, report in group.key_reports.items() if member_id in key_owners]
            link["waiting_keys"] = summarize_keys(key_reports, parts)
            if any(row["error"] for row in lag_rows):
                link["error"] = LAG_ERROR
            else:
                link["lag"] = lag
                link["due"] = due
                link["done"] = sum(row["done"] or 0 for row in lag_rows)
                link["due_s"] = max(map(get_due_s, lag_rows))
                link["lag_s"] = max(row["lag_s"] or 0.0 for row in lag_rows) if group.is_paused else link["due_s"]
                if lag and group.type == "share":
                    link["oldest_job_s"] = max(row["lag_s"] or 0.0 for row in lag_rows)
            yield link


def _add_dead_letters(links: Sequence[LinkRow], letters: DeadLetterRow, owner_topics: Mapping[str, str]) -> None:
    """Add the open dead letters of a group to its links with the topics from which they come."""
    for source, count in letters.get("sources", {}).items():
        is_result = ":" in source  # `<application>:<operation>` of a stream, which has no topic
        for link in links:
            if is_result or link["topic"] == owner_topics.get(source, source):
                if not link["open_dead_letters"]:
                    link["dead_letter_topic"] = letters["topic"]
                link["open_dead_letters"] += count


def _build_link(key: LinkKey, records_per_s: float | None) -> LinkRow:
    """Return a link without anything that waits."""
    return {
        "service": key.service,
        "topic": key.topic,
        "direction": "reads" if key.group else "writes",
        "records_per_s": None if records_per_s is None else round(records_per_s, 2),
        "health": "fine",
        "problem": None,
        "severity": None,
        "group": None if key.group in ("", BROADCAST) else key.group,
        "members": None,
        "lag": None,
        "due": None,
        "done": None,
        "lag_s": None,
        "due_s": None,
        "is_paused": False,
        "outage": None,
        "waiting_keys": None,
        "open_dead_letters": 0,
        "dead_letter_topic": None,
        "error": None,
    }
