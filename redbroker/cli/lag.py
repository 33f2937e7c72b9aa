"""`redbroker lag`: shows how far groups are behind, one row per group and topic, the largest lag first.

The JSON form is a list of {group, state, topic, lag, lag_s, error}. `topic` is null if a group reads no topic. `lag`
and `lag_s` are null if a partition or the group cannot be read; `error` then has the reason.
"""

from __future__ import annotations

import re
import sys
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from redbroker.base.errors import UsageError
from redbroker.base.units import TIMES, time_ms
from redbroker.cli.completion import group_names
from redbroker.cli.output import print_page, table, watch
from redbroker.cli.running import cluster_settings
from redbroker.cli.shared import EveryOption, Format, FormatOption, StorageOption, WatchOption, with_cluster

if TYPE_CHECKING:
    from rich.console import RenderableType

    from redbroker.admin.cluster import Cluster
    from redbroker.admin.reports.lag import LagRow

UNREADABLE = 1
TOO_FAR = 3


def command(
    groups: Annotated[
        list[str] | None, typer.Argument(metavar="GROUP", autocompletion=group_names, help="Default: all groups.")
    ] = None,
    most: Annotated[
        str | None,
        typer.Option(
            "--max", metavar="LIMIT", help="Exit code 3 if a group is further behind: RECORDS, or a time (5m)."
        ),
    ] = None,
    watching: WatchOption = False,
    every_s: EveryOption = 1.0,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """Show how far groups are behind, in records and in time. The time is the age of the oldest uncommitted record."""
    limit = None if most is None else parse_limit(most)
    if watching and limit:
        raise UsageError("--max ends with a result and --watch never: choose one of them")

    from redbroker.admin.lag import load_lag_rows

    async def work(cluster: Cluster) -> list[LagRow]:
        if watching:
            await watch(lambda: load_lag_rows(cluster, groups or []), render, every_s, output)
        return await load_lag_rows(cluster, groups or [])

    settings = cluster_settings(storage)
    rows = with_cluster(settings, work)
    print_page(output, rows, render)
    if not rows and settings.bootstrap_server is not None:
        print("note: this shows only the groups that your user may describe", file=sys.stderr)
    if limit:
        column, maximum = limit
        if any((row[column] or 0) > maximum for row in rows):
            raise typer.Exit(TOO_FAR)
    if any(row["error"] for row in rows):
        raise typer.Exit(UNREADABLE)


def parse_limit(word: str) -> tuple[Literal["lag", "lag_s"], float]:
    """The column to compare and its limit: `1000` is a number of records, `5m` a time."""
    if re.fullmatch(r"\d{1,18}", word, re.ASCII):
        return "lag", int(word)
    limit_ms = time_ms(word)
    if limit_ms is None:
        raise UsageError(f"--max takes a number of records, or a time such as {TIMES}; not {word!r}")
    return "lag_s", limit_ms / 1_000


def render(rows: list[LagRow]) -> RenderableType:
    """The rows as a table, and below it the errors."""
    from rich.console import Group as Lines

    if not rows:
        return "no groups yet: a consumer with a group.id creates one"
    shown = [{name: row[name] for name in ("group", "state", "topic", "lag", "lag_s")} for row in rows]
    errors = [
        (f"{row['topic']} of " if row["topic"] else "") + f"{row['group']}: {row['error']}"
        for row in rows
        if row["error"]
    ]
    return Lines(table(shown), *errors)
