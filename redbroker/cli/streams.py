"""`redbroker streams`: shows stream applications, and deletes their state. It needs no worker."""

import sys
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any

import typer

from redbroker.admin.positions import Position
from redbroker.admin.reports import catalog
from redbroker.admin.wording import format_size
from redbroker.base.errors import KafkaError
from redbroker.base.logs import escape_controls
from redbroker.base.units import format_count
from redbroker.cli.completion import complete_applications
from redbroker.cli.output import print_page, print_result, print_rows, watch
from redbroker.cli.running import load_redis_settings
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
    run_over_redis,
    run_with_engine,
)
from redbroker.cli.streams_plan_view import draw_plan, format_plan, has_plan
from redbroker.cli.streams_view import load_snapshot, render
from redbroker.features.streams.admin.applications import get_application_store, load_application

if TYPE_CHECKING:
    from redbroker.admin.over_redis import OverRedis
    from redbroker.engine import Engine
    from redbroker.settings.config import Settings

app = typer.Typer(no_args_is_help=True, help="Show stream applications, and delete their state.")

Name = Annotated[str, typer.Argument(metavar="APPLICATION", autocompletion=complete_applications)]


@app.command("list")
def list_applications(storage: StorageOption = None, output: FormatOption = Format.TEXT) -> None:
    """List the stream applications."""

    async def load_rows(engine: Engine) -> list[dict[str, Any]]:
        rows: list[dict[str, Any]] = []
        for name in sorted(await get_application_store(engine).all()):
            try:
                application = await load_application(engine, name)
                application_state = await load_snapshot(engine, application, measure_stores=False)
            except KafkaError as error:
                print(escape_controls(error.message), file=sys.stderr)
                rows.append({"application": name, "members": None, "tasks": None, "lag": None, "stores": None})
                continue
            rows.append(
                {
                    "application": name,
                    "members": application_state["members"],
                    "tasks": len(application_state["tasks"]),
                    "lag": application_state["lag"],
                    "stores": sum(len(subtopology["stores"]) for subtopology in application_state["subtopologies"]),
                }
            )
        return rows

    settings = load_redis_settings(storage)
    if_empty = "no stream applications yet: they appear at their first start. Those in Java are groups"
    print_rows(run_with_engine(settings, load_rows), output, if_empty=add_storage_name(if_empty, settings))


@app.command()
def describe(
    name: Name,
    mermaid: Annotated[bool, typer.Option("--mermaid", help="Print only the graph, for Markdown pages.")] = False,
    plan: Annotated[
        bool, typer.Option("--plan", help="Print only the plan: copies, delays, and which tasks wait for which.")
    ] = False,
    watching: WatchOption = False,
    every_s: EveryOption = 1.0,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """Show the graph of an application, its tasks with owner and lag, late records, and the size of its stores."""

    async def print_application(engine: Engine) -> None:
        application = await load_application(engine, name)
        if plan and not has_plan(application):
            print_note(f"The stored description of {name} has only the graph. Its next start adds the plan.")
        if mermaid:
            _print_lines(draw_plan(application) if plan else application.mermaid())
            return
        if plan and output is Format.TEXT:  # the JSON below always has the plan of each operation
            _print_lines(format_plan(application))
            return
        load_page = partial(load_snapshot, engine, application)
        render_page = partial(render, application)
        if watching:
            await watch(load_page, render_page, every_s, output)
        else:
            print_page(output, await load_page(), render_page)

    run_with_engine(load_redis_settings(storage), print_application)


def _print_lines(text: str) -> None:
    print("\n".join(map(escape_controls, text.splitlines())))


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
    from redbroker.features.streams.admin.duplicates import (
        count_skipping_dead_letters,
        may_repeat_dead_letters,
        reset_without_duplicates,
    )

    position = Position.parse(to)
    settings = load_redis_settings(storage)
    print_note(position.future_warning)
    if position != Position.parse("start"):
        print_note(
            "app.table and app.global_table are read from their start; other state gets only the records from there"
        )
    if run_over_redis(settings, lambda cluster: may_repeat_dead_letters(cluster, name, position)):
        print_note("records that failed are read again, so do not resend their old dead letters after the reset")
    sentence = f"{_describe_deletion(settings, name)}, and continue at {to}"
    if dry_run or not yes:
        counts = run_over_redis(settings, lambda cluster: count_skipping_dead_letters(cluster, name, position))
        for topic_name, count in counts.items():
            sentence += f"; skip {format_count(count, 'record')} that dead letters in {topic_name} name as resent"
    if position == Position.parse("start"):
        _warn_of_deleted_input(settings, name)
    if position != Position.parse("end"):
        _warn_of_compaction(settings, name)
    if confirm(sentence, yes=yes, dry_run=dry_run, output=output):
        outcome = run_over_redis(settings, lambda cluster: reset_without_duplicates(cluster, name, position))
        for warning in outcome.warnings:
            print_note(warning)
        starts = outcome.starts
        print_result(output, f"deleted the state of {escape_controls(name)}", {"reset": name, "starts": starts})


@app.command()
def delete(
    name: Name,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Delete an application that is not needed any more, with its state. Stop its processes first."""
    from redbroker.features.streams.admin.reset import delete_application

    settings = load_redis_settings(storage)
    if confirm(_describe_deletion(settings, name), yes=yes, dry_run=dry_run, output=output):
        run_over_redis(settings, lambda cluster: delete_application(cluster, name))
        print_result(output, f"deleted {escape_controls(name)}", {"deleted": name})


def _warn_of_deleted_input(settings: Settings, name: str) -> None:
    """Print a note for each input topic that lacks records from which the state may have been computed."""
    from redbroker.features.streams.admin.reset import list_trimmed_inputs

    async def load_topics(cluster: OverRedis) -> list[str]:
        application = await load_application(cluster.engine, name)
        return await list_trimmed_inputs(cluster, application)

    for topic in run_over_redis(settings, load_topics):
        print_note(
            f"the oldest records of {topic} are deleted, for example by retention: results after the reset lack them"
        )


def _warn_of_compaction(settings: Settings, name: str) -> None:
    """Print a note for each compacted topic whose rows the streams of an application look up."""
    from redbroker.features.streams.admin.reset import list_compacted_lookups

    async def load_topics(cluster: OverRedis) -> list[str]:
        application = await load_application(cluster.engine, name)
        return list_compacted_lookups(cluster, application)

    for topic in run_over_redis(settings, load_topics):
        print_note(
            f"a stream looks up rows of {topic}, which is compacted: records that are read again can get a newer"
            " row than the first time, or none. Only rows within its min.compaction.lag.ms are sure to be kept"
        )


def _describe_deletion(settings: Settings, name: str) -> str:
    """Return the text that asks the user to confirm the deletion of an application's state, with its measured size.

    Raises an error if the application still has running members.
    """

    async def measure_state(cluster: OverRedis) -> int:
        await cluster.load_report(catalog.GROUP_REQUIRE_EMPTY, name)  # only a check: raises if there are members
        application = await load_application(cluster.engine, name)
        application_state = await load_snapshot(cluster.engine, application)
        return sum(row["bytes"] for row in application_state["tasks"])

    state_bytes = run_over_redis(settings, measure_state)
    return f"delete the state of {name} ({format_size(state_bytes)})"
