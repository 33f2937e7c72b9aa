"""A tiered topic with the records of several customers, for tests of erasure."""

from pathlib import Path
from random import Random

from redbroker.engine import Engine
from redbroker.engine.erasure.records import erase_records
from redbroker.engine.erasure.selection import Selection
from redbroker.engine.log.log import Append, Appended, Read, ReadResult
from redbroker.engine.log.partition import Partition
from redbroker.engine.metadata.topic import Topic
from redbroker.features.tier.bucket import Bucket
from redbroker.features.tier.checking import Checking
from redbroker.features.tier.tier import WorkerTier
from redbroker.wire.records import Record, build_batch
from tests.support.erasure import StoredRecord, decode_records, find_in_bucket
from tests.support.tiered import (
    copy,
    local_range,
)
from tests.support.waiting import until

ANN = b"ann@example.org"
BOB = b"bob@example.org"
OTHERS = (b"cem@example.org", b"eva@example.org", ANN + b".uk")
CODECS = ("none", "gzip", "lz4", "zstd", "snappy")
SMALL = {"tier_object_bytes": 4_096, "tier_upload_ms": 100}


def secrets_of(key: bytes) -> tuple[bytes, ...]:
    """What only the records of this key have."""
    return (b"<%b>" % key,)


class Shop:
    """A tiered topic with one partition, the worker that copies it, and the records that it must have."""

    def __init__(self, engine: Engine, topic: Topic, seed: int = 0) -> None:
        self.engine = engine
        self.topic = topic
        self.expected: list[StoredRecord] = []
        self.end_offset = 0
        self._random = Random(seed)

    @property
    def partition(self) -> Partition:
        return self.engine.log.partitions.get(self.topic, 0)

    @property
    def bucket(self) -> Bucket:
        return self.engine.part(WorkerTier).bucket

    async def send(self, *keys: bytes) -> None:
        """Append one batch."""
        records = []
        for offset, key in enumerate(keys, self.end_offset):
            value = b"<%b> %b" % (key, self._random.randbytes(300))
            records.append(StoredRecord(offset, key, value, (("number", b"%d" % offset),), 1_000 + offset))
        rows = [Record(i, each.timestamp, each.key, each.value, each.headers) for i, each in enumerate(records)]
        batch = build_batch(rows, self._random.choice(CODECS))
        [result] = await self.engine.log.append([Append.of(self.topic, 0, batch)], acks=-1, timeout_ms=30_000)
        assert isinstance(result, Appended), result
        self.expected += records
        self.end_offset += len(keys)

    async def fill(self, batch_count: int, keys: tuple[bytes, ...] = (ANN, BOB, *OTHERS)) -> None:
        for _ in range(batch_count):
            await self.send(*self._random.choices(keys, k=self._random.randint(1, 4)))

    async def copy_all(self) -> None:
        """Copy all records, also if they are too few for an object."""
        state_key = self.partition.keys.state

        async def is_copied() -> bool:
            await copy(self.engine, self.topic)
            copied, end = await self.engine.storage.call(state_key, "HMGET", state_key, "tiered", "next")
            return copied == end

        await until(is_copied, 60)

    async def erase(self, key: bytes = ANN, engine: Engine | None = None) -> int:
        """Erase a key in Redis, and then in the bucket. Returns how many records were only in the bucket."""
        engine = engine or self.engine
        end_offset = self.end_offset
        await erase_records(engine, self.topic, 0, Selection(key), end_offset)
        eraser = engine.extensions.create_bucket_eraser(engine)
        count = await eraser.erase(engine.log.partitions.get(self.topic, 0), Selection(key), end_offset)
        self.expected = [record for record in self.expected if record.key != key or record.offset >= end_offset]
        return count

    async def read(self, engine: Engine | None = None) -> list[StoredRecord]:
        """Read the whole log as a consumer does. An error fails the test."""
        engine = engine or self.engine
        offset, _, end_offset = await local_range(engine, self.topic)
        records = []
        while offset < end_offset:
            [result] = await engine.log.read([Read(self.topic, 0, offset, 20_000)], max_bytes=20_000)
            assert isinstance(result, ReadResult), result
            for batch, base_offset, next_offset, _ in result.batches:
                assert base_offset <= offset, "a gap looks like a loss"
                records += [record for record in decode_records(batch, next_offset - 1) if record.offset >= offset]
                offset = next_offset
        return records

    async def search(self, key: bytes = ANN) -> list[bytes]:
        """The secrets of a key that are anywhere in the bucket."""
        if self.bucket.url.startswith("file://"):
            return find_in_bucket(Path(self.bucket.url.removeprefix("file://")), *secrets_of(key))
        sizes = await self.bucket.list_sizes("")
        objects = [bytes(await self.bucket.get(path, 0, size)) for path, size in sizes.items()]
        return find_in_bucket(objects, *secrets_of(key))

    async def list_problems(self) -> set[str]:
        """The kinds of problems that `tier check --read` finds."""
        engine = self.engine
        checking = Checking(engine.storage, engine.settings, engine.topics, self.bucket, engine.cluster_id, read=True)
        return {problem.kind for problem in (await checking.run()).problems}

    async def verify(self) -> None:
        assert await self.search() == []
        assert await self.read() == self.expected
        assert await self.list_problems() <= {"unneeded"}
