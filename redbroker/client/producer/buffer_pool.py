"""The memory for a producer's records: `buffer_bytes`, shared by all partitions.

A record takes its bytes when the producer accepts it. They are released when its batch is stored or has failed.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from redbroker.client.producer.batch import Batch
    from redbroker.client.producer.delivery import Delivery


NS_PER_MS = 1_000_000


def _raise_not_reserved(*_: Any) -> Any:
    raise AssertionError("No batch has reserved space.")


class Reservation:
    """Buffer space that one batch has taken in advance for records that have only a value: no key and no headers.

    It enables the fast path of `Producer.send_nowait`, which calls `append(value)` and `next_delivery()` directly. Of
    the reserved `nbytes`, `free_bytes` are still unused. Records that are sent before `timestamp_until_ns` share the
    timestamp of the previous record. There is one reservation at a time, and it ends before any other record is added.
    """

    __slots__ = ("append", "batch", "free_bytes", "nbytes", "next_delivery", "timestamp_until_ns", "topic")

    append: Callable[[bytes | None], None]
    next_delivery: Callable[[], Delivery]

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        """Accept no record, and hold no reference to the batch."""
        self.batch: Batch | None = None
        self.topic = ""
        self.nbytes = 0
        self.free_bytes = 0
        self.timestamp_until_ns = 0
        self.append = _raise_not_reserved
        self.next_delivery = _raise_not_reserved

    def start(self, batch: Batch, nbytes: int) -> None:
        """Accept value-only records for `batch`, up to `nbytes`."""
        self.batch = batch
        self.topic = batch.result.topic
        self.nbytes = nbytes
        self.free_bytes = nbytes
        self.timestamp_until_ns = 0
        self.append = batch.values.append
        self.next_delivery = batch.result.make_delivery_factory(len(batch.values))

    def set_timestamp(self, now_ns: int) -> None:
        """Set the timestamp of the next record and of those that follow in the same millisecond.

        If the clock is set back, the timestamp stays the same until the reservation ends.
        """
        batch = self.batch
        assert batch is not None
        now_ms = now_ns // NS_PER_MS
        batch.result.set_timestamp(len(batch.values), now_ms)
        self.timestamp_until_ns = (now_ms + 1) * NS_PER_MS


class BufferPool:
    """Counts the bytes of records that are neither stored nor failed: `free` of `size` bytes are free.

    Callers that wait get space in the order of their calls, also if a later record would fit earlier.
    """

    __slots__ = ("_waiters", "free", "reservation", "size")

    def __init__(self, size: int) -> None:
        self.size = size
        self.free = size
        # Space that one batch at a time takes in advance, so that `Producer.send_nowait` need not call `take` for each
        # record. It is empty until `reserve` is called.
        self.reservation = Reservation()
        # The callers that wait for space, oldest first: the bytes that each needs, and the future that wakes it.
        self._waiters: deque[tuple[int, asyncio.Future[None]]] = deque()

    def take(self, nbytes: int) -> bool:
        """Take `nbytes` for a record and return True, or return False if not enough bytes are free.

        If a batch has reserved space in advance, the unused part of that is given back first.
        """
        if self.reservation.batch is not None:
            self.end_reservation()
        free = self.free - nbytes
        if free < 0:
            return False
        self.free = free
        return True

    def release(self, nbytes: int) -> None:
        """Give bytes back to the pool, and wake the first waiter if its record fits now."""
        self.free += nbytes
        self._wake_first()

    async def wait(self, nbytes: int) -> None:
        """Wait until `nbytes` are free and all earlier waiters are served. This does not take the bytes.

        The caller must call `take` before its next `await`. After that, the next waiter is woken and may take them.
        """
        if nbytes <= self.free and not self._waiters:
            return
        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[None] = loop.create_future()
        self._waiters.append((nbytes, waiter))
        try:
            await waiter
        finally:
            self._waiters.remove((nbytes, waiter))
            loop.call_soon(self._wake_first)

    def _wake_first(self) -> None:
        if self._waiters:
            nbytes, waiter = self._waiters[0]
            if nbytes <= self.free and not waiter.done():
                waiter.set_result(None)

    # --- reserved space ------------------------------------------------------------------------------------------

    def reserve(self, batch: Batch, nbytes_max: int) -> None:
        """Take up to `nbytes_max` in advance for value-only records of `batch`, unless a caller waits for space."""
        nbytes = min(nbytes_max, self.free)
        if nbytes > 0 and not self._waiters:
            self.free -= nbytes
            self.reservation.start(batch, nbytes)

    def end_reservation(self) -> None:
        """End the reservation, if there is one: add its used bytes to its batch, and give the rest back to the pool."""
        reservation = self.reservation
        batch = reservation.batch
        if batch is not None:
            batch.nbytes += reservation.nbytes - reservation.free_bytes
            self.free += reservation.free_bytes
            reservation.clear()
