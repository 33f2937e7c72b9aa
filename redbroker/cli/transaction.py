"""`redbroker transaction`: shows transactions, and aborts one that holds up consumers. It needs no worker."""

from collections.abc import Mapping, Sequence
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated

import typer

from redbroker.admin.lookups import find_topic
from redbroker.admin.reports import catalog
from redbroker.admin.topics import load_delayed_events
from redbroker.admin.wording import format_duration
from redbroker.base.logs import escape_controls
from redbroker.base.units import format_count
from redbroker.cli.completion import complete_topics, complete_transactional_ids
from redbroker.cli.output import build_table, print_json, print_page, print_result, print_rows
from redbroker.cli.running import load_cluster_settings, load_redis_settings
from redbroker.cli.shared import (
    DryRunOption,
    Format,
    FormatOption,
    StorageOption,
    YesOption,
    add_storage_name,
    confirm,
    run_over_redis,
    run_with_cluster,
)

if TYPE_CHECKING:
    from rich.console import RenderableType

    from redbroker.admin.cluster import Cluster
    from redbroker.admin.over_redis import OverRedis
    from redbroker.admin.reports.transactions import TransactionRow, TransactionSnapshot

app = typer.Typer(no_args_is_help=True, help="Show transactions, and abort those that hold up consumers.")

Id = Annotated[str, typer.Argument(metavar="ID", help="A transactional id.", autocompletion=complete_transactional_ids)]


class Outcome(StrEnum):
    """How a transaction has ended."""

    COMMIT = "commit"
    ABORT = "abort"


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
    states = {state_name.lower() for state_name in state}

    async def load_rows(cluster: Cluster) -> list[TransactionRow]:
        rows = await cluster.load_report(catalog.ALL_TRANSACTIONS)
        if states:
            rows = [row for row in rows if row["state"].lower() in states]
        # The transaction that has been open longest comes first. `open_s` is None for those that are not open.
        return sorted(rows, key=lambda row: (-(row["open_s"] or 0), row["transactional_id"]))

    settings = load_cluster_settings(storage)
    transactions = run_with_cluster(settings, load_rows)
    rows: Sequence[Mapping[str, object]] = transactions
    if output is Format.TEXT:
        rows = [
            {**row, "topics": ", ".join(row["topics"]) or None, "groups": ", ".join(row["groups"]) or None}
            for row in transactions
        ]
    if_empty = f"no transactions in state {' or '.join(state)}" if state else "no transactional ids yet"
    print_rows(rows, output, if_empty=add_storage_name(if_empty, settings))


@app.command()
def describe(name: Id, storage: StorageOption = None, output: FormatOption = Format.TEXT) -> None:
    """Show a transaction, its partitions, and how many records it withholds from consumers with read_committed."""
    settings = load_cluster_settings(storage)
    transaction = run_with_cluster(settings, lambda cluster: cluster.load_report(catalog.TRANSACTION_SNAPSHOT, name))
    print_page(output, transaction, render)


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
    settings = load_cluster_settings(storage)
    abortable = run_with_cluster(settings, lambda cluster: cluster.load_report(catalog.TRANSACTION_ABORTABLE, name))
    transaction_number = abortable["number"]  # so that a later transaction of this id is not aborted
    open_for = format_duration(abortable["open_s"] or 0)
    sentence = f"abort the transaction of {name}, which is open for {open_for}"
    if not confirm(sentence, yes=yes, dry_run=dry_run, output=output):
        return

    is_aborted = run_with_cluster(settings, lambda cluster: cluster.abort_transaction(name, transaction_number))
    if output is Format.JSON:
        print_json({"transactional_id": name, "aborted": is_aborted})
    elif is_aborted:
        print(
            f"aborted the transaction of {escape_controls(name)}."
            " The next request of its producer fails: PRODUCER_FENCED."
        )
        print("If the application does not create a new producer then, restart it.")
    else:
        print(f"the transaction of {escape_controls(name)} has just ended by itself")


@app.command()
def settle(
    name: Annotated[str, typer.Argument(metavar="TOPIC", help="A topic.", autocompletion=complete_topics)],
    outcome: Annotated[Outcome, typer.Option(help="commit delivers them at their times, and abort deletes them.")],
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Deliver or delete the delayed events of a topic that are kept back, because their outcome is unknown.

    That can happen if their transaction has ended without a note of its outcome. `topic describe` counts them.
    """
    commits = outcome is Outcome.COMMIT

    async def settle_events(cluster: OverRedis) -> None:
        topic = await find_topic(cluster, name)
        async with cluster.caller.audit_block("settle delayed events", topic=name, outcome=outcome.value):
            await cluster.engine.movers.settle_undecided(topic, commits=commits)

    settings = load_redis_settings(storage)
    rows = run_over_redis(settings, lambda cluster: load_delayed_events(cluster, name))
    count = sum(row["undecided"] for row in rows)
    events = f"{format_count(count, 'undecided event')} of {name}"
    if count:
        verb = "deliver" if commits else "delete"
        if not confirm(f"{verb} {events}", yes=yes, dry_run=dry_run, output=output):
            return
        run_over_redis(settings, settle_events)
    print_result(output, f"settled {events}", {"topic": name, "events": count})


def render(transaction: TransactionSnapshot) -> RenderableType:
    """Return the page of `transaction describe`: a headline, the groups whose offsets it commits, its partitions."""
    from rich.console import Group as Lines

    headline_parts = [transaction["transactional_id"], transaction["state"]]
    if transaction["open_s"] is not None:
        headline_parts.append(f"open for {format_duration(transaction['open_s'])}")
    headline_parts.append(f"time-out {format_duration(transaction['timeout_s'])}")
    headline_parts.append(f"producer {transaction['producer_id']}, epoch {transaction['producer_epoch']}")
    lines: list[RenderableType] = ["  ".join(headline_parts)]
    if transaction["groups"]:
        lines.append(f"commits offsets of {', '.join(transaction['groups'])}")
    partitions = transaction["partitions"]
    lines.append(build_table(partitions) if partitions else "no partitions")
    if any(partition["withheld"] is None for partition in partitions):
        lines.append("offsets need the permission Read on the topic")
    return Lines(*lines)
