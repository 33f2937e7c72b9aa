"""The Fetch requests of one consumer. `wait` sends them, and `read` takes their results.

So a leader that hangs delays only its own partitions. While a request waits for records, other partitions of its
leader get another one. Both end at the same time, and then one request has all partitions again.
"""

import asyncio
import contextlib
import time
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError, value_or_raise
from redbroker.client.remote.leaders import PartitionApi
from redbroker.engine.log.log import Read, ReadResult, StoredBatch
from redbroker.engine.log.reading import AbortedTransaction
from redbroker.security.permissions import Permission
from redbroker.wire.records import HEADER_BYTES, LENGTH_END, read_header

if TYPE_CHECKING:
    from redbroker.base.background import TaskSet
    from redbroker.client.remote.leaders import Leaders, Part
    from redbroker.client.remote.target import Address

FETCH = PartitionApi(
    "fetch",
    Permission.READ_TOPIC,
    name="topic",
    has_ids=True,
    topics=("topics", "responses"),
    number=("partition", "partition_index"),
)
WAIT_S = 0.5
"""How long a request asks the broker to wait for records."""
WAITING_MAX = 2
"""So many requests can wait at each leader. One further request waits only for `SHORT_WAIT_S`."""
SHORT_WAIT_S = 0.02
BYTES_MAX = 1 << 29
RETRY_S = 0.05
WRONG_EPOCH = frozenset({ErrorCode.FENCED_LEADER_EPOCH, ErrorCode.UNKNOWN_LEADER_EPOCH})

Position = tuple[bytes, int, int, int]
"""The topic id, partition, offset and leader epoch of a read."""


class InFlight(NamedTuple):
    """A request, and when its wait ends."""

    positions: frozenset[Position]
    leader: object
    until_s: float


class RemoteFetches:
    """Fetches for one consumer in the background, and keeps the results until `read`. It implements `Fetches`."""

    def __init__(self, leaders: Leaders, tasks: TaskSet) -> None:
        self._leaders = leaders
        self._tasks = tasks
        self._in_flight: list[InFlight] = []
        self._results: dict[Position, ReadResult | KafkaError] = {}
        self._next_offsets: dict[tuple[bytes, int], int] = {}  # the offset after the last result of each partition
        self._max_bytes = BYTES_MAX
        self._arrived = asyncio.Event()
        self._backoff = Backoff(RETRY_S)

    async def read(self, reads: Sequence[Read], max_bytes: int) -> list[ReadResult | KafkaError | None]:
        """Return the results that have arrived for these reads, or None for each without one. Sends no request.

        Results for other positions are discarded. `max_bytes` limits the requests that `wait` sends next.
        """
        results = self._results
        self._results = {}
        self._max_bytes = min(max_bytes, BYTES_MAX)
        self._arrived.clear()
        return [results.get(_get_position(read)) for read in reads]

    async def wait(self, reads: Sequence[tuple[Read, ReadResult | None]], timeout_s: float, take: object) -> None:
        """Start requests for the reads that have neither a request nor a result, then wait until any request ends.

        Each read comes with its last result, or None. If all reads of a leader have just found nothing, and a request
        to it is about to end, they are not sent yet: the next call requests all of them together.
        After `timeout_s`, it returns without an error. It never calls `take`, because `read` returns all results.
        """
        reads_by_leader = self._group_unrequested(reads)
        idle_positions = {_get_position(read) for read, result in reads if result is not None}
        for leader, leader_reads in reads_by_leader.items():
            # Otherwise two requests that miss each other's end would take turns for good, each for `SHORT_WAIT_S`.
            if self._has_ending_request(leader) and idle_positions.issuperset(map(_get_position, leader_reads)):
                continue
            self._start_fetch(leader, leader_reads, max_bytes=self._max_bytes // len(reads_by_leader) + 1)
        if len(self._next_offsets) > 2 * len(reads) + 1_000:  # most entries are of partitions that are no longer read
            self._next_offsets.clear()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._arrived.wait()

    def _group_unrequested(
        self, reads: Sequence[tuple[Read, ReadResult | None]]
    ) -> dict[Address | KafkaError, list[Read]]:
        """Return the reads that have neither a result nor a request in flight, by leader."""
        requested_positions = set(self._results)
        for request in self._in_flight:
            requested_positions.update(request.positions)
        reads_by_leader: dict[Address | KafkaError, list[Read]] = {}
        for read, _ in reads:
            if _get_position(read) not in requested_positions:
                leader = self._leaders.topics.get_leader(read.topic, read.partition)
                reads_by_leader.setdefault(leader, []).append(read)
        return reads_by_leader

    def _has_ending_request(self, leader: Address | KafkaError) -> bool:
        """Return whether the wait of a request to this leader ends about now."""
        now_s = time.monotonic()
        wait_ends_s = (request.until_s for request in self._in_flight if request.leader == leader)
        return any(abs(end_s - now_s) <= SHORT_WAIT_S for end_s in wait_ends_s)

    def _start_fetch(self, leader: Address | KafkaError, reads: list[Read], max_bytes: int) -> None:
        """Choose how long a Fetch request for `reads` waits for records, and send it in a background task.

        Nothing is sent if more than `WAITING_MAX` requests are in flight to this leader already.
        """
        other_wait_ends_s = [request.until_s for request in self._in_flight if request.leader == leader]
        if len(other_wait_ends_s) > WAITING_MAX:
            return
        now_s = time.monotonic()
        follows_seek = any(self._next_offsets.get((read.topic.hex, read.partition)) != read.offset for read in reads)
        if follows_seek:  # the consumer wants to know at once where the log ends
            wait_s = 0.0
        elif len(other_wait_ends_s) == WAITING_MAX:  # this is the last request allowed, so it must end soon
            wait_s = SHORT_WAIT_S
        else:  # end together with the other requests to this leader, so that one request can then replace them all
            wait_end_s = max(other_wait_ends_s, default=now_s + WAIT_S)
            wait_s = max(wait_end_s - now_s, SHORT_WAIT_S)
        request = InFlight(frozenset(map(_get_position, reads)), leader, now_s + wait_s)
        self._in_flight.append(request)
        self._tasks.start(self._fetch(request, leader, reads, wait_s, max_bytes))

    def _with_leader_epoch(self, read: Read) -> Read:
        """Return the read with the current leader epoch of its partition, if it names none."""
        if read.leader_epoch >= 0:
            return read
        return read._replace(leader_epoch=self._leaders.topics.get_leader_epoch(read.topic, read.partition))

    async def _fetch(
        self, request: InFlight, leader: Address | KafkaError, reads: list[Read], wait_s: float, max_bytes: int
    ) -> None:
        """Send one Fetch request, keep its results for `read`, and end the current `wait`.

        If all partitions fail, or one has a wrong leader epoch, the results are held back for a short delay.
        """
        sent_reads = [self._with_leader_epoch(read) for read in reads]
        try:
            responses, throttle_s = await self._leaders.ask_leader(
                leader,
                FETCH,
                [make_fetch_part(read) for read in sent_reads],
                wait_s=WAIT_S,  # not sent: it selects a connection for requests that wait, and extends the time limit
                max_wait_ms=int(1000 * wait_s),
                min_bytes=1,
                max_bytes=max_bytes,
                isolation_level=int(reads[0].committed),
            )
            results = list(map(parse_fetch_result, sent_reads, responses))
            error_codes = [result.code for result in results if isinstance(result, KafkaError)]
            if len(error_codes) == len(results) or WRONG_EPOCH.intersection(error_codes):
                delay_s = max(self._backoff.next_delay_s(), throttle_s)
                await asyncio.sleep(delay_s)  # the metadata is refreshed meanwhile
            for read, result in zip(reads, results, strict=True):
                self._results[_get_position(read)] = result
                if isinstance(result, ReadResult):  # `_start_fetch` takes a read from another offset for a seek
                    next_offset = result.batches[-1].next_offset if result.batches else read.offset
                    self._next_offsets[read.topic.hex, read.partition] = next_offset
        finally:
            self._in_flight.remove(request)
            self._arrived.set()


def _get_position(read: Read) -> Position:
    return read.topic.hex, read.partition, read.offset, read.leader_epoch


def make_fetch_part(read: Read) -> Part:
    """Return the partition of a read with its fields for a Fetch request."""
    fields = {
        "fetch_offset": read.offset,
        "current_leader_epoch": read.leader_epoch,
        "partition_max_bytes": min(read.max_bytes, BYTES_MAX),
    }
    return read.topic, read.partition, fields


def parse_fetch_result(read: Read, response: Any) -> ReadResult | KafkaError:
    """Convert one partition of a Fetch response to a `ReadResult`. An error is returned, not raised.

    The result has the leader epoch of the read: a leader with another epoch would have returned an error.
    """
    try:
        batches = list(split_batches(value_or_raise(response).records or b""))
    except KafkaError as error:
        return error
    # Kafka's protocol does not say where an aborted transaction ends, so these offsets are -1.
    aborted = [
        AbortedTransaction(transaction.producer_id, transaction.first_offset, marker=-1, last_stable_offset=-1)
        for transaction in response.aborted_transactions or ()
    ]
    return ReadResult(
        log_start_offset=response.log_start_offset,
        high_watermark=response.high_watermark,
        leader_epoch=read.leader_epoch,
        written=0,  # the bytes that were ever appended are not in Kafka's protocol
        batches=batches,
        nbytes=sum(len(stored.batch) for stored in batches),
        last_stable_offset=response.last_stable_offset,
        aborted=sorted(aborted, key=lambda transaction: transaction.first_offset),
    )


def split_batches(records: bytes | memoryview) -> Iterator[StoredBatch]:
    """Yield the complete batches in the records of a response. Apache Kafka cuts the last one at the size limit."""
    rest = memoryview(records)
    while len(rest) >= HEADER_BYTES:
        batch_length = int.from_bytes(rest[LENGTH_END - 4 : LENGTH_END])  # it counts the bytes after this field
        if len(rest) < LENGTH_END + batch_length:
            return
        header = read_header(rest)
        next_offset = header.base_offset + header.last_offset_delta + 1
        yield StoredBatch(bytes(rest[: header.nbytes]), header.base_offset, next_offset, header.partition_leader_epoch)
        rest = rest[header.nbytes :]
