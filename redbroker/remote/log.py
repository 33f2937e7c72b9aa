"""The records and offsets of partitions, from their leaders."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from itertools import accumulate
from typing import TYPE_CHECKING, Any

from redbroker.base.background import shielded
from redbroker.base.backoff import Backoff
from redbroker.base.errors import KafkaError
from redbroker.engine.log.log import Append, Appended, Bounds, EpochEnd, Read, ReadResult
from redbroker.remote.appends import Appends
from redbroker.remote.fetches import BYTES_MAX, FETCH, RemoteFetches, part_of, result_of
from redbroker.remote.leaders import MOVED, Shape
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.base.background import Tasks
    from redbroker.engine.interface import Wants
    from redbroker.engine.metadata.topic import Topic
    from redbroker.remote.leaders import Leaders, Part

LIST_OFFSETS = Shape("list_offsets", Permission.DESCRIBE_TOPIC)
EPOCH_END = Shape("offset_for_leader_epoch", Permission.DESCRIBE_TOPIC, "topic", number=("partition", "partition"))
DELETE_RECORDS = Shape("delete_records", Permission.DELETE_TOPIC)
EARLIEST = -2
LATEST = -1
TIMEOUT_MS = 10_000
ARRIVING_MS = 100
"""How long a read waits for records that are on their way from the bucket."""
MOVE_S = 15.0
"""Without `fail_fast`, a request waits so long for a new leader."""


class RemoteLog:
    """See `ClientLog`. Kafka's protocol has neither the size nor the largest timestamp of a log: both are -1."""

    def __init__(self, leaders: Leaders, tasks: Tasks) -> None:
        self._leaders = leaders
        self._tasks = tasks
        self._open: dict[object, tuple[dict[object, Part], asyncio.Task[dict[object, Any]]]] = {}
        self.appends = Appends(leaders, tasks)
        self.throttle_ms = self.appends.throttle_ms

    def submit(
        self, entries: Sequence[Append], *, acks: int, timeout_ms: int
    ) -> list[asyncio.Future[Appended | KafkaError]]:
        return [self.appends.submit(each, acks, timeout_ms) for each in entries]

    def master_of(self, topic: Topic, number: int) -> object:
        leader = self._leaders.topics.leader(topic, number)
        return None if isinstance(leader, KafkaError) else leader

    def fetches(self) -> RemoteFetches:
        return RemoteFetches(self._leaders, self._tasks)

    async def read(
        self, reads: Sequence[Read], *, max_bytes: int, wait_ms: int = ARRIVING_MS
    ) -> list[ReadResult | KafkaError]:
        found = await self._ask(
            FETCH,
            [part_of(each) for each in reads],
            False,
            wait_s=wait_ms / 1000,
            max_wait_ms=wait_ms,
            min_bytes=1,
            max_bytes=min(max_bytes, BYTES_MAX),
            isolation_level=int(any(each.committed for each in reads)),
        )
        return list(map(result_of, reads, found))

    async def bounds(
        self, partitions: Sequence[tuple[Topic, int]], *, fail_fast: bool = False
    ) -> list[Bounds | KafkaError]:
        found = await asyncio.gather(
            *(
                self._offsets([(*each, place) for each in partitions], fail_fast, committed)
                for place, committed in ((EARLIEST, False), (LATEST, True), (LATEST, False))
            )
        )
        return list(map(_bounds, *found))

    async def find_time(
        self, wants: Wants, *, fail_fast: bool = False
    ) -> list[tuple[int, int, int] | KafkaError | None]:
        found = await self._offsets([(topic, number, max(0, at)) for topic, number, at in wants], fail_fast, False)
        return [
            each
            if isinstance(each, KafkaError)
            else None
            if each.offset < 0
            else (each.offset, each.timestamp, each.leader_epoch)
            for each in found
        ]

    async def epoch_end(self, wants: Wants, *, fail_fast: bool = False) -> list[EpochEnd | KafkaError]:
        current = self._leaders.topics.leader_epoch
        parts = [
            (topic, number, {"leader_epoch": epoch, "current_leader_epoch": current(topic, number)})
            for topic, number, epoch in wants
        ]
        found = await self._ask(EPOCH_END, parts, fail_fast, replica_id=-1)
        return [
            each
            if isinstance(each, KafkaError)
            else EpochEnd(each.leader_epoch, each.end_offset, fields["current_leader_epoch"])
            for (*_, fields), each in zip(parts, found, strict=True)
        ]

    async def trim(self, wants: Wants) -> list[int | KafkaError]:
        parts = [(topic, number, {"offset": offset}) for topic, number, offset in wants]
        found = await self._ask(DELETE_RECORDS, parts, False, timeout_ms=TIMEOUT_MS)
        return [each if isinstance(each, KafkaError) else each.low_watermark for each in found]

    async def _offsets(self, wants: Wants, fail_fast: bool, committed: bool) -> list[Any]:
        parts = [(topic, number, {"timestamp": at}) for topic, number, at in wants]
        return await self._ask(
            LIST_OFFSETS, parts, fail_fast, replica_id=-1, isolation_level=int(committed), timeout_ms=TIMEOUT_MS
        )

    async def _ask(self, shape: Shape, parts: Sequence[Part], fail_fast: bool, /, **fields: Any) -> list[Any]:
        if fail_fast and len(parts) == 1:
            return [await self._ask_together(shape, parts[0], fields)]
        end_s = time.monotonic() + (0 if fail_fast else MOVE_S)
        backoff = Backoff(0.05, 1.0)
        while True:
            found = await self._leaders.ask(shape, parts, **fields)
            if time.monotonic() >= end_s or not any(getattr(each, "code", None) in MOVED for each in found):
                return found
            await backoff.pause()

    async def _ask_together(self, shape: Shape, part: Part, fields: dict[str, Any]) -> Any:
        """A consumer asks for each partition. Equal questions of one iteration of the event loop share a request."""
        key = (shape, *fields.values(), *part[2].values())
        place = (part[0].hex, part[1])

        async def ask() -> dict[object, Any]:
            parts, _ = self._open.pop(key)
            return dict(zip(parts, await self._leaders.ask(shape, list(parts.values()), **fields), strict=True))

        if key not in self._open:
            self._open[key] = {}, self._tasks.start(ask())
        parts, asking = self._open[key]
        parts[place] = part
        return (await shielded(asking))[place]


def _bounds(*found: Any) -> Bounds | KafkaError:
    """The three offsets were read at different times, and each of them only grows."""
    for each in found:
        if isinstance(each, KafkaError):
            return each
    start, stable, end = accumulate((each.offset for each in found), max)
    return Bounds(start, end, found[-1].leader_epoch, -1, -1, end, stable)
