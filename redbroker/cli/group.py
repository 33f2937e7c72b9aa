"""`redbroker group`: shows consumer groups, changes their committed offsets, and deletes them. It needs no worker."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Annotated, Any

import typer

from redbroker.admin.positions import Position
from redbroker.base.errors import UsageError, suggest_similar_name
from redbroker.base.logs import escape_controls
from redbroker.base.units import format_count
from redbroker.cli.completion import complete_groups, complete_topics
from redbroker.cli.output import print_page, print_result, print_rows
from redbroker.cli.running import load_cluster_settings
from redbroker.cli.shared import (
    DryRunOption,
    EveryOption,
    Format,
    FormatOption,
    StorageOption,
    WatchOption,
    YesOption,
    add_storage_name,
    confirm,
    print_note,
    run_with_cluster,
    warn_of_effects,
)
from redbroker.operations.names import check_unquoted

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster

app = typer.Typer(no_args_is_help=True, help="Show, move and delete consumer groups.")

Name = Annotated[str, typer.Argument(metavar="GROUP", autocompletion=complete_groups)]
KAFKA_STREAMS_NOTE = (
    "the internal topics of Kafka Streams stay as they are, so records that are read again count twice;"
    " kafka-streams-application-reset.sh also deletes the state"
)


@app.command("list")
def list_groups(
    state: Annotated[
        list[str], typer.Option("--state", help="Only groups in this state, such as Stable or Empty.")
    ] = [],  # noqa: B006
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """List the groups."""

    async def load_rows(cluster: Cluster) -> list[dict[str, Any]]:
        states = " ".join(state).lower().replace(",", " ").split()  # also --state Stable,Empty
        groups = sorted(await cluster.list_groups())
        return [
            {"group": group.name, "type": group.type, "protocol": group.protocol_type or None, "state": group.state}
            for group in groups
            if not states or group.state.lower() in states
        ]

    settings = load_cluster_settings(storage)
    if_empty = f"no groups in state {' or '.join(state)}" if state else "no groups yet: a consumer creates its group"
    print_rows(run_with_cluster(settings, load_rows), output, if_empty=add_storage_name(if_empty, settings))


@app.command()
def describe(
    name: Name,
    watch: WatchOption = False,
    every_s: EveryOption = 1.0,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """Show a group's members, their partitions, and the lag of each partition in records and seconds."""
    from redbroker.admin.groups import load_snapshot
    from redbroker.cli.group_view import render, watch_group

    async def print_group(cluster: Cluster) -> None:
        if watch:
            await watch_group(cluster, name, every_s, output)
        else:
            print_page(output, await load_snapshot(cluster, name), render)

    run_with_cluster(load_cluster_settings(storage), print_group)


@app.command()
def seek(
    name: Name,
    to: Annotated[
        str | None, typer.Option("--to", metavar="WHERE", help="start, end, OFFSET, -N, or @TIME (@2h).")
    ] = None,
    by: Annotated[
        int | None, typer.Option("--by", metavar="N", help="Skip N records of each partition, or go back with -N.")
    ] = None,
    topic: Annotated[
        list[str],
        typer.Option(
            "--topic",
            "-t",
            metavar="TOPIC[:P]",
            autocompletion=complete_topics,
            help="Default: every partition with a committed offset, without retry topics and internal topics.",
        ),
    ] = [],  # noqa: B006  typer copies it
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Change the committed offsets of a group. Stop its members first."""
    from redbroker.admin import groups

    if (to is None) == (by is None):  # both are given, or neither
        raise UsageError("choose the new offsets with --to WHERE or --by N")
    if to is None:
        position = Position("shift", by or 0)
        destination = f"by {by:+,}"
    else:
        position = Position.parse(to)
        destination = f"to {to}"
    empties_backlog = position.kind == "end"  # for a job queue, this also removes the delayed jobs
    settings = load_cluster_settings(storage)

    async def plan_moves(cluster: Cluster) -> list[groups.Move]:
        """Return the current and the new offset of each partition, and print notes on the effects. Change nothing."""
        await groups.require_no_streams(cluster, name, fix_command=f"streams reset {name} --to {to or 'start'}")
        partitions, retry_topics = await groups.select_partitions(cluster, name, topic)
        if retry_topics:
            print(f"retry topics are not moved: {', '.join(retry_topics)}", file=sys.stderr)
        if await groups.load_internal_topics(cluster, name):
            print_note(KAFKA_STREAMS_NOTE)
        print_note(position.future_warning)
        moves = await groups.plan_seek(cluster, name, position, partitions)
        offsets = groups.get_target_offsets(moves)
        await warn_of_effects(cluster, "seek", name, offsets, emptied=offsets if empties_backlog else ())
        existing_names = [group.name for group in await cluster.list_groups()]
        if name not in existing_names:
            print_note(f"this creates the group {escape_controls(name)}{suggest_similar_name(name, existing_names)}")
        return moves

    moves = run_with_cluster(settings, plan_moves)
    is_new_group = all(move["from"] is None for move in moves)  # it has no committed offsets
    if is_new_group:
        check_unquoted(name, "group seek")
    if output is Format.TEXT:
        print_rows(moves, output)
    sentence = f"move {format_count(len(moves), 'partition')} of group {name} {destination}"
    if output is Format.JSON and dry_run:
        print_rows(moves, output)
        return
    if not confirm(sentence, yes=yes, dry_run=dry_run):
        return
    run_with_cluster(settings, lambda cluster: groups.apply_plan(cluster, name, moves, remove_delayed=empties_backlog))
    print_result(output, f"moved {format_count(len(moves), 'partition')} of {escape_controls(name)}", moves)


@app.command()
def rerun(
    name: Name,
    topic: Annotated[str, typer.Argument(metavar="TOPIC", autocompletion=complete_topics)],
    position: Annotated[str, typer.Argument(metavar="PARTITION:OFFSET")],
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Run one record again for one group. No other group sees it, and the group can keep running.

    The record goes to a retry topic of the group, which only handlers of `subscribe` read.
    A handler with an inbox skips a record that it has handled before.
    For a dead letter, use `redbroker dlq resend --only-failed-group`, which also marks it as resent.
    """
    from redbroker.cli.rerun import confirm_and_rerun

    confirm_and_rerun(load_cluster_settings(storage), name, topic, position, output=output, yes=yes, dry_run=dry_run)


@app.command()
def delete(
    groups: Annotated[list[str], typer.Argument(metavar="GROUP", autocompletion=complete_groups)],
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Delete groups with their committed offsets. Stop their members first."""
    from redbroker.admin.groups import delete_groups, load_internal_topics, load_offsets, require_deletable

    settings = load_cluster_settings(storage)

    async def check_groups(cluster: Cluster) -> int:
        """Raise if a group cannot be deleted, and warn of the effects. Return the number of committed offsets."""
        for name in groups:
            await require_deletable(cluster, name)
        offset_count = 0
        for name in groups:
            offset_count += len(await load_offsets(cluster, name))
        internal_topics = []
        for name in groups:
            internal_topics += await load_internal_topics(cluster, name)
        if internal_topics:
            print_note(KAFKA_STREAMS_NOTE)
        for name in groups:
            await warn_of_effects(cluster, "delete group", name)
        return offset_count

    offset_count = run_with_cluster(settings, check_groups)
    sentence = f"delete {', '.join(groups)} with {format_count(offset_count, 'committed offset')}"
    if not confirm(sentence, yes=yes, dry_run=dry_run, output=output):
        return

    run_with_cluster(settings, lambda cluster: delete_groups(cluster, groups))
    print_result(output, f"deleted {', '.join(map(escape_controls, groups))}", [{"deleted": name} for name in groups])
