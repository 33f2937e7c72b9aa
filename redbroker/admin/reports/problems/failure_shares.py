"""Which share of the work fails, and with which error. It adds up what the running processes report."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from redbroker.admin.reports.problem_rows import Problem, build_problem
from redbroker.admin.reports.problems.subjects import format_describe_command, get_subject
from redbroker.admin.wording import list_names
from redbroker.base.troubles import LASTING_S
from redbroker.engine.reports.service_reports import FAILURES_MIN, MOST_SHARE, FailureShare, Rest

if TYPE_CHECKING:
    from redbroker.admin.reports.dead_letters import DeadLetterRow
    from redbroker.admin.reports.problem_rows import Kind
    from redbroker.admin.reports.service_facts import ServiceFacts
    from redbroker.engine.reports.key_reports import ReportedKey
    from redbroker.engine.reports.service_reports import ServiceReport

NEARLY_ALL = 0.9
WINDOW_S_MAX = 300.0
EFFECTS_OF_FAILURES: tuple[Kind, ...] = ("waiting_keys", "dead_letters")


def explain_failures(facts: ServiceFacts, problems: Sequence[Problem], dead_letters: Sequence[DeadLetterRow]) -> None:
    """Add to each problem the commonest error of its own keys or dead letters.

    If enough work fails with such errors now, the headline gets that share and the error. Otherwise, the effect only
    names the error.
    """
    reports = _list_running(facts)
    for problem in problems:
        if problem["kind"] not in (*EFFECTS_OF_FAILURES, "behind"):
            continue
        errors = _count_own_errors(facts, problem, dead_letters)
        shares_by_process = [[share for share in report.failures if _concerns(problem, share)] for report in reports]
        all_shares = [share for shares in shares_by_process for share in shares]
        own_shares = [share for share in all_shares if share.error in errors]
        # Failures need not cause a lag, so there only the error of waiting keys is named.
        if _count_failed(own_shares) >= FAILURES_MIN and problem["kind"] != "behind":
            failed = _count_failed(all_shares)
            total = failed + sum(map(_count_succeeded, shares_by_process))
            problem["sentence"] += f": {_format_share(failed / total)} of the work that is tried fails"
            problem["sentence"] += _format_error(own_shares)
        elif error := max(errors, key=lambda error: errors[error], default=""):
            is_sample = problem["kind"] == "dead_letters" and errors.total() < (problem["count"] or 0)
            problem["effect"] += f" One has failed with {error}." if is_sample else f" The commonest error is {error}."


def find_failing_work(
    facts: ServiceFacts, problems: Sequence[Problem], dead_letters: Sequence[DeadLetterRow]
) -> Iterator[Problem]:
    """Yield a problem for each service in which nearly all work fails, or else each function in which most does.

    The second is left out if one of `problems` has the share already.
    """
    reports_by_service = defaultdict[str, list["ServiceReport"]](list)
    for report in _list_running(facts):
        reports_by_service[report.service].append(report)
    explaining = [problem for problem in problems if problem["kind"] in EFFECTS_OF_FAILURES]
    for service, own_reports in reports_by_service.items():
        reports, held_s = _add_held_records(facts, own_reports)
        shares = [share for report in reports for share in report.failures]
        if not _keeps_failing(shares):
            continue
        service_share = _measure_service_share(reports, shares, held_s)
        if service_share >= NEARLY_ALL:
            yield _describe_service(facts, service, shares, service_share)
            continue
        shares_by_function = defaultdict[tuple[str, str], list[FailureShare]](list)
        for share in shares:
            shares_by_function[share.group, share.function].append(share)
        for own_shares in shares_by_function.values():
            error = _find_error(own_shares)
            is_explained = any(
                _concerns(problem, own_shares[0]) and error in _count_own_errors(facts, problem, dead_letters)
                for problem in explaining
            )
            if _keeps_failing(own_shares) and _measure_share(own_shares) >= MOST_SHARE and not is_explained:
                yield _describe_function(facts, service, own_shares)


def _add_held_records(facts: ServiceFacts, reports: Sequence[ServiceReport]) -> tuple[list[ServiceReport], float]:
    """Return reports in which the records behind failed keys count as failed, and for how long those have gathered.

    A key that waits is seldom tried, so the failed calls alone understate how much work fails. The held records of a
    group and topic are added once: to its `FailureShare` with the most failures. A key that an earlier process has left
    over does not count, because the work that has succeeded beside it is no longer known.
    """
    shares_by_reader = defaultdict[tuple[str, str], list[FailureShare]](list)
    for report in reports:
        for share in report.failures:
            shares_by_reader[share.group, share.topic].append(share)
    replacements: dict[int, FailureShare] = {}  # by identity, because two processes can report equal shares
    longest_s = 0.0
    for (group, topic), shares in shares_by_reader.items():
        keys = [key for key in _list_keys(facts, group, topic) if key.needs_fix(facts.now_ms) and not key.is_left_over]
        held_count = sum(key.record_count for key in keys) - _count_failed(shares)
        if held_count <= 0:
            continue
        held_s = (facts.now_ms - min(key.since_ms for key in keys)) / 1000
        longest_s = max(longest_s, held_s)
        worst = max(shares, key=lambda share: share.failed)
        for share in shares:
            replacements[id(share)] = _extend_share(share, held_count if share is worst else 0, held_s)
    extended_reports = [
        report._replace(failures=tuple(replacements.get(id(share), share) for share in report.failures))
        for report in reports
    ]
    return extended_reports, longest_s


def _extend_share(share: FailureShare, held_count: int, held_s: float) -> FailureShare:
    """Return the counts of a function with `held_count` more failures, which have gathered for `held_s`.

    That can be longer than the process has counted, so the successes are scaled up to the same time.
    """
    factor = max(1.0, held_s / max(share.window_s, 1.0))
    return share._replace(
        failed=share.failed + held_count,
        succeeded=round(share.succeeded * factor),
        others=round(share.others * factor),
        most_s=max(share.most_s, held_s - share.last_age_s, LASTING_S),  # its keys have failed for long enough
    )


def _list_keys(facts: ServiceFacts, group: str, topic: str) -> list[ReportedKey]:
    reports = facts.groups[group].key_reports.values() if group in facts.groups else ()
    return [key for report in reports for key in report.oldest if key.topic == topic]


def _count_own_errors(facts: ServiceFacts, problem: Problem, dead_letters: Sequence[DeadLetterRow]) -> Counter[str]:
    """Return how many dead letters or waiting keys of a problem have each error. They outlast a restart."""
    counts = Counter[str]()
    if problem["kind"] == "dead_letters":
        for row in dead_letters:
            if row["topic"] == problem["name"]:
                counts.update(row.get("causes", {}))
        return counts
    for reader in problem["readers"]:
        for key in _list_keys(facts, reader["group"], reader["topic"]):
            counts[key.cause] = max(counts[key.cause], key.cause_count)
    return counts


def _describe_service(facts: ServiceFacts, service: str, shares: Sequence[FailureShare], share: float) -> Problem:
    functions = sorted({share.function for share in shares})
    worst = max(shares, key=lambda share: share.failed)
    return build_problem(
        "failing",
        "critical",
        "service",
        service,
        sentence=f"{_format_share(share)} of the work of service {service} fails{_format_error(shares)}",
        effect=f"Calls fail in {list_names(functions)}.",
        remedy="Fix the error. If it began with a deploy, roll that back.",
        fix=format_describe_command(facts, worst.group),
        since_ms=_find_beginning(facts, shares),
        services=[service],
        readers=[(share.group, share.topic) for share in shares],
    )


def _describe_function(facts: ServiceFacts, service: str, shares: Sequence[FailureShare]) -> Problem:
    first = shares[0]
    subject = get_subject(facts, first.group)
    percentage = _format_share(_measure_share(shares))
    return build_problem(
        "failing",
        "warning",
        subject,
        first.group,
        detail=f"{service}:{first.function}",
        sentence=f"{percentage} of the work of {first.function} fails{_format_error(shares)}",
        effect=f"It runs in {subject} {first.group} of service {service}.",
        remedy="Fix the error.",
        fix=format_describe_command(facts, first.group),
        since_ms=_find_beginning(facts, shares),
        services=[service],
        readers=[(share.group, share.topic) for share in shares],
    )


def _list_running(facts: ServiceFacts) -> list[ServiceReport]:
    """Return the reports of the running processes. The ages in their shares count until now."""
    reports = []
    for seen in filter(facts.is_running, facts.processes):
        age_s = (facts.now_ms - seen.time_ms) / 1000
        shares = tuple(share._replace(last_age_s=share.last_age_s + age_s) for share in seen.report.failures)
        reports.append(seen.report._replace(failures=shares))
    return reports


def _concerns(problem: Problem, share: FailureShare) -> bool:
    return {"group": share.group, "topic": share.topic} in problem["readers"]


def _keeps_failing(shares: Sequence[FailureShare]) -> bool:
    """Return whether these failures are neither a few, nor a burst."""
    return _count_failed(shares) >= FAILURES_MIN and any(share.most_s >= LASTING_S for share in shares)


def _count_failed(shares: Sequence[FailureShare]) -> int:
    return sum(share.failed for share in shares)


def _count_succeeded(shares: Sequence[FailureShare]) -> int:
    """Return the successes of all functions, from the shares of one process. Each has those of its whole group."""
    counts = Counter[tuple[str, str]]()
    for share in shares:
        reader = (share.group, share.topic)
        counts[reader] = max(counts[reader], share.succeeded + share.others)
    return counts.total()


def _measure_share(shares: Sequence[FailureShare]) -> float:
    failed = _count_failed(shares)
    return failed / (failed + sum(share.succeeded for share in shares))


def _measure_service_share(reports: Sequence[ServiceReport], shares: Sequence[FailureShare], held_s: float) -> float:
    """Return which part of all work of a service fails, from 0 to 1.

    Where nothing fails, the amount of work is estimated from its rate: over the window in which the failures were
    counted, or over `held_s` if records have gathered behind failed keys for longer. Rates fall when the calls end, so
    a process that rests counts with its last ones, for the time until then.
    """
    window_s = max(min(max(shares, key=lambda share: share.failed).window_s, WINDOW_S_MAX), held_s)
    succeeded = 0.0
    for report in reports:
        rest = report.rest or Rest(age_s=0.0, healthy_per_s=0.0)
        succeeded += max(report.healthy_per_s * window_s, rest.healthy_per_s * (window_s - rest.age_s))
        succeeded += _count_succeeded(report.failures)
    failed = _count_failed(shares)
    return failed / (failed + succeeded)


def _find_error(shares: Sequence[FailureShare]) -> str:
    """Return the commonest error. It is empty if the reader may not see it."""
    counts = Counter[str]()
    for share in shares:
        counts[share.error] += share.failed
    return max(counts, key=lambda error: counts[error], default="")


def _format_error(shares: Sequence[FailureShare]) -> str:
    error = _find_error(shares)
    return f", mostly with {error}" if error else ""


def _format_share(share: float) -> str:
    return f"{share:.0%}" if share >= 0.01 else "under 1%"


def _find_beginning(facts: ServiceFacts, shares: Sequence[FailureShare]) -> int:
    return facts.now_ms - round(max(share.most_s + share.last_age_s for share in shares) * 1000)
