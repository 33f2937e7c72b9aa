"""The view of `redbroker group describe`: a group as text, and the live view of `--watch`."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from redbroker.admin.groups import snapshot
from redbroker.admin.reports.groups import BACKLOG_KEYS, GroupSnapshot
from redbroker.cli.output import select_columns, table, watch
from redbroker.cli.shared import Format
from redbroker.operations.wording import counted, format_duration, format_ranges

if TYPE_CHECKING:
    from rich.console import RenderableType

    from redbroker.admin.cluster import Cluster


CHANGES_SHOWN = 8


# --- for people ---------------------------------------------------------------------------------------------------


def headline(seen: GroupSnapshot) -> str:
    """One line about the whole group."""
    members = seen["members"]
    parts = [
        f"{seen['group']}  {seen['state']}",
        f"{seen['type']}" + (f", {seen['protocol']}" if seen["protocol"] else ""),
        *([f"{'generation' if seen['type'] == 'classic' else 'epoch'} {seen['epoch']}"] if seen["epoch"] else []),
        f"{counted(len(members), 'member')} on {counted(len({each['host'] for each in members}), 'host')}"
        if members
        else "no members",
        f"lag {counted(seen['lag'], 'record')}, {format_duration(seen['lag_s'])}",
        *([f"coordinator {seen['coordinator']}"] if seen["coordinator"] else []),
    ]
    return "  ".join(parts)


def render(seen: GroupSnapshot, history: Sequence[str] = ()) -> RenderableType:
    """A snapshot as text: partitions, members without partitions, and recent changes."""
    from rich.console import Group as Lines

    return Lines(headline(seen), *details(seen), *(["", *history] if history else []))


def details(seen: GroupSnapshot) -> list[RenderableType]:
    """The partitions, and the members if they are not in the same table."""
    shared = seen["type"] == "share"
    more = BACKLOG_KEYS if shared else ("member", "host")
    columns = ("topic", "partition", "committed", "end", "lag", "lag_s", *more)
    rows = [select_columns(row, columns) for row in seen["partitions"]]
    readers = [
        {
            "member": each["member"],
            "client": each["client"],
            "host": each["host"],
            "running": each["running"],
            "reads": by_topic(each["assigned"]),
        }
        for each in seen["members"]
        if shared and each["partitions"]
    ]
    others = [
        f"standby  {each['member']}  {each['host']}  {by_topic(each['standby'])}"
        if each.get("standby")
        else f"idle  {each['member']}  {each['host']}"
        for each in seen["members"]
        if each.get("standby") or not each["partitions"]
    ]
    shown = table(rows) if rows else "no assigned partitions and no committed offsets"
    sentence = seen.get("problem")
    problem = [sentence] if sentence else []
    return [*problem, shown, *(["", table(readers)] if readers else []), *others]


def by_topic(partitions: Mapping[str, Sequence[int]]) -> str:
    """Partitions as text, such as `orders 0–2; payments 1`."""
    return "; ".join(f"{topic} {format_ranges(numbers)}" for topic, numbers in partitions.items())


def changes(before: GroupSnapshot | None, now: GroupSnapshot) -> list[str]:
    """The differences between two snapshots, one phrase each."""
    if before is None:
        return []
    found = []
    were, are = ({each["member"]: each for each in seen["members"]} for seen in (before, now))
    found += [f"{name} joined from {are[name]['host']}" for name in are if name not in were]
    found += [f"{name} left" for name in were if name not in are]
    if before["coordinator"] != now["coordinator"]:
        found.append(f"coordinator {before['coordinator']} -> {now['coordinator']}")
    if (before["state"], before["epoch"]) != (now["state"], now["epoch"]):
        found.append(f"{before['state']} {before['epoch']} -> {now['state']} {now['epoch']}")
    owned = [{(row["topic"], row["partition"]): row["member"] for row in seen["partitions"]} for seen in (before, now)]
    moved = sum(1 for key, member in owned[1].items() if member and owned[0].get(key) not in (None, member))
    if moved:
        found.append(f"{counted(moved, 'partition')} moved")
    return found


async def watch_group(cluster: Cluster, name: str, every_s: float, output: Format) -> None:
    """Show the group and its recent changes every `every_s` seconds, until Ctrl-C."""
    before: GroupSnapshot | None = None
    history: list[str] = []

    async def read() -> GroupSnapshot:
        nonlocal before
        seen = await snapshot(cluster, name)
        history.extend(f"{time.strftime('%H:%M:%S')}  {each}" for each in changes(before, seen))
        del history[:-CHANGES_SHOWN]
        before = seen
        return seen

    await watch(read, lambda seen: render(seen, history), every_s, output)
