"""`redbroker streams`: shows stream applications, and deletes their state. It needs no worker."""

from __future__ import annotations

import sys
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any

import typer

from redbroker.admin.positions import Position
from redbroker.admin.reports import catalog
from redbroker.admin.reports.applications import described, get_application_store
from redbroker.base.errors import KafkaError
from redbroker.base.logs import printable
from redbroker.cli.completion import application_ids
from redbroker.cli.output import print_page, print_result, show, watch
from redbroker.cli.running import settings_for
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
    over_redis,
    with_engine,
)
from redbroker.cli.streams_view import render, snapshot
from redbroker.operations.wording import format_size

if TYPE_CHECKING:
    from redbroker.admin.over_redis import OverRedis
    from redbroker.engine import Engine
    from redbroker.settings.config import Settings

app = typer.Typer(no_args_is_help=True, help="Show stream applications, and delete their state.")

Name = Annotated[str, typer.Argument(metavar="APPLICATION", autocompletion=application_ids)]


@app.command("list")
def list_applications(storage: StorageOption = None, output: FormatOption = Format.TEXT) -> None:
    """List the stream applications."""

    async def work(engine: Engine) -> list[dict[str, Any]]:
        rows = []
        for name in sorted(await get_application_store(engine).all()):
            try:
                seen = await snapshot(engine, await described(engine, name), sizes=False)
            except KafkaError as error:
                print(printable(error.message), file=sys.stderr)
                rows.append({"application": name, **dict.fromkeys(("members", "tasks", "lag", "stores"))})
                continue
            rows.append(
                {
                    "application": name,
                    "members": seen["members"],
                    "tasks": len(seen["tasks"]),
                    "lag": seen["lag"],
                    "stores": sum(len(part["stores"]) for part in seen["subtopologies"]),
                }
            )
        return rows

    settings = settings_for(storage)
    nothing = "no stream applications yet: they appear at their first start. Those in Java are groups"
    show(with_engine(settings, work), output, nothing=in_storage(nothing, settings))


@app.command()
def describe(
    name: Name,
    mermaid: Annotated[bool, typer.Option("--mermaid", help="Print only the graph, for Markdown pages.")] = False,
    watching: WatchOption = False,
    every_s: EveryOption = 1.0,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """Show the graph of an application, its tasks with owner and lag, late records, and the size of its stores."""

    async def work(engine: Engine) -> None:
        application = await described(engine, name)
        if mermaid:
            print("\n".join(map(printable, application.mermaid().splitlines())))
            return
        if watching:
            await watch(partial(snapshot, engine, application), partial(render, application), every_s, output)
        print_page(output, await snapshot(engine, application), partial(render, application))

    with_engine(settings_for(storage), work)


@app.command()
def reset(
    name: Name,
    to: Annotated[
        str, typer.Option("--to", metavar="WHERE", help="Where to continue: start, end, OFFSET, -N, or @TIME (@2h).")
    ] = "start",
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Delete the state of an application, so that it begins anew. Stop its processes first.

    This deletes its stores, its internal topics and its offsets. Records that it has sent stay. Tables are read
    from their start, unless their topic is also a stream.
    """
    from redbroker.admin.streams import reset_application

    position = Position.parse(to)
    settings = settings_for(storage)
    note(position.future_warning)
    if position != Position.parse("start"):
        note("app.table and app.global_table are read from their start; other state gets only the records from there")
    note("records that failed are read again: do not resend their old dead letters. Those that were resent come twice")
    if confirm(f"{_deletion(settings, name)}, and continue at {to}", yes=yes, dry_run=dry_run):
        starts = over_redis(settings, lambda cluster: reset_application(cluster, name, position))
        print_result(output, f"deleted the state of {printable(name)}", {"reset": name, "starts": starts})


@app.command()
def delete(
    name: Name,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Delete an application that is not needed any more, with its state. Stop its processes first."""
    from redbroker.admin.streams import delete_application

    settings = settings_for(storage)
    if confirm(_deletion(settings, name), yes=yes, dry_run=dry_run):
        over_redis(settings, lambda cluster: delete_application(cluster, name))
        print_result(output, f"deleted {printable(name)}", {"deleted": name})


def _deletion(settings: Settings, name: str) -> str:
    """What a person confirms. Raises if the application has members."""

    async def look(cluster: OverRedis) -> int:
        await cluster.load_report(catalog.GROUP_REQUIRE_EMPTY, name)
        seen = await snapshot(cluster.engine, await described(cluster.engine, name))
        return sum(row["bytes"] for row in seen["tasks"])

    return f"delete the state of {name} ({format_size(over_redis(settings, look))})"
