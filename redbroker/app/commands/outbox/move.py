"""`redbroker outbox move`: gives the table of an outbox to the cluster of the app."""

import asyncio
from collections import Counter
from typing import TYPE_CHECKING

from redbroker.app.commands import TARGET, Argument
from redbroker.app.commands.outbox.shared import DRY_RUN, FORMAT, YES, Output, Table, fail
from redbroker.base.errors import KafkaError, UsageError
from redbroker.base.units import format_count

if TYPE_CHECKING:
    from redbroker.client.connection import Connection
    from redbroker.features.outbox.clusters import Cluster

ONLY_WAITING = Argument("--only-waiting", None, "Do not send the events of the last hour again.", bool)
ARGUMENTS = (TARGET, ONLY_WAITING, YES, DRY_RUN, FORMAT)


def command(target: str, only_waiting: bool, yes: bool, dry_run: bool, format: str | None) -> None:
    """Move the outbox to the cluster that your app connects to, for example after Redis has lost its data.

    The events that wait are then sent there, after those of the last hour, which the command lists. The relays of the
    previous cluster stop sending within seconds.
    """
    from redbroker.features.outbox.clusters import has_address
    from redbroker.features.outbox.ownership import MOVE, Owner, load_owner
    from redbroker.features.outbox.rows import count_rows
    from redbroker.features.outbox.sent_rows import SentRows

    output = Output(format)
    table = Table(target)
    if not has_address(table.app.connection.settings):
        raise UsageError("no storage address is given; fix: set REDBROKER_STORAGE_URL, to embedded: if you want that")
    try:
        cluster = asyncio.run(_find_cluster(table.app.connection))
    except KafkaError as error:
        fail(str(error))
    owner = table.run(load_owner)
    waiting_count, _ = table.run(count_rows)
    resent_counts = Counter[tuple[str, str]]()
    if not only_waiting:
        sender = table.app._declared.sender
        resent_counts = table.run(lambda sql: SentRows(sql, table.database, sender).count_for_move(cluster.id))
    resent = _describe_resent(resent_counts)
    change = f"the outbox from {owner.cluster if owner else 'no cluster'} to {cluster}"
    sentence = "; ".join([f"this moves {change}", f"waiting events: {waiting_count:,}", *resent])
    if not output.confirm(sentence, yes=yes, dry_run=dry_run):
        return
    table.run(lambda sql: sql.run(MOVE, Owner(cluster, resends=not only_waiting).to_json()))
    previous_id = owner.cluster.id if owner else None
    report: dict[str, object] = {"cluster_id": cluster.id, "previous_cluster_id": previous_id, "waiting": waiting_count}
    report["resent"] = [{kind: name, "count": count} for (kind, name), count in sorted(resent_counts.items())]
    lines = [f"moved {change}", *resent]
    if owner:
        lines.append("running relays of the previous cluster can still send for some seconds")
    output.print(lines, report)


def _describe_resent(counts: Counter[tuple[str, str]]) -> list[str]:
    """Return a clause about what runs again, or no clause. `counts` is by ("topic", name) or ("queue", name)."""
    parts = []
    for (kind, name), count in sorted(counts.items()):
        parts.append(f"{format_count(count, 'job' if kind == 'queue' else 'event')} of {kind} {name}")
    return [f"sent again: {', '.join(parts)}"] if parts else []


async def _find_cluster(connection: Connection) -> Cluster:
    from redbroker.features.outbox.ownership import load_cluster

    async with connection:
        return await load_cluster(connection.engine)
