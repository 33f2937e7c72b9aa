"""Does the work of `group try-now`, and of `group give-up` for many records: asks, requests, and prints the result."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

import typer

from redbroker.admin.giving_up import ORDER_NOTE, OUTAGE_WARNING
from redbroker.admin.key_requests import (
    KeyPlan,
    count_records,
    describe_outcomes,
    explain_refused,
    list_open_parts,
    plan_key_request,
    request_and_wait,
)
from redbroker.admin.reports.key_requests import RequestProgress
from redbroker.base.logs import escape_controls
from redbroker.base.units import format_count
from redbroker.cli.output import print_result
from redbroker.cli.shared import Format, confirm, print_note, run_with_cluster
from redbroker.engine.reports.key_requests import BEGIN_WITHIN_MS, Action

if TYPE_CHECKING:
    from redbroker.settings.config import Settings

STALL_S = BEGIN_WITHIN_MS / 1000 + 2
NO_PROGRESS = RequestProgress(
    dead=0, succeeded=0, failed=0, moved=0, pending=0, silent_members=0, lost_members=0, has_left_keys=False
)


def confirm_and_request(
    settings: Settings,
    group: str,
    action: Action,
    *,
    positions: Sequence[str],
    cause: str,
    output: Format,
    yes: bool,
    dry_run: bool,
) -> None:
    """Ask whether to act on waiting keys, do it, and print the result. The exit code is 1 if a part is not done."""
    plan = run_with_cluster(
        settings, lambda cluster: plan_key_request(cluster, group, action, positions=positions, cause=cause)
    )
    if not plan.key_count:
        sentence = f"no key waits in the group {group}"
        if cause:
            sentence += f" with {cause!r} in its error"
        print_result(output, escape_controls(sentence), {"group": group, **NO_PROGRESS})
        return
    _print_notes(plan)
    details = {"group": group, "keys": plan.key_count}
    if not confirm(f"{plan.describe()} in the group {group}", yes=yes, dry_run=dry_run, output=output, details=details):
        return
    progress = run_with_cluster(
        settings, lambda cluster: request_and_wait(cluster, group, plan.request, stall_s=STALL_S)
    )
    print_result(output, describe_outcomes(progress), {"group": group, **progress})
    open_parts = list_open_parts(progress)
    missed_count = plan.key_count - count_records(progress)
    if positions and missed_count > 0 and not open_parts:  # other keys may have gone on by themselves meanwhile
        open_parts.append(
            f"The request has missed {format_count(missed_count, 'record')}: done already, not failing, or moved by a"
            " rebalance. See which keys still wait."
        )
    if action == "give-up" and progress["failed"]:
        records = format_count(progress["failed"], "record")
        open_parts += run_with_cluster(settings, lambda cluster: explain_refused(cluster, group, records))
    for sentence in open_parts:
        print_note(escape_controls(sentence))
    if open_parts:
        raise typer.Exit(1)


def _print_notes(plan: KeyPlan) -> None:
    for cause in dict.fromkeys(row["cause"] for row in plan.rows):
        print_note(escape_controls(f"keys fail with {cause}"))
    if plan.request.action == "give-up":
        print_note("later records of these keys will be handled without those that are given up")
        print_note(ORDER_NOTE)
        if any(row["is_outage"] for row in plan.rows):
            print_note(OUTAGE_WARNING)
