"""Does the work of `redbroker queue run`: for the jobs that are named, or for those that wait for a retry."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from redbroker.base.errors import UsageError
from redbroker.base.logs import escape_controls
from redbroker.base.units import format_count
from redbroker.cli.output import print_result
from redbroker.cli.shared import Format, confirm, print_note, run_with_cluster
from redbroker.features.jobs.admin.queues import run_job
from redbroker.features.jobs.admin.retrying_jobs import (
    RetryingJobs,
    describe_unknown_errors,
    find_retrying_jobs,
    run_retrying_jobs,
)

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.settings.config import Settings


async def run_named_jobs(cluster: Cluster, queue: str, names: Sequence[str], output: Format) -> None:
    """Make jobs due now. If some do not wait, raise `UsageError` after the others are done."""
    if len(names) == 1:
        await run_job(cluster, queue, names[0])
        print_result(output, f"{escape_controls(names[0])} is due now", {"due": names[0]})
        return
    due_names = []
    refusals = []
    for name in dict.fromkeys(names):
        try:
            await run_job(cluster, queue, name)
            due_names.append(name)
        except UsageError as error:
            refusals.append(str(error))
    print_result(output, f"made {format_count(len(due_names), 'job')} due now", {"jobs": len(due_names)})
    if refusals:
        raise UsageError("; ".join(refusals))


def choose_retrying_jobs(
    settings: Settings, queue: str, cause: str, *, output: Format, yes: bool, dry_run: bool
) -> RetryingJobs | None:
    """Find the jobs that wait for their next attempt, and ask. Return None if nothing is to be done."""
    jobs = run_with_cluster(settings, lambda cluster: find_retrying_jobs(cluster, queue, cause))
    if jobs.unknown_count:
        print_note(f"{describe_unknown_errors(jobs.unknown_count)}; --all includes such jobs")
    if not jobs.records:
        print_result(output, f"no such job waits for its next attempt in {escape_controls(queue)}", {"jobs": 0})
        return None
    sentence = f"try {format_count(len(jobs.records), 'retrying job')} of queue {queue} now"
    is_confirmed = confirm(sentence, yes=yes, dry_run=dry_run, output=output, details={"jobs": len(jobs.records)})
    return jobs if is_confirmed else None


async def run_retries(cluster: Cluster, queue: str, jobs: RetryingJobs, output: Format) -> None:
    """Make the chosen jobs due now, and print how many still waited."""
    due_count = await run_retrying_jobs(cluster, queue, jobs)
    print_result(output, f"made {format_count(due_count, 'job')} due now", {"jobs": due_count})
    if due_count < len(jobs.records):
        print_note(f"{len(jobs.records) - due_count:,} had begun or ended meanwhile")
