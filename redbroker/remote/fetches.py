"""The Fetch requests of one consumer. `wait` sends them, and `read` takes their results.

So a leader that hangs delays only its own partitions. While a request waits for records, other partitions of its
leader get another one. Both end at the same time, and then one request has all partitions again.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError, raised
from redbroker.base.timeouts import timeout
from redbroker.engine.log.log import Read, ReadResult, StoredBatch
from redbroker.engine.log.reading import AbortedTransaction
from redbroker.remote.leaders import Shape
from redbroker.security.permissions import Permission
from redbroker.wire.records import HEADER_BYTES, LENGTH_END, read_header

if TYPE_CHECKING:
    from redbroker.base.background import Tasks
    from redbroker.remote.leaders import Leaders, Part
    from redbroker.remote.target import Address

FETCH = Shape(
    "fetch",
    Permission.READ_TOPIC,
    "topic",
    has_ids=True,
    topics=("topics", "responses"),
    number=("partition", "partition_index"),
)
WAIT_S = 0.5
WAITING_MAX = 2
"""For each leader. Further requests wait only for `SHORT_S`."""
SHORT_S = 0.02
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
    """See `Fetches`."""

    def __init__(self, leaders: Leaders, tasks: Tasks) -> None:
        self._leaders = leaders
        self._tasks = tasks
        self._in_flight: list[InFlight] = []
        self._results: dict[Position, ReadResult | KafkaError] = {}
        self._next: dict[tuple[bytes, int], int] = {}  # the offset after the last result of each partition
        self._max_bytes = BYTES_MAX
        self._arrived = asyncio.Event()

    async def read(self, reads: Sequence[Read], max_bytes: int) -> list[ReadResult | KafkaError | None]:
        results = self._results
        self._results = {}
        self._max_bytes = min(max_bytes, BYTES_MAX)
        self._arrived.clear()
        return [results.get(_position(each)) for each in reads]

    async def wait(self, reads: Sequence[tuple[Read, ReadResult | None]], timeout_s: float) -> None:
        asked = set(self._results).union(*(each.positions for each in self._in_flight))
        due: dict[Address | KafkaError, list[Read]] = {}
        for read, _ in reads:
            if _position(read) not in asked:
                due.setdefault(self._leaders.topics.leader(read.topic, read.partition), []).append(read)
        for leader, some in due.items():
            others = [each.until_s for each in self._in_flight if each.leader == leader]
            now_s = time.monotonic()
            if len(others) > WAITING_MAX:
                continue
            wait_s = max(others, default=now_s + WAIT_S) - now_s if len(others) < WAITING_MAX else 0
            # After a seek, the consumer wants to know at once where the log ends.
            continues = all(self._next.get((each.topic.hex, each.partition)) == each.offset for each in some)
            wait_s = max(wait_s, SHORT_S) * continues
            self._in_flight.append(request := InFlight(frozenset(map(_position, some)), leader, now_s + wait_s))
            self._tasks.start(self._fetch(request, leader, some, wait_s, self._max_bytes // len(due) + 1))
        if len(self._next) > 2 * len(reads) + 1_000:
            self._next.clear()
        with contextlib.suppress(TimeoutError):
            async with timeout(timeout_s):
                await self._arrived.wait()

    async def _fetch(
        self, request: InFlight, leader: Address | KafkaError, reads: list[Read], wait_s: float, max_bytes: int
    ) -> None:
        topics = self._leaders.topics
        sent = [
            each if each.leader_epoch >= 0 else each._replace(leader_epoch=topics.leader_epoch(*each[:2]))
            for each in reads
        ]
        try:
            found, throttle_s = await self._leaders.ask_one(
                leader,
                FETCH,
                [part_of(each) for each in sent],
                wait_s=WAIT_S,
                max_wait_ms=int(1000 * wait_s),
                min_bytes=1,
                max_bytes=max_bytes,
                isolation_level=int(reads[0].committed),
            )
            results = list(map(result_of, sent, found))
            codes = [each.code for each in results if isinstance(each, KafkaError)]
            if len(codes) == len(results) or WRONG_EPOCH.intersection(codes):
                await asyncio.sleep(max(RETRY_S, throttle_s))  # meanwhile, the leaders are read again
            for read, result in zip(reads, results, strict=True):
                self._results[_position(read)] = result
                if isinstance(result, ReadResult):
                    after = result.batches[-1].next_offset if result.batches else read.offset
                    self._next[read.topic.hex, read.partition] = after
        finally:
            self._in_flight.remove(request)
            self._arrived.set()


def _position(read: Read) -> Position:
    return read.topic.hex, read.partition, read.offset, read.leader_epoch


def part_of(read: Read) -> Part:
    """A partition in a request."""
    fields = {"fetch_offset": read.offset, "current_leader_epoch": read.leader_epoch}
    return read.topic, read.partition, fields | {"partition_max_bytes": min(read.max_bytes, BYTES_MAX)}


def result_of(read: Read, found: Any) -> ReadResult | KafkaError:
    """The result in a response. The leader has the epoch of the read, or it would have returned an error."""
    try:
        batches = list(batches_in(raised(found).records or b""))
    except KafkaError as error:
        return error
    aborted = [
        AbortedTransaction(each.producer_id, each.first_offset, -1, -1) for each in found.aborted_transactions or ()
    ]
    return ReadResult(
        found.log_start_offset,
        found.high_watermark,
        read.leader_epoch,
        0,
        batches,
        sum(len(each.batch) for each in batches),
        last_stable_offset=found.last_stable_offset,
        aborted=sorted(aborted, key=lambda each: each.first_offset),
    )


def batches_in(records: bytes | memoryview) -> Iterator[StoredBatch]:
    """The whole batches. Apache Kafka cuts the last one at the limit of the request."""
    rest = memoryview(records)
    while len(rest) >= HEADER_BYTES and len(rest) >= LENGTH_END + int.from_bytes(rest[LENGTH_END - 4 : LENGTH_END]):
        header = read_header(rest)
        end = header.base_offset + header.last_offset_delta + 1
        yield StoredBatch(bytes(rest[: header.nbytes]), header.base_offset, end, header.partition_leader_epoch)
        rest = rest[header.nbytes :]
