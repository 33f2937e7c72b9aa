"""Headers that only the library sees."""

from __future__ import annotations

from redbroker.streams.records import Headers

ORIGIN, ROW = MARKS = "rb-origin", "rb-row"
"""Headers within an app that continues after failures: where a record was read, and which row a group gets."""


def without_marks(headers: Headers) -> Headers:
    """The headers that functions and topics of the application get."""
    return tuple(each for each in headers if each[0] not in MARKS)
