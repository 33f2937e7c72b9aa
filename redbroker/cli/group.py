"""`redbroker group`: shows consumer groups, changes their committed offsets, and deletes them. It needs no worker."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Annotated, Any

import typer

from redbroker.admin.positions import Position
from redbroker.base.errors import UsageError, did_you_mean
from redbroker.base.logs import printable
from redbroker.cli.completion import group_names, topic_names
from redbroker.cli.output import print_page, print_result, show
from redbroker.cli.running import cluster_settings
from redbroker.cli.shared import (
    DryRunOption,
    EveryOption,
    Format,
    FormatOption,
    StorageOption,
    WatchOption,
    YesOption,
    confirm,
    in_storage,
    note,
    warn_of,
    with_cluster,
)
from redbroker.operations.names import check_unquoted
from redbroker.operations.wording import counted

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster

app = typer.Typer(no_args_is_help=True, help="Show, move and delete consumer groups.")

Name = Annotated[str, typer.Argument(metavar="GROUP", autocompletion=group_names)]
STATE_STAYS = (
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

    async def work(cluster: Cluster) -> list[dict[str, Any]]:
        wanted = " ".join(state).lower().replace(",", " ").split()
        return [
            {"group": each.name, "type": each.type, "protocol": each.protocol_type or None, "state": each.state}
            for each in sorted(await cluster.groups())
            if not wanted or each.state.lower() in wanted
        ]

    settings = cluster_settings(storage)
    nothing = f"no groups in state {' or '.join(state)}" if state else "no groups yet: a consumer creates its group"
    show(with_cluster(settings, work), output, nothing=in_storage(nothing, settings))


@app.command()
def describe(
    name: Name,
    watch: WatchOption = False,
    every_s: EveryOption = 1.0,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """Show a group's members, their partitions, and the lag of each partition in records and seconds."""
    from redbroker.admin.groups import snapshot
    from redbroker.cli.group_view import render, watch_group

    async def work(cluster: Cluster) -> None:
        if watch:
            await watch_group(cluster, name, every_s, output)
        else:
            print_page(output, await snapshot(cluster, name), render)

    with_cluster(cluster_settings(storage), work)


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
            autocompletion=topic_names,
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

    if (to is None) == (by is None):
        raise UsageError("choose the new offsets with --to WHERE or --by N")
    position = Position("shift", by or 0) if to is None else Position.parse(to)
    words = f"by {by:+,}" if to is None else f"to {to}"
    settings = cluster_settings(storage)

    async def plan(cluster: Cluster) -> list[groups.Move]:
        await groups.require_no_streams(cluster, name, f"streams reset {name} --to {to or 'start'}")
        partitions, left_out = await groups.select_partitions(cluster, name, topic)
        if left_out:
            print(f"retry topics are not moved: {', '.join(left_out)}", file=sys.stderr)
        if await groups.load_internal_topics(cluster, name):
            note(STATE_STAYS)
        note(position.future_warning)
        rows = await groups.plan_seek(cluster, name, position, partitions)
        offsets = groups.get_target_offsets(rows)
        await warn_of(cluster, "seek", name, offsets, emptied=offsets if position.kind == "end" else ())
        if name not in (known := [each.name for each in await cluster.groups()]):
            note(f"this creates the group {printable(name)}{did_you_mean(name, known)}")
        return rows

    rows = with_cluster(settings, plan)
    if all(row["from"] is None for row in rows):  # a new group
        check_unquoted(name, "group seek")
    if output is Format.TEXT:
        show(rows, output)
    sentence = f"move {counted(len(rows), 'partition')} of group {name} {words}"
    if output is Format.JSON and dry_run:
        show(rows, output)
        return
    if not confirm(sentence, yes=yes, dry_run=dry_run):
        return
    with_cluster(
        settings, lambda cluster: groups.apply_plan(cluster, name, rows, remove_delayed=position.kind == "end")
    )
    print_result(output, f"moved {counted(len(rows), 'partition')} of {printable(name)}", rows)


@app.command()
def delete(
    groups: Annotated[list[str], typer.Argument(metavar="GROUP", autocompletion=group_names)],
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Delete groups with their committed offsets. Stop their members first."""
    from redbroker.admin.groups import delete_groups, load_internal_topics, load_offsets, require_deletable

    settings = cluster_settings(storage)

    async def look(cluster: Cluster) -> int:
        for name in groups:
            await require_deletable(cluster, name)
        offsets = sum([len(await load_offsets(cluster, name)) for name in groups])
        if any([await load_internal_topics(cluster, name) for name in groups]):
            note(STATE_STAYS)
        for name in groups:
            await warn_of(cluster, "delete group", name)
        return offsets

    offsets = with_cluster(settings, look)
    sentence = f"delete {', '.join(groups)} with {counted(offsets, 'committed offset')}"
    if not confirm(sentence, yes=yes, dry_run=dry_run):
        return

    with_cluster(settings, lambda cluster: delete_groups(cluster, groups))
    print_result(output, f"deleted {', '.join(map(printable, groups))}", [{"deleted": name} for name in groups])
