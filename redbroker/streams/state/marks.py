"""Marks: headers that RedBroker adds to records within an app, and hides from the functions and topics of the app."""

from __future__ import annotations

from redbroker.streams.state.records import Headers

ORIGIN = "rb-origin"
"""The header that says where a record was first read: topic, partition, offset and timestamp."""
ROW = "rb-row"
"""The header that says which row of a table has changed a group."""
MARKS = ORIGIN, ROW
"""Records have these headers only in an app that continues after failures."""


def remove_marks(headers: Headers) -> Headers:
    """Return the headers without RedBroker's own `MARKS`, as functions and topics of the application get them."""
    return tuple(header for header in headers if header[0] not in MARKS)
