"""What the URL of a message list asks for. It has everything: filters, and the positions where the next part begins."""

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode

from redbroker.admin.moments import parse_time_ms
from redbroker.base.errors import UsageError
from redbroker.console.search.columns import Columns
from redbroker.console.search.fields import build_field_pattern
from redbroker.console.search.matching import Pattern, build_pattern

if TYPE_CHECKING:
    from starlette.datastructures import QueryParams

    from redbroker.console.context import Console
    from redbroker.engine.metadata.topic import Topic


UNKNOWN_OFFSET = -1
"""The next offset of a partition that could not be read yet. Its list begins when it can."""
NO_COLUMNS = Columns()


@dataclass(frozen=True)
class Query:
    """The parameters of `/topics/NAME`."""

    start: str = "end"
    """Where to begin, as `Position` takes it; `end` shows the newest messages first."""
    partition: int | None = None
    q: str = ""
    """The search term."""
    by: str = "text"
    """How to search for it: `text`, `regex`, `key` or `field`."""
    case: bool = False
    """True: upper and lower case differ."""
    live: bool = False
    next_offsets: tuple[int, ...] = ()
    """The next offset of each partition; empty at the beginning."""
    read_count: int = 0
    """How many offsets the earlier requests of this list have read."""
    match_count: int = 0
    """How many messages they have found."""
    elapsed_ms: int = 0
    """How long they took."""
    lacks_schemas: bool = False
    """Whether they have met values that cannot be searched without a schema registry."""
    field: str = ""
    """The field of JSON values that must equal `q`, if `by` is `field`."""
    until: str = ""
    """The time before which the list ends, in UTC as ISO 8601; empty without one."""
    columns: Columns = NO_COLUMNS

    @property
    def is_search(self) -> bool:
        """True if only some messages are wanted."""
        return bool(self.q or self.field)

    @classmethod
    def parse(cls, params: QueryParams) -> Query:
        """Read the parameters of a URL. Raises `UsageError` if a number, the end time or a column is wrong."""
        live = bool(params.get("live"))
        start = "end" if live else params.get("from") or "end"  # a live view adds new messages at the top
        # The form sends the kind of start in `from`, and its value in a second field. `Position` takes a time as
        # `@TIME`.
        if start == "offset":
            start = params.get("offset") or "start"
        elif start == "time":
            moment = params.get("time", "")
            start = f"@{_add_utc_zone(moment)}" if moment else "end"
        by = params.get("by") or "text"
        until = _parse_end_time(params["until"]) if params.get("until") and not live else ""
        columns = Columns.parse(params.getlist("column"))
        try:
            offsets = params["at"].split(".") if params.get("at") else []
            return cls(
                start=start,
                partition=_parse_number(params["partition"]) if params.get("partition") else None,
                q=params.get("q", ""),
                by=by,
                case=bool(params.get("case")),
                live=live,
                next_offsets=tuple(_parse_number(offset) for offset in offsets),
                read_count=_parse_number(params.get("read") or "0"),
                match_count=_parse_number(params.get("found") or "0"),
                elapsed_ms=_parse_number(params.get("ms") or "0"),
                lacks_schemas=bool(params.get("skipped")),
                field=params.get("field", "") if by == "field" else "",
                until=until,
                columns=columns,
            )
        except ValueError as error:
            raise UsageError(f"The address of this page has a wrong number: {error}.") from None

    def build_pattern(self, console: Console) -> Pattern:
        """Return what the list searches for. Raise `UsageError` if the search is wrong."""
        if self.by == "field":
            return build_field_pattern(console, self.field, self.q, ignore_case=not self.case)
        return build_pattern(self.q, self.by, ignore_case=not self.case)

    def get_positions(self, partitions: Sequence[int]) -> dict[int, int]:
        """Return the offset at which the list continues in each partition, without the partitions where it is unknown.

        The result is empty for the first request of a list. Raise `UsageError` if the URL has offsets for another
        number of partitions.
        """
        if self.next_offsets and len(self.next_offsets) != len(partitions):
            raise UsageError("The number of partitions has changed; fix: open the topic again.")
        return {
            partition: offset
            for partition, offset in zip(partitions, self.next_offsets, strict=False)
            if offset != UNKNOWN_OFFSET
        }

    def build_url(self, topic: Topic, **changes: Any) -> str:
        """Return the URL of the same list with changes."""
        query = replace(self, **changes)
        parameters = {
            "from": query.start if query.start != "end" else "",
            "partition": "" if query.partition is None else str(query.partition),
            "q": query.q,
            "by": query.by if query.by != "text" else "",
            "field": query.field,
            "until": query.until,
            "case": "1" if query.case else "",
            "live": "1" if query.live else "",
            "at": ".".join(map(str, query.next_offsets)),
            "read": str(query.read_count or ""),
            "found": str(query.match_count or ""),
            "ms": str(query.elapsed_ms or ""),
            "skipped": "1" if query.lacks_schemas and query.next_offsets else "",
            "column": query.columns.parameters,
        }
        non_empty = {name: value for name, value in parameters.items() if value}
        return f"/topics/{topic.name}" + (f"?{urlencode(non_empty, doseq=True)}" if non_empty else "")


def _add_utc_zone(moment: str) -> str:
    """Mark a time without a zone as UTC. Browsers send no zone, and without scripts, pages show times in UTC."""
    return f"{moment}+00:00" if re.fullmatch(r"\d{4}-\d\d-\d\dT[\d:.]+", moment) else moment


def _parse_end_time(typed_time: str) -> str:
    """Return a time in UTC as ISO 8601, with milliseconds. Raise `UsageError` if the string is no time."""
    try:
        moment = datetime.fromtimestamp(parse_time_ms(_add_utc_zone(typed_time), UTC) / 1_000, UTC)
    except ValueError, OverflowError, OSError:
        raise UsageError("The end is not a time; fix: write it as until=2026-01-31T12:00:00Z.") from None
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _parse_number(digits: str) -> int:
    """Return an offset or a count. Raises ValueError for other strings, and above 64 bits."""
    if len(digits) > len(str(1 << 63)):
        raise ValueError(f"{digits[:20]}…")
    return int(digits)
