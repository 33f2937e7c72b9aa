"""The outages that the members of a group or queue report to operators, in the part "outages" of `engine.activity`.

A member has a report only while it waits for an outage: JSON [[the fields of a ReportedOutage], …], under its member
id. It stores the report again every `REFRESH_S`. A report counts only while it is fresh and its member is in the group,
so a process that has died or recovered shows no outage, even if it could not delete its report.
"""

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, NamedTuple

import orjson

if TYPE_CHECKING:
    from redbroker.engine.reports.activity import Activity

REFRESH_S = 2.0
FRESH_MS = 7_000
"""A report counts for so long. It outlasts two refreshes that fail."""
OUTAGES_MAX = 20
"""Outages in one report: the oldest ones."""
TEXT_CHARACTERS = 200
RESTART_MS = 120_000
"""An outage goes on if a member has reported it so shortly before another one has begun to wait."""
TIME_MS_MAX = 10**14
"""Later times cannot be formatted as a date."""


class ReportedOutage(NamedTuple):
    """A handler or job function that waits for an outage. `since_ms` is by the clock of its process."""

    function: str
    since_ms: int
    reason: str
    holds_partition: bool = False
    """Whether all events wait, to keep the order of their partition."""
    is_one_key: bool = False
    others_succeed: bool = False
    """Whether most calls of the function succeed, so that the work which waits may be at fault itself."""


def encode_report(outages: Iterable[ReportedOutage]) -> bytes:
    """Return the report of a member. Without outages it is empty, which deletes the previous one."""
    oldest_first = sorted(outages, key=lambda outage: outage.since_ms)
    rows = [
        tuple(outage._replace(function=shorten(outage.function), reason=shorten(outage.reason)))
        for outage in oldest_first[:OUTAGES_MAX]
    ]
    return orjson.dumps(rows) if rows else b""


def shorten(text: str, length_max: int = TEXT_CHARACTERS) -> str:
    """Return the text within `length_max` characters, with `?` for what UTF-8 cannot encode."""
    if len(text) > length_max:
        text = text[: length_max - 1] + "…"
    return text.encode(errors="replace").decode()


def decode_report(report: bytes) -> list[ReportedOutage]:
    """Return the outages of a report, or none if it is malformed: any client of the group can have stored it."""
    try:
        rows = orjson.loads(report)
    except orjson.JSONDecodeError:
        return []
    if not isinstance(rows, list):
        return []
    outages = []
    for row in rows[:OUTAGES_MAX]:
        match row:  # a later version may add items
            case [str(function), int(since_ms), str(reason), bool(), bool(), bool(), *_]:
                if 0 <= since_ms <= TIME_MS_MAX:
                    outages.append(ReportedOutage(shorten(function), since_ms, shorten(reason), *row[3:6]))
    return outages


async def load_outages(activity: Activity, group: str, members: Sequence[str]) -> dict[str, list[ReportedOutage]]:
    """Load the outages that these members of a group wait for now, by member id. Raises KafkaError.

    An outage is a failure of something that a handler needs, such as its database. If a former member reported it for
    the same function shortly before, it keeps that beginning, so that a restart does not reset its age.
    """
    reports = await load_fresh_reports(activity, group, members)
    outages_by_member = {member_id: decode_report(report) for member_id, report in reports.items()}
    if not outages_by_member:
        return {}
    # A member that has left in an outage has not deleted its report. Names with a space belong to other reports.
    stored_reports = await activity.read(group, "outages")
    left_reports = [report for name, report in stored_reports.items() if name not in members and " " not in name]
    for left in sorted(left_reports, key=lambda report: -report.time_ms):
        for earlier in decode_report(left.text):
            for outages in outages_by_member.values():
                outages[:] = [_continue_outage(outage, earlier, left.time_ms) for outage in outages]
    return outages_by_member


def _continue_outage(outage: ReportedOutage, earlier: ReportedOutage, reported_ms: int) -> ReportedOutage:
    """Return an outage with the beginning of an earlier one, if it only continues that."""
    if earlier.function != outage.function or outage.since_ms - reported_ms > RESTART_MS:
        return outage
    return outage._replace(since_ms=min(outage.since_ms, earlier.since_ms))


async def load_fresh_reports(activity: Activity, group: str, names: Sequence[str]) -> dict[str, bytes]:
    """Load those of the reports with these names that still count. Raises KafkaError."""
    reports = await activity.read(group, "outages", names)
    if not reports:
        return {}
    now_ms = await activity.now_ms(group)
    return {name: report.text for name, report in reports.items() if now_ms - report.time_ms <= FRESH_MS}
