"""`redbroker lag`: shows how far groups are behind, one row per group and topic, the largest lag first.

The JSON form is a list of {group, state, topic, lag, lag_s, error}. `topic` is null if a group reads no topic. `lag`
and `lag_s` are null if a partition or the group cannot be read; `error` then has the reason. A group whose work in
the topic has moved to a new name has no lag, and the further key `renamed_to`. `due`, `due_s` and `not_due` say which
part of the lag waits for the group now, and why the rest does not. `done` counts the records of the lag that the group
has finished while an earlier one waits.
"""

import re
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from redbroker.base.errors import UsageError
from redbroker.base.units import TIME_EXAMPLES, parse_time_ms
from redbroker.cli.completion import complete_groups
from redbroker.cli.folding import FoldOption, describe_folded, should_fold
from redbroker.cli.output import build_table, print_page, select_columns, watch
from redbroker.cli.running import load_cluster_settings
from redbroker.cli.shared import EveryOption, Format, FormatOption, StorageOption, WatchOption, run_with_cluster

if TYPE_CHECKING:
    from rich.console import RenderableType

    from redbroker.admin.cluster import Cluster
    from redbroker.admin.reports.lag import LagRow

EXIT_UNREADABLE = 1
EXIT_TOO_FAR_BEHIND = 3
COLUMNS = ("group", "state", "topic", "lag", "lag_s")


def command(
    groups: Annotated[
        list[str] | None, typer.Argument(metavar="GROUP", autocompletion=complete_groups, help="Default: all groups.")
    ] = None,
    max_lag: Annotated[
        str | None,
        typer.Option(
            "--max", metavar="LIMIT", help="Exit code 3 if a group is further behind: RECORDS, or a time (5m)."
        ),
    ] = None,
    watching: WatchOption = False,
    every_s: EveryOption = 1.0,
    fold: FoldOption = None,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """Show how far groups are behind, in records and in time. The time is the age of the oldest uncommitted record."""
    limit = None if max_lag is None else parse_limit(max_lag)
    if watching and limit:
        raise UsageError("--max ends with a result and --watch never: choose one of them")
    is_folded = should_fold(fold, {"--format json": output is Format.JSON, "--max": limit is not None})
    render_rows = render_folded if is_folded else render

    from redbroker.admin.lag import load_lag_rows

    async def load_or_watch(cluster: Cluster) -> list[LagRow]:
        if watching:
            await watch(lambda: load_lag_rows(cluster, groups or []), render_rows, every_s, output)  # never returns
        return await load_lag_rows(cluster, groups or [])

    settings = load_cluster_settings(storage)
    rows = run_with_cluster(settings, load_or_watch)
    print_page(output, rows, render_rows)
    if not rows and settings.bootstrap_server is not None:
        print("note: this shows only the groups that your user may describe", file=sys.stderr)
    if limit:
        column, maximum = limit
        if any(measure_behind(row, column) > maximum for row in rows):
            raise typer.Exit(EXIT_TOO_FAR_BEHIND)
    if any(row["error"] for row in rows):
        raise typer.Exit(EXIT_UNREADABLE)


def measure_behind(row: LagRow, column: Literal["lag", "lag_s"]) -> float:
    """Return the value of a column for --max, without the records that are done."""
    from redbroker.admin.reports.lag import get_due_s, get_unfinished

    if column == "lag":
        return get_unfinished(row)
    if row["done"] and not row["not_due"]:  # the oldest record of the lag may be done
        return get_due_s(row)
    return row["lag_s"] or 0.0


def parse_limit(word: str) -> tuple[Literal["lag", "lag_s"], float]:
    """Parse --max, and return the column to compare and its limit: `1000` is a number of records, `5m` a time."""
    if re.fullmatch(r"\d{1,18}", word, re.ASCII):
        return "lag", int(word)
    limit_ms = parse_time_ms(word)
    if limit_ms is None:
        raise UsageError(f"--max takes a number of records, or a time such as {TIME_EXAMPLES}; not {word!r}")
    return "lag_s", limit_ms / 1_000


def render_folded(rows: list[LagRow]) -> RenderableType:
    """Return the rows as a table in which the lag of a topic includes that of its retry topics."""
    from rich.console import Group as Lines

    from redbroker.admin.folding import fold_lag_rows

    folded_rows = fold_lag_rows(rows)
    folded_count = len(rows) - len(folded_rows)
    if not folded_count:
        return render(rows)
    table = render(folded_rows, columns=("group", "state", "topic", "lag", "in_retries", "lag_s"))
    return Lines(table, describe_folded(folded_count))


def render(rows: Sequence[LagRow], columns: Sequence[str] = COLUMNS) -> RenderableType:
    """Return the rows as a table, and below it the renames, what is not due, and the errors."""
    from rich.console import Group as Lines

    from redbroker.admin.lag_notes import format_lag_note, list_lag_notes
    from redbroker.admin.visible_renames import describe_rename

    if not rows:
        return "no groups yet: a consumer with a group.id creates one"
    if any(row["done"] for row in rows):  # then the lag is far from what is left to do
        after_lag = columns.index("lag") + 1
        columns = (*columns[:after_lag], "due", *columns[after_lag:])
    table_rows = [select_columns({**row, "state": "renamed"} if "renamed_to" in row else row, columns) for row in rows]
    renames = dict.fromkeys(describe_rename(row["group"], row["renamed_to"]) for row in rows if "renamed_to" in row)
    notes = []
    errors = []
    for row in rows:
        notes += [f"{row['group']}: {format_lag_note(note)}" for note in list_lag_notes(row["group"], [row])]
        if row["error"]:
            subject = f"{row['topic']} of {row['group']}" if row["topic"] else row["group"]
            errors.append(f"{subject}: {row['error']}")
    return Lines(build_table(table_rows), *renames, *notes, *errors)
