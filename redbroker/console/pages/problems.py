"""The buttons of a problem: they dismiss it, or show it again."""

import re
from typing import TYPE_CHECKING

from starlette.responses import RedirectResponse
from starlette.routing import Route

from redbroker.admin.problems import ShownProblem, dismiss_problem, restore_problem
from redbroker.base.errors import UsageError
from redbroker.console.access import Permission
from redbroker.console.context import get_cluster, get_user
from redbroker.console.forms import read_form
from redbroker.console.problem_report import load_problem_report
from redbroker.security.acls import CLUSTER_NAME

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

OWN_PAGE = re.compile(r"/[a-z][!-~]*")


async def change_problem(request: Request) -> Response:
    """Dismiss or restore a problem, and open the page `back`: `POST /problems?id=…`. A second click changes nothing."""
    get_user(request).require_change(Permission.ALTER_CLUSTER, CLUSTER_NAME)
    problem_id = request.query_params.get("id", "")
    form = await read_form(request)
    change = form.get("change")
    if change not in ("dismiss", "always", "restore"):
        raise UsageError("The form does not say what to change. Open the page again.")
    problem_report = await load_problem_report(request, is_patient=True)
    severities = {problem["severity"] for problem in problem_report.problems if problem["id"] == problem_id}
    if not severities:  # also if the user may not see it
        raise UsageError("This problem is no longer on the list. Open the page again.")
    if change == "restore":
        if "dismissed" in severities:
            await restore_problem(get_cluster(request), problem_id)
    elif change == "always" or severities != {"dismissed"}:
        shown = ShownProblem(form.get("severity", ""), form.get("mark", ""))
        await dismiss_problem(get_cluster(request), problem_id, always=change == "always", shown=shown)
    back = form.get("back", "")
    return RedirectResponse(back if OWN_PAGE.fullmatch(back) else "/", 303)


routes = [Route("/problems", change_problem, methods=["POST"])]
