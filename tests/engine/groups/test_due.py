"""Which part of a lag is due. Each harmless lag has a twin that looks the same, and is work that waits."""

import asyncio
import time
from contextlib import closing

import pytest
from confluent_kafka import Consumer

from redbroker import Connection, Producer, RedBroker, Retry
from redbroker.admin.reports import ReportRequest
from redbroker.admin.reports.services import load_service_map
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.errors import value_or_raise
from redbroker.base.types import TopicPartition
from redbroker.engine import Engine
from redbroker.engine.groups.due import Evidence, decide_due
from redbroker.engine.groups.group_types import find_left_topics, remember_readers
from redbroker.engine.groups.lag import Backlog, Lag
from redbroker.engine.groups.offsets import NO_COMMIT, Commit
from redbroker.engine.reports.service_reports import Flow, ServiceReport, store_report
from redbroker.engine.rules import topic_readers
from redbroker.engine.rules.assigned_group import remove_members
from redbroker.engine.rules.consumer_group import ConsumerGroup, ConsumerHeartbeat
from redbroker.engine.rules.group import Expire, Step
from redbroker.engine.rules.member_label import MemberLabel
from tests.client.conftest import connection as connection
from tests.engine.groups.test_lag import write
from tests.support.command import own_process
from tests.support.crashes import plant_crashes
from tests.support.servers import Server
from tests.support.waiting import until
from tests.support.worker_process import WorkerProcess

RETRIES = "orders.search.retry-1"


async def load_lag(engine: Engine, topic: str = "orders", group: str = "search") -> Lag:
    [group_lag] = await engine.lags.read([group])
    return value_or_raise(value_or_raise(group_lag).partitions[TopicPartition(topic, 0)])


async def fill(engine: Engine) -> None:
    """Let three records of an hour ago wait for the group `search` in `orders`, and none in `payments`."""
    for topic in ("orders", "payments", RETRIES):
        await engine.topics.create(topic, 1)
        await engine.offsets.commit("search", [Commit(topic, 0, 0)])
    await write(engine, "orders", 0, 3, ago_s=3_600)


async def start(engine: Engine, pid: int, *topics: str, service: str = "shop") -> None:
    """Join as a process of the SDK does: with one member for each topic."""
    label = MemberLabel(service, "host", pid, "handle")
    for topic in topics:
        join = ConsumerHeartbeat(f"{pid}-{topic}", 0, rebalance_timeout_ms=60_000, topics=(topic,), label=label)
        await engine.groups.handle("search", join)


async def stop(engine: Engine, pid: int, *topics: str) -> None:
    for topic in topics:
        await engine.groups.handle("search", ConsumerHeartbeat(f"{pid}-{topic}", -1))


async def leave_orders(engine: Engine) -> None:
    """Replace a process by one without `orders`, as a rolling update does."""
    await start(engine, 1, "orders", "payments")
    await start(engine, 2, "payments")
    await stop(engine, 1, "orders", "payments")


@pytest.fixture
async def engine(connection: Connection, monkeypatch: pytest.MonkeyPatch) -> Engine:
    monkeypatch.setattr(topic_readers, "SETTLE_MS", -1_000)
    await fill(connection.engine)
    return connection.engine


@pytest.mark.parametrize("has_members", [False, True])
@pytest.mark.parametrize(
    ("owner", "due_in_s", "due", "due_s"),
    [
        (b"search", (900, 900), 0, 0),
        (b"search", (-900, 900), 1, 900),
        (b"search", (-900, -600), 2, 900),
        (b"other", (900, 900), 2, 3_600),
    ],
)
async def test_a_retry_is_due_from_its_time_on(
    connection: Connection,
    engine: Engine,
    has_members: bool,
    owner: bytes,
    due_in_s: tuple[int, int],
    due: int,
    due_s: int,
) -> None:
    now_ms = int(time.time() * 1000)
    async with Producer(connection) as producer:
        for seconds in (-3_000, *due_in_s):
            headers = [("redbroker-group", owner), ("redbroker-due-ms", b"%d" % (now_ms + seconds * 1000))]
            await producer.send(RETRIES, b"v", headers=headers, timestamp_ms=now_ms - 3_600_000)
    await engine.offsets.commit("search", [Commit(RETRIES, 0, 1)])
    if has_members:
        await start(engine, 1, "orders", RETRIES)
    lag = await load_lag(engine, RETRIES)
    assert (lag.records, lag.due, lag.not_due) == (2, due, "planned" if due < 2 else None)
    assert (lag.seconds, lag.due_s) == pytest.approx((3_600, due_s), abs=60)


async def test_the_retry_of_a_real_handler_is_planned(connection: Connection, engine: Engine) -> None:
    app = RedBroker(connection)

    @app.topic("orders", value=bytes).subscribe(
        group="search", retry=Retry(attempts=2, backoff_s="1h", keep_order=False)
    )
    async def handle(value: bytes) -> None:
        raise ValueError

    async with app, asyncio.timeout(60):
        while not (await load_lag(engine, RETRIES)).records:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    lag = await load_lag(engine, RETRIES)
    assert (lag.due, lag.not_due) == (0, "planned")


@pytest.mark.parametrize(
    ("is_overdue", "is_paused", "expected"),
    [(False, False, (0, 0, "planned")), (True, False, (2, 400, None)), (True, True, (0, 0, "paused"))],
)
def test_jobs_that_run_or_wait_on_purpose_are_not_due(is_overdue: bool, is_paused: bool, expected: object) -> None:
    backlog = Backlog(3, waiting=0, running=1, retrying=2, delayed=0, waiting_s=0, members={}, finished=0)
    if is_overdue:
        backlog = backlog._replace(waiting_s=400, due_retries=2)
    lag = Lag(NO_COMMIT, 3, records=3, offsets=3, seconds=900, backlog=backlog)
    lag = decide_due(lag, Evidence(is_paused=is_paused))
    assert (lag.due, lag.due_s, lag.not_due) == expected


@pytest.mark.slow
async def test_one_due_retry_does_not_make_the_others_due(engine: Engine, valkey: Server) -> None:
    app = RedBroker(valkey.url, group_initial_rebalance_delay_ms=0)
    failed = []

    @app.queue("hooks", retry=Retry(attempts=None, backoff_s=600, backoff_max_s=600)).function
    async def deliver() -> None:
        failed.append(True)
        raise KeyError

    async with app:
        for _ in range(3):
            await deliver.send()
        await until(lambda: len(failed) == 3)
    for offset in range(3):
        assert (await load_lag(engine, "hooks", "hooks")).due == offset
        words = ("queue", "run", "hooks", f"hooks:0:{offset}", "--storage", valkey.url)
        result = await asyncio.to_thread(own_process, *words)
        assert result.code == 0, result
    assert (await load_lag(engine, "hooks", "hooks")).due == 3


async def test_a_topic_that_a_new_version_has_left_is_harmless(engine: Engine) -> None:
    await leave_orders(engine)
    await stop(engine, 2, "payments")
    await start(engine, 3, "payments")
    lag = await load_lag(engine)
    assert (lag.records, lag.due, lag.due_s, lag.not_due) == (3, 0, 0, "left")
    service_map = await load_service_map(engine, ADMIN_EXTENSIONS, ReportRequest())
    [problem] = service_map["problems"]
    assert (problem["severity"], problem["fix"]) == ("info", "redbroker group forget-topic search orders")
    assert [link["topic"] for link in service_map["links"]] == ["payments"]

    await start(engine, 4, "orders")  # another kind of process takes it over, and stops
    await stop(engine, 4, "orders")
    assert (await load_lag(engine)).due == 3


@pytest.mark.parametrize(("service", "topics"), [("shop", ["orders"]), ("other", ["orders", "payments"])])
async def test_the_topic_of_another_kind_of_process_is_due(engine: Engine, service: str, topics: list[str]) -> None:
    await start(engine, 1, *topics, service=service)
    await stop(engine, 1, *topics)
    await start(engine, 2, "payments")
    assert (await load_lag(engine)).due == 3


async def test_the_topic_of_a_crashed_process_is_due(engine: Engine) -> None:
    await start(engine, 1, "orders", "payments")
    await start(engine, 2, "payments")
    assert (await load_lag(engine)).due == 3
    group = await engine.groups.get("search")
    assert isinstance(group, ConsumerGroup)
    ids = ("1-orders", "1-payments")
    now_ms = int(time.time() * 1000)
    remaining = remove_members(group, ids)
    assert find_left_topics(remaining, now_ms) == {"orders"}
    assert not find_left_topics(remember_readers(group, Expire(ids), Step(remaining), now_ms).group, now_ms)


@pytest.mark.parametrize("start_is", ["recent", "slow", "failed"])
async def test_a_start_leaves_no_topic(engine: Engine, monkeypatch: pytest.MonkeyPatch, start_is: str) -> None:
    await leave_orders(engine)
    if start_is == "recent":
        monkeypatch.setattr(topic_readers, "SETTLE_MS", 600_000)
    elif start_is == "slow":
        await store_report(engine.activity, "2", ServiceReport("shop", "sdk", "host:2", {Flow("orders", "search"): 0}))
    else:
        await stop(engine, 2, "payments")
    assert (await load_lag(engine)).due == 3


async def test_a_process_that_ends_with_an_error_has_left_no_topic(engine: Engine) -> None:
    await leave_orders(engine)
    await plant_crashes(engine, "shop", Flow("orders", "search"))
    assert (await load_lag(engine)).due == 3


async def test_processes_that_have_long_run_together_are_no_update(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(topic_readers, "UPDATE_MS", -1_000)
    await leave_orders(engine)
    assert (await load_lag(engine)).due == 3


async def wait_for_members(engine: Engine, count: int) -> None:
    async with asyncio.timeout(60):
        while not (group := await engine.groups.get("search")) or len(group.members) != count:  # noqa: ASYNC110
            await asyncio.sleep(0.05)


async def test_a_classic_consumer_leaves_a_topic(engine: Engine) -> None:
    with WorkerProcess(engine.settings.storage_url) as worker:
        config = {"bootstrap.servers": f"127.0.0.1:{worker.wait_ready()}", "group.id": "search"}
        for topics, reason in ((["orders", "payments"], None), (["payments"], "left")):
            with closing(Consumer({**config, "enable.auto.commit": False})) as consumer:
                consumer.subscribe(topics)
                async with asyncio.timeout(60):
                    while not consumer.assignment():
                        await asyncio.to_thread(consumer.poll, 0.1)
                assert (await load_lag(engine)).not_due == reason


async def test_an_app_leaves_a_topic(engine: Engine) -> None:
    await start(engine, 0, "orders", "payments")
    await stop(engine, 0, "orders", "payments")
    app = RedBroker(engine.settings.storage_url, service_name="shop")

    @app.topic("payments", value=bytes).subscribe(group="search")
    async def handle(value: bytes) -> None: ...

    async with app:
        await wait_for_members(engine, 1)
        assert (await load_lag(engine)).not_due == "left"
