"""Searches the events and jobs that wait beside the log for some bytes. A search of the logs cannot find them."""

import base64
from collections.abc import Container, Sequence
from typing import TYPE_CHECKING, TypedDict

from redbroker.base.errors import KafkaError, UsageError
from redbroker.engine.loads import limit_page_bytes
from redbroker.wire.compression import decompress
from redbroker.wire.records import ATTRIBUTES_AT, CODEC_BITS, HEADER_BYTES

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic

NEEDLES_MAX = 20
RECORDS_AT_ONCE = 500
PAGE_BYTES = 1 << 20
DECOMPRESSED_BYTES_MAX = 16 << 10
SEARCHED_RECORDS_MAX = 50_000
SEARCHED_BYTES_MAX = 32 << 20
FOUND_RECORDS_MAX = 500
FOUND_BYTES_MAX = 4 << 20
"""The search ends when it has reached one of these four limits."""


class DelayedMatchRow(TypedDict):
    """A delayed event or job, or a job that has a unique key and is not appended yet."""

    topic: str
    partition: int
    id: str
    due_ms: int
    is_due: bool
    batch: str
    """The batch with its record, in base64."""


class DelayedMatches(TypedDict):
    """The waiting records that may be what a reader looks for."""

    jobs: list[DelayedMatchRow]
    """The jobs or events."""
    topics: list[str]
    """The topics that were searched."""
    unfinished_topics: list[str]
    """Those of them in which a limit has ended the search."""


async def search_delayed(
    engine: Engine, topics: Sequence[Topic], needles: Sequence[bytes], first: Container[tuple[str, int]] = ()
) -> DelayedMatches:
    """Return the waiting records of these topics that contain a needle. Begin with the partitions in `first`."""
    search = _DelayedSearch(engine, needles)
    partitions = [(topic, partition) for topic in topics for partition in range(topic.partitions)]
    partitions.sort(key=lambda pair: (pair[0].name, pair[1]) not in first)
    unfinished_names = set()
    for topic, partition in partitions:
        if not await search.search_partition(topic, partition):
            unfinished_names.add(topic.name)
    names = [topic.name for topic in topics]
    return {"jobs": search.rows, "topics": names, "unfinished_topics": sorted(unfinished_names)}


def parse_needles(option: str) -> list[bytes]:
    """Parse the option `needles`. Raises `UsageError` if it is wrong."""
    error = UsageError(f"the option needles has 1 to {NEEDLES_MAX} strings of hex digits, with commas between them")
    try:
        needles = [bytes.fromhex(word) for word in option.split(",")]
    except ValueError:
        raise error from None
    if len(needles) > NEEDLES_MAX or not all(needles):
        raise error
    return needles


class _DelayedSearch:
    """Searches the waiting records of partitions, within one budget for all of them."""

    def __init__(self, engine: Engine, needles: Sequence[bytes]) -> None:
        self._engine = engine
        self._needles = needles
        self._records_left = SEARCHED_RECORDS_MAX
        self._bytes_left = limit_page_bytes(SEARCHED_BYTES_MAX)
        self._found_bytes = 0
        self.rows: list[DelayedMatchRow] = []

    async def search_partition(self, topic: Topic, partition: int) -> bool:
        """Add the matches of a partition to `rows`. Return False if the budget has ended before its last record."""
        delayed = self._engine.delayed
        # Records leave at the front, which lowers the ranks of the others. Going backwards, none is skipped for that.
        end_rank = await delayed.count(topic, partition)
        now_ms = await delayed.now_ms(topic) if end_rank else 0
        # `end_rank` records, in the order of their due times, are left to search. Pages can overlap as ranks shift.
        seen_ids = set()
        count = RECORDS_AT_ONCE
        while end_rank > 0:
            if self._is_exhausted:
                return False
            count = min(count, end_rank)
            records = await delayed.list_waiting(topic, partition, count, skip=end_rank - count, max_bytes=PAGE_BYTES)
            page_bytes = sum(len(record.batch) for record in records)
            self._records_left -= count
            self._bytes_left -= page_bytes
            if page_bytes >= PAGE_BYTES and len(records) < count:  # the page has ended early, so it would leave a gap
                count = max(1, len(records) // 2)
                continue
            end_rank -= count
            for record in records:
                if record.id not in seen_ids and self._may_match(record.batch):
                    seen_ids.add(record.id)
                    self._found_bytes += len(record.batch)
                    row = DelayedMatchRow(
                        topic=topic.name,
                        partition=partition,
                        id=record.id,
                        due_ms=record.due_ms,
                        is_due=record.due_ms <= now_ms,
                        batch=base64.b64encode(record.batch).decode(),
                    )
                    self.rows.append(row)
        return True

    @property
    def _is_exhausted(self) -> bool:
        has_found_enough = len(self.rows) >= FOUND_RECORDS_MAX or self._found_bytes >= FOUND_BYTES_MAX
        return has_found_enough or self._records_left <= 0 or self._bytes_left <= 0

    def _may_match(self, batch: bytes) -> bool:
        """Return whether a batch contains a needle, or is compressed and cannot be searched here."""
        attributes = int.from_bytes(batch[ATTRIBUTES_AT : ATTRIBUTES_AT + 2])
        data = batch
        if codec := attributes & CODEC_BITS:
            try:
                data = decompress(codec, batch[HEADER_BYTES:], DECOMPRESSED_BYTES_MAX)
            except KafkaError:
                return True
            self._bytes_left -= len(data)
        return any(needle in data for needle in self._needles)
