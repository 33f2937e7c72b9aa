"""One batch of records: columns of bytes while it fills, one record batch when it is sent.

Hundreds of thousands of records may wait. If each were an object that Python's garbage collector visits, those visits
would cost more than encoding does. The collector ignores bytes, and a whole batch is encoded at once, in C. Most
records of a bulk load have a value and neither a key nor headers: they need the column of values only.
"""

import time
from array import array
from collections.abc import Callable
from typing import TYPE_CHECKING, Self

from redbroker.base.errors import KafkaError
from redbroker.client.producer.delivery import BatchResult, Delivery
from redbroker.client.producer.validation import RECORD_OVERHEAD_BYTES, measure_headers
from redbroker.client.types import EncodedHeaders
from redbroker.engine.log.compression import AutoCompression, build_compressed_batch
from redbroker.wire.record_set import encode_columns
from redbroker.wire.records import TRANSACTIONAL, with_append_time

if TYPE_CHECKING:
    from redbroker.engine.metadata.topic import Topic


NO_SEQUENCE = -1
"""Kafka's value in a batch without a producer id. Here, it also marks a batch that has no sequence yet."""
SEQUENCE_MASK = 0x7FFFFFFF


class Batch:
    """One batch of one partition.

    `number` counts the batches of the partition; `deadline` is when `delivery_timeout_ms` ends, on the monotonic clock.
    `nbytes` is the largest size that its records can have. `encoded` is empty until the batch is first sent.
    """

    __slots__ = (
        "_headers",
        "_keys",
        "deadline",
        "encoded",
        "in_flight",
        "is_early",
        "may_be_stored",
        "nbytes",
        "number",
        "result",
        "sent_as_oldest",
        "sequence",
        "values",
    )

    def __init__(self, result: BatchResult, number: int, deadline: float) -> None:
        self.result = result
        self.number = number
        self.deadline = deadline
        self.in_flight = False
        self.is_early = False  # sent without waiting for the other records of its iteration of the event loop
        self.may_be_stored = False  # by an attempt that has failed
        self.sent_as_oldest = False  # no older batch was incomplete when this one was last sent
        self.sequence = NO_SEQUENCE
        self.encoded = b""
        self.nbytes = 0
        self.values: list[bytes | None] = []
        self._keys: list[bytes | None] | None = None  # None while each record has a value and nothing else
        self._headers: dict[int, EncodedHeaders] = {}

    def __len__(self) -> int:
        return len(self.values)

    @property
    def has_only_values(self) -> bool:
        """Whether every record has a value, and none a key or headers."""
        return self._keys is None

    def count_by_headers(self, matches: Callable[[EncodedHeaders], bool]) -> int:
        """Return how many records have headers for which `matches` is true."""
        return sum(map(matches, self._headers.values()))

    def add(
        self, timestamp_ms: int, key: bytes | None, value: bytes | None, headers: EncodedHeaders, nbytes: int
    ) -> Delivery:
        """Add a record, and return its `Delivery`. `nbytes` is the largest size that it can have."""
        index = len(self.values)
        self.result.set_timestamp(index, timestamp_ms)
        self.values.append(value)
        keys = self._keys
        # The list of keys is created only for the first record that is not just a value, which speeds up bulk loads.
        if keys is None and (key is not None or headers or value is None):
            keys = [None] * index  # the earlier records have none
            self._keys = keys
        if keys is not None:
            keys.append(key)
            if headers:
                self._headers[index] = headers
        self.nbytes += nbytes
        return Delivery((self.result, index))

    def split(self) -> tuple[Self, Self]:
        """Return two batches that replace this one, each with half of its records. It must have at least two.

        The records keep their deliveries, their sequences and their deadline. The second batch gets the next `number`.
        """
        first_result, second_result, middle = self.result.split(len(self) // 2)
        first = type(self)(first_result, self.number, self.deadline)
        second = type(self)(second_result, self.number + 1, self.deadline)
        for index, value in enumerate(self.values):
            key = None if self._keys is None else self._keys[index]
            headers = self._headers.get(index, ())
            nbytes = RECORD_OVERHEAD_BYTES + len(key or b"") + len(value or b"") + measure_headers(headers)
            half = first if index < middle else second
            half.add(self.result.get_timestamp_ms(index), key, value, headers, nbytes)
        second.nbytes = self.nbytes - first.nbytes  # together, they release exactly what this batch has taken
        first.may_be_stored = self.may_be_stored
        second.may_be_stored = self.may_be_stored
        if self.sequence != NO_SEQUENCE:
            first.sequence = self.sequence
            second.sequence = (self.sequence + middle) & SEQUENCE_MASK
        return first, second

    def encode(
        self,
        topic: Topic,
        codec: str,
        compression: AutoCompression,
        producer_id: int,
        epoch: int,
        *,
        transactional: bool = False,
        sets_append_time: bool = True,
    ) -> None:
        """Build and compress the record batch, with its `sequence`, and store it in `encoded`.

        With `sets_append_time`, a topic with LogAppendTime gets the current time in the batch and in its deliveries.
        Otherwise the broker sets it.
        """
        times_ms = self.result.timestamps_ms
        payload = encode_columns(self.values, self._keys, self._headers, self.result.run_starts, times_ms)
        encoded = build_compressed_batch(
            payload,
            len(self.values),
            first_ms=times_ms[0],
            max_ms=max(times_ms),
            topic=topic,
            compression=compression,
            codec=codec,
            producer_id=producer_id,
            producer_epoch=epoch,
            base_sequence=self.sequence,
            flags=TRANSACTIONAL if transactional else 0,
        )
        if topic.log_append_time and sets_append_time:
            now_ms = time.time_ns() // 1_000_000
            encoded = with_append_time(encoded, now_ms)
            self.stamp(now_ms)
        self.encoded = encoded

    def stamp(self, append_ms: int) -> None:
        """Make all deliveries report `append_ms` as their timestamp: the time at which the log stored the batch."""
        self.result.run_starts = array("q", [0])  # one timestamp, which applies from record 0 on
        self.result.timestamps_ms = array("q", [append_ms])

    def fail(self, error: KafkaError) -> None:
        """Fail the delivery of every record. Each `DeliveryError` carries the key, value and headers of its record."""
        self.result.fail(error, (self.values, self._keys, self._headers))
