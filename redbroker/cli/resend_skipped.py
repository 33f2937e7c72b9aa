"""Does the work of `redbroker group resend-skipped`: asks, sends the events, and says what the group did with them."""

from collections import Counter
from collections.abc import Collection
from dataclasses import asdict
from typing import TYPE_CHECKING

import typer

from redbroker.admin.cluster import DELIVERY_TIMEOUT_MS
from redbroker.admin.groups import load_snapshot
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.remote.producer import PortProducer
from redbroker.admin.skipped_events.resending import (
    ResendPlan,
    count_still_skipped,
    plan_resend,
    resend,
    wait_until_read,
)
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.logs import escape_controls
from redbroker.base.units import format_count
from redbroker.cli.output import print_result
from redbroker.cli.running import build_connection, open_kafka_port, run
from redbroker.cli.shared import Format, confirm, print_note, run_with_cluster, warn
from redbroker.client.producer.producer import Producer
from redbroker.engine.interface import require_redis
from redbroker.engine.rules.skipped_events import format_resend_command

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.settings.config import Settings

WAIT_S = 15.0
"""For so long, the command waits for a running group. Through workers, it finds a new topic after about 5 seconds."""


def confirm_and_resend(
    settings: Settings,
    group: str,
    *,
    types: Collection[str],
    topics: Collection[str],
    output: Format,
    yes: bool,
    dry_run: bool,
) -> None:
    """Ask whether to give a group the events that it has skipped, send them, and print the result."""
    plan = run_with_cluster(settings, lambda cluster: plan_resend(cluster, group, types, topics))
    _print_findings(plan)
    details = {"group": group, "types": [asdict(counts) for counts in plan.counts.values()]}
    if not plan.sendable_count and not topics and settings.bootstrap_server is not None:
        print_note("This covers only the topics on which you have the permission Describe.")
    if not plan.sendable_count and not dry_run:
        sentence = f"nothing to send to the group {group}"
        print_result(output, escape_controls(sentence), {**details, "sent": 0, "still_skipped": None})
        return
    sendable_counts = Counter[str]()
    for counts in plan.counts.values():
        sendable_counts[counts.type] += counts.sendable
    sentence = f"send {format_count(plan.sendable_count, 'skipped event')} to the group {group}"
    if plan.sendable_count:
        sentence += f" ({_format_counts(sendable_counts)})"
    if not confirm(sentence, yes=yes, dry_run=dry_run, output=output, details=details):
        return
    sent_count = run(_send(settings, plan))
    still_skipped = run_with_cluster(settings, lambda cluster: _await_outcome(cluster, plan))
    sentence = f"sent {format_count(sent_count, 'event')} to the group {group}"
    if still_skipped is None:
        sentence += ". It has not finished them yet: `redbroker group describe` counts them as skipped until it has"
    elif still_skipped:
        warn(
            escape_controls(
                f"the group has not taken all events, so these stay skipped: {_format_counts(still_skipped)}. Fix:"
                " deploy their handlers to all its processes, and repeat this command"
            )
        )
    else:
        sentence += ", and its handlers have got them"
    total = None if still_skipped is None else still_skipped.total()
    print_result(output, escape_controls(sentence), {**details, "sent": sent_count, "still_skipped": total})
    if still_skipped:
        raise typer.Exit(1)


def _format_counts(counts: Counter[str]) -> str:
    return ", ".join(f"{count:,} of the type {name!r}" for name, count in sorted(counts.items()) if count)


def _print_findings(plan: ResendPlan) -> None:
    """Say which skipped events are not sent, and why."""
    for counts in plan.counts.values():
        events = f"of the type {counts.type!r} in {counts.topic}"
        if counts.deleted:
            deleted = format_count(counts.deleted, "skipped event")
            warn(escape_controls(f"retention, compaction or an erasure has deleted {deleted} {events}"))
        if counts.waiting:
            waiting = format_count(counts.waiting, "event")
            print_note(escape_controls(f"Already sent, and waiting for the group: {waiting} {events}."))
    if plan.other_types:
        names = sorted(plan.other_types)
        note = f"Types that stay skipped: {', '.join(map(repr, names))}."
        if not plan.sendable_count:  # the user has probably meant one of these
            note += f" If the group has got handlers for them: {format_resend_command(plan.group, names)}"
        print_note(escape_controls(note))
    for note in plan.notes:
        print_note(escape_controls(note))


async def _send(settings: Settings, plan: ResendPlan) -> int:
    """Connect, and send the events: over Redis, or through the Kafka port. Return their number."""
    if settings.bootstrap_server is None:
        async with build_connection(settings) as connection:
            producer = Producer(connection, delivery_timeout_ms=DELIVERY_TIMEOUT_MS)
            return await resend(OverRedis(require_redis(connection.engine), ADMIN_EXTENSIONS), producer, plan)
    async with open_kafka_port(settings) as port:
        return await resend(port, PortProducer(port), plan)


async def _await_outcome(cluster: Cluster, plan: ResendPlan) -> Counter[str] | None:
    """Return by type how many events the group has not taken, or None if it has not read them within `WAIT_S`."""
    is_running = bool((await load_snapshot(cluster, plan.group))["members"])
    if not is_running or not await wait_until_read(cluster, plan, WAIT_S):
        return None
    return await count_still_skipped(cluster, plan)
