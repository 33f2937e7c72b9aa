"""`redbroker queue`: shows and operates job queues."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer

from redbroker.admin.reports import catalog
from redbroker.base.errors import KafkaError, UsageError
from redbroker.base.logs import printable
from redbroker.cli import dlq, queue_removal
from redbroker.cli.completion import queue_names
from redbroker.cli.output import console, print_json, print_page, print_result, select_columns, table, watch
from redbroker.cli.running import redis_first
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
    with_cluster,
)
from redbroker.operations.wording import format_duration

if TYPE_CHECKING:
    from rich.console import RenderableType

    from redbroker.admin.cluster import Cluster
    from redbroker.admin.reports.queues import JobPage, JobRow, QueueRow, QueueSnapshot, ScheduleRow

app = typer.Typer(no_args_is_help=True, help="Show job queues, cancel or start their jobs, and pause them.")

Name = Annotated[str, typer.Argument(metavar="QUEUE", autocompletion=queue_names)]
JOB = "Its unique text, another name that `jobs` or `describe` shows, or the id from `send`."
NONE = "no queues yet: an app creates them at its start"
STATES = ("running", "retrying", "waiting", "delayed")
VALUE_SHOWN = 80


@app.command("list")
def list_queues(
    watching: WatchOption = False,
    every_s: EveryOption = 1.0,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """List the queues: their jobs by state, their dead letters, and the age of the oldest unfinished job."""
    settings = redis_first(storage)

    async def work(cluster: Cluster) -> None:
        read = partial(cluster.load_report, catalog.ALL_QUEUES)
        if watching:
            await watch(read, summary, every_s, output)
        rows = await read()
        if output is Format.JSON:
            print_json(rows)
        elif rows:
            console().print(summary(rows))
        else:
            print(in_storage(NONE, settings))

    with_cluster(settings, work)


@app.command()
def describe(
    name: Name,
    watching: WatchOption = False,
    every_s: EveryOption = 1.0,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """Show the partitions of a queue, its processes, the attempts of each function in the last hour, its schedules,
    the next delayed jobs, and the configs of its group.
    """
    from redbroker.admin.queues import queue_snapshot

    async def work(cluster: Cluster) -> None:
        read = partial(queue_snapshot, cluster, name)
        if watching:
            await watch(read, page, every_s, output)
        print_page(output, await read(), page)

    with_cluster(redis_first(storage), work)


@app.command()
def jobs(
    name: Name,
    state: Annotated[str, typer.Option(help=f"{', '.join(STATES)}. Default: each one.", show_default=False)] = "",
    limit: Annotated[int, typer.Option(metavar="N", min=1, max=1_000, help="At most so many of a state.")] = 20,
    after: Annotated[str, typer.Option(metavar="CURSOR", help="Continue a list.", show_default=False)] = "",
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """List the unfinished jobs of a queue, with the names that `cancel` and `run` take.

    It prints the command for the next page; in JSON, `next` has the --after of each state. Processes report every two
    seconds. Redis keeps the last error of 5,000 jobs of a queue, for up to a week.
    """
    from redbroker.admin.queues import load_jobs

    dead = f"dead letters: redbroker dlq list {printable(name)}.dlq"
    if state and state not in STATES:
        raise UsageError(f"--state takes {', '.join(STATES)}, not {state!r}; for {dead}")
    if after and not state:
        raise UsageError("--after continues the list of one state; fix: add --state")

    async def read(cluster: Cluster) -> dict[str, JobPage]:
        return {each: await load_jobs(cluster, name, each, after, limit) for each in ([state] if state else STATES)}

    pages = with_cluster(redis_first(storage), read)
    more = {each: page["next"] for each, page in pages.items() if page["next"] is not None}
    if output is Format.JSON:
        print_json({"jobs": [job for page in pages.values() for job in page["jobs"]], "next": more})
        return
    for each, page in pages.items():
        if page["jobs"]:
            console().print(job_table(each, page["jobs"]))
        if each in more:
            print(f"more: redbroker queue jobs {name} --state {each} --limit {limit} --after {more[each]}")
        elif not page["jobs"]:
            print(f"no {'more ' * bool(after)}{each} jobs")
        if not state:
            print(f"\n{dead}" if each == STATES[-1] else "")


@app.command()
def cancel(
    name: Name,
    job: Annotated[str, typer.Argument(metavar="UNIQUE", help=JOB)],
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Cancel a job, or delete a schedule. A job that runs can only be stopped if it was sent with result=.

    A function in a thread goes on until it asks whether it is cancelled, or until its process stops. A schedule in the
    code of an app comes back when the app starts: first remove it there.
    """
    settings = redis_first(storage)
    if not confirm(f"cancel {job} of queue {name}", yes=yes, dry_run=dry_run):
        return

    from redbroker.admin.queues import cancel_job

    with_cluster(settings, lambda cluster: cancel_job(cluster, name, job))
    print_result(output, f"cancelled {printable(job)}", {"cancelled": job})


@app.command()
def run(
    name: Name,
    job: Annotated[str, typer.Argument(metavar="JOB", help=JOB)],
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """End the delay of a job, or the pause before its next attempt. A schedule sends one more job."""
    from redbroker.admin.queues import queue_snapshot, run_job

    async def work(cluster: Cluster) -> None:
        await run_job(cluster, name, job)
        print_result(output, f"{printable(job)} is due now", {"due": job})
        with suppress(KafkaError):  # after an error, a script would repeat the change
            if (seen := await queue_snapshot(cluster, name))["paused"] or not seen["workers"]:
                note(paused(name) if seen["paused"] else f"no process works on {name} now, so the job waits")

    with_cluster(redis_first(storage), work)


@app.command()
def pause(name: Name, storage: StorageOption = None, output: FormatOption = Format.TEXT) -> None:
    """Let no job begin until `resume`, also after restarts. Jobs that run finish, and senders go on.

    This takes up to two seconds: each process must learn of it, and may begin jobs that it has already locked.
    Then share consumers get no more records either. The pause is the group config queue.paused.
    """
    from redbroker.admin.queues import pause_queue

    changed = with_cluster(redis_first(storage), lambda cluster: pause_queue(cluster, name))
    sentence = paused(name) if changed else f"{name} was paused already"
    print_result(output, sentence, {"queue": name, "paused": True, "changed": changed})


@app.command()
def resume(name: Name, storage: StorageOption = None, output: FormatOption = Format.TEXT) -> None:
    """End the pause of a queue."""
    from redbroker.admin.queues import resume_queue

    changed = with_cluster(redis_first(storage), lambda cluster: resume_queue(cluster, name))
    sentence = f"resumed {name}" if changed else f"{name} was not paused"
    print_result(output, sentence, {"queue": name, "paused": False, "changed": changed})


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
    from redbroker.engine.metadata.configs import dlq_of

    dlq.resend(dlq_of(name), every=True, storage=storage, output=output, yes=yes, dry_run=dry_run)


app.command()(queue_removal.empty)
app.command()(queue_removal.delete)


def paused(name: str) -> str:
    return f"{name} is paused: no job begins until `redbroker queue resume {name}`"


def summary(rows: Sequence[QueueRow]) -> RenderableType:
    """Rows of admin/reports/queues.py as a table, and below it the pauses and errors."""
    from rich.console import Group as Lines

    from redbroker.admin.reports.queues import NUMBER_KEYS

    if not rows:
        return NONE
    shown = table([select_columns(row, ("queue", *NUMBER_KEYS)) for row in rows])
    pauses = [paused(row["queue"]) for row in rows if row["paused"]]
    return Lines(shown, *pauses, *(f"{row['queue']}: {row['error']}" for row in rows if row["error"]))


def job_table(state: str, jobs: Sequence[JobRow]) -> RenderableType:
    """Rows of jobs/listing.py, without the columns that are empty."""
    rows = [
        {
            f"{state} job": each["name"],
            "unique": each["unique"],
            "function": each["function"],
            "arguments": short(each["arguments"]),
            "priority": None if each["priority"] == "normal" else each["priority"],
            "age_s": each["sent_ms"] and max(0.0, time.time() - each["sent_ms"] / 1000),
            "next_s": left_s(each["due_ms"]) if each["due_ms"] and state != "waiting" else None,
            "attempt": each["attempt"] or None,
            "process": each["process"],
            "running_s": each["running_s"],
            "last error": short(each["error"]),
        }
        for each in jobs
    ]
    columns = [key for key in rows[0] if any(row[key] is not None for row in rows)]
    return table([{key: row[key] for key in columns} for row in rows])


def short(value: object) -> str | None:
    text = None if value is None else str(value)
    return text if text is None or len(text) <= VALUE_SHOWN else f"{text[: VALUE_SHOWN - 1]}…"


def left_s(time_ms: int) -> float:
    return max(0.0, time_ms / 1000 - time.time())


def page(seen: QueueSnapshot) -> RenderableType:
    """A snapshot of admin/reports/queues.py as text."""
    from rich.console import Group as Lines

    from redbroker.cli.group_view import details

    schedules = [
        {"schedule": row["name"], "topic": row["topic"], "every": times(row), "next_s": left_s(row["next_ms"])}
        for row in seen["schedules"]
    ]
    delayed = [
        {"delayed job": row["unique"] or row["id"], "next_s": left_s(row["due_ms"]), "value": short(row["value"])}
        for row in seen["next_delayed"] or ()
    ]
    functions = [
        {
            "function": row["function"],
            "succeeded": row["succeeded"],
            "failed": row["failed"],
            "per minute": round(row["per_minute"], 1),
            "mean": _format_run_time(row["mean_s"]),
            "longest": _format_run_time(row["longest_s"]),
        }
        for row in seen["functions"]
    ]
    configs = [{"group config": name, "value": value} for name, value in (seen["configs"] or {}).items()]
    tables: list[Sequence[Mapping[str, object]]] = [functions, schedules, delayed, configs]
    more = [line for rows in tables if rows for line in ("", table(rows))]
    return Lines(summary([seen]), "", *details(seen), *more)


def _format_run_time(seconds: float) -> str:
    """Format a duration, in milliseconds if it is shorter than a second."""
    return format_duration(seconds) if seconds >= 1 else f"{seconds * 1000:.0f} ms"


def times(schedule: ScheduleRow) -> str:
    """`0 3 * * * Europe/Berlin`, or `15 m 0 s`."""
    every = str(schedule["every"])
    return f"{every} {schedule['tz']}" if " " in every else format_duration(int(every.removesuffix("ms")) / 1000)
