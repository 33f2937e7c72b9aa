"""`redbroker group`: shows consumer groups, changes their committed offsets, and deletes them. It needs no worker."""

import sys
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any

import typer

from redbroker.admin.names import check_unquoted
from redbroker.admin.positions import Position
from redbroker.base.command_lines import format_command
from redbroker.base.errors import UsageError, suggest_similar_name
from redbroker.base.logs import escape_controls
from redbroker.base.units import TIME_EXAMPLES, format_count, parse_time_ms
from redbroker.cli.completion import complete_groups, complete_topics
from redbroker.cli.dlq_shared import ForceOption
from redbroker.cli.folding import should_fold
from redbroker.cli.output import print_page, print_result, print_rows, select_columns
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
    check_selection,
    confirm,
    print_note,
    print_warnings,
    run_with_cluster,
)

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster

app = typer.Typer(no_args_is_help=True, help="Show, move, rename and delete consumer groups.")

Name = Annotated[str, typer.Argument(metavar="GROUP", autocompletion=complete_groups)]
KeyPosition = Annotated[
    str | None, typer.Argument(metavar="TOPIC:PARTITION:OFFSET", help="As `group describe` prints it.")
]
MoreKeyPositions = Annotated[list[str] | None, typer.Argument(metavar="MORE...", help="Further positions.")]
AllKeysOption = Annotated[bool, typer.Option("--all", "-a", help="All keys that wait now.")]
KeyCauseOption = Annotated[
    str | None, typer.Option("--cause", metavar="TEXT", help="All waiting keys whose error contains this.")
]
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
    fold: Annotated[
        bool | None,
        typer.Option(
            "--fold/--no-fold",
            help="Leave out retry topics that were never needed. Default: only on a terminal.",
            show_default=False,
        ),
    ] = None,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """Show a group's members, their partitions with the lag of each, its waiting keys, and its open dead letters."""
    from redbroker.cli.group_view import load_description, render, watch_group

    is_folded = should_fold(fold, {"--format json": output is Format.JSON})

    async def print_group(cluster: Cluster) -> None:
        if watch:
            await watch_group(cluster, name, every_s, output, is_folded=is_folded)
        else:
            print_page(output, await load_description(cluster, name), partial(render, is_folded=is_folded))

    run_with_cluster(load_cluster_settings(storage), print_group)


@app.command()
def wait(
    name: Name,
    timeout: Annotated[
        str, typer.Option("--timeout", metavar="TIME", help="Exit code 3 if it has not caught up after this time.")
    ] = "1h",
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """Wait until a group has caught up, for example before you switch to a table that it fills.

    It has then finished all records but those of the last 5 seconds, and has no retries and no open dead letters.
    A group that does not exist yet is awaited, too.
    """
    from redbroker.admin.catching_up import NotCaughtUpError, wait_until_caught_up
    from redbroker.cli.lag import EXIT_TOO_FAR_BEHIND

    timeout_ms = parse_time_ms(timeout)
    if timeout_ms is None:
        raise UsageError(f"--timeout takes a time such as {TIME_EXAMPLES}; not {timeout!r}")

    def print_obstacle(obstacle: str) -> None:  # otherwise a mistyped name would show only after the timeout
        print_note(escape_controls(f"waiting up to {timeout} for group {name}: {obstacle}"))

    async def wait_for_topics(cluster: Cluster) -> list[str]:
        try:
            return await wait_until_caught_up(cluster, name, timeout_ms / 1_000, on_wait=print_obstacle)
        except NotCaughtUpError as error:
            print(escape_controls(str(error)), file=sys.stderr)
            raise typer.Exit(EXIT_TOO_FAR_BEHIND) from None

    topics = run_with_cluster(load_cluster_settings(storage), wait_for_topics)
    sentence = f"group {escape_controls(name)} has caught up in {', '.join(topics)}"
    print_result(output, sentence, {"group": name, "topics": topics})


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
    from redbroker.admin.group_plans import SeekPlan, plan_seek

    if (to is None) == (by is None):  # both are given, or neither
        raise UsageError("choose the new offsets with --to WHERE or --by N")
    if to is None:
        position = Position("shift", by or 0)
        destination = f"by {by:+,}"
    else:
        position = Position.parse(to)
        destination = f"to {to}"
    settings = load_cluster_settings(storage)

    async def load_plan(cluster: Cluster) -> SeekPlan:
        """Return the plan, and print its notes and warnings. Change nothing."""
        reset_command = format_command("streams reset", name, options=["--to", to or "start"])
        await groups.require_no_streams(cluster, name, fix_command=reset_command)
        plan = await plan_seek(cluster, name, position, topic)
        if plan.unmoved_retry_topics:
            print(f"retry topics are not moved: {', '.join(plan.unmoved_retry_topics)}", file=sys.stderr)
        if await groups.load_internal_topics(cluster, name):
            print_note(KAFKA_STREAMS_NOTE)
        print_note(position.future_warning)
        print_warnings(plan.warnings)
        existing_names = [group.name for group in await cluster.list_groups()]
        if name not in existing_names:
            print_note(f"this creates the group {escape_controls(name)}{suggest_similar_name(name, existing_names)}")
        return plan

    plan = run_with_cluster(settings, load_plan)
    moves = plan.moves
    is_new_group = all(move["from"] is None for move in moves)  # it has no committed offsets
    if is_new_group:
        check_unquoted(name, "group seek")
    rows = plan.list_rows()
    if output is Format.TEXT:
        print_rows(
            [select_columns(row, ("topic", "partition", "from", "to", "reread", "skipped")) for row in rows], output
        )
    sentence = f"move {format_count(len(moves), 'partition')} of group {name} {destination}"
    if clauses := plan.describe_records():
        sentence += f", so that {' and '.join(clauses)}"
    if output is Format.JSON and dry_run:
        print_rows(rows, output)
        return
    if not confirm(sentence, yes=yes, dry_run=dry_run):
        return
    run_with_cluster(
        settings, lambda cluster: groups.apply_plan(cluster, name, moves, remove_delayed=plan.removes_delayed)
    )
    print_result(output, f"moved {format_count(len(moves), 'partition')} of {escape_controls(name)}", rows)


@app.command()
def rerun(
    name: Name,
    topic: Annotated[str, typer.Argument(metavar="TOPIC", autocompletion=complete_topics)],
    position: Annotated[
        str | None, typer.Argument(metavar="PARTITION:OFFSET", help="Or give both as a trace prints them: orders:0:17.")
    ] = None,
    force: ForceOption = False,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Run one record again for one group. No other group sees it, and the group can keep running.

    The record goes to a retry topic of the group, which only handlers of `subscribe` read.
    A handler with an inbox skips a record that it has handled before.
    If the group has not finished the record, or its dead letter was resent, this needs --force.
    For an open dead letter, use `redbroker dlq retry`, which also marks it as resent.
    """
    from redbroker.cli.rerun import confirm_and_rerun

    if position is None:
        topic, _, position = topic.partition(":")
    settings = load_cluster_settings(storage)
    confirm_and_rerun(settings, name, topic, position, force=force, output=output, yes=yes, dry_run=dry_run)


@app.command("give-up")
def give_up(
    name: Name,
    position: KeyPosition = None,
    more_positions: MoreKeyPositions = None,
    all_keys: AllKeysOption = False,
    cause: KeyCauseOption = None,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Turn the records for which keys wait into dead letters, so that the keys go on.

    The service must be running. It makes one last attempt for each, and stores the dead letter if that fails.
    Records that fail after the command has begun are left alone. If keys are left, the exit code is 1.
    """
    positions = [] if position is None else [position, *(more_positions or ())]
    check_selection("records as TOPIC:PARTITION:OFFSET", positions, select_all=all_keys, cause=cause)
    settings = load_cluster_settings(storage)

    from redbroker.cli.give_up import confirm_and_give_up
    from redbroker.cli.key_requests import confirm_and_request

    if len(positions) == 1:  # for a single record, the command shows its error and its outcome
        confirm_and_give_up(settings, name, positions[0], output=output, yes=yes, dry_run=dry_run)
        return
    confirm_and_request(
        settings, name, "give-up", positions=positions, cause=cause or "", output=output, yes=yes, dry_run=dry_run
    )


@app.command("try-now")
def try_now(
    name: Name,
    position: KeyPosition = None,
    more_positions: MoreKeyPositions = None,
    all_keys: AllKeysOption = False,
    cause: KeyCauseOption = None,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Make the next attempt for waiting keys now, for example after a fix, and say how many have succeeded.

    The service must be running. The attempt counts like any other. If a part is not done, the exit code is 1.
    For jobs, use `queue run`.
    """
    positions = [] if position is None else [position, *(more_positions or ())]
    check_selection("records as TOPIC:PARTITION:OFFSET", positions, select_all=all_keys, cause=cause)
    settings = load_cluster_settings(storage)

    from redbroker.cli.key_requests import confirm_and_request

    confirm_and_request(
        settings, name, "try-now", positions=positions, cause=cause or "", output=output, yes=yes, dry_run=dry_run
    )


@app.command("resend-skipped")
def resend_skipped(
    name: Name,
    types: Annotated[
        list[str], typer.Option("--type", metavar="TYPE", help="Send the events of this type. Can be repeated.")
    ] = [],  # noqa: B006
    topics: Annotated[
        list[str],
        typer.Option("--topic", metavar="TOPIC", autocompletion=complete_topics, help="Only those of this topic."),
    ] = [],  # noqa: B006
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Give a group the events that it has skipped because it had no handler. Deploy the handler first.

    Without --type, it gets the events of all unexpected types: those for which the service had no class.
    They arrive in their order, no other group sees them, and the group can keep running.
    Repeating the command doubles nothing. Events that still have no handler stay skipped; then the exit code is 1.
    """
    from redbroker.cli.resend_skipped import confirm_and_resend

    settings = load_cluster_settings(storage)
    confirm_and_resend(settings, name, types=types, topics=topics, output=output, yes=yes, dry_run=dry_run)


@app.command()
def rename(
    name: Name,
    new_name: Annotated[str, typer.Argument(metavar="NEW_NAME")],
    retries_only: Annotated[
        bool, typer.Option("--retries-only", help="The new name is in use already: it keeps its own offsets.")
    ] = False,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Let a new name continue where a group has stopped. Stop its members first.

    The offsets are copied. Waiting retries are moved, and keep their attempts and due times.
    The group's configs and ACLs are not copied, so set them for the new name.
    The old group stays until you delete it. If the command is interrupted, repeat it.
    """
    from redbroker.cli.group_rename import confirm_and_rename

    settings = load_cluster_settings(storage)
    confirm_and_rename(settings, name, new_name, retries_only=retries_only, output=output, yes=yes, dry_run=dry_run)


@app.command("forget-topic")
def forget_topic(
    name: Name,
    topic: Annotated[str, typer.Argument(metavar="TOPIC", autocompletion=complete_topics)],
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Delete the offsets of a group in a topic that it no longer reads, and in the retry topics of that topic.

    The group can keep running with its other topics.
    If it reads the topic again, `auto_offset_reset` decides where it starts.
    """
    from redbroker.admin import forgetting

    settings = load_cluster_settings(storage)
    plan = run_with_cluster(settings, lambda cluster: forgetting.plan_forgetting(cluster, name, topic))
    print_warnings(plan.warnings)
    unread = format_count(plan.unread_count, "record")
    sentence = f"delete the offsets of group {name} in {', '.join(plan.topics)}, where it has not read {unread}"
    if not confirm(sentence, yes=yes, dry_run=dry_run, output=output):
        return
    plan = run_with_cluster(settings, lambda cluster: forgetting.forget_topic(cluster, name, topic))
    rows = [{"group": name, "forgotten": topic_name} for topic_name in plan.topics]
    print_result(output, f"{escape_controls(name)} has forgotten {', '.join(plan.topics)}", rows)


@app.command()
def delete(
    groups: Annotated[list[str], typer.Argument(metavar="GROUP", autocompletion=complete_groups)],
    retry_topics: Annotated[
        bool, typer.Option("--retry-topics", help="Also delete their retry topics, with the records that wait there.")
    ] = False,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Delete groups with their committed offsets. Stop their members first."""
    from redbroker.admin.group_plans import plan_group_deletion
    from redbroker.admin.group_retries import delete_groups_with_retry_topics
    from redbroker.admin.groups import delete_groups

    settings = load_cluster_settings(storage)
    plan = run_with_cluster(settings, partial(plan_group_deletion, names=groups, with_retry_topics=retry_topics))
    if plan.has_internal_topics:
        print_note(KAFKA_STREAMS_NOTE)
    if plan.retry_topics and not retry_topics:
        print_note(f"without --retry-topics, these topics stay: {', '.join(plan.retry_topics)}")
    print_warnings(plan.warnings)
    topic_names = list(plan.retry_topics) if retry_topics else []
    sentence = f"delete {', '.join(groups)} with {format_count(len(plan.partitions), 'committed offset')}"
    if topic_names:
        sentence += f" and {format_count(len(topic_names), 'retry topic')}: {', '.join(topic_names)}"
    if not confirm(sentence, yes=yes, dry_run=dry_run, output=output):
        return

    if retry_topics:
        lost_max = sum(plan.retry_topics.values())
        topic_names = run_with_cluster(
            settings, lambda cluster: delete_groups_with_retry_topics(cluster, groups, lost_max=lost_max)
        )
    else:
        run_with_cluster(settings, lambda cluster: delete_groups(cluster, groups))
    rows = [{"deleted": name} for name in groups] + [{"deleted_topic": name} for name in topic_names]
    print_result(output, f"deleted {', '.join(map(escape_controls, groups + topic_names))}", rows)
