"""Selects the problems that a view of one service or group shows."""

from collections.abc import Iterable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from redbroker.admin.reports.problem_rows import Problem
    from redbroker.admin.reports.service_rows import ServiceMap


def select_for_group(problems: Iterable[Problem], group: str) -> list[Problem]:
    """Return the problems of a group, a queue or a stream application, and those that concern all."""
    return [problem for problem in problems if has_reader(problem, group) or _concerns_all(problem)]


def select_for_service(service_map: ServiceMap, service: str) -> list[Problem]:
    """Return the problems of a service, and those that concern all.

    Of the problems of its groups, only those in a topic that another service reads are left out.
    """
    all_readers = {(link["group"], link["topic"]) for link in service_map["links"]}
    own_readers = {(link["group"], link["topic"]) for link in service_map["links"] if link["service"] == service}
    own_groups = {group for group, _ in own_readers}
    other_readers = all_readers - own_readers
    # Links name the main topic, also for its retry topics and the others that the map folds into it.
    owners = {name: topic["name"] for topic in service_map["topics"] for name in topic["folded"]}

    def is_affected(problem: Problem) -> bool:
        if problem["services"]:
            return service in problem["services"]
        for reader in problem["readers"]:
            topic = owners.get(reader["topic"], reader["topic"])
            if reader["group"] in own_groups and (reader["group"], topic) not in other_readers:
                return True
        return _concerns_all(problem)

    return list(filter(is_affected, service_map["problems"]))


def has_reader(problem: Problem, group: str, topic: str | None = None) -> bool:
    """Return whether a problem affects a group, in one topic or in any."""
    return any(reader["group"] == group and topic in (None, reader["topic"]) for reader in problem["readers"])


def _concerns_all(problem: Problem) -> bool:
    """Return whether a problem can be the cause of any other one, or can hide it."""
    if problem["kind"] == "unknown":
        return not problem["readers"]
    return problem["severity"] == "critical" and problem["subject"] in ("cluster", "redis", "worker")
