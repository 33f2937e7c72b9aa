"""What the URL of a message list asks for. It has everything: filters, and the positions where the next part begins."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode

from redbroker.admin.moments import parse_time_ms
from redbroker.base.errors import UsageError

if TYPE_CHECKING:
    from redbroker.engine.metadata.topic import Topic


UNKNOWN = -1
"""The next offset of a partition that could not be read yet. Its list begins when it can."""


@dataclass(frozen=True)
class Query:
    """The parameters of `/topics/NAME`."""

    start: str = "end"
    """Where to begin, as `Position` takes it; `end` shows the newest messages first."""
    partition: int | None = None
    q: str = ""
    by: str = "text"
    case: bool = False
    """True: upper and lower case differ."""
    live: bool = False
    at: tuple[int, ...] = ()
    """The next offset of each partition; empty at the beginning."""
    read: int = 0
    found: int = 0
    ms: int = 0
    """What earlier parts have read and found, and how long that took."""
    field: str = ""
    """The field of JSON values that must equal `q`, if `by` is `field`."""
    until: str = ""
    """The time before which the list ends, in UTC as ISO 8601; empty without one."""

    @property
    def searches(self) -> bool:
        """True if only some messages are wanted."""
        return bool(self.q or self.field)

    @classmethod
    def of(cls, params: Mapping[str, str]) -> Query:
        """Read the parameters of a URL. Raises `UsageError` if a number or the end time is wrong."""
        live = bool(params.get("live"))
        start = "end" if live else params.get("from") or "end"  # a live view adds new messages at the top
        if start == "offset":
            start = params.get("offset") or "start"
        elif start == "time":
            moment = params.get("time", "")
            start = f"@{_with_zone(moment)}" if moment else "end"
        by = params.get("by") or "text"
        until = _until(params["until"]) if params.get("until") and not live else ""
        try:
            return cls(
                start,
                _number(params["partition"]) if params.get("partition") else None,
                params.get("q", ""),
                by,
                bool(params.get("case")),
                live,
                tuple(_number(each) for each in params["at"].split(".")) if params.get("at") else (),
                _number(params.get("read") or "0"),
                _number(params.get("found") or "0"),
                _number(params.get("ms") or "0"),
                params.get("field", "") if by == "field" else "",
                until,
            )
        except ValueError as error:
            raise UsageError(f"The address of this page has a wrong number: {error}.") from None

    def positions(self, partitions: Sequence[int]) -> dict[int, int]:
        """Return the next offset of each partition that has one; nothing at the beginning."""
        if self.at and len(self.at) != len(partitions):
            raise UsageError("The number of partitions has changed; fix: open the topic again.")
        return {partition: at for partition, at in zip(partitions, self.at, strict=False) if at != UNKNOWN}

    def url(self, topic: Topic, **changes: Any) -> str:
        """Return the URL of the same list with changes."""
        new = replace(self, **changes)
        words = {
            "from": new.start if new.start != "end" else "",
            "partition": "" if new.partition is None else str(new.partition),
            "q": new.q,
            "by": new.by if new.by != "text" else "",
            "field": new.field,
            "until": new.until,
            "case": "1" if new.case else "",
            "live": "1" if new.live else "",
            "at": ".".join(map(str, new.at)),
            "read": str(new.read or ""),
            "found": str(new.found or ""),
            "ms": str(new.ms or ""),
        }
        kept = {name: word for name, word in words.items() if word}
        return f"/topics/{topic.name}" + (f"?{urlencode(kept)}" if kept else "")


def _with_zone(moment: str) -> str:
    """Browsers send no time zone. Without scripts, all times on the pages are UTC."""
    return f"{moment}+00:00" if re.fullmatch(r"\d{4}-\d\d-\d\dT[\d:.]+", moment) else moment


def _until(word: str) -> str:
    """Return an end time in the form of `Query.until`."""
    try:
        moment = datetime.fromtimestamp(parse_time_ms(_with_zone(word), UTC) / 1_000, UTC)
    except (ValueError, OverflowError, OSError):
        raise UsageError("The end is not a time; fix: write it as until=2026-01-31T12:00:00Z.") from None
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _number(word: str) -> int:
    """Return an offset or a count. Raises ValueError for other words, and above 64 bits."""
    if len(word) > len(str(1 << 63)):
        raise ValueError(f"{word[:20]}…")
    return int(word)
