"""A record on its way from the poll to the end of its call."""

from dataclasses import dataclass
from operator import attrgetter

from redbroker.client.errors import BrokenBatchError
from redbroker.client.failure_headers import HEADER_PREFIX
from redbroker.client.types import ConsumerRecord

LEFT_IN_LOG = object()
"""Takes the place of the value of a record that must be read again before its call."""
OBJECTS_BYTES = 300
"""The memory of a record besides its key, value and headers."""

Key = bytes | int | None
"""What orders a record: its key, or its offset if it needs no order. Records with equal keys run one after another."""

by_offset = attrgetter("offset")


@dataclass(slots=True, eq=False)
class Item:
    """A record that is read and not done."""

    offset: int
    key: Key
    record: ConsumerRecord
    arrived_s: float | None = None
    """When it was submitted, on the app's monotonic clock. Only records that may wait for a fuller batch have that."""
    has_waited: bool = False
    """Whether it has had to wait because of a failure, so that the limit on memory has been applied to it."""
    counted_bytes: int = 0
    """How much it counts for that limit."""
    part: object = None
    """After its batch has failed, what it shares with the other records of its next call: see `call/batch_parts.py`."""

    def wait_in_memory(self) -> None:
        """Keep the whole record while it waits, and set `counted_bytes` to about the memory that this takes."""
        record = self.record
        parts = [record.key, record.value, *(value for _, value in record.headers)]
        self.counted_bytes = OBJECTS_BYTES + sum(len(part) for part in parts if isinstance(part, bytes))
        self.has_waited = True

    def wait_in_log(self) -> None:
        """Drop the value and the headers of the record while it waits. `RecordLoader` reads them again for its call.

        The headers of a failed record stay, because this process may have set them, and then the log lacks them.
        """
        self.has_waited = True
        record = self.record
        if isinstance(record.value, BrokenBatchError):  # a stand-in for a broken batch: it cannot be read again
            return
        has_failed = any(name == HEADER_PREFIX + "group" for name, _ in record.headers)
        self.record = record._replace(value=LEFT_IN_LOG, headers=record.headers if has_failed else ())

    def replace_record(self, failed_record: ConsumerRecord) -> None:
        """Give the next attempt this copy of the record, whose headers describe the attempts so far."""
        self.record = failed_record
