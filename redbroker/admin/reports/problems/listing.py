"""Puts the list of problems together, and shows on the map of services which parts have one."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from redbroker.admin.reports.dismissals import is_dismissed
from redbroker.admin.reports.problem_rows import Problem, build_problem, select_pressing, sort_problems
from redbroker.admin.reports.problems.crashes import find_crash_loops
from redbroker.admin.reports.problems.failure_shares import explain_failures, find_failing_work
from redbroker.admin.reports.problems.left_behind import find_left_behind
from redbroker.admin.reports.problems.left_topics import find_left_topics
from redbroker.admin.reports.problems.overdue_events import find_overdue_events
from redbroker.admin.reports.problems.symptoms import find_worst
from redbroker.admin.reports.problems.troubles import add_troubles
from redbroker.admin.reports.problems.unread import find_unread_problems
from redbroker.admin.reports.problems.waiting_work import find_waiting_work
from redbroker.admin.wording import join_names

if TYPE_CHECKING:
    from redbroker.admin.reports.dead_letters import DeadLetterRow
    from redbroker.admin.reports.problem_rows import Kind
    from redbroker.admin.reports.service_facts import ServiceFacts
    from redbroker.admin.reports.service_rows import Health, MapPart, ServiceMap

HEALTH_BY_KIND: dict[Kind, Health] = {
    "crash_loop": "stopped",
    "deleted_unread": "lags",
    "deleted_soon": "lags",
    "stalled": "lags",
    "failing": "lags",
    "dropped": "lags",
}
"""The problems that have no symptom in the lag, although the service is not fine."""


def list_problems(
    storage_problems: Sequence[Problem],
    facts: ServiceFacts,
    service_map: ServiceMap,
    dead_letters: Sequence[DeadLetterRow] | None,
) -> list[Problem]:
    """Return all problems, the worst first. `dead_letters` is None if they could not be read."""
    crash_loops = find_crash_loops(facts, service_map)
    # A crash loop explains the work that waits for its service, unless it is dismissed.
    standing_loops = [problem for problem in crash_loops if not is_dismissed(problem, facts.dismissals)]
    problems = [
        *storage_problems,
        *crash_loops,
        *find_waiting_work(facts, service_map, standing_loops),
        *find_overdue_events(facts),
        *find_unread_problems(facts),
        *find_left_behind(facts, service_map, dead_letters or []),
        *find_left_topics(facts),
        *_find_unknown(storage_problems, facts, service_map, dead_letters),
    ]
    problems += list(find_failing_work(facts, problems, dead_letters or []))
    add_troubles(facts, problems)
    explain_failures(facts, problems, dead_letters or [])
    _name_services(service_map, problems)
    for problem in problems:
        if is_dismissed(problem, facts.dismissals):
            problem["severity"] = "dismissed"
    return sort_problems(problems)


def _name_services(service_map: ServiceMap, problems: Sequence[Problem]) -> None:
    """Say in the problems of groups which services these belong to, unless that is said already."""
    services_by_reader = defaultdict[tuple[str, str], set[str]](set)
    for link in service_map["links"]:
        if link["group"] and link["service"] != link["group"]:  # a group whose service is unknown stands for it
            services_by_reader[link["group"], link["topic"]].add(link["service"])
    for problem in problems:
        readers = [(reader["group"], reader["topic"]) for reader in problem["readers"]]
        services = sorted({service for reader in readers for service in services_by_reader[reader]})
        if not services or problem["subject"] not in ("group", "queue", "topic"):
            continue
        names = join_names("service", problem["services"] or services)
        if names not in problem["effect"] + problem["remedy"]:
            problem["effect"] = f"{problem['effect']} This concerns {names}.".lstrip()


def _find_unknown(
    storage_problems: Sequence[Problem],
    facts: ServiceFacts,
    service_map: ServiceMap,
    dead_letters: Sequence[DeadLetterRow] | None,
) -> Iterator[Problem]:
    """Yield one problem if the list may be incomplete."""
    if not facts.is_complete and any(problem["kind"] == "redis_rejects_writes" for problem in storage_problems):
        yield build_problem(
            "unknown",
            "unknown",
            "cluster",
            "",
            sentence="It is not known whether all work gets done",
            effect="Redis rejects the reports in which services say that they run.",
            remedy="This ends when Redis accepts writes again.",
        )
        return
    readers = [(link["group"], link["topic"]) for link in service_map["links"] if link["error"] and link["group"]]
    groups = sorted({*service_map["unreadable_groups"], *(group for group, _ in readers)})
    if not facts.is_complete:
        sentence = "Topics and groups could not be read"
    elif groups:
        sentence = f"The lag of {join_names('group', groups)} cannot be read"
    elif dead_letters is None:
        sentence = "The dead letters could not be read"
    else:
        return
    yield build_problem(
        "unknown",
        "unknown",
        "cluster",
        "",
        sentence=sentence,
        effect="Redis is slow, or returns errors. So it is not known whether all work gets done.",
        remedy="If that lasts, look at the errors.",
        fix="redbroker lag",
        readers=readers,
    )


def mark_map(service_map: ServiceMap, problems: Sequence[Problem]) -> None:
    """Give each part of a map the kind and the severity of its worst problem."""
    services = {service["name"]: service for service in service_map["services"]}
    topics = {name: topic for topic in service_map["topics"] for name in (topic["name"], *topic["folded"])}
    links_by_reader = defaultdict(list)
    for link in service_map["links"]:
        links_by_reader[link["group"], link["topic"]].append(link)

    def find_parts(problem: Problem) -> Iterator[MapPart]:
        if problem["subject"] == "topic" and problem["name"] in topics:
            yield topics[problem["name"]]
        for name in services.keys() & problem["services"]:
            yield services[name]
            yield from (outbox for outbox in services[name]["outboxes"] if outbox["health"] != "fine")
        for reader in problem["readers"]:
            topic = topics.get(reader["topic"])
            for link in links_by_reader[reader["group"], topic["name"]] if topic else ():
                if not problem["services"] or link["service"] in problem["services"]:
                    yield from (link, services[link["service"]], topics[link["topic"]])

    for problem in reversed(select_pressing(problems)):  # the worst comes last, and stays
        for part in find_parts(problem):
            part["problem"] = problem["kind"]
            part["severity"] = problem["severity"]
            part["health"] = find_worst([part["health"], HEALTH_BY_KIND.get(problem["kind"], "fine")])
