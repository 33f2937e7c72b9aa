"""Headers of the records in the internal topics of a stream application. Its functions and other topics get none."""

from redbroker.base.resent_header import Headers
from redbroker.base.types import ConsumerRecord

ORIGIN = "rb-origin"
"""The header that says where a record was first read: topic, partition, offset and timestamp."""
ROW = "rb-row"
"""The header that says which row of a table has changed a group."""
HIDDEN_HEADERS = ORIGIN, ROW
"""Records have these headers only in an app that continues after failures, or with `Source.later_references`."""


def read_sent_ms(record: ConsumerRecord) -> int:
    """Return the timestamp of the record from which one of an internal topic comes; its own if that is not known."""
    for name, value in record.headers:
        if name == ORIGIN and value:
            return int(value.rpartition(b"/")[2])
    return record.timestamp_ms


def remove_hidden_headers(headers: Headers) -> Headers:
    """Return the headers without `HIDDEN_HEADERS`, as functions and topics of the application get them."""
    return tuple(header for header in headers if header[0] not in HIDDEN_HEADERS)
