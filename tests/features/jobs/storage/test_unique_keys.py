"""The unique keys and ids of finished jobs leave Redis without a further send."""

from typing import Any

from redbroker.app.wiring.engine import open_engine
from redbroker.engine.metadata.configs import KEEP
from redbroker.engine.shares.delayed import NewRecord, new_id
from redbroker.engine.shares.shares import Acknowledgement, ShareLimits
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch

QUEUE = "mails"
JOBS = 600
LIMITS = ShareLimits(in_flight_max=100_000)
APPENDED = 10**15


async def test_only_the_keys_of_unfinished_jobs_stay(valkey: Any) -> None:
    async with open_engine(Settings(storage_url=valkey.url, num_partitions=1)) as engine:
        topic = await engine.topics.create(QUEUE)
        await engine.topics.configs.change_group(QUEUE, {KEEP: "3600000"})
        keys = engine.log.partitions.get(topic, 0).keys
        batch = build_batch([Record(0, 4_000_000_000_000, None, b"job", [])])
        jobs = [NewRecord(new_id(), 1 + number, 0, f"job-{number}", batch) for number in range(JOBS)]
        delayed_job = NewRecord(new_id(), 0, 3_600_000, "later", batch)
        await engine.delayed.add_many(topic, 0, QUEUE, [*jobs, delayed_job])
        share = engine.shares.of(topic, 0, QUEUE)
        for _ in range(JOBS // 100):  # one call appends only some
            await engine.log.append_due(topic, 0)
        assert (await share.acquire("ann", LIMITS, end=1 << 40, max_records=JOBS, begin=0)).next_offset == JOBS
        for offset in (0, 7):
            assert await engine.delayed.begin(topic, 0, offset, jobs[offset].id, f"job-{offset}")
        await share.acknowledge("ann", LIMITS, [Acknowledgement("accept", 1, JOBS - 1)])
        # All ids but the first were appended more than two minutes ago.
        aged_ids = [word for job in jobs[1:] for word in (APPENDED, job.id)]
        assert await engine.storage.call(keys.delayed, "ZADD", keys.delayed, *aged_ids) == 0
        assert await engine.storage.call(keys.unique, "HLEN", keys.unique) == JOBS + 3

        await engine.janitor.trim()

        unique_keys = await engine.storage.call(keys.unique, "HKEYS", keys.unique)
        assert set(unique_keys) == {b"job-0", jobs[0].id.encode(), b"later"}
        members = await engine.storage.call(keys.delayed, "ZRANGE", keys.delayed, 0, -1)
        assert members == [f"{delayed_job.id}later".encode(), jobs[0].id.encode()]
