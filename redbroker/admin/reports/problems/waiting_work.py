"""Why work waits. `symptoms.py` says which links and outboxes are late; those with one cause become one problem."""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING

from redbroker.admin.reports.problem_rows import Problem, Severity, build_problem
from redbroker.admin.reports.problems.crashes import has_crashed
from redbroker.admin.reports.problems.subjects import (
    advise_retiring,
    fingerprint_groups,
    fingerprint_today,
    format_describe_command,
    get_subject,
    has_members,
    is_application,
)
from redbroker.admin.reports.problems.symptoms import BEHIND_S, get_due, get_wait_s
from redbroker.admin.reports.waiting_keys import advise_next_attempt, list_refusals
from redbroker.admin.wording import format_duration, generalize_cause, join_names, list_names
from redbroker.base.command_lines import format_command
from redbroker.base.units import format_count
from redbroker.engine.reports.key_reports import LASTING_MS

if TYPE_CHECKING:
    from redbroker.admin.reports.service_facts import ServiceFacts
    from redbroker.admin.reports.service_rows import LinkRow, OutboxRow, ServiceMap, ServiceRow

OUTBOX_COMMAND = "redbroker outbox list MODULE:APP"
KEY_WAIT_S = LASTING_MS / 1000
ERROR_LOCATION = re.compile(r" \(\S+:\d+ in [^()]+\)$")
"""The end of the reason of an outage, which differs for each function: ` (app.py:14 in book)`."""


def find_waiting_work(facts: ServiceFacts, service_map: ServiceMap, crash_loops: Sequence[Problem]) -> list[Problem]:
    """Return why work waits. What an outage, a crash or a stop explains is no problem of its own.

    A link is a service with a topic that it reads or writes. The causes are tried in this order: outages, stopped
    services, groups that are late or have no readers, and late outboxes.
    """
    links = service_map["links"]
    problems = list(_find_outages(facts, service_map["services"], links))
    absent_services = {problem["name"] for problem in crash_loops}
    for service in service_map["services"]:
        has_stopped = service["health"] == "stopped" and service["state"] == "stopped"
        if has_stopped and service["kind"] != "group" and service["name"] not in absent_services:
            absent_services.add(service["name"])
            problems.append(_describe_stopped_service(facts, service, links))

    explained = {
        (reader["group"], reader["topic"]) for problem in (*crash_loops, *problems) for reader in problem["readers"]
    }
    # By (group, whether to describe it as a group that has readers).
    late_links = defaultdict[tuple[str, bool], list["LinkRow"]](list)
    for link in links:
        if link["group"] and (link["group"], link["topic"]) not in explained and _is_late(link):
            late_links[link["group"], link["health"] != "stopped"].append(link)
        # Failed keys are a problem of their own, also without members: a start alone will not help them.
        if link["group"] and not link["members"] and link["waiting_keys"]:
            late_links[link["group"], True].append(link)
    for (group, has_readers), own_links in late_links.items():
        describe = _describe_late_group if has_readers else _describe_empty_group
        problems.append(describe(facts, group, own_links))

    services_in_outage = {link["service"] for link in links if link["outage"]}
    for service in service_map["services"]:
        name = service["name"]
        for outbox in service["outboxes"]:
            is_explained = name in absent_services or (name in services_in_outage and not outbox["failed"])
            if outbox["health"] not in ("fine", "outage") and not is_explained:
                problems.append(_describe_late_outbox(facts, name, outbox))
    return problems


def _is_late(link: LinkRow) -> bool:
    """Return whether the records of a link have waited too long, or a failed key in its running members has."""
    if link["health"] in ("stopped", "lags"):
        return True
    keys = link["waiting_keys"] if link["members"] else None
    # The time of a key begins again if its process ends early. The age of its record does not.
    return keys is not None and max(keys["duration_s"], get_wait_s(link)) >= KEY_WAIT_S


def _find_outages(facts: ServiceFacts, services: Sequence[ServiceRow], links: Sequence[LinkRow]) -> Iterator[Problem]:
    """Yield one problem for all handlers and jobs that wait because of the same error, also in several services.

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
        yield _describe_outage(facts, database_links, outage_s_by_outbox)
        outages = [own_links for own_links in outages if own_links is not database_links]
    for own_links in outages:
        yield _describe_outage(facts, own_links, {})


def _find_database_outage(outages: Sequence[list[LinkRow]], outage_s_by_outbox: Mapping[str, float]) -> list[LinkRow]:
    """Return the links of an outage in a service of these outboxes, or else of the one that began nearest in time."""
    outage_s = max(outage_s_by_outbox.values())

    def measure_distance(links: Sequence[LinkRow]) -> tuple[bool, float]:
        is_elsewhere = not any(link["service"] in outage_s_by_outbox for link in links)
        duration_s = max(link["outage"]["duration_s"] for link in links if link["outage"])
        return is_elsewhere, abs(duration_s - outage_s)

    return min(outages, key=measure_distance, default=[])


def _describe_outage(facts: ServiceFacts, links: Sequence[LinkRow], outage_s_by_outbox: Mapping[str, float]) -> Problem:
    """Return one problem for the handlers, jobs and outboxes that wait for the same outage.

    It is only a warning if no outbox waits and most calls succeed, because then the messages may be at fault.
    """
    effect = ""
    outages = [link["outage"] for link in links if link["outage"]]
    functions = sorted({outage["function"] for outage in outages})
    if outages:
        first = min(outages, key=lambda outage: outage["since_ms"])
        reason = " ".join(first["reason"].split()).rstrip(".")
        effect += f"Calls fail in {list_names(functions)}: {reason}. "
    if outage_s_by_outbox:
        owners = join_names("service", sorted(outage_s_by_outbox))
        duration = format_duration(max(outage_s_by_outbox.values()))
        effect += f"In {owners}, the outbox has not been able to use its database for {duration}; the log says why. "
    services = sorted({*(link["service"] for link in links), *outage_s_by_outbox})
    durations_s = [*(outage["duration_s"] for outage in outages), *outage_s_by_outbox.values()]
    sentence = f"An outage holds up {join_names('service', services)}"
    severity: Severity = "critical"
    if not outage_s_by_outbox and all(outage["others_succeed"] for outage in outages):
        sentence = f"Some messages of {join_names('service', services)} fail as in an outage, while others succeed"
        severity = "warning"
    return build_problem(
        "outage",
        severity,
        "service",
        services[0],
        detail=min(functions, default=""),
        sentence=sentence,
        effect=effect + _describe_backlog(facts, links),
        remedy="The work continues when the outage ends."
        + (_advise_independent_keys(links) or _advise_giving_up(links)),
        since_ms=_find_beginning(facts, durations_s),
        count=_count_due(links),
        services=services,
        readers=_list_readers(links),
    )


def _advise_independent_keys(links: Sequence[LinkRow]) -> str:
    """Return a space and advice for the event groups that stand still to keep their order; "" if there are none."""
    held_links = [link for link in links if link["outage"] and link["outage"]["holds_partition"]]
    groups = {group for group, _ in _list_readers(held_links)}
    if not groups:
        return ""
    return (
        f" In {join_names('group', sorted(groups))}, all events wait, to keep the order of the topic's only partition."
        " If events with different keys are independent, pass parallel_by_key=4 or Retry(keep_order=True) to"
        " group(…), so that the other keys go on. If only one event is bad,"
        f" `{format_command('group describe', min(groups))}` shows it, and `redbroker group give-up` makes it a dead"
        " letter."
    )


def _advise_giving_up(links: Sequence[LinkRow]) -> str:
    """Return a space and advice if the messages that wait may be at fault themselves; otherwise ""."""
    for link in links:
        outage = link["outage"]
        if link["group"] and outage and (outage["is_one_key"] or outage["others_succeed"]):
            return (
                f" If only a message is bad, `{format_command('group describe', link['group'])}` shows it, and"
                " `redbroker group give-up` makes it a dead letter."
            )
    return ""


def _describe_stopped_service(facts: ServiceFacts, service: ServiceRow, links: Sequence[LinkRow]) -> Problem:
    """Return the problem of a service without processes, with what waits for it. It has crashed or was stopped."""
    name = service["name"]
    own_links = [link for link in links if link["service"] == name and get_due(link)]
    effect = _describe_backlog(facts, own_links)
    for outbox in service["outboxes"]:
        if outbox["outage_s"]:
            effect += "Before that, its outbox could not use its database. "
        elif outbox["waiting"]:
            effect += f"Its outbox has {describe_unsent_events(outbox)}. "
    groups = sorted({group for group, _ in _list_readers(own_links)})
    describe = partial(
        build_problem,
        subject="service",
        name=name,
        effect=effect,
        since_ms=service["last_seen_ms"] or _find_beginning(facts, _list_waits_s(own_links)),
        count=_count_due(own_links),
        services=[name],
        readers=_list_readers(own_links),
        fingerprint=fingerprint_groups(facts, groups),
    )
    retiring = advise_retiring(facts, _list_readers(own_links))
    if has_crashed(facts, name, groups):
        remedy = f"Read the end of its log, and start it again.{retiring}"
        return describe("crashed", _rate_crash(facts, own_links), sentence=f"Service {name} has crashed", remedy=remedy)
    remedy = f"Start it again, and read its log if it does not stay up.{retiring}"
    return describe("stopped", "warning", sentence=f"Service {name} has stopped", remedy=remedy)


def _describe_empty_group(facts: ServiceFacts, group: str, links: Sequence[LinkRow]) -> Problem:
    """Return the problem of a group or queue without readers, although no service has stopped as a whole."""
    subject = get_subject(facts, group)
    readers = "processes" if subject == "queue" else "consumers"
    sentence = f"{subject.capitalize()} {group} has no {readers}"
    if has_members(facts, group):
        sentence += f" for {list_names(sorted({link['topic'] for link in links}))}"
    describe = partial(
        _build_group_problem(facts, group, links), sentence=sentence, fingerprint=fingerprint_groups(facts, [group])
    )
    retiring = advise_retiring(facts, _list_readers(links))
    if any(has_crashed(facts, link["service"], [group]) for link in links):
        remedy = f"The last one has crashed. Read the end of its log, and start it again.{retiring}"
        return describe("crashed", _rate_crash(facts, links), remedy=remedy)
    return describe("stopped", "warning", remedy=f"Start its {readers}.{retiring}")


def _rate_crash(facts: ServiceFacts, links: Sequence[LinkRow]) -> Severity:
    """Return the severity of a crash. A consumer without a name may be a look into a topic that was never closed."""
    apps = {seen.report.service for seen in facts.remembered if seen.report.run}
    unnamed = [link for link in links if link["service"] == link["group"] and link["service"] not in apps]
    return "warning" if links and len(unnamed) == len(links) else "critical"


def _describe_late_group(facts: ServiceFacts, group: str, links: Sequence[LinkRow]) -> Problem:
    """Return the problem of a group or queue whose records wait, although it has readers.

    If keys wait behind failed records, it is about these. Otherwise a group that takes no records is stuck, and the
    others are behind.
    """
    subject = get_subject(facts, group)
    title = f"{subject.capitalize()} {group}"
    backlog = _describe_backlog(facts, links)
    is_stream = is_application(facts, group)
    fix = format_describe_command(facts, group)
    describe = partial(_build_group_problem(facts, group, links), severity="warning", fix=fix)

    summaries = list(filter(None, (link["waiting_keys"] for link in links)))
    failed_s = max((summary["duration_s"] for summary in summaries), default=0.0)
    key_count = sum(summary["count"] for summary in summaries)
    keys = format_count(key_count, "waiting key")
    if summaries:
        remedy = "Fix its error, or turn it into a dead letter."
        remedy += advise_next_attempt(group, summaries) + _describe_refusals(facts, group)
        if failed_s >= KEY_WAIT_S:
            duration = format_duration(failed_s)  # a restart can reset it
            failure = f"A message has failed for at least {duration}, and holds up the later ones of its key."
            return describe(
                "waiting_keys",
                sentence=f"{title} has {keys}",
                effect=backlog + failure,
                remedy=remedy,
                since_ms=_find_beginning(facts, [failed_s]),
                count=key_count,
            )
        # The keys have failed only briefly, or a restart has reset their time. So a long lag may have another cause.
        effect = f"{backlog}A message that fails holds up the later ones of its key."
        if max(_list_waits_s(links)) >= BEHIND_S:
            return describe("behind", sentence=f"{title} is behind, and has {keys}", effect=effect, remedy=remedy)
        return describe("waiting_keys", sentence=f"{title} has {keys}", effect=effect, remedy=remedy, count=key_count)
    fingerprint = fingerprint_today(facts)
    # In a queue, a limit or a long job stops all progress, too.
    if subject == "group" and all(link["records_per_s"] == 0 for link in links):
        services = join_names("service", sorted({link["service"] for link in links}))
        cause = "a silent partition that it waits for, or a function" if is_stream else "a handler"
        return describe(
            "stuck",
            sentence=f"{title} seems stuck",
            effect=f"{backlog}It has members, but they take no messages.",
            remedy=f"Look for {cause} that hangs in {services}.",
            fingerprint=fingerprint,
        )
    remedy = "If it does not catch up, run more processes, or make the work faster."
    if subject == "queue":
        remedy += " That does not help if a limit holds its jobs back."
    return describe("behind", sentence=f"{title} is behind", remedy=remedy, fingerprint=fingerprint)


def _describe_refusals(facts: ServiceFacts, group: str) -> str:
    """Return why the dead letters or retries of a group's waiting keys are refused, each reason after a space."""
    reports = facts.groups[group].key_reports.values() if group in facts.groups else ()
    refusals = list_refusals(key.refusal for report in reports for key in report.oldest)
    return "".join(f" {refusal}" for refusal in refusals)


def _build_group_problem(facts: ServiceFacts, group: str, links: Sequence[LinkRow]) -> partial[Problem]:
    """Return `build_problem` with the arguments that all problems of these links have in common."""
    return partial(
        build_problem,
        subject=get_subject(facts, group),
        name=group,
        effect=_describe_backlog(facts, links),
        since_ms=_find_beginning(facts, _list_waits_s(links)),
        count=_count_due(links),
        readers=_list_readers(links),
    )


def _describe_late_outbox(facts: ServiceFacts, service: str, outbox: OutboxRow) -> Problem:
    condition = "has failed events" if outbox["failed"] else "is behind"
    return build_problem(
        "outbox",
        "critical",
        "service",
        service,
        sentence=f"The outbox of service {service} {condition}",
        effect=f"It has {describe_unsent_events(outbox)}. They are in its database, and no group has them yet.",
        remedy="See why they are not sent.",
        fix=OUTBOX_COMMAND,
        since_ms=_find_beginning(facts, [outbox["oldest_s"]]),
        count=outbox["waiting"],
        services=[service],
    )


def describe_unsent_events(outbox: OutboxRow) -> str:
    """Return a phrase such as `12 unsent events (1 failed), the oldest for 3 m 20 s`."""
    phrase = format_count(outbox["waiting"], "unsent event")
    if outbox["failed"]:
        phrase += f" ({outbox['failed']:,} failed)"
    return f"{phrase}, the oldest for {format_duration(outbox['oldest_s'])}"


def _describe_backlog(facts: ServiceFacts, links: Sequence[LinkRow]) -> str:
    """Return a sentence about what waits in these links, and a space. It is empty if nothing waits."""
    waiting_links = list(filter(get_due, links))
    if not waiting_links:
        return ""
    topics = sorted({link["topic"] for link in waiting_links})
    count = _count_due(waiting_links)
    oldest_s = max(_list_waits_s(waiting_links))
    records = format_count(count, "job" if facts.queues.keys() >= set(topics) else "message")
    verb = "waits" if count == 1 else "wait"
    return f"{records} of {list_names(topics)} {verb}, the oldest for {format_duration(oldest_s)}. "


def _count_due(links: Sequence[LinkRow]) -> int:
    # Each service of a group has a link with the lag of the whole group.
    due_by_reader = {(link["group"], link["topic"]): get_due(link) for link in links}
    return sum(due_by_reader.values())


def _list_waits_s(links: Sequence[LinkRow]) -> list[float]:
    return [get_wait_s(link) for link in links]


def _list_readers(links: Sequence[LinkRow]) -> list[tuple[str, str]]:
    return [(link["group"], link["topic"]) for link in links if link["group"]]


def _find_beginning(facts: ServiceFacts, durations_s: Iterable[float]) -> int:
    return facts.now_ms - round(max(durations_s, default=0.0) * 1000)
