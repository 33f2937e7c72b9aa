"""`redbroker queue`: shows job queues, and sends their dead letters again. It needs no worker."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated, Any

import typer

from redbroker.base.errors import UsageError
from redbroker.base.logs import printable
from redbroker.cli import dlq
from redbroker.cli.completion import queue_names
from redbroker.cli.consume import text_or_base64
from redbroker.cli.output import console, print_json, print_page, print_result, table, watch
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
from redbroker.operations.wording import age

if TYPE_CHECKING:
    from rich.console import RenderableType

    from redbroker.engine import Engine

app = typer.Typer(no_args_is_help=True, help="Show job queues, and send their dead letters again.")

Name = Annotated[str, typer.Argument(metavar="QUEUE", autocompletion=queue_names)]
NONE = "no queues yet: an app creates them at its start"
VALUE_SHOWN = 80
Row = Mapping[str, Any]


@app.command("list")
def list_queues(
    watching: WatchOption = False,
    every_s: EveryOption = 1.0,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """List the queues: their jobs by state, their dead letters, and the age of the oldest unfinished job."""
    settings = settings_for(storage)

    from redbroker.admin.over_redis import OverRedis
    from redbroker.operations.queues import queue_names, queue_rows

    async def work(engine: Engine) -> None:
        async def read() -> list[dict[str, Any]]:
            return await queue_rows(engine, await queue_names(OverRedis(engine)))

        if watching:
            await watch(read, summary, every_s, output)
        rows = await read()
        if output is Format.JSON:
            print_json(rows)
        elif rows:
            console().print(summary(rows))
        else:
            print(in_storage(NONE, settings))

    with_engine(settings, work)


@app.command()
def describe(
    name: Name,
    watching: WatchOption = False,
    every_s: EveryOption = 1.0,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """Show the partitions of a queue, its processes with the jobs that they run, its schedules, the next delayed jobs,
    and the configs of its group.
    """

    from redbroker.operations.queues import next_delayed, queue_snapshot

    async def work(engine: Engine) -> None:
        async def read() -> dict[str, Any]:
            seen = await queue_snapshot(engine, name)
            jobs = [
                each | {"key": text_or_base64(each["key"]), "value": text_or_base64(each["value"])}
                for each in await next_delayed(engine, name)
            ]
            return seen | {"next_delayed": jobs}

        if watching:
            await watch(read, page, every_s, output)
        print_page(output, await read(), page)

    with_engine(settings_for(storage), work)


@app.command()
def cancel(
    name: Name,
    unique: Annotated[str, typer.Argument(metavar="UNIQUE", help="Its unique text, which `describe` shows.")],
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Delete a schedule, or cancel a job that does not run.

    A schedule in the code of an app comes back when the app starts: first remove it there.
    """
    if not confirm(f"cancel {unique} of queue {name}", yes=yes, dry_run=dry_run):
        return

    from redbroker.operations.queues import cancel_job

    if not with_engine(settings_for(storage), lambda engine: cancel_job(engine, name, unique)):
        raise UsageError(
            f"queue {name} has no schedule and no waiting job {unique}; `redbroker queue describe {name}` lists them"
        )
    print_result(output, f"cancelled {printable(unique)}", {"cancelled": unique})


@app.command()
def redrive(
    name: Name,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Send the jobs that failed for the last time to their queue again, with all attempts.

    This is `redbroker dlq resend QUEUE.dlq --all`. For single jobs, see `redbroker dlq`.
    """
    from redbroker.operations.queues import dlq_of

    dlq.resend(dlq_of(name), every=True, storage=storage, output=output, yes=yes, dry_run=dry_run)


def summary(rows: list[dict[str, Any]]) -> RenderableType:
    """Rows of operations/queues.py as a table, and below it the errors."""
    from rich.console import Group as Lines

    if not rows:
        return NONE
    shown = [{key: value for key, value in row.items() if key != "error"} for row in rows]
    return Lines(table(shown), *(f"{row['queue']}: {row['error']}" for row in rows if row["error"]))


def page(seen: Row) -> RenderableType:
    """A snapshot of operations/queues.py as text."""
    from rich.console import Group as Lines

    from redbroker.cli.group_view import details
    from redbroker.operations.queues import NUMBERS

    schedules = [
        {
            "schedule": each["name"], "topic": each["topic"], "every": times(each),
            "next_s": max(0.0, each["next_ms"] / 1000 - time.time()),
        }
        for each in seen["schedules"]
    ]  # fmt: skip
    delayed = [
        {
            "delayed job": each["unique"] or each["id"], "next_s": max(0.0, each["due_ms"] / 1000 - time.time()),
            "value": str(each["value"])[:VALUE_SHOWN],
        }
        for each in seen["next_delayed"]
    ]  # fmt: skip
    head = table([{key: seen[key] for key in ("queue", *NUMBERS)}])
    configs = [{"group config": name, "value": value} for name, value in seen["configs"].items()]
    more = [line for rows in (schedules, delayed, configs) if rows for line in ("", table(rows))]
    return Lines(head, "", *details(dict(seen)), *more)


def times(schedule: Row) -> str:
    """`0 3 * * * Europe/Berlin`, or `15 m 0 s`."""
    every = str(schedule["every"])
    return f"{every} {schedule['tz']}" if " " in every else age(int(every.removesuffix("ms")) / 1000)
