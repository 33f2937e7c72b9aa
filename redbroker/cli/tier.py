"""`redbroker tier`: the bucket with the older records of tiered topics."""

from typing import TYPE_CHECKING, Annotated

import typer

from redbroker.admin.positions import Position
from redbroker.admin.wording import format_duration, format_size
from redbroker.base.logs import escape_controls
from redbroker.base.units import format_count
from redbroker.cli.completion import complete_topics
from redbroker.cli.output import make_console, print_json, print_rows, show_progress
from redbroker.cli.running import load_redis_settings, run
from redbroker.cli.shared import (
    DryRunOption,
    Format,
    FormatOption,
    StorageOption,
    YesOption,
    confirm,
    run_over_redis,
    warn,
)

if TYPE_CHECKING:
    from redbroker.admin.over_redis import OverRedis
    from redbroker.features.tier.admin.rows import TierNumbers
    from redbroker.features.tier.checking import CheckResult

app = typer.Typer(no_args_is_help=True, help="Show and check the bucket with the older records of tiered topics.")

EXIT_AT_RISK = 3
"""The exit code if records are lost."""
SHOWN_PROBLEMS_MAX = 100
NO_BUCKET = (
    "none; fix: set tier_url for all workers. If Redis has lost its data, restore it first: `redbroker tier recover`"
)
MEANING_BY_PROBLEM_KIND = {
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
        typer.Argument(metavar="TOPIC", autocompletion=complete_topics, help="Default: all tiered topics."),
    ] = None,
    partitions: Annotated[bool, typer.Option("--partitions", "-p", help="Show each partition.")] = False,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """Show what tiered topics have in Redis and in the bucket, what is not copied yet, and why.

    It needs no access to the bucket.
    """
    from redbroker.features.tier.admin.rows import load_tier_summary

    summary = run_over_redis(
        load_redis_settings(storage), lambda cluster: load_tier_summary(cluster, topics or [], partitions=partitions)
    )
    if output is Format.JSON:
        print_json(summary)
        return
    print(f"bucket: {summary['url'] or NO_BUCKET}\n")
    rows = [_build_status_row(row) for row in summary["topics"]]
    print_rows(
        rows, output, if_empty="no tiered topics: redbroker topic create NAME --config remote.storage.enable=true"
    )
    for failure in summary["failures"]:
        age = format_duration(failure["age_s"])
        print(f"\n{failure['worker']}, {age} ago: {failure['failure']}.\n  {escape_controls(failure['reason'])}")


def _build_status_row(numbers: TierNumbers) -> dict[str, object]:
    """Return the table row of a topic or a partition, with sizes for people."""
    row = {name: value for name, value in numbers.items() if name in ("topic", "partition")}
    return row | {
        "in_redis": format_size(numbers["redis_bytes"]),
        "in_bucket": format_size(numbers["bucket_bytes"]),
        "objects": numbers["objects"],
        "oldest_s": numbers["oldest_s"],
        "not_copied": format_size(numbers["waiting_bytes"]),
        "waiting_s": numbers["waiting_s"],
    }


@app.command()
def check(
    topics: Annotated[
        list[str] | None,
        typer.Argument(metavar="TOPIC", autocompletion=complete_topics, help="Default: the whole bucket."),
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

    from redbroker.features.tier.admin.rows import check_bucket

    async def check_with_progress(cluster: OverRedis) -> CheckResult:
        with show_progress("checking", total=None, unit="objects") as advance:
            return await check_bucket(cluster, topics or [], read=read, fix=fix, progress=advance)

    checked = run_over_redis(load_redis_settings(storage), check_with_progress)
    from redbroker.features.tier.checking import LOSSES

    losses_first = sorted(checked.problems, key=lambda problem: problem.kind not in LOSSES)
    problems = [problem._asdict() for problem in losses_first]
    if output is Format.JSON:
        counts = {"partitions": checked.partitions, "objects": checked.objects, "bytes": checked.nbytes}
        print_json({**counts, "problems": problems})
    else:
        screen = make_console()
        if problems:
            print_rows(problems[:SHOWN_PROBLEMS_MAX], output)
        if len(problems) > SHOWN_PROBLEMS_MAX:
            screen.print(f"… and {len(problems) - SHOWN_PROBLEMS_MAX:,} more. --format json shows all")
        for kind in dict.fromkeys(problem.kind for problem in losses_first):  # each kind once, in order
            screen.print(f"{kind}: {MEANING_BY_PROBLEM_KIND[kind]}")
        compared = f"{format_count(checked.objects, 'object')} ({format_size(checked.nbytes)})"
        screen.print(
            f"{compared} of {format_count(checked.partitions, 'partition')}: {format_count(len(problems), 'problem')}"
        )
    if any(problem.kind in LOSSES for problem in checked.problems):
        raise typer.Exit(EXIT_AT_RISK)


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
    from redbroker.features.tier.admin.recovery import describe_recovery
    from redbroker.features.tier.admin.recovery import recover as recover_cluster

    settings = load_redis_settings(storage, tier_url=url, cluster_id=cluster)

    def confirm_takeover(sentence: str) -> bool:
        if dry_run and output is Format.JSON:  # the report is the only JSON value
            warn(sentence)
            return False
        return confirm(sentence, yes=yes, dry_run=dry_run)

    before_ms = None
    if before is not None:
        time_position = f"@{before.removeprefix('@')}"  # the user may leave out the @
        before_ms = Position.parse(time_position).value
    report = run(
        recover_cluster(
            settings, confirm_takeover, before_ms=before_ms, missing=missing, only_read=only_read, dry_run=dry_run
        )
    )
    if report is None:
        return
    if output is Format.JSON:
        print_json(report)
        return
    headings = {"records": "offsets", "lost": "lost_offsets"}  # not each offset has a record
    rows = [{headings.get(name, name): value for name, value in row.items()} for row in report["topics"]]
    print_rows(rows, output, if_empty="no topics")
    print("\n".join(describe_recovery(report, dry_run=dry_run)))


@app.command()
def claim(storage: StorageOption = None, yes: YesOption = False) -> None:
    """Let this cluster write to its bucket, after another one with the same cluster id has done so.

    The other one then only reads the bucket. A copied or restored Redis writes nothing there without this command.

    After you restore Redis from a backup, run `redbroker tier recover` instead. Otherwise you lose the records in the
    bucket that are newer than the backup.
    """
    from redbroker.features.tier.admin.recovery import claim as claim_bucket

    sentence = (
        "the cluster that owns the bucket now will stop copying its records. If this Redis was restored from a backup,"
        " you lose the newer records in the bucket; to keep them, run `redbroker tier recover` instead"
    )
    if confirm(sentence, yes=yes, dry_run=False):
        run(claim_bucket(load_redis_settings(storage)))
        print("This cluster owns the bucket. Its workers continue within a minute.")
