"""`redbroker queue empty` and `redbroker queue delete`."""

from typing import Annotated

import typer

from redbroker.base.logs import escape_controls
from redbroker.base.units import format_count
from redbroker.cli.completion import complete_queues
from redbroker.cli.output import print_result
from redbroker.cli.running import load_cluster_settings
from redbroker.cli.shared import (
    DryRunOption,
    Format,
    FormatOption,
    StorageOption,
    YesOption,
    confirm,
    run_with_cluster,
    warn,
)

Name = Annotated[str, typer.Argument(metavar="QUEUE", autocompletion=complete_queues)]


def empty(
    name: Name,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Remove the waiting, delayed and retrying jobs, also while services run. Schedules and dead letters stay.

    The unique strings of these jobs become free, and their status is cancelled. Their records stay until `keep` ends,
    so `group seek` can run those without `result=`. The others are skipped as long as their status is stored.
    `topic trim --before end` and `group seek --to end` also remove delayed jobs, but not with a Kafka login.

    A job set counts its removed members as cancelled, and still sends its final job. One that was already sent is
    removed like any job.
    """
    from redbroker.features.jobs.admin.queue_removal import empty_queue, plan_emptying

    settings = load_cluster_settings(storage)
    effect = run_with_cluster(settings, lambda cluster: plan_emptying(cluster, name))
    warn(effect.removesuffix("."))
    if confirm(f"empty queue {name}", yes=yes, dry_run=dry_run, output=output):
        removed_count = run_with_cluster(settings, lambda cluster: empty_queue(cluster, name))
        print_result(
            output, f"removed {format_count(removed_count, 'job')} of {name}", {"queue": name, "removed": removed_count}
        )


def delete(
    name: Name,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Delete a queue with its jobs, dead letters, schedules, group and configs. Stop its processes first.

    A dead-letter topic with a name of its own stays. So do results, until they expire.

    The job sets of the queue are deleted, and send no final job. Those of other queues count lost members as failed.
    """
    from redbroker.features.jobs.admin.queue_removal import delete_queue, plan_deletion

    settings = load_cluster_settings(storage)
    plan = run_with_cluster(settings, lambda cluster: plan_deletion(cluster, name))
    for sentence in plan.effects:
        warn(escape_controls(sentence).removesuffix("."))
    deletion = f"delete queue {name} with the topics {', '.join(plan.topics) or '(none)'}"
    if confirm(deletion, yes=yes, dry_run=dry_run, output=output):
        plan = run_with_cluster(settings, lambda cluster: delete_queue(cluster, name))
        print_result(output, f"deleted {escape_controls(name)}", {"deleted": name, "topics": plan.topics})
