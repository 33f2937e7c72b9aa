"""Dismisses a problem, or shows it again."""

from typing import TYPE_CHECKING, NamedTuple

from redbroker.admin.reports import ReportRequest
from redbroker.admin.reports.dismissals import load_dismissals, store_dismissal
from redbroker.admin.reports.service_facts import load_service_facts
from redbroker.admin.reports.services import load_service_map
from redbroker.base.errors import UsageError, suggest_similar_name

if TYPE_CHECKING:
    from redbroker.admin.over_redis import OverRedis
    from redbroker.admin.reports.problem_rows import Problem


class ShownProblem(NamedTuple):
    """A problem as a page has shown it."""

    severity: str
    fingerprint: str

    def covers(self, problem: Problem, *, always: bool) -> bool:
        """Return whether a person who accepts what was shown also accepts the problem as it is now."""
        is_same = problem["mark"] is not None and (always or problem["mark"] == self.fingerprint)
        return is_same and problem["severity"] == self.severity


async def dismiss_problem(
    cluster: OverRedis, problem_id: str, *, always: bool = False, shown: ShownProblem | None = None
) -> None:
    """Accept a problem as it is now, or with `always`, also if it recurs. The caller checks the permission.

    Raises `UsageError` if there is no such problem, if only its repair can end it, or if it is no longer as `shown`.
    """
    engine = cluster.engine
    facts = await load_service_facts(engine, cluster.extensions)
    # The stored dismissals are left out, so that a problem is also found if it is dismissed already.
    service_map = await load_service_map(engine, cluster.extensions, ReportRequest(), facts._replace(dismissals={}))
    all_problems = service_map["problems"]
    problems = [problem for problem in all_problems if problem["id"] == problem_id]
    if shown is not None:
        problems = [problem for problem in problems if shown.covers(problem, always=always)]
        if not problems:
            raise UsageError("the problem has changed since the page has shown it; fix: open the page again.")
    if not problems:
        ids = [problem["id"] for problem in all_problems]
        suggestion = suggest_similar_name(problem_id, ids, "; `redbroker doctor` shows what can be dismissed.")
        raise UsageError(f"there is no problem {problem_id}{suggestion}")
    can_be_dismissed = any(problem["mark"] is not None for problem in problems)  # the fingerprint that is stored
    if not can_be_dismissed:
        remedy = f"{problems[0]['remedy']} {problems[0]['fix']}".strip()
        raise UsageError(f"the problem {problem_id} cannot be dismissed; fix: {remedy}")
    async with cluster.caller.audit_block("dismiss problem") as audit_fields:
        audit_fields["problem"] = problem_id
        await store_dismissal(engine, problem_id, problems, always=always)


async def restore_problem(cluster: OverRedis, problem_id: str) -> None:
    """End the dismissal of a problem. The caller checks the permission. Raises `UsageError` if there is none."""
    dismissals = await load_dismissals(cluster.engine)
    if problem_id not in dismissals:
        suggestion = suggest_similar_name(problem_id, list(dismissals), "; `redbroker doctor` shows those that are.")
        raise UsageError(f"the problem {problem_id} is not dismissed{suggestion}")
    async with cluster.caller.audit_block("restore problem") as audit_fields:
        audit_fields["problem"] = problem_id
        await store_dismissal(cluster.engine, problem_id, [], always=False)
