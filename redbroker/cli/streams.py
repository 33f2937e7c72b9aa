"""`redbroker streams`: shows stream applications, and deletes their state. It needs no worker."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any

import typer

from redbroker.admin.positions import Position, resolve
from redbroker.admin.reports.applications import applications_of, described
from redbroker.base.errors import KafkaError, raised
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
    with_engine,
)
from redbroker.cli.streams_view import render, snapshot
from redbroker.operations.wording import size

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.streams.description import Application

app = typer.Typer(no_args_is_help=True, help="Show stream applications, and delete their state.")

Name = Annotated[str, typer.Argument(metavar="APPLICATION", autocompletion=application_ids)]


@app.command("list")
def list_applications(storage: StorageOption = None, output: FormatOption = Format.TEXT) -> None:
    """List the stream applications."""

    async def work(engine: Engine) -> list[dict[str, Any]]:
        rows = []
        for name in sorted(await applications_of(engine).all()):
            try:
                seen = await snapshot(engine, await described(engine, name), sizes=False)
            except KafkaError as error:
                print(printable(error.message), file=sys.stderr)
                rows.append({"application": name, **dict.fromkeys(("members", "tasks", "lag", "stores"))})
                continue
            rows.append({
                "application": name, "members": seen["members"], "tasks": len(seen["tasks"]), "lag": seen["lag"],
                "stores": sum(len(part["stores"]) for part in seen["subtopologies"]),
            })  # fmt: skip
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
    """Show the graph of an application, its tasks with owner and lag, and the size of its stores."""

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

    This deletes its stores, its internal topics and its offsets. Records that it has sent stay.
    """
    position = Position.parse(to)

    async def after(engine: Engine, before: Application) -> Application:
        from redbroker.streams.description import Application

        topics = {topic for part in before.parts for topic in {*part.topics} - {*part.internal}} | before.starts.keys()
        found = Application(id=name)
        for each in sorted(topics):
            if topic := engine.topics.get(each):
                found.starts[each] = list((await resolve(engine, topic, position, range(topic.partitions))).values())
        return found

    _delete(name, after, f", and continue at {to}", storage, output, yes=yes, dry_run=dry_run)


@app.command()
def delete(
    name: Name,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Delete an application that is not needed any more, with its state. Stop its processes first."""
    _delete(name, None, "", storage, output, yes=yes, dry_run=dry_run)


def _delete(
    name: str, after: Callable[[Engine, Application], Awaitable[Application]] | None, more: str, storage: str | None,
    output: Format, *, yes: bool, dry_run: bool,
) -> None:  # fmt: skip
    """Delete the state of an application. `after` returns its new description; None removes it from the list."""
    settings = settings_for(storage)

    async def look(engine: Engine) -> int:
        from redbroker.engine.groups.maintenance import require_empty

        await require_empty(engine.groups, engine.settings, name)
        seen = await snapshot(engine, await described(engine, name))
        return sum(row["bytes"] for row in seen["tasks"])

    sentence = f"delete the state of {name} ({size(with_engine(settings, look))}){more}"
    if not confirm(sentence, yes=yes, dry_run=dry_run):
        return

    async def work(engine: Engine) -> dict[str, Any]:
        from redbroker.engine.streams.stored_state import delete_state

        before = await described(engine, name)
        then = None if after is None else await after(engine, before)
        await delete_state(engine.storage, engine.settings.key_prefix, name)
        for topic in {each for part in before.parts for each in part.internal if engine.topics.get(each)}:
            await engine.topics.delete(topic)
        if await engine.groups.get(name) is not None:
            for result in await engine.groups.delete([name]):
                raised(result)
        change = "delete" if then is None else "reset"
        await engine.changes.record(f"{change} stream application", application=name)
        if then is None:  # this comes last: a command that was interrupted can be repeated
            await applications_of(engine).delete(name)
            return {"deleted": name}
        await applications_of(engine).change(name, lambda _: then.model_dump_json().encode())
        return {"reset": name, "starts": then.starts}

    done = with_engine(settings, work)
    print_result(output, f"deleted {'' if after is None else 'the state of '}{printable(name)}", done)
