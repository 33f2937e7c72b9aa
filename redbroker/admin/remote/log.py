"""The offsets and records of partitions."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

from redbroker.admin.remote.connection import checked
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.log.log import Bounds, Read, ReadResult
from redbroker.engine.log.partitions import StoredBatch
from redbroker.engine.log.reading import AbortedTransaction
from redbroker.security.rights import Right
from redbroker.wire.records import read_headers

if TYPE_CHECKING:
    from redbroker.admin.remote.connection import PortConnection
    from redbroker.engine.metadata.topic import Topic

ARRIVING_MS = 100
"""How long a read waits for records that are on their way from the bucket."""
WAIT_S = 5.0
READ_COMMITTED = 1
NOTHING = ReadResult(-1, -1, -1, 0, [], 0)
"""The result of a partition that a response omits, because of a quota."""


class PortLog:
    """Like `engine.log`. The partitions of a call belong to one topic, and each of them has a result or an error."""

    def __init__(self, connection: PortConnection) -> None:
        self._connection = connection

    async def bounds(
        self, wanted: Sequence[tuple[Topic, int]], *, fail_fast: bool = False
    ) -> list[Bounds | KafkaError]:
        """Where the logs start and end."""
        found = await self._connection.report("topic.bounds", wanted[0][0].name) if wanted else []
        missing: Any = {"error_code": ErrorCode.UNKNOWN_TOPIC_ID, "error_message": "The topic was created again."}
        return [
            KafkaError(ErrorCode(each["error_code"]), each["error_message"])
            if "error_code" in each
            else Bounds(*(each[name] for name in Bounds._fields))
            for each in (found[number] if number < len(found) else missing for _, number in wanted)
        ]

    async def find_time(self, wanted: Sequence[tuple[Topic, int, int]]) -> list[tuple[int, int] | KafkaError | None]:
        """The offset and time of the first record at or after a time. None if there is none."""
        if not wanted:
            return []
        name = wanted[0][0].name
        partitions = [{"partition_index": number, "timestamp": max(0, time_ms)} for _, number, time_ms in wanted]
        topics = [{"name": name, "partitions": partitions}]
        [found] = (await self._connection.ask("list_offsets", replica_id=-1, topics=topics)).topics
        return [
            await self._connection.error(each, Right.DESCRIBE_TOPIC, name)
            or ((each.offset, each.timestamp) if each.offset >= 0 else None)
            for each in found.partitions
        ]

    async def trim(self, wanted: Sequence[tuple[Topic, int, int]]) -> list[int | KafkaError]:
        """Delete the records before offsets. Returns the new log start offsets."""
        name = wanted[0][0].name
        partitions = [{"partition_index": number, "offset": offset} for _, number, offset in wanted]
        topics = [{"name": name, "partitions": partitions}]
        [found] = (await self._connection.ask("delete_records", topics=topics, timeout_ms=10_000)).topics
        results = {each.partition_index: each for each in found.partitions}
        return [
            await self._connection.error(results[number], Right.DELETE_TOPIC, name) or results[number].low_watermark
            for _, number, _ in wanted
        ]

    async def read(self, reads: Sequence[Read], *, max_bytes: int) -> list[ReadResult | KafkaError]:
        """The batches from the offsets on."""
        found = await self._fetch(reads, max_bytes, ARRIVING_MS)
        results: list[ReadResult | KafkaError] = []
        for read in reads:
            each = found.get(read.partition)
            results.append(NOTHING if each is None else await self._error(each, read) or _result(each))
        return results

    async def _error(self, result: Any, read: Read) -> KafkaError | None:
        if result.error_code == ErrorCode.KAFKA_STORAGE_ERROR:  # Fetch has no error messages
            return KafkaError(
                ErrorCode.KAFKA_STORAGE_ERROR,
                f"{read.topic.name}:{read.partition}: the worker cannot read offset {read.offset} from the bucket or"
                " from Redis. Its log has the reason.",
            )
        return await self._connection.error(result, Right.READ_TOPIC, read.topic.name)

    async def wait(self, reads: Sequence[tuple[Read, ReadResult]], missing_bytes: int, timeout_s: float) -> None:
        """Wait until there are new records, or for some seconds."""
        await self._fetch([read for read, _ in reads], missing_bytes, int(1_000 * min(timeout_s, WAIT_S)))

    async def _fetch(self, reads: Sequence[Read], max_bytes: int, wait_ms: int) -> dict[int, Any]:
        topic = reads[0].topic
        partitions = [
            {"partition": each.partition, "fetch_offset": each.offset, "partition_max_bytes": each.max_bytes}
            for each in reads
        ]
        response = await self._connection.ask(
            "fetch", max_wait_ms=wait_ms, min_bytes=1, max_bytes=max_bytes,
            isolation_level=READ_COMMITTED if reads[0].committed else 0,
            topics=[{"topic": topic.name, "topic_id": topic.id, "partitions": partitions}],
        )  # fmt: skip
        return {each.partition_index: each for found in checked(response).responses for each in found.partitions}


def _result(found: Any) -> ReadResult:
    records = bytes(found.records or b"")
    aborted = [
        AbortedTransaction(each.producer_id, each.first_offset, -1, -1) for each in found.aborted_transactions or ()
    ]
    return ReadResult(
        found.log_start_offset, found.high_watermark, -1, 0, list(_batches(records)), len(records),
        last_stable_offset=found.last_stable_offset, aborted=sorted(aborted, key=lambda each: each.first_offset),
    )  # fmt: skip


def _batches(records: bytes) -> Iterator[StoredBatch]:
    """A worker sends only whole batches."""
    at = 0
    for header in read_headers(records):
        end = header.base_offset + header.last_offset_delta + 1
        yield StoredBatch(records[at : at + header.nbytes], header.base_offset, end, header.partition_leader_epoch)
        at += header.nbytes
