"""`redbroker queue`: shows and operates job queues."""

import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer

from redbroker.admin.wording import format_duration
from redbroker.base.command_lines import format_command
from redbroker.base.errors import KafkaError, UsageError
from redbroker.base.logs import escape_controls
from redbroker.cli import dlq, queue_removal
from redbroker.cli.completion import complete_queues
from redbroker.cli.output import (
    build_table,
    drop_empty_columns,
    make_console,
    print_json,
    print_page,
    print_result,
    select_columns,
    watch,
)
from redbroker.cli.running import load_cluster_settings, load_settings_preferring_redis
from redbroker.cli.shared import (
    DryRunOption,
    EveryOption,
    Format,
    FormatOption,
    StorageOption,
    WatchOption,
    YesOption,
    add_storage_name,
    check_selection,
    confirm,
    print_note,
    run_with_cluster,
)
from redbroker.features.jobs.admin import queue_catalog
from redbroker.features.jobs.admin.limit_reports import describe_differences, describe_waits

if TYPE_CHECKING:
    from rich.console import RenderableType

    from redbroker.admin.cluster import Cluster
    from redbroker.features.jobs.admin.queue_reports import JobPage, JobRow, QueueRow, QueueSnapshot, ScheduleRow
    from redbroker.features.jobs.admin.set_reports import SetPage, SetRow

app = typer.Typer(no_args_is_help=True, help="Show job queues, cancel or start their jobs, and pause them.")

Name = Annotated[str, typer.Argument(metavar="QUEUE", autocompletion=complete_queues)]
JOB_HELP = "Its unique string, another name that `jobs` or `describe` shows, or the id from `send`."
NO_QUEUES = "no queues yet: an app creates them at its start"
STATES = ("running", "retrying", "waiting", "delayed")
VALUE_CHARS_MAX = 80


@app.command("list")
def list_queues(
    watching: WatchOption = False,
    every_s: EveryOption = 1.0,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """List the queues: their jobs by state, their dead letters, and the age of the oldest unfinished job."""
    settings = load_settings_preferring_redis(storage)

    async def print_queues(cluster: Cluster) -> None:
        load_rows = partial(cluster.load_report, queue_catalog.ALL_QUEUES)
        if watching:
            await watch(load_rows, render_summary, every_s, output)  # never returns
        rows = await load_rows()
        if output is Format.JSON:
            print_json(rows)
        elif rows:
            make_console().print(render_summary(rows))
        else:
            print(add_storage_name(NO_QUEUES, settings))

    run_with_cluster(settings, print_queues)


@app.command()
def describe(
    name: Name,
    watching: WatchOption = False,
    every_s: EveryOption = 1.0,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    set_id: Annotated[
        str, typer.Option("--set", metavar="ID", help="Show this job set instead.", show_default=False)
    ] = "",
    after: Annotated[str, typer.Option(metavar="CURSOR", help="Continue its members.", show_default=False)] = "",
) -> None:
    """Show the partitions of a queue, its processes, its limits, the attempts of each function in the last hour, its
    job sets and schedules, the next delayed jobs, the configs of its group, and other groups that hold finished jobs
    back.

    With --set, it shows the progress of one job set, and those of its members that have not succeeded.
    """
    from redbroker.features.jobs.admin.queues import load_set, queue_snapshot

    if after and not set_id:
        raise UsageError("--after continues the members of a job set; fix: add --set")

    async def print_set(cluster: Cluster) -> None:
        load_page = partial(load_set, cluster, name, set_id, after)
        if watching:
            await watch(load_page, partial(render_set, name), every_s, output)
        else:
            print_page(output, await load_page(), partial(render_set, name))

    async def print_queue(cluster: Cluster) -> None:
        extent = "whole" if output is Format.JSON else "short"
        load_snapshot = partial(queue_snapshot, cluster, name, next_delayed=extent, sets="first")
        if watching:
            await watch(load_snapshot, render_queue, every_s, output)
        else:
            print_page(output, await load_snapshot(), render_queue)

    run_with_cluster(load_settings_preferring_redis(storage), print_set if set_id else print_queue)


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
    from redbroker.features.jobs.admin.queues import find_dead_letter_topic, load_jobs, queue_snapshot

    dead_letters_hint = f"dead letters: redbroker dlq list {escape_controls(name)}.dlq"
    if state and state not in STATES:
        raise UsageError(f"--state takes {', '.join(STATES)}, not {state!r}; for {dead_letters_hint}")
    if after and not state:
        raise UsageError("--after continues the list of one state; fix: add --state")

    limit_notes: list[str] = []

    async def load_pages(cluster: Cluster) -> dict[str, JobPage]:
        nonlocal dead_letters_hint
        states = [state] if state else STATES
        pages = {}
        for job_state in states:
            pages[job_state] = await load_jobs(cluster, name, job_state, after, limit)
        if output is Format.TEXT and "waiting" in pages and pages["waiting"]["jobs"]:
            with suppress(KafkaError):  # the jobs are listed also without the note
                limit_notes.extend(format_limit_notes(await queue_snapshot(cluster, name, next_delayed="none")))
        if output is Format.TEXT and not state:
            with suppress(KafkaError):
                topic = await find_dead_letter_topic(cluster, name)
                dead_letters_hint = "dead letters: " + format_command("dlq list", escape_controls(topic))
        return pages

    pages = run_with_cluster(load_settings_preferring_redis(storage), load_pages)
    cursors = {job_state: job_page["next"] for job_state, job_page in pages.items() if job_page["next"] is not None}
    if output is Format.JSON:
        all_jobs = []
        for job_page in pages.values():
            all_jobs += job_page["jobs"]
        print_json({"jobs": all_jobs, "next": cursors})
        return
    for job_state, job_page in pages.items():
        if job_page["jobs"]:
            make_console().print(render_jobs(job_state, job_page["jobs"]))
        if job_state == "waiting" and limit_notes:
            print("\n".join(limit_notes))
        if job_state in cursors:
            command = format_command(
                "queue jobs",
                name,
                options=["--state", job_state, "--limit", str(limit), "--after", str(cursors[job_state])],
            )
            print(f"more: {command}")
        elif not job_page["jobs"]:
            print(f"no more {job_state} jobs" if after else f"no {job_state} jobs")
        if not state:
            print()
    if not state:
        print(dead_letters_hint)


@app.command()
def cancel(
    name: Name,
    job: Annotated[str, typer.Argument(metavar="UNIQUE", help=JOB_HELP)],
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Cancel a job, or delete a schedule. A job that runs can only be stopped if it was sent with result=.

    A function in a thread goes on until it asks whether it is cancelled, or until its process stops. A schedule in the
    code of an app comes back when the app starts: first remove it there.

    The id of a job set cancels its unfinished members. Its final job still runs, unless the set was still open.
    """
    settings = load_settings_preferring_redis(storage)
    if not confirm(f"cancel {job} of queue {name}", yes=yes, dry_run=dry_run, output=output):
        return

    from redbroker.features.jobs.admin.queues import cancel_job, load_jobs

    async def cancel_and_print(cluster: Cluster) -> None:
        await cancel_job(cluster, name, job)
        print_result(output, f"cancelled {escape_controls(job)}", {"cancelled": job})
        with suppress(KafkaError):  # the job is cancelled also without the note
            page = await load_jobs(cluster, name, "running", limit=1_000)
            if any(job in (row["name"], row["id"], row["unique"], row["record"]) for row in page["jobs"]):
                print_note("the job runs: it is asked to stop, and may go on, as a function in a thread does")

    run_with_cluster(settings, cancel_and_print)


@app.command()
def run(
    name: Name,
    job: Annotated[str | None, typer.Argument(metavar="JOB", help=JOB_HELP)] = None,
    more_jobs: Annotated[list[str] | None, typer.Argument(metavar="MORE...", help="Further jobs.")] = None,
    all_jobs: Annotated[bool, typer.Option("--all", "-a", help="All jobs that wait for their next attempt.")] = False,
    cause: Annotated[
        str | None, typer.Option("--cause", metavar="TEXT", help="Those of them whose last error contains this.")
    ] = None,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """End the delay of jobs, or the backoff before their next attempt. A schedule sends one more job.

    --all and --cause ask first, and leave delayed jobs and schedules alone.
    """
    jobs = [] if job is None else [job, *(more_jobs or ())]
    check_selection("jobs", jobs, select_all=all_jobs, cause=cause)
    settings = load_settings_preferring_redis(storage)

    from redbroker.cli.queue_run import choose_retrying_jobs, run_named_jobs, run_retries
    from redbroker.features.jobs.admin.queues import queue_snapshot

    retrying_jobs = None
    if not jobs:
        retrying_jobs = choose_retrying_jobs(settings, name, cause or "", output=output, yes=yes, dry_run=dry_run)
        if retrying_jobs is None:
            return
    elif not confirm(f"run {', '.join(jobs)} of queue {name} now", yes=True, dry_run=dry_run, output=output):
        return

    async def start_jobs(cluster: Cluster) -> None:
        if retrying_jobs is None:
            await run_named_jobs(cluster, name, jobs, output)
        else:
            await run_retries(cluster, name, retrying_jobs, output)
        # The rest only prints notes. It must not fail the command, or a script would start the job a second time.
        with suppress(KafkaError):
            queue = await queue_snapshot(cluster, name)
            if queue["paused"]:
                print_note(format_pause_note(name))
            elif not queue["workers"]:
                print_note(f"no process works on {name} now, so the job waits")
            if queue["limits"]:
                print_note(f"the job still waits until its limits in {name} have room")
            for note in format_limit_notes(queue):
                print_note(note)

    run_with_cluster(settings, start_jobs)


@app.command()
def pause(name: Name, storage: StorageOption = None, output: FormatOption = Format.TEXT) -> None:
    """Let no job begin until `resume`, also after restarts. Jobs that run finish, and senders go on.

    This takes up to two seconds: each process must learn of it, and may begin jobs that it has already locked.
    Then share consumers get no more records either. The pause is the group config queue.paused.
    """
    from redbroker.features.jobs.admin.queues import pause_queue

    changed = run_with_cluster(load_settings_preferring_redis(storage), lambda cluster: pause_queue(cluster, name))
    sentence = format_pause_note(name) if changed else f"{name} was paused already"
    print_result(output, sentence, {"queue": name, "paused": True, "changed": changed})


@app.command()
def resume(name: Name, storage: StorageOption = None, output: FormatOption = Format.TEXT) -> None:
    """End the pause of a queue."""
    from redbroker.features.jobs.admin.queues import resume_queue

    changed = run_with_cluster(load_settings_preferring_redis(storage), lambda cluster: resume_queue(cluster, name))
    sentence = f"resumed {name}" if changed else f"{name} was not paused"
    print_result(output, sentence, {"queue": name, "paused": False, "changed": changed})


@app.command()
def redrive(
    name: Name,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
    source: Annotated[
        str, typer.Option("--from", metavar="TOPIC", help="The dead-letter topic to read.", show_default=False)
    ] = "",
) -> None:
    """Send the jobs that failed for the last time to their queue again, with all attempts.

    This is `redbroker dlq resend QUEUE.dlq --all`, but dead letters for other topics are left, and the exit code is 1.
    If QUEUE.dlq does not exist and the queue has another dead-letter topic, that is read, and --yes needs --from. For
    single jobs, see `redbroker dlq`.
    """
    from redbroker.admin.dead_letters.resending import Selection
    from redbroker.features.jobs.admin.resending import explain_outside_queue, list_redrive_targets

    settings = load_cluster_settings(storage)
    queue_topics = run_with_cluster(settings, lambda cluster: list_redrive_targets(cluster, name))
    if not source:
        shows_preview = dry_run or not yes
        source = run_with_cluster(settings, partial(_choose_redrive_source, queue=name, shows_preview=shows_preview))
    dlq.confirm_and_resend(
        settings,
        source,
        Selection(),
        output=output,
        yes=yes,
        dry_run=dry_run,
        refusal=partial(explain_outside_queue, name, queue_topics),
    )


async def _choose_redrive_source(cluster: Cluster, queue: str, *, shows_preview: bool) -> str:
    """Return the topic that `redrive` reads without --from: `QUEUE.dlq` if it exists, else the one in the config.

    Any user who may alter the group can name a topic with forged jobs in its config. So this raises UsageError instead
    of returning that topic, unless a preview shows its name to the operator.
    """
    from redbroker.engine.metadata.configs import default_dlq_name
    from redbroker.features.jobs.admin.queues import find_dead_letter_topic

    default_topic = default_dlq_name(queue)
    has_default_topic = default_topic in cluster.get_topics()
    try:
        configured_topic = await find_dead_letter_topic(cluster, queue)
    except KafkaError:
        if not has_default_topic:
            raise
        return default_topic  # the config is only needed for a note, and Apache Kafka has no report with it
    if configured_topic == default_topic:
        return default_topic
    finding = f"the config queue.dlq of {queue} names the dead-letter topic {configured_topic!r:.260}"
    if has_default_topic:
        print_note(f"this reads {default_topic}, but {finding}; to read that, name it with --from")
        return default_topic
    if not shows_preview:
        raise UsageError(f"{finding}; fix: if that is right, name it with --from")
    return configured_topic


app.command()(queue_removal.empty)
app.command()(queue_removal.delete)


def format_pause_note(name: str) -> str:
    return f"{name} is paused: no job begins until `redbroker queue resume {name}`"


def format_limit_notes(queue: QueueRow) -> list[str]:
    """Return a line for each limit that holds jobs back, or that some processes of the queue do not have."""
    limits = queue["limits"]
    sentences = describe_waits(limits) + describe_differences(limits)
    return [f"{queue['queue']}: {sentence}" for sentence in sentences]


def render_summary(rows: Sequence[QueueRow]) -> RenderableType:
    """Return a table with a row for each queue, and below it a line for each pause, outage, reached limit and error."""
    from rich.console import Group as Lines
    from rich.text import Text

    from redbroker.cli.group_view import describe_outage
    from redbroker.features.jobs.admin.queue_reports import NUMBER_KEYS

    if not rows:
        return NO_QUEUES
    table_rows = [select_columns(row, ("queue", *NUMBER_KEYS)) for row in rows]
    pause_lines = [format_pause_note(row["queue"]) for row in rows if row["paused"]]
    error_lines = [f"{row['queue']}: {row['error']}" for row in rows if row["error"]]
    outage_lines: list[str] = []
    limit_lines: list[Text] = []
    for row in rows:
        outage_lines += [f"{row['queue']}: {describe_outage(outage)}" for outage in row["outages"]]
        limit_lines += map(Text, format_limit_notes(row))
    return Lines(build_table(table_rows), *pause_lines, *outage_lines, *limit_lines, *error_lines)


def render_jobs(state: str, jobs: Sequence[JobRow]) -> RenderableType:
    """Return a table of the jobs in one state, without the columns that are empty.

    Values that say nothing, such as the normal priority or attempt 0, become None, so that their columns can be empty.
    """
    rows = [
        {
            f"{state} job": job["name"],
            "unique": job["unique"],
            "function": job["function"],
            "arguments": shorten(job["arguments"]),
            "priority": None if job["priority"] == "normal" else job["priority"],
            "age_s": max(0.0, time.time() - job["sent_ms"] / 1000) if job["sent_ms"] else job["sent_ms"],
            "next_s": compute_seconds_until(job["due_ms"]) if job["due_ms"] and state != "waiting" else None,
            "attempt": job["attempt"] or None,
            "process": job["process"],
            "running_s": job["running_s"],
            "last error": shorten(job["error"]),
        }
        for job in jobs
    ]
    return build_table(drop_empty_columns(rows))


def render_sets(sets: Sequence[SetRow]) -> RenderableType:
    """Return a table with the progress of job sets. Outcomes that no member has get no column."""
    rows = [
        {
            "job set": row["id"],
            "final job": row["final"],
            "arguments": shorten(row["arguments"]),
            "state": f"{row['state']}, cancelled" if row["is_cancelled"] else row["state"],
            "ended": f"{row['total'] - row['unfinished']:,} of {row['total']:,}",
            "failed": row["failed"] or None,
            "expired": row["expired"] or None,
            "cancelled": row["cancelled"] or None,
            "age_s": max(0.0, time.time() - row["opened_ms"] / 1000),
        }
        for row in sets
    ]
    return build_table(drop_empty_columns(rows))


def render_set(queue: str, page: SetPage) -> RenderableType:
    """Return the page of `queue describe --set`: the progress of a set, and its members that have not succeeded."""
    from rich.console import Group as Lines
    from rich.text import Text

    members = [
        {
            "member": row["id"],
            "queue": row["queue"],
            "function": row["function"],
            "arguments": shorten(row["arguments"]),
            "state": row["state"],
            "error": shorten(row["error"]),
        }
        for row in page["members"]
    ]
    lines = [render_sets([page])]
    if members:
        lines += ["", build_table(drop_empty_columns(members))]
    if page["next"] is not None:
        command = format_command("queue describe", queue, options=["--set", page["id"], "--after", str(page["next"])])
        lines.append(Text(f"more: {command}"))
    return Lines(*lines)


def shorten(value: object) -> str | None:
    """Return a value as a string, cut off with `…` if it is too long for a table. None stays None."""
    if value is None:
        return None
    string = str(value)
    if len(string) <= VALUE_CHARS_MAX:
        return string
    return f"{string[: VALUE_CHARS_MAX - 1]}…"


def compute_seconds_until(time_ms: int) -> float:
    """Return the seconds from now until this time, or 0 if it has passed."""
    return max(0.0, time_ms / 1000 - time.time())


def render_queue(queue: QueueSnapshot) -> RenderableType:
    """Return the page of `queue describe`: its summary, its group, and those of its other tables that have rows."""
    from rich.console import Group as Lines
    from rich.text import Text

    from redbroker.cli.group_view import render_details

    schedules = [
        {
            "schedule": row["name"],
            "topic": row["topic"],
            "every": format_schedule(row),
            "next_s": compute_seconds_until(row["next_ms"]),
        }
        for row in queue["schedules"]
    ]
    delayed = [
        {
            "delayed job": row["unique"] or row["id"],
            "next_s": compute_seconds_until(row["due_ms"]),
            "value": shorten(row["value"]),
        }
        for row in queue["next_delayed"] or ()
    ]
    has_expired_jobs = any(row["expired"] for row in queue["functions"])
    functions = [
        {
            "function": row["function"],
            "succeeded": row["succeeded"],
            "failed": row["failed"],
            **({"expired": row["expired"]} if has_expired_jobs else {}),
            "per minute": round(row["per_minute"], 1),
            "mean": _format_run_time(row["mean_s"]),
            "longest": _format_run_time(row["longest_s"]),
        }
        for row in queue["functions"]
    ]
    has_key_limits = any("max_running_per_key" in row for row in queue["limits"])
    limits = [
        {
            "limit of": row["function"] or "the queue",
            "rate": row["rate"],
            "started": row["started"] if row["rate"] else None,
            "max running": row["max_running"],
            **({"per key": row.get("max_running_per_key")} if has_key_limits else {}),
            "running": row["running"],
            # While the limit of the queue has room, its jobs wait for something else.
            "waiting": row["waiting"] if row["function"] or row["waits_for"] else 0,
        }
        for row in queue["limits"]
    ]
    configs = [{"group config": name, "value": value} for name, value in (queue["configs"] or {}).items()]
    tables: list[Sequence[Mapping[str, object]]] = [limits, functions, schedules, delayed, configs]
    lines: list[RenderableType] = [render_summary([queue]), "", *render_details(queue)]
    if sets := queue["sets"]:
        lines += ["", render_sets(sets)]
    if queue["has_more_sets"]:
        lines.append("there are more job sets; --set ID shows any of them")
    for rows in tables:
        if rows:
            lines += ["", build_table(rows)]
    for group in dict.fromkeys(queue["held_by"] or ()):
        lines += ["", Text(_format_holding_group(group))]
    return Lines(*lines)


def _format_holding_group(group: str | None) -> str:
    """Return the note about another group that holds finished jobs back. None is one that the user may not see."""
    subject = "a group that you may not see" if group is None else f"group {escape_controls(group)}"
    return f"{subject} has not read finished jobs, so they stay beyond keep, at most for the retention of the cluster"


def _format_run_time(seconds: float) -> str:
    """Format a duration, in milliseconds if it is shorter than a second."""
    return format_duration(seconds) if seconds >= 1 else f"{seconds * 1000:.0f} ms"


def format_schedule(schedule: ScheduleRow) -> str:
    """Format when a schedule runs: `0 3 * * * Europe/Berlin` for a cron expression, `15 m 0 s` for an interval."""
    every = str(schedule["every"])
    is_cron = " " in every
    if is_cron:
        return f"{every} {schedule['tz']}"
    interval_ms = int(every.removesuffix("ms"))
    return format_duration(interval_ms / 1000)
