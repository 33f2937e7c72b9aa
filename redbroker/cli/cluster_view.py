"""How `redbroker cluster` shows a cluster: for people, and as JSON."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from redbroker.operations.doctor.findings import group_alike_findings
from redbroker.operations.doctor.quorum_health import MISSING, STOPPED, WELL, assess_health
from redbroker.operations.wording import format_duration, format_size

if TYPE_CHECKING:
    from rich.console import RenderableType
    from rich.table import Table
    from rich.text import Text

    from redbroker.engine.quorum.overview import Copy, Overview
    from redbroker.engine.redis.checks import Finding

EVENTS_SHOWN = 8
COLOURS = {WELL: "green", MISSING: "yellow", STOPPED: "red"}


def rows(seen: Overview) -> dict[str, Any]:
    """The JSON form."""
    report = seen.report
    state = seen.report.state
    found = assess_health(seen)
    newest = max((voter.entry for voter in report.voters.values()), default=None)
    return {
        "cluster_id": state.cluster_id,
        "health": {"code": found.code, "reason": found.sentence},
        "term": report.term,
        "leader": report.leader,
        "copies_min": state.copies_min,
        "voters": [
            {
                "voter": number,
                "address": address,
                "newest": number in report.voters and report.voters[number].entry == newest,
                "error": report.errors.get(number),
            }
            for number, address in state.voters.items()
        ],
        "shards": [
            {
                "shard": number,
                "master": shard.master,
                "epoch": shard.epoch,
                "slots": shard.slots,
                "copies": [
                    {
                        "address": copy.address,
                        "in_sync": copy.in_sync,
                        "replies": copy.replies,
                        "state": copy.state,
                        "lag_bytes": copy.lag_bytes,
                        "lag_s": copy.lag_s,
                    }
                    for copy in copies
                ],
            }
            for number, (shard, copies) in enumerate(zip(state.shards, seen.shards, strict=True))
        ],
        "events": [{"time_ms": event.time_ms, "event": event.text} for event in state.events],
    }


def render(seen: Overview) -> RenderableType:
    """The whole page."""
    from rich.console import Group as Lines
    from rich.text import Text

    found = assess_health(seen)
    state = seen.report.state
    mark = "✓" if found.code == WELL else "✗"
    events = [
        Text.assemble((_clock(event.time_ms), "dim"), f"  {event.text}") for event in state.events[-EVENTS_SHOWN:]
    ]
    return Lines(
        Text(f"{mark} {found.sentence}", style=f"bold {COLOURS[found.code]}"),
        "",
        _voters(seen),
        "",
        _copies(seen),
        "",
        *events,
    )


def _voters(seen: Overview) -> RenderableType:
    report = seen.report
    table = _grid()
    newest = max((voter.entry for voter in report.voters.values()), default=None)
    for number, address in report.state.voters.items():
        status = report.voters.get(number)
        if status is None:
            colour = "red"
            text = report.errors.get(number, "no reply")
        elif number == report.leader:
            colour = "green"
            text = f"leader, term {report.term}"
        else:
            colour, text = ("green", "") if status.entry == newest else ("yellow", "lacks the newest state")
        table.add_row(_dot(colour), f"voter {number}", address, text)
    return table


def _copies(seen: Overview) -> RenderableType:
    table = _grid()
    for number, (shard, copies) in enumerate(zip(seen.report.state.shards, seen.shards, strict=True)):
        for copy in copies:
            table.add_row(_dot(_colour(copy)), f"shard {number}", copy.address, copy.state, _lag(copy, shard.epoch))
    return table


def _lag(copy: Copy, epoch: int) -> str:
    if copy.is_master:
        return f"epoch {epoch}"
    if not copy.lag_bytes:
        return ""
    return f"{format_size(copy.lag_bytes)} behind" + (f", for {format_duration(copy.lag_s)}" if copy.lag_s else "")


def _colour(copy: Copy) -> str:
    if not copy.replies:
        return "red"
    return "green" if copy.in_sync else "yellow"


def _dot(colour: str) -> Text:
    from rich.text import Text

    return Text("●" if colour == "green" else "○", style=colour)


def _grid() -> Table:
    from rich.table import Table

    return Table.grid(padding=(0, 2, 0, 0))


def _clock(time_ms: int) -> str:
    """The time of today's events, and the date of others."""
    at = time.localtime(time_ms / 1000)
    today = at[:3] == time.localtime()[:3]
    return time.strftime("%H:%M:%S" if today else "%Y-%m-%d %H:%M", at)


def findings(found: Sequence[Finding]) -> RenderableType:
    """Warnings about servers. The same one about several servers is shown once."""
    from rich.console import Group as Lines
    from rich.text import Text

    return Lines(
        *(
            Text.assemble(
                ("warning", "yellow"),
                f"  {', '.join(servers)}: {each.sentence}: {each.loses}\n         fix: {each.fix}",
            )
            for each, servers in group_alike_findings(found)
        )
    )
