"""Does the work of `redbroker group give-up`: asks, gives up a waiting record, and waits for the result."""

from typing import TYPE_CHECKING

from redbroker.admin.giving_up import ORDER_NOTE, OUTAGE_WARNING, plan_give_up
from redbroker.admin.giving_up_outcome import give_up_and_wait
from redbroker.admin.reports.waiting_keys import parse_position
from redbroker.base.logs import escape_controls
from redbroker.base.types import TopicPartition
from redbroker.base.units import format_count
from redbroker.cli.output import print_result
from redbroker.cli.shared import Format, confirm, print_note, run_with_cluster

if TYPE_CHECKING:
    from redbroker.settings.config import Settings

WAIT_S = 60


def confirm_and_give_up(
    settings: Settings, group: str, position: str, *, output: Format, yes: bool, dry_run: bool
) -> None:
    """Ask whether to give up the record at `TOPIC:PARTITION:OFFSET` in a group, do it, and print the result."""
    topic, partition, offset = parse_position(position)
    plan = run_with_cluster(settings, lambda cluster: plan_give_up(cluster, group, topic, partition, offset))
    row = plan.row
    if row is None:
        print_note("too many keys wait to list its error; later records of its key will be handled without it")
    else:
        print_note(escape_controls(f"it fails with {row['error']}"))
        if row["records"] > 1:
            print_note(f"{format_count(row['records'] - 1, 'later record')} of its key will be handled without it")
    if row is None or row["key"]:
        print_note(ORDER_NOTE)
    if plan.is_outage:
        print_note(OUTAGE_WARNING)
    details = {"group": group, "topic": topic, "partition": partition, "offset": offset}
    if not confirm(
        f"give up {position} in the group {group}", yes=yes, dry_run=dry_run, output=output, details=details
    ):
        return
    source = TopicPartition(topic, partition)
    outcome = run_with_cluster(
        settings, lambda cluster: give_up_and_wait(cluster, group, source, offset, wait_s=WAIT_S)
    )
    sentences = {
        "dead": f"gave up {position}: it is a dead letter in {plan.dlq}",
        "succeeded": f"{position} has succeeded in its last attempt, so it is no dead letter",
        "unknown": f"gave up {position}: it is a dead letter, unless its last attempt has succeeded",
    }
    print_result(output, escape_controls(sentences[outcome]), {**details, "outcome": outcome})
