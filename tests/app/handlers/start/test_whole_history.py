"""`whole_history=True`: who is refused, who is not, and that no deleted record is passed over."""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from redbroker import Admin, RedBroker, TopicPartition
from redbroker.admin.moments import format_time
from redbroker.app.checking.check import check_app
from redbroker.app.checking.view import format_text
from redbroker.app.handlers.order import backlog, record_loader
from redbroker.app.handlers.start.whole_history import WholeHistory
from redbroker.engine import Engine
from redbroker.engine.erasure.records import erase_records
from redbroker.engine.erasure.selection import Selection
from redbroker.engine.janitor import retention
from redbroker.engine.log.partition import Partition
from redbroker.engine.metadata.topic import Topic
from tests.support import tiered
from tests.support.apps import host_of
from tests.support.engines import engine_on
from tests.support.servers import Server
from tests.support.unread import DAY_S
from tests.support.waiting import until
from tests.support.worker_process import addresses_of, running_workers

pytestmark = pytest.mark.slow

ORDERS = TopicPartition("orders", 0)
REFUSAL = "has whole_history=True, and would miss records"


class Shop:
    """A topic with an order for each of 30 days, and a handler that notes them. Those in `failing` wait."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.now_ms = round(time.time() * 1000)
        self.handled: list[int] = []
        self.failing: set[int] = set()
        self.may_handle = asyncio.Event()
        self.may_handle.set()

    def get_time_ms(self, day: int) -> int:
        return self.now_ms - (30 - day) * DAY_S * 1000 + 3_600_000

    async def fill(self, **configs: str) -> None:
        app = RedBroker(self.url)
        orders = app.topic("orders", key=str, value=int, partitions=1, configs=configs)
        async with app.sending():
            for day in range(30):
                await orders.send(day, key=f"customer {day}", timestamp_ms=self.get_time_ms(day))

    async def trim(self, offset: int) -> None:
        async with Admin(self.url) as admin:
            await admin.trim({ORDERS: offset})

    def build(self, group: str = "totals", app_settings: dict[str, Any] | None = None, **options: Any) -> RedBroker:
        app = RedBroker(self.url, service_name=options.get("formerly") or group, **app_settings or {})
        orders = app.topic("orders", key=str, value=int, partitions=1)

        @orders.subscribe(group=group, **{"whole_history": True, **options})
        async def add(day: int) -> None:
            await self.may_handle.wait()
            if day in self.failing:
                raise KeyError(day)
            self.handled.append(day)

        return app

    async def run(self, count: int, group: str = "totals", **options: Any) -> None:
        self.handled.clear()
        async with self.build(group, **options) as app:
            await until(lambda: len(self.handled) >= count or app.health()["failure"])
            assert not app.health()["failure"]

    async def run_until_refused(self, group: str = "totals") -> str:
        self.handled.clear()
        async with self.build(group) as app:
            failure = await wait_for_failure(app)
        assert self.handled == []
        return failure

    async def check(self, group: str = "totals") -> str:
        host = host_of(self.build(group))
        return format_text(await check_app(host.declared, group, host.connection.settings, 100), "Redis")


async def wait_for_failure(app: RedBroker) -> str:
    await until(lambda: app.health()["failure"])
    assert not app.health()["healthy"]
    return str(app.health()["failure"])


@pytest.fixture
async def shop(valkey: Server) -> Shop:
    return Shop(valkey.url)


@pytest.fixture
async def engine(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Engine]:
    monkeypatch.setattr(retention, "COMMIT_WAIT_S", 0)
    async with engine_on(valkey, compaction_cpu_share=1.0) as engine:

        async def list_partitions(is_selected: Callable[[Topic], bool] = lambda _: True) -> list[Partition]:
            return [engine.log.partitions.get(topic, 0) for topic in engine.topics.all().values() if is_selected(topic)]

        monkeypatch.setattr(engine.janitor, "list_led_partitions", list_partitions)  # also if a worker leads them
        yield engine


async def run_retention(engine: Engine) -> None:
    await engine.topics.reload()
    await engine.janitor.trim()


@pytest.mark.virtual_time
async def test_a_new_group_is_refused_after_retention_and_stores_nothing(
    shop: Shop, engine: Engine, caplog: pytest.LogCaptureFixture
) -> None:
    await shop.fill()
    assert "✗" not in await shop.check()
    await run_retention(engine)
    loss = f"up to 23 records from before {format_time(shop.get_time_ms(23))}"
    verdict = await shop.check()
    assert "✗ orders: the group totals of this app needs the whole history" in verdict and loss in verdict
    refusal = await shop.run_until_refused()
    assert REFUSAL in refusal and loss in refusal and "remove whole_history=True" in refusal
    assert await engine.groups.get("totals") is None

    caplog.clear()
    caplog.set_level(logging.INFO)
    await shop.run(7, whole_history=False)  # the advice, and what most new groups do
    assert shop.handled == list(range(23, 30))
    assert f"still has is from {format_time(shop.get_time_ms(23))}" in caplog.text
    assert all(record.levelno < logging.WARNING for record in caplog.records)


@pytest.mark.virtual_time
@pytest.mark.parametrize("formerly", [None, "totals"])
async def test_a_group_that_has_handled_the_deleted_records_restarts(
    shop: Shop, engine: Engine, formerly: str | None
) -> None:
    await shop.fill()
    await shop.run(30)
    await run_retention(engine)
    await shop.fill()
    assert "✗" not in await shop.check()
    await shop.run(30, group="sums" if formerly else "totals", formerly=formerly)
    assert shop.handled == list(range(30))


@pytest.mark.virtual_time
async def test_a_group_whose_offsets_were_deleted_is_new_again(shop: Shop) -> None:
    await shop.fill()
    await shop.run(30)
    await shop.trim(10)
    async with Admin(shop.url) as admin:
        await admin.delete_group("totals")
    assert REFUSAL in await shop.run_until_refused()


@pytest.mark.virtual_time
async def test_a_seek_warns_and_the_group_accepts_it(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    await shop.fill()
    await shop.trim(10)
    async with Admin(shop.url) as admin:
        await admin.seek("totals", {ORDERS: "start"})
    assert "up to 10 records from before" in caplog.text
    await shop.run(20)


@pytest.mark.virtual_time
async def test_thinning_is_a_loss_for_all_but_the_group_that_has_handled_the_records(
    shop: Shop, engine: Engine
) -> None:
    await shop.fill()
    shop.failing = {0}
    await shop.run(29)
    await run_retention(engine)
    [bounds] = await engine.log.bounds([(engine.topics.all()["orders"], 0)])
    assert bounds.log_start_offset == 0  # type: ignore[union-attr]
    assert "up to 23 records from before" in await shop.run_until_refused("sums")
    assert "✗" in await shop.check("sums") and "✗" not in await shop.check()
    shop.failing.clear()
    await shop.run(1)
    assert shop.handled == [0]


@pytest.mark.virtual_time
async def test_the_default_retention_waits_while_the_group_catches_up(shop: Shop, engine: Engine) -> None:
    await shop.fill()
    shop.may_handle.clear()
    async with shop.build() as app:
        await until(lambda: app.health()["subscriptions"][0]["in_flight"])
        await run_retention(engine)
    shop.may_handle.set()
    await shop.run(30)
    assert shop.handled == list(range(30))


@pytest.mark.virtual_time
@pytest.mark.parametrize("step", ["require", "find_refusal"])
async def test_a_deletion_just_after_a_check_is_noticed(shop: Shop, monkeypatch: pytest.MonkeyPatch, step: str) -> None:
    await shop.fill()
    check = getattr(WholeHistory, step)

    async def check_and_delete(*arguments: Any) -> Any:
        result = await check(*arguments)
        await shop.trim(10)
        return result

    monkeypatch.setattr(WholeHistory, step, check_and_delete)
    assert REFUSAL in await shop.run_until_refused()


@pytest.mark.virtual_time
async def test_a_running_group_stops_if_a_deletion_overtakes_it(shop: Shop) -> None:
    for _ in range(10):
        await shop.fill()
    shop.may_handle.clear()
    async with shop.build(max_poll_records=1, prefetch_bytes=1_024, max_partition_fetch_bytes=256) as app:
        await until(lambda: app.health()["subscriptions"][0]["in_flight"])
        await shop.trim(290)
        shop.may_handle.set()
        assert REFUSAL in await wait_for_failure(app)
        await asyncio.sleep(10)  # it is restarted, and refuses again
    assert 0 < len(shop.handled) < 290
    assert shop.handled == [offset % 30 for offset in range(len(shop.handled))]


@pytest.mark.virtual_time
async def test_a_running_group_stops_if_records_are_deleted_while_their_key_waits(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backlog, "HELD_BYTES_MAX", 0)  # so their values are not in memory
    monkeypatch.setattr(record_loader, "CHUNKS_MAX", 0)
    shop.failing = {0}
    async with shop.build() as app:
        for day in range(30):
            await app.send("orders", day, key="ann")
        await until(lambda: app.health()["subscriptions"][0]["retried"] > 1)
        await shop.trim(10)
        shop.failing.clear()
        assert REFUSAL in await wait_for_failure(app)
    assert shop.handled == []


@pytest.mark.virtual_time
async def test_a_compacted_topic_is_whole(shop: Shop, engine: Engine) -> None:
    for _ in range(2):
        await shop.fill(**{"cleanup.policy": "compact", "max.compaction.lag.ms": "1"})
    await engine.topics.reload()
    for _ in range(2):
        await asyncio.sleep(1)
        await engine.janitor.compact()
    await shop.run(30)
    assert engine.janitor.stats.saved_bytes > 0 and shop.handled == list(range(30))


@pytest.mark.virtual_time
async def test_a_topic_without_an_erased_key_is_whole(shop: Shop, engine: Engine) -> None:
    await shop.fill()
    await engine.topics.reload()
    assert await erase_records(engine, engine.topics.all()["orders"], 0, Selection(b"customer 0"), end_offset=30) == 1
    await shop.run(29)
    assert shop.handled == list(range(1, 30))


async def test_a_history_in_the_bucket_is_whole(
    valkey: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with tiered.tiered_engine(valkey.url, tmp_path) as engine:
        topic = await tiered.copied_topic(engine, 20, name="orders")
        assert (await tiered.local_range(engine, topic))[1] > 0
    handled = []
    app = RedBroker(valkey.url)

    @app.topic("orders", value=bytes).subscribe(group="totals", whole_history=True)
    async def add(value: bytes) -> None:
        handled.append(int(value.split()[0]))

    monkeypatch.setenv("REDBROKER_TIER_URL", f"file://{tmp_path}")
    with running_workers(valkey.url, 1):
        async with app:
            await until(lambda: len(handled) >= 40, timeout_s=60)
    assert handled == list(range(40))


@pytest.fixture(params=["redis", "worker"])
def url(request: pytest.FixtureRequest, valkey: Server) -> Iterator[str]:
    if request.param == "redis":
        yield valkey.url
    else:
        with running_workers(valkey.url, 1) as workers:
            yield f"kafka://{addresses_of(workers)}"


async def test_one_group_catches_up_and_a_later_one_is_refused(url: str) -> None:
    shop = Shop(url)
    await shop.fill(**{"retention.ms": "-1"})
    async with shop.build(), Admin(url) as admin:
        assert await admin.wait_for_group("totals", timeout_s=60) == ["orders"]
        assert shop.handled == list(range(30))
    await shop.trim(10)
    assert format_time(shop.get_time_ms(10)) in await shop.run_until_refused("sums")


@pytest.mark.virtual_time
async def test_it_overrides_where_the_groups_of_the_app_begin_but_not_its_own_setting(shop: Shop) -> None:
    await shop.fill()
    await shop.run(30, app_settings={"auto_offset_reset": "latest"})
    with pytest.raises(ValueError, match="whole_history and auto_offset_reset='latest' cannot be combined"):
        shop.build(auto_offset_reset="latest")


async def test_the_new_topic_of_a_test_is_whole() -> None:
    shop = Shop("redis://127.0.0.1:1")
    app = shop.build()
    async with app.test() as test:
        await app.send("orders", 1, key="ann")
        await test.settle()
    assert shop.handled == [1]
