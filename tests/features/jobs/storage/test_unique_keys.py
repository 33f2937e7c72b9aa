"""Each function has its own unique keys. Those of finished jobs, and their ids, leave Redis without a further send."""

import asyncio
import random
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from redbroker import Job, RedBroker
from redbroker.app.wiring.engine import open_engine
from redbroker.engine.metadata.configs import KEEP
from redbroker.engine.shares.delayed import NewRecord, new_id
from redbroker.engine.shares.shares import Acknowledgement, ShareLimits
from redbroker.features.jobs.storage.changes import QueueChanges
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch
from tests.support.outbox_service import METADATA
from tests.support.remote_engines import redirect
from tests.support.repetitions import seeds
from tests.support.servers import Server
from tests.support.waiting import until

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


class Shop:
    """An app with three functions in one queue, whose jobs run until `may_end` is set."""

    def __init__(self, url: str) -> None:
        self.app = RedBroker(url)
        self.queue = self.app.queue("tasks", concurrency=100)
        self.functions: Any = {name: self.queue.function(name=name)(self._work) for name in ("bill", "mail", "ship")}
        self.started: list[str] = []
        self.may_end = asyncio.Event()

    async def _work(self, job: Job) -> str:
        self.started.append(job.id)
        await self.may_end.wait()
        return job.function

    async def send(self, function: str, unique: str, **options: Any) -> Any:
        return await self.functions[function].options(unique=unique, **options).send()


@pytest.fixture(params=["redis", "worker"])
def shop(request: pytest.FixtureRequest, valkey: Server, monkeypatch: pytest.MonkeyPatch) -> Shop:
    if request.param == "worker":
        redirect(monkeypatch, valkey, kafka=None)
    return Shop(valkey.url)


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize("seed", seeds(quick=1, total=10))
async def test_each_function_has_its_own_keys_as_the_model_says(shop: Shop, seed: int) -> None:
    rng = random.Random(seed)
    owners: dict[tuple[str, str], Any] = {}  # the unfinished jobs, by key and function
    expected_ids = []

    async def send_some() -> None:
        jobs = [(rng.choice(["a", "b", "shared:c"]), rng.choice(list(shop.functions))) for _ in range(4)]
        sends = [shop.send(name, key, delay=rng.choice([None, "50s"]), key="k", result=True) for key, name in jobs]
        for (key, name), sent in zip(jobs, await asyncio.gather(*sends), strict=True):
            owner = owners.setdefault((key, "" if key.startswith("shared:") else name), sent)
            assert (sent.id, sent.is_new) == (owner.id, owner is sent)

    def forget(jobs: list[Any]) -> None:
        for scope in [scope for scope, owner in owners.items() if owner in jobs]:
            del owners[scope]

    async with shop.app:
        for _ in range(10):
            await send_some()
            await asyncio.sleep(2)
            running = [owner for owner in owners.values() if owner.id in shop.started]
            delayed = {scope: owner for scope, owner in owners.items() if owner not in running}
            action = rng.choice(["cancel key", "cancel job", "finish", "nothing"])
            if action == "cancel key":
                key = rng.choice(["a", "b", "shared:c"])
                cancelled = [owner for scope, owner in delayed.items() if scope[0] == key]
                assert await shop.queue.cancel(key) == bool(cancelled)
                assert all([(await job.status()).state == "cancelled" for job in cancelled])
                forget(cancelled)
            elif action == "cancel job" and delayed:
                job = rng.choice(list(delayed.values()))
                assert await job.cancel()
                forget([job])
            elif action == "finish":
                shop.may_end.set()
                shop.may_end.clear()
                await asyncio.sleep(2)
                expected_ids += [job.id for job in running]
                forget(running)
        shop.may_end.set()
        for (_, name), owner in owners.items():
            function = await owner.result(timeout_s=100)
            assert name in ("", function)
            expected_ids.append(owner.id)
    assert sorted(shop.started) == sorted(expected_ids)


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_with_unique_until_start_a_job_follows_only_one_of_its_function(shop: Shop) -> None:
    async with shop.app:
        for function in shop.functions:
            await shop.send(function, "a", unique_until="start")
            await asyncio.sleep(2)
        for function in shop.functions:
            assert (await shop.send(function, "a", unique_until="start")).is_new
            assert not (await shop.send(function, "a", unique_until="start")).is_new
        await asyncio.sleep(20)
        assert len(shop.started) == 3
        shop.may_end.set()
        await until(lambda: len(shop.started) == 6)


@pytest.mark.slow
async def test_an_operator_starts_the_jobs_of_all_functions_by_their_key(valkey: Server) -> None:
    shop = Shop(valkey.url)
    shop.may_end.set()
    async with shop.app:
        for function in shop.functions:
            await shop.send(function, "order-1", delay="1h")
        engine = shop.app.connection.engine
        waiting = await engine.delayed.list_waiting(engine.topics.all()["tasks"], 0, count=10)
        assert [job.unique for job in waiting] == ["order-1"] * 3
        assert await QueueChanges(engine, "tasks").run_now("order-1") == "done"
        await until(lambda: len(shop.started) == 3)


@pytest.mark.slow
async def test_the_outbox_drops_only_a_job_of_the_same_function(valkey: Server, tmp_path: Path) -> None:
    database = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    METADATA.create_all(database)
    shop = Shop(valkey.url)
    outbox = shop.app.outbox(database)
    with database.begin() as db:
        names = "bill", "mail", "mail", "ship"
        ids = [outbox.add(db, shop.functions[name].options(unique="order-1")) for name in names]
    async with shop.app:
        await until(lambda: len(shop.started) == 3)
        shop.may_end.set()
    database.dispose()
    assert set(ids) - set(shop.started) == {ids[2]}


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("key", "are_new"), [("order-1", [True, True, False, False]), ("shared:order-1", [True, False, False, False])]
)
async def test_each_final_function_has_its_own_keys_of_sets(shop: Shop, key: str, are_new: list[bool]) -> None:
    async with shop.app.sending():
        for name, is_new in zip(["bill", "mail", "bill", "mail"], are_new, strict=True):
            async with shop.functions[name].options(unique=key).open_set() as job_set:
                await job_set.add(shop.functions["ship"])
            assert job_set.is_new == is_new


@pytest.mark.slow
async def test_a_key_that_lacks_the_f_of_an_f_string_is_refused() -> None:
    app = RedBroker()
    search = app.queue("tasks").function(name="search")(lambda text: None)
    async with app.test():
        with pytest.raises(ValueError, match=r"unique=f'search-\{text\}'"):
            await search.options(unique="search-{text}").send("shoes")
        await search.options(unique="search-{text}").send("{text}")  # the braces are data
        await search.options(unique="{tenant}:search").send("shoes")
