"""The outages that a group or a queue waits for, as its members report them."""

import time
from collections import defaultdict
from typing import TYPE_CHECKING, TypedDict

from redbroker.engine.reports.outage_reports import ReportedOutage, load_outages
from redbroker.engine.rules.reconciliation import get_label

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.rules.group import Group


class OutageRow(TypedDict):
    """A handler or job function that waits for an outage, in one process or in several."""

    function: str
    since_ms: int
    """When the first of these processes began to wait."""
    duration_s: float
    reason: str
    """The last error in that process."""
    members: list[str]
    holds_partition: bool
    """Whether all events of an event group wait, to keep the order of the only partition of their topic."""
    is_one_key: bool
    """Whether the messages of only one key have failed."""
    others_succeed: bool
    """Whether most calls of the function succeed in each of these processes."""


async def load_outage_rows(engine: Engine, name: str, group: Group) -> list[OutageRow]:
    """Return a row for each function of a group that waits for an outage, oldest first. Raises KafkaError."""
    sdk_members = [member.id for member in group.members.values() if get_label(member)]
    outages_by_member = await load_outages(engine.activity, name, sdk_members)
    outages_by_function = defaultdict[str, dict[str, ReportedOutage]](dict)
    for member_id, outages in outages_by_member.items():
        for outage in outages:
            outages_by_function[outage.function][member_id] = outage
    rows: list[OutageRow] = []
    for function, by_member in outages_by_function.items():
        first = min(by_member.values(), key=lambda outage: outage.since_ms)
        rows.append(
            {
                "function": function,
                "since_ms": first.since_ms,
                "duration_s": round(max(0.0, time.time() - first.since_ms / 1000), 1),
                "reason": first.reason,
                "members": sorted(by_member),
                "holds_partition": any(outage.holds_partition for outage in by_member.values()),
                "is_one_key": len(by_member) == 1 and first.is_one_key,
                "others_succeed": all(outage.others_succeed for outage in by_member.values()),
            }
        )
    return sorted(rows, key=lambda row: row["since_ms"])
