"""With `unique_until="start"`, the waiting job of a key starts after the running one has ended, however that ends."""

import asyncio
import random
from datetime import UTC, datetime
from typing import Any

import pytest

from redbroker import RedBroker, Retry
from redbroker.engine.log.log import Read
from redbroker.features.jobs.rules.expiry import Expiry
from redbroker.features.jobs.storage.emptying import skip_waiting
from redbroker.wire.records import build_batch, iter_records
from tests.support.remote_engines import redirect
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow
UNTIL_START: Any = {"unique": "page", "unique_until": "start"}


class Index:
    """An app whose job "failing" has two attempts, ten minutes apart."""

    def __init__(self, **queue_options: Any) -> None:
        self.app = RedBroker()
        self.queue = self.app.queue("index", retry=Retry(attempts=2, backoff_s="10m"), **queue_options)
        self.started: list[str] = []

        @self.queue.function(result=True)
        async def update(name: str) -> None:
            self.started.append(name)
            if name == "failing":
                raise ValueError("as planned")

        self.update = update.options(**UNTIL_START)

    async def hold_follower(self, t: Any) -> Any:
        """Leave a job that waits for its retry, and its follower. Return the first."""
        first = await self.update.send("failing")
        await t.settle()
        assert (await self.update.send("follower")).is_new
        await t.advance(70)
        assert not (await self.update.send("duplicate")).is_new
        assert self.started == ["failing"]
        return first


@pytest.mark.parametrize("through_worker", [False, True])
async def test_runs_of_a_key_never_overlap_and_the_last_change_wins(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, through_worker: bool
) -> None:
    if through_worker:
        redirect(monkeypatch, valkey, kafka=None)
    draw = random.Random(1)
    versions = dict.fromkeys("abc", 0)
    indexed = dict(versions)
    running: list[str] = []
    overlaps = []

    async def update(page: str) -> None:
        if page in running:
            overlaps.append(page)
        running.append(page)
        version = versions[page]
        await asyncio.sleep(draw.uniform(0, 0.1))
        running.remove(page)
        if draw.random() < 0.2:
            raise ValueError("as planned")
        indexed[page] = version

    apps = [RedBroker(valkey.url), RedBroker(valkey.url)]
    functions = [app.queue("index", retry=Retry(attempts=10, backoff_s=0.01)).function(update) for app in apps]
    async with apps[0], apps[1]:
        for _ in range(100):
            page = draw.choice("abc")
            versions[page] += 1
            await draw.choice(functions).options(unique=page, unique_until="start").send(page)
            await asyncio.sleep(0.005)
        assert not overlaps
        await until(lambda: indexed == versions and not running)
    assert not overlaps


@pytest.mark.parametrize("dlq", [True, False])
async def test_a_follower_waits_for_the_last_attempt(dlq: bool) -> None:
    index = Index(dlq=dlq)
    async with index.app.test() as t:
        await index.hold_follower(t)
        await index.update.options(unique="other").send("other key")
        await t.advance("15m")
        assert index.started == ["failing", "other key", "failing", "follower"]
        assert t.failures


async def test_a_follower_starts_at_once_when_its_predecessor_is_cancelled() -> None:
    index = Index()
    async with index.app.test() as t:
        first = await index.hold_follower(t)
        assert await first.cancel()
        await t.settle()
        assert index.started == ["failing", "follower"]
        assert t.failures


@pytest.mark.parametrize("way", ["emptied", "moved"])
async def test_a_follower_starts_when_its_predecessor_has_vanished(way: str) -> None:
    index = Index()
    async with index.app.test() as t:
        await index.hold_follower(t)
        topic = t.engine.topics.all()["index"]
        if way == "emptied":
            await skip_waiting(t.engine, topic, 0, "index")
        else:  # this releases no follower
            await t.engine.shares.of(topic, 0, "index").move(1)
        await t.advance(60)
        assert index.started == ["failing", "follower"]
        assert t.failures


@pytest.mark.parametrize("options", [{}, {"every": "1m", "skip_if_busy": True, "unique_until": "end"}])
async def test_the_job_after_a_cancelled_follower_waits_too(options: Any) -> None:
    index = Index()
    async with index.app.test() as t:
        first = await index.hold_follower(t)
        assert await index.queue.cancel("page")
        await index.update.options(**options).send("next")
        await t.advance(130)
        assert index.started == ["failing"]
        await first.cancel()
        await t.settle()
        assert index.started == ["failing", "next"]
        assert t.failures


async def test_another_group_that_reads_the_topic_does_not_start_a_follower() -> None:
    index = Index()
    async with index.app.test() as t:
        await index.update.send("failing")
        await t.settle()
        async with t.backlog():
            await index.update.send("follower")
            topic = t.engine.topics.all()["index"]
            assert not await t.engine.log.append_due(topic, 0, t.engine.shares.of(topic, 0, "audit").keys.held)
        await t.advance("15m")
        assert index.started == ["failing", "failing", "follower"]
        assert t.failures


async def test_a_job_that_sends_itself_needs_no_time_to_pass() -> None:
    app = RedBroker()
    queue = app.queue("index")
    ended = []

    @queue.function(result=True)
    async def read_page() -> None:
        await asyncio.sleep(0.01)

    @queue.function
    async def crawl(page: int) -> None:
        if page < 3:
            await crawl.options(**UNTIL_START).send(page + 1)
            await (await read_page.send()).result()  # a wait for another job does not release the follower
        ended.append(page)

    async with app.test() as t:
        await crawl.options(**UNTIL_START).send(1)
        await t.settle()
        assert ended == [1, 2, 3]


@pytest.mark.parametrize("way", ["thread", "own process", "through worker"])
async def test_a_job_can_wait_for_its_follower(valkey: Server, monkeypatch: pytest.MonkeyPatch, way: str) -> None:
    if way == "through worker":
        redirect(monkeypatch, valkey, kafka=None)
    app = RedBroker(valkey.url)

    @app.queue("index", concurrency=4).function(result=True, own_process=way == "own process")
    def count(depth: int) -> int:
        if depth == 0:
            return 0
        return int(count.options(**UNTIL_START).blocking.send(depth - 1).result()) + 1

    async with app:
        sent = await count.options(**UNTIL_START).send(2)
        assert await sent.result() == 2


@pytest.mark.virtual_time
@pytest.mark.parametrize(("polls_max", "expected"), [(1, ["first", "follower"]), (20, ["follower", "first"])])
async def test_a_job_can_poll_its_follower(valkey: Server, polls_max: int, expected: list[str]) -> None:
    app = RedBroker(valkey.url)
    ended = []

    @app.queue("index").function(result=True)
    async def update(name: str) -> None:
        if name == "first":
            follower = await update.options(**UNTIL_START).send("follower")
            for _ in range(polls_max):
                await follower.status()
                await asyncio.sleep(0.1)
        ended.append(name)

    async with app:
        await update.options(**UNTIL_START).send("first")
        await until(lambda: len(ended) == 2)
    assert ended == expected


async def test_a_follower_waits_for_an_outage_and_a_rate() -> None:
    app = RedBroker()
    is_away = True
    started = []

    @app.queue("index").function(retry=Retry(outage_on=(ConnectionError,)), rate="2/m")
    async def update(name: str) -> None:
        started.append(name)
        if is_away:
            raise ConnectionError

    async with app.test() as t:
        for name in "first", "follower":
            await update.options(**UNTIL_START).send(name)
            await t.advance(70)
        is_away = False
        await t.advance("5m")
        assert t.failures
    assert started.index("follower") == len(started) - 1


@pytest.mark.parametrize("case", ["duration", "datetime", "late after the wait"])
async def test_a_duration_in_expires_counts_from_the_end_of_the_wait(case: str) -> None:
    index = Index(rate="1/m" if case == "late after the wait" else None)
    async with index.app.test() as t:
        await index.update.send("failing")
        await t.settle()
        soon = datetime.fromtimestamp(index.queue.sender.clock.now_ms() / 1000 + 30, UTC)
        follower = await index.update.options(expires=soon if case == "datetime" else "30s").send("follower")
        await t.advance(100)
        if case != "datetime":
            assert not (await index.update.send("duplicate")).is_new
        await t.advance("15m")
        status = await follower.status()
        assert status and status.state == ("succeeded" if case == "duration" else "expired")
        assert t.failures


@pytest.mark.virtual_time
@pytest.mark.parametrize(("through_worker", "concurrency"), [(False, 1), (True, 4)])
async def test_a_follower_with_a_moved_expiry_keeps_its_value_and_has_a_valid_checksum(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, through_worker: bool, concurrency: int
) -> None:
    if through_worker:
        redirect(monkeypatch, valkey, kafka=None)
    app = RedBroker(valkey.url)
    queue = app.queue("index", expires="10s", keep="1h")
    like_header = b"\x14rb-expires\x1c01800000000000" * 9
    started = []

    @queue.worker(concurrency=concurrency)
    async def update(value: bytes) -> None:
        started.append(value)
        await asyncio.sleep(20 if value == b"first" else 0)

    async with app:
        await queue.send(b"first", **UNTIL_START)
        await until(lambda: started)
        await queue.send(like_header, key=like_header if through_worker else None, **UNTIL_START)
        await asyncio.sleep(20)
        await until(lambda: started == [b"first", like_header])
        engine: Any = app.connection.engine
        [result] = await engine.log.read([Read(engine.topics.get("index"), 0, 1, 1)], max_bytes=1)
    batch = result.batches[0].batch
    records = [record._replace(offset=0) for record in iter_records(batch)]
    checksum_at = 17
    assert batch[checksum_at:] == build_batch(records)[checksum_at:]


async def test_a_job_with_an_expiry_without_leading_zeros_does_not_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """It can be in a row of the outbox. Its expiry could not move, because it may come from a datetime."""
    build_header = Expiry.build_job_header
    monkeypatch.setattr(Expiry, "build_job_header", lambda *args, may_follow: build_header(*args, may_follow=False))
    index = Index()
    async with index.app.test() as t:
        await index.update.send("failing")
        await t.settle()
        await index.update.options(expires="30s").send("follower")
        await t.advance("15m")
        assert t.failures
    assert index.started == ["failing", "follower", "failing"]


async def test_a_follower_keeps_a_delay_of_its_own() -> None:
    index = Index()
    async with index.app.test() as t:
        first = await index.update.send("failing")
        await t.settle()
        await index.update.options(delay="1m").send("follower")
        await first.cancel()
        await t.advance(50)
        assert index.started == ["failing"]
        await t.advance(20)
        assert index.started == ["failing", "follower"]
        assert t.failures


@pytest.mark.parametrize(
    ("case", "expected"),
    [
        ("the job waits", ["follower", "first"]),
        ("the job only reads the status", ["first", "follower"]),
        ("the job polls the status", ["follower", "first"]),
        ("another caller waits", ["first", "follower"]),
    ],
)
async def test_a_follower_starts_early_only_if_its_predecessor_waits_in_an_executor(
    valkey: Server, case: str, expected: list[str]
) -> None:
    app = RedBroker(valkey.url)
    loop = asyncio.get_running_loop()
    has_begun = asyncio.Event()
    ended = []

    def send_and_wait() -> None:
        update.options(**UNTIL_START).blocking.send("follower").result(4)

    def send_and_look(count: int) -> None:
        follower = update.options(**UNTIL_START).blocking.send("follower")
        for _ in range(count):
            follower.status()

    @app.queue("index", retry=Retry(attempts=1)).function(result=True)
    async def update(name: str) -> None:
        if name == "first":
            has_begun.set()
            if case == "the job waits":
                await loop.run_in_executor(None, send_and_wait)
            elif case == "the job only reads the status":
                await loop.run_in_executor(None, send_and_look, 1)
            elif case == "the job polls the status":
                await loop.run_in_executor(None, send_and_look, 3)
            await asyncio.sleep(0.5)
        ended.append(name)

    async with app:
        first = await update.options(**UNTIL_START).send("first")
        await has_begun.wait()
        if case == "another caller waits":
            await loop.run_in_executor(None, send_and_wait)
        await first.result()
        await until(lambda: len(ended) == 2)
    assert ended == expected
