"""The offsets and records of partitions."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.log.log import Bounds, Read, ReadResult
from redbroker.remote.fetches import FETCH, part_of, result_of
from redbroker.remote.log import ARRIVING_MS, DELETE_RECORDS, LIST_OFFSETS, TIMEOUT_MS

if TYPE_CHECKING:
    from redbroker.admin.remote.connection import PortConnection
    from redbroker.engine.metadata.topic import Topic

WAIT_S = 5.0
NOTHING = ReadResult(-1, -1, -1, 0, [], 0)
"""The result of a partition that a response omits, because of a quota."""


class RecordRequests:
    """The calls of `Cluster` for records."""

    connection: PortConnection

    async def bounds(
        self, topic: Topic, partitions: Iterable[int], *, fail_fast: bool = False
    ) -> list[Bounds | KafkaError]:
        found = await self.connection.report("topic.bounds", topic.name)
        missing: Any = {"error_code": ErrorCode.UNKNOWN_TOPIC_ID, "error_message": "The topic was created again."}
        return [
            KafkaError(ErrorCode(each["error_code"]), each["error_message"])
            if "error_code" in each
            else Bounds(*(each[name] for name in Bounds._fields))
            for each in (found[number] if number < len(found) else missing for number in partitions)
        ]

    async def find_time(
        self, topic: Topic, partitions: Iterable[int], time_ms: int
    ) -> Sequence[tuple[int, ...] | KafkaError | None]:
        parts = [(topic, number, {"timestamp": max(0, time_ms)}) for number in partitions]
        return [
            each if isinstance(each, KafkaError) else (each.offset, each.timestamp) if each.offset >= 0 else None
            for each in await self.connection.ask_about(LIST_OFFSETS, parts, replica_id=-1)
        ]

    async def count(self, topic: Topic, ranges: Sequence[tuple[int, int, int]]) -> list[int]:
        return list(await self.connection.report("topic.counts", topic.name, ranges))

    async def delete_records(self, topic: Topic, before: Mapping[int, int]) -> list[int | KafkaError]:
        parts = [(topic, number, {"offset": offset}) for number, offset in before.items()]
        found = await self.connection.ask_about(DELETE_RECORDS, parts, timeout_ms=TIMEOUT_MS)
        return [each if isinstance(each, KafkaError) else each.low_watermark for each in found]

    async def read(self, reads: Sequence[Read], *, max_bytes: int) -> list[ReadResult | KafkaError]:
        return list(map(_result, reads, await self._fetch(reads, max_bytes, ARRIVING_MS)))

    async def wait(self, reads: Sequence[tuple[Read, ReadResult]], timeout_s: float) -> None:
        await self._fetch([read for read, _ in reads], 1, int(1_000 * min(timeout_s, WAIT_S)))

    async def _fetch(self, reads: Sequence[Read], max_bytes: int, wait_ms: int) -> list[Any]:
        return await self.connection.ask_about(
            FETCH,
            [part_of(each) for each in reads],
            max_wait_ms=wait_ms,
            min_bytes=1,
            max_bytes=max_bytes,
            isolation_level=int(reads[0].committed),
        )


def _result(read: Read, found: Any) -> ReadResult | KafkaError:
    code = found.code if isinstance(found, KafkaError) else None
    if code is ErrorCode.KAFKA_STORAGE_ERROR:  # Fetch has no error messages
        return KafkaError(
            code,
            f"{read.topic.name}:{read.partition}: the worker cannot read offset {read.offset} from the bucket or"
            " from Redis. Its log has the reason.",
        )
    return NOTHING if code is ErrorCode.THROTTLING_QUOTA_EXCEEDED else result_of(read, found)
