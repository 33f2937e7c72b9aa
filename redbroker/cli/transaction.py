"""`redbroker transaction`: shows transactions, and aborts one that holds up consumers. It needs no worker."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Annotated

import typer

from redbroker.admin.reports import catalog
from redbroker.base.logs import printable
from redbroker.cli.completion import transactional_ids
from redbroker.cli.output import print_json, print_page, show, table
from redbroker.cli.running import cluster_settings
from redbroker.cli.shared import (
    DryRunOption,
    Format,
    FormatOption,
    StorageOption,
    YesOption,
    confirm,
    in_storage,
    with_cluster,
)
from redbroker.operations.wording import format_duration

if TYPE_CHECKING:
    from rich.console import RenderableType

    from redbroker.admin.cluster import Cluster
    from redbroker.admin.reports.transactions import TransactionRow, TransactionSnapshot

app = typer.Typer(no_args_is_help=True, help="Show transactions, and abort those that hold up consumers.")

Id = Annotated[str, typer.Argument(metavar="ID", help="A transactional id.", autocompletion=transactional_ids)]


@app.command("list")
def list_transactions(
    state: Annotated[
        list[str],
        typer.Option(
            "--state",
            help="Only transactions in this state: Ongoing, PrepareCommit, PrepareAbort, CompleteCommit, CompleteAbort"
            " or Empty.",
        ),
    ] = [],  # noqa: B006
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """List the last transaction of each transactional id: first the open ones, the oldest first."""
    wanted = {each.lower() for each in state}

    async def work(cluster: Cluster) -> list[TransactionRow]:
        rows = [
            row
            for row in await cluster.load_report(catalog.ALL_TRANSACTIONS)
            if not wanted or row["state"].lower() in wanted
        ]
        return sorted(rows, key=lambda each: (-(each["open_s"] or 0), each["transactional_id"]))

    settings = cluster_settings(storage)
    transactions = with_cluster(settings, work)
    rows: Sequence[Mapping[str, object]] = transactions
    if output is Format.TEXT:
        rows = [
            {**row, "topics": ", ".join(row["topics"]) or None, "groups": ", ".join(row["groups"]) or None}
            for row in transactions
        ]
    nothing = f"no transactions in state {' or '.join(state)}" if state else "no transactional ids yet"
    show(rows, output, nothing=in_storage(nothing, settings))


@app.command()
def describe(name: Id, storage: StorageOption = None, output: FormatOption = Format.TEXT) -> None:
    """Show a transaction, its partitions, and how many records it withholds from consumers with read_committed."""
    seen = with_cluster(
        cluster_settings(storage), lambda cluster: cluster.load_report(catalog.TRANSACTION_SNAPSHOT, name)
    )
    print_page(output, seen, render)


@app.command()
def abort(
    name: Id,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Abort an open transaction. Consumers skip its records, and its producer must start again.

    This is rarely necessary: a transaction ends by itself after the transaction.timeout.ms of its producer.
    """
    settings = cluster_settings(storage)
    found = with_cluster(settings, lambda cluster: cluster.load_report(catalog.TRANSACTION_ABORTABLE, name))
    number = found["number"]
    open_for = format_duration(found["open_s"] or 0)
    if not confirm(f"abort the transaction of {name}, which is open for {open_for}", yes=yes, dry_run=dry_run):
        return

    aborted = with_cluster(settings, lambda cluster: cluster.abort_transaction(name, number))
    if output is Format.JSON:
        print_json({"transactional_id": name, "aborted": aborted})
    elif aborted:
        print(f"aborted the transaction of {printable(name)}. The next request of its producer fails: PRODUCER_FENCED.")
        print("If the application does not create a new producer then, restart it.")
    else:
        print(f"the transaction of {printable(name)} has just ended by itself")


def render(seen: TransactionSnapshot) -> RenderableType:
    """A transaction as text."""
    from rich.console import Group as Lines

    parts = [
        f"{seen['transactional_id']}  {seen['state']}",
        *([] if seen["open_s"] is None else [f"open for {format_duration(seen['open_s'])}"]),
        f"time-out {format_duration(seen['timeout_s'])}",
        f"producer {seen['producer_id']}, epoch {seen['producer_epoch']}",
    ]
    groups = [f"commits offsets of {', '.join(seen['groups'])}"] if seen["groups"] else []
    shown = table(seen["partitions"]) if seen["partitions"] else "no partitions"
    hidden = any(each["withheld"] is None for each in seen["partitions"])
    return Lines("  ".join(parts), *groups, shown, *(["offsets need the right Read on the topic"] if hidden else []))
