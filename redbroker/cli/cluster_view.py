"""How `redbroker cluster` shows a cluster: for people, and as JSON."""

import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from redbroker.admin.doctor.findings import group_alike_findings
from redbroker.admin.wording import format_duration, format_size
from redbroker.features.quorum.health import MISSING, STOPPED, WELL, assess_health

if TYPE_CHECKING:
    from rich.console import RenderableType
    from rich.table import Table
    from rich.text import Text

    from redbroker.engine.health.findings import Finding
    from redbroker.features.quorum.overview import Copy, Overview

EVENTS_SHOWN = 8
HEALTH_COLOURS = {WELL: "green", MISSING: "yellow", STOPPED: "red"}


def build_status_json(overview: Overview) -> dict[str, Any]:
    """Return what `cluster status --format json` prints: the health, the voters, the shards and the events."""
    report = overview.report
    state = report.state
    health = assess_health(overview)
    return {
        "cluster_id": state.cluster_id,
        "health": {"code": health.code, "reason": health.sentence},
        "term": report.term,
        "leader": report.leader,
        "copies_min": state.copies_min,
        "voters": _build_voter_rows(overview),
        "shards": _build_shard_rows(overview),
        "events": [{"time_ms": event.time_ms, "event": event.text} for event in state.events],
    }


def _build_voter_rows(overview: Overview) -> list[dict[str, Any]]:
    """Return a JSON object for each voter. `newest` is True if it has replied, and no other has a newer state.

    `report.voters` has only the voters that replied. The `entry` of a voter is its version of the cluster's state.
    """
    report = overview.report
    newest_entry = max((voter.entry for voter in report.voters.values()), default=None)
    return [
        {
            "voter": voter_id,
            "address": address,
            "newest": voter_id in report.voters and report.voters[voter_id].entry == newest_entry,
            "error": report.errors.get(voter_id),
        }
        for voter_id, address in report.state.voters.items()
    ]


def _build_shard_rows(overview: Overview) -> list[dict[str, Any]]:
    """Return a JSON object for each shard, with its copies."""
    shards_with_copies = zip(overview.report.state.shards, overview.shards, strict=True)
    shard_rows = []
    for shard_index, (shard, copies) in enumerate(shards_with_copies):
        copy_rows = [
            {
                "address": copy.address,
                "in_sync": copy.in_sync,
                "replies": copy.replies,
                "state": copy.state,
                "lag_bytes": copy.lag_bytes,
                "lag_s": copy.lag_s,
            }
            for copy in copies
        ]
        shard_rows.append(
            {
                "shard": shard_index,
                "master": shard.master,
                "epoch": shard.epoch,
                "slots": shard.slots,
                "copies": copy_rows,
            }
        )
    return shard_rows


def render(overview: Overview) -> RenderableType:
    """Return the page of `cluster status`: the health, the voters, the copies and the newest events."""
    from rich.console import Group as Lines
    from rich.text import Text

    health = assess_health(overview)
    state = overview.report.state
    mark = "✓" if health.code == WELL else "✗"
    events = [
        Text.assemble((_format_event_time(event.time_ms), "dim"), f"  {event.text}")
        for event in state.events[-EVENTS_SHOWN:]
    ]
    return Lines(
        Text(f"{mark} {health.sentence}", style=f"bold {HEALTH_COLOURS[health.code]}"),
        "",
        _render_voters(overview),
        "",
        _render_copies(overview),
        "",
        *events,
    )


def _render_voters(overview: Overview) -> RenderableType:
    """Return a table with a row for each voter: whether it replies, leads, and has the newest state.

    `report.voters` has only the voters that replied. The `entry` of a voter is its version of the cluster's state.
    """
    report = overview.report
    table = _make_grid()
    newest_entry = max((voter.entry for voter in report.voters.values()), default=None)
    for voter_id, address in report.state.voters.items():
        status = report.voters.get(voter_id)
        if status is None:
            colour = "red"
            remark = report.errors.get(voter_id, "no reply")
        elif voter_id == report.leader:
            colour = "green"
            remark = f"leader, term {report.term}"
        elif status.entry == newest_entry:
            colour = "green"
            remark = ""
        else:
            colour = "yellow"
            remark = "lacks the newest state"
        table.add_row(_render_dot(colour), f"voter {voter_id}", address, remark)
    return table


def _render_copies(overview: Overview) -> RenderableType:
    """Return a table with a row for each copy of each shard."""
    table = _make_grid()
    shards_with_copies = zip(overview.report.state.shards, overview.shards, strict=True)
    for shard_index, (shard, copies) in enumerate(shards_with_copies):
        for copy in copies:
            dot = _render_dot(_choose_colour(copy))
            table.add_row(dot, f"shard {shard_index}", copy.address, copy.state, _describe_lag(copy, shard.epoch))
    return table


def _describe_lag(copy: Copy, epoch: int) -> str:
    """Return how far a replica is behind, or an empty string if it is not. For the master, return the epoch."""
    if copy.is_master:
        return f"epoch {epoch}"
    if not copy.lag_bytes:
        return ""
    description = f"{format_size(copy.lag_bytes)} behind"
    if copy.lag_s:
        description += f", for {format_duration(copy.lag_s)}"
    return description


def _choose_colour(copy: Copy) -> str:
    """Return the colour for a Redis server: red if it does not reply, green if it is in sync, and else yellow."""
    if not copy.replies:
        return "red"
    return "green" if copy.in_sync else "yellow"


def _render_dot(colour: str) -> Text:
    from rich.text import Text

    return Text("●" if colour == "green" else "○", style=colour)


def _make_grid() -> Table:
    from rich.table import Table

    return Table.grid(padding=(0, 2, 0, 0))


def _format_event_time(time_ms: int) -> str:
    """Format an event's time in the local zone: only the time if it is today, else with the date."""
    local_time = time.localtime(time_ms / 1000)
    is_today = local_time[:3] == time.localtime()[:3]  # year, month and day
    return time.strftime("%H:%M:%S" if is_today else "%Y-%m-%d %H:%M", local_time)


def render_findings(findings: Sequence[Finding]) -> RenderableType:
    """Return warnings about servers, with their fixes. The same warning about several servers is shown once."""
    from rich.console import Group as Lines
    from rich.text import Text

    warnings = []
    for finding, servers in group_alike_findings(findings):
        consequence = finding.loses
        details = f"  {', '.join(servers)}: {finding.sentence}: {consequence}\n         fix: {finding.fix}"
        warnings.append(Text.assemble(("warning", "yellow"), details))
    return Lines(*warnings)
