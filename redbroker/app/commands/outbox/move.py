"""`redbroker outbox move`: gives the table of an outbox to the cluster of the app."""

import asyncio
from typing import TYPE_CHECKING

from redbroker.app.commands import TARGET
from redbroker.app.commands.outbox.shared import DRY_RUN, FORMAT, YES, Output, Table, fail
from redbroker.base.errors import KafkaError, UsageError

if TYPE_CHECKING:
    from redbroker.client.connection import Connection
    from redbroker.features.outbox.clusters import Cluster

ARGUMENTS = (TARGET, YES, DRY_RUN, FORMAT)


def command(target: str, yes: bool, dry_run: bool, format: str | None) -> None:
    """Move the outbox to the cluster that your app connects to, for example after Redis has lost its data.

    The events that wait are then sent there. The relays of the previous cluster stop sending within seconds.
    """
    from redbroker.features.outbox.clusters import has_address
    from redbroker.features.outbox.ownership import MOVE, Owner, load_owner
    from redbroker.features.outbox.rows import count_rows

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
    change = f"the outbox from {owner.cluster if owner else 'no cluster'} to {cluster}"
    if not output.confirm(f"this moves {change}; waiting events: {waiting_count:,}", yes=yes, dry_run=dry_run):
        return
    table.run(lambda sql: sql.run(MOVE, Owner(cluster).to_json()))
    previous_id = owner.cluster.id if owner else None
    report = {"cluster_id": cluster.id, "previous_cluster_id": previous_id, "waiting": waiting_count}
    lines = [f"moved {change}"]
    if owner:
        lines.append("running relays of the previous cluster can still send for some seconds")
    output.print(lines, report)


async def _find_cluster(connection: Connection) -> Cluster:
    from redbroker.features.outbox.ownership import load_cluster

    async with connection:
        return await load_cluster(connection.engine)
