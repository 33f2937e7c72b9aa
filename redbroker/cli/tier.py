"""`redbroker tier`: the bucket with the older records of tiered topics."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from redbroker.admin.positions import Position
from redbroker.base.logs import printable
from redbroker.cli.completion import topic_names
from redbroker.cli.output import console, print_json, progress, show
from redbroker.cli.running import run, settings_for
from redbroker.cli.shared import DryRunOption, Format, FormatOption, StorageOption, YesOption, confirm, with_engine
from redbroker.operations.wording import counted, format_duration, format_size

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.tier.checking import Checked

app = typer.Typer(no_args_is_help=True, help="Show and check the bucket with the older records of tiered topics.")

AT_RISK = 3
"""The exit code if records are lost."""
SHOWN_MAX = 100
NO_BUCKET = (
    "none; fix: set tier_url for all workers. If Redis has lost its data, restore it first: `redbroker tier recover`"
)
MEANINGS = {
    "lost": "neither Redis nor the bucket has these records. fix: restore the object from a backup of the bucket",
    "missing": "Redis still has these records, but not for long. fix: redbroker tier check --fix",
    "damaged": "consumers cannot read these records. fix: restore the object from a backup of the bucket",
    "unneeded": "other objects have these records. fix: redbroker tier check --fix",
    "unknown": "Redis does not know these objects. They can be the only copy of their records, so they stay",
    "unknown topic": "Redis does not know these topics. fix: restore them, or delete their folders in the bucket",
}


@app.command()
def status(
    topics: Annotated[
        list[str] | None,
        typer.Argument(metavar="TOPIC", autocompletion=topic_names, help="Default: all tiered topics."),
    ] = None,
    partitions: Annotated[bool, typer.Option("--partitions", "-p", help="Show each partition.")] = False,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """Show what tiered topics have in Redis and in the bucket, what is not copied yet, and why.

    It needs no access to the bucket.
    """
    from redbroker.operations.tiering import load_tier_summary

    found = with_engine(
        settings_for(storage), lambda engine: load_tier_summary(engine, topics or [], partitions=partitions)
    )
    if output is Format.JSON:
        print_json(found)
        return
    print(f"bucket: {found['url'] or NO_BUCKET}\n")
    rows = [
        {
            **{name: value for name, value in row.items() if name in ("topic", "partition")},
            "in_redis": format_size(row["redis_bytes"]),
            "in_bucket": format_size(row["bucket_bytes"]),
            "objects": row["objects"],
            "oldest_s": row["oldest_s"],
            "not_copied": format_size(row["waiting_bytes"]),
            "waiting_s": row["waiting_s"],
        }
        for row in found["topics"]
    ]
    show(rows, output, nothing="no tiered topics: redbroker topic create NAME --config remote.storage.enable=true")
    for each in found["failures"]:
        age = format_duration(each["age_s"])
        print(f"\n{each['worker']}, {age} ago: {each['failure']}.\n  {printable(each['reason'])}")


@app.command()
def check(
    topics: Annotated[
        list[str] | None,
        typer.Argument(metavar="TOPIC", autocompletion=topic_names, help="Default: the whole bucket."),
    ] = None,
    read: Annotated[bool, typer.Option("--read", help="Also read all objects, and check all bytes.")] = False,
    fix: Annotated[
        bool,
        typer.Option(
            "--fix", help="Let workers copy missing objects again, and delete those that are not needed after a day."
        ),
    ] = False,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """Compare what Redis knows about the bucket with what is there. This needs access to the bucket.

    Exit code 0: no record is lost. 3: records are lost, or will be. 1: the check failed.
    """

    from redbroker.operations.tiering import check_bucket

    async def work(engine: Engine) -> Checked:
        with progress("checking", total=None, unit="objects") as advance:
            return await check_bucket(engine, topics or [], read=read, fix=fix, progress=advance)

    checked = with_engine(settings_for(storage), work)
    from redbroker.engine.tier.checking import LOSSES

    problems = [each._asdict() for each in sorted(checked.problems, key=lambda each: each.kind not in LOSSES)]
    if output is Format.JSON:
        counts = {"partitions": checked.partitions, "objects": checked.objects, "bytes": checked.nbytes}
        print_json({**counts, "problems": problems})
    else:
        screen = console()
        if problems:
            show(problems[:SHOWN_MAX], output)
        if len(problems) > SHOWN_MAX:
            screen.print(f"… and {len(problems) - SHOWN_MAX:,} more. --format json shows all")
        for kind in dict.fromkeys(each["kind"] for each in problems):
            screen.print(f"{kind}: {MEANINGS[kind]}")
        compared = f"{counted(checked.objects, 'object')} ({format_size(checked.nbytes)})"
        screen.print(f"{compared} of {counted(checked.partitions, 'partition')}: {counted(len(problems), 'problem')}")
    if any(each.kind in LOSSES for each in checked.problems):
        raise typer.Exit(AT_RISK)


@app.command()
def recover(
    url: Annotated[
        str | None, typer.Argument(metavar="[URL]", help="The bucket. Default: the setting tier_url.")
    ] = None,
    cluster: Annotated[str | None, typer.Option("--cluster", metavar="ID", help="Needed if there are several.")] = None,
    missing: Annotated[bool, typer.Option("--missing", help="Keep what Redis has, and restore the rest.")] = False,
    before: Annotated[
        str | None,
        typer.Option(
            "--before", metavar="@TIME", help="Use the last snapshot before this time: @2h (ago), @2026-01-31T12:00."
        ),
    ] = None,
    only_read: Annotated[
        bool, typer.Option("--only-read", help="For a test: the other cluster goes on, and this one writes no objects.")
    ] = False,
    dry_run: DryRunOption = False,
    yes: YesOption = False,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """Restore an emptied Redis from the bucket: topics, records, committed offsets, configs, ACLs and quotas.

    Users are not in the bucket. Records that were not copied yet are lost. Run it with the credentials of the bucket.
    """
    from redbroker.operations.recovery import describe_recovery
    from redbroker.operations.recovery import recover as work

    settings = settings_for(storage, tier_url=url, cluster_id=cluster)

    def take_over(sentence: str) -> bool:
        return confirm(sentence, yes=yes, dry_run=dry_run)

    before_ms = None if before is None else Position.parse(f"@{before.removeprefix('@')}").value
    found = run(work(settings, take_over, before_ms=before_ms, missing=missing, only_read=only_read, dry_run=dry_run))
    if found is None:
        return
    if output is Format.JSON:
        print_json(found)
        return
    show(found["topics"], output, nothing="no topics")
    print("\n".join(describe_recovery(found, dry_run=dry_run)))


@app.command()
def claim(storage: StorageOption = None, yes: YesOption = False) -> None:
    """Let this cluster write to its bucket, after another one with the same cluster id has done so.

    The other one then only reads the bucket. A copied or restored Redis writes nothing there without this command.
    """
    from redbroker.operations.recovery import claim as work

    if confirm("the cluster that owns the bucket now will stop copying its records", yes=yes, dry_run=False):
        run(work(settings_for(storage)))
        print("This cluster owns the bucket. Its workers continue within a minute.")
