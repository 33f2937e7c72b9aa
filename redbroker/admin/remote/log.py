"""Reads the offsets and records of partitions through the Kafka port, and deletes records."""

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from redbroker.admin.reports import catalog
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.remote.fetches import FETCH, make_fetch_part, parse_fetch_result
from redbroker.client.remote.log import ARRIVING_MS, DELETE_RECORDS, LIST_OFFSETS, TIMEOUT_MS
from redbroker.engine.log.log import Bounds, Read, ReadResult

if TYPE_CHECKING:
    from redbroker.admin.remote.connection import PortConnection
    from redbroker.admin.reports import PartitionRange
    from redbroker.admin.reports.topics import BoundsErrorRow, BoundsRow
    from redbroker.engine.metadata.topic import Topic

WAIT_S = 5.0
OMITTED_RESULT = ReadResult(log_start_offset=-1, high_watermark=-1, leader_epoch=-1, written=0, batches=[], nbytes=0)
"""The result of a partition that a response omits, because of a quota."""
CONSUMER_REPLICA_ID = -1
"""Kafka's `replica_id` in the requests of a client."""


class RecordRequests:
    """The methods of `ThroughPort` that read offsets and records, and delete records, with Kafka requests."""

    connection: PortConnection

    async def load_bounds(
        self, topic: Topic, partitions: Iterable[int], *, fail_fast: bool = False
    ) -> list[Bounds | KafkaError]:
        rows = await self.connection.load_report(catalog.TOPIC_BOUNDS, topic.name)
        results: list[Bounds | KafkaError] = []
        for partition in partitions:
            if partition < len(rows):
                results.append(_parse_bounds(rows[partition]))
            else:  # a topic never loses partitions, so this must be a new one with the same name
                results.append(KafkaError(ErrorCode.UNKNOWN_TOPIC_ID, "The topic was created again."))
        return results

    async def find_time(
        self, topic: Topic, partitions: Iterable[int], time_ms: int
    ) -> Sequence[tuple[int, ...] | KafkaError | None]:
        """Return for each partition the (offset, timestamp) of its first record at or after `time_ms`, or None."""
        timestamp = max(0, time_ms)  # negative ones have special meanings in ListOffsets
        parts = [(topic, partition, {"timestamp": timestamp}) for partition in partitions]
        results = await self.connection.ask_about_partitions(LIST_OFFSETS, parts, replica_id=CONSUMER_REPLICA_ID)
        first_records: list[tuple[int, ...] | KafkaError | None] = []
        for result in results:
            if isinstance(result, KafkaError):
                first_records.append(result)
            elif result.offset >= 0:
                first_records.append((result.offset, result.timestamp))
            else:
                first_records.append(None)
        return first_records

    async def count_records(self, topic: Topic, ranges: Sequence[PartitionRange]) -> list[int]:
        return await self.connection.load_report(catalog.TOPIC_COUNTS, topic.name, ranges)

    async def delete_records(self, topic: Topic, before: Mapping[int, int]) -> list[int | KafkaError]:
        parts = [(topic, partition, {"offset": offset}) for partition, offset in before.items()]
        results = await self.connection.ask_about_partitions(DELETE_RECORDS, parts, timeout_ms=TIMEOUT_MS)
        return [result if isinstance(result, KafkaError) else result.low_watermark for result in results]

    async def read(self, reads: Sequence[Read], *, max_bytes: int) -> list[ReadResult | KafkaError]:
        results = await self._fetch(reads, max_bytes=max_bytes, wait_ms=ARRIVING_MS)
        return [_parse_fetch_result(read, result) for read, result in zip(reads, results, strict=False)]

    async def wait(self, reads: Sequence[tuple[Read, ReadResult]], timeout_s: float) -> None:
        """Wait until a Fetch from the offsets of these reads finds a record, but at most `timeout_s` or `WAIT_S`."""
        wait_ms = int(1_000 * min(timeout_s, WAIT_S))
        await self._fetch([read for read, _ in reads], max_bytes=1, wait_ms=wait_ms)

    async def _fetch(self, reads: Sequence[Read], *, max_bytes: int, wait_ms: int) -> list[Any]:
        """Send a Fetch that waits up to `wait_ms` for a record. Return the struct or the error of each partition."""
        return await self.connection.ask_about_partitions(
            FETCH,
            [make_fetch_part(read) for read in reads],
            max_wait_ms=wait_ms,
            min_bytes=1,
            max_bytes=max_bytes,
            isolation_level=int(reads[0].committed),  # 1 is read_committed, 0 is read_uncommitted
        )


def _parse_bounds(row: BoundsRow | BoundsErrorRow) -> Bounds | KafkaError:
    """Return the bounds, or the error, in a row of a worker's report."""
    if "error_code" in row:
        return KafkaError(ErrorCode(row["error_code"]), row["error_message"])
    return Bounds(
        log_start_offset=row["log_start_offset"],
        high_watermark=row["high_watermark"],
        leader_epoch=row["leader_epoch"],
        nbytes=row["nbytes"],
        max_timestamp=row["max_timestamp"],
        log_end_offset=row["log_end_offset"],
        last_stable_offset=row["last_stable_offset"],
    )


def _parse_fetch_result(read: Read, result: Any) -> ReadResult | KafkaError:
    """Convert one partition of a Fetch response, or its error, to the result of a read.

    A partition that the worker has left out because of a quota gets a result without batches, and no error.
    """
    code = result.code if isinstance(result, KafkaError) else None
    if code is ErrorCode.KAFKA_STORAGE_ERROR:  # Fetch has no error messages
        return KafkaError(
            code,
            f"{read.topic.name}:{read.partition}: the worker cannot read offset {read.offset} from the bucket or"
            " from Redis. Its log has the reason.",
        )
    if code is ErrorCode.THROTTLING_QUOTA_EXCEEDED:
        return OMITTED_RESULT
    return parse_fetch_result(read, result)
