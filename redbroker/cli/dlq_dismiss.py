"""`redbroker dlq dismiss`: marks dead letters that will not be repaired, so that they no longer count."""

from typing import TYPE_CHECKING, Annotated

import typer

from redbroker.admin.lookups import find_topic
from redbroker.base.units import format_count
from redbroker.cli.dlq_shared import CAUSE_CHARS_MAX, Name, open_sender, parse_position, require_dead_letters
from redbroker.cli.output import print_json
from redbroker.cli.running import load_cluster_settings, run
from redbroker.cli.shared import (
    DryRunOption,
    Format,
    FormatOption,
    StorageOption,
    YesOption,
    check_selection,
    confirm,
    run_with_cluster,
)
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.dead_letters.dismissing import DismissOutcome, DismissPlan
    from redbroker.admin.dead_letters.letters import DeadLetter, Span

SHOWN_CAUSES_MAX = 5


def dismiss(
    name: Name,
    positions: Annotated[
        list[str] | None, typer.Argument(metavar="PARTITION:OFFSET", help="The dead letters to dismiss.")
    ] = None,
    dismiss_all: Annotated[bool, typer.Option("--all", "-a", help="All open dead letters.")] = False,
    cause: Annotated[
        str | None, typer.Option("--cause", metavar="TEXT", help="All open dead letters whose cause contains this.")
    ] = None,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Dismiss dead letters that you will not repair, so that they no longer count.

    They stay in their topic, marked as dismissed. `dlq resend --all` and `queue redrive` leave them out.
    `dlq resend` still sends one that you name.
    """
    chosen_positions = {parse_position(position) for position in positions or ()}
    check_selection("dead letters as PARTITION:OFFSET", chosen_positions, select_all=dismiss_all, cause=cause)
    settings = load_cluster_settings(storage)

    from redbroker.admin.dead_letters import dismissing
    from redbroker.admin.dead_letters.letters import count_by_state, resolve_span

    def is_selected(dead_letter: DeadLetter) -> bool:
        if chosen_positions:
            return (dead_letter.partition, dead_letter.record.offset) in chosen_positions
        return cause is None or dismissing.has_in_cause(dead_letter, cause)

    async def load_plan(cluster: Cluster) -> tuple[Span, DismissPlan]:
        topic = await find_topic(cluster, name)
        for permission in (Permission.READ_TOPIC, Permission.WRITE_TOPIC):
            await cluster.require_permission(permission, name)
        await require_dead_letters(cluster, topic, chosen_positions, includes_others=True)
        span = await resolve_span(cluster, topic, chosen_positions)
        return span, await dismissing.plan_dismissal(cluster, topic, span, is_selected)

    # The span is that of the plan, so dead letters that arrive during the question stay open.
    span, plan = run_with_cluster(settings, load_plan)
    details = {"topic": name, "records": plan.count, "causes": plan.causes}
    if not confirm(_describe(name, plan), yes=yes, dry_run=dry_run, output=output, details=details):
        return

    async def dismiss_selected() -> tuple[DismissOutcome, int]:
        async with open_sender(settings, name) as sender:
            outcome = await dismissing.dismiss(sender, span, is_selected)
            counts = await count_by_state(sender.cluster, sender.topic)
            return outcome, counts["open"]

    outcome, open_count = run(dismiss_selected())
    if output is Format.JSON:
        result = {"dismissed": outcome.dismissed, "closed_before": outcome.closed_before, "waiting": open_count}
        print_json({"topic": name, **result})
        return
    parts = [f"dismissed {format_count(outcome.dismissed, 'dead letter')} of {name}"]
    if chosen_positions:
        parts += [f"{count:,} {state} before" for state, count in outcome.closed_before.items()]
    parts.append(f"{open_count:,} open")
    print("; ".join(parts))


def _describe(topic_name: str, plan: DismissPlan) -> str:
    """Return the question before a dismissal, with the most frequent causes."""
    sentence = f"dismiss {format_count(plan.count, 'dead letter')} of {topic_name}"
    shown_causes, other_count = plan.split_causes(SHOWN_CAUSES_MAX)
    parts = [f'{count:,} with "{cause[:CAUSE_CHARS_MAX] or "unknown"}"' for cause, count in shown_causes]
    if other_count:
        parts.append(f"{other_count:,} with other causes")
    return f"{sentence}: {', '.join(parts)}" if parts else sentence
