"""A broadcast handler runs in each process, under each way to run an app, and leaves nothing in Redis."""

import asyncio
import contextlib
import logging
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, Literal

import pytest
from prometheus_client import CollectorRegistry

from redbroker import Admin, Context, Producer, RedBroker, Retry, TopicPartition
from redbroker.admin.client import make_cluster
from redbroker.admin.reports import catalog
from redbroker.app.checking.check import check_app
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.app.wiring.connection import Connection
from redbroker.base.errors import ErrorCode, KafkaError
from tests.support.apps import host_of, instance_of
from tests.support.servers import Server, wait_until
from tests.support.waiting import until
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow


@dataclass
class Price:
    cents: int


class Pod:
    """An app whose broadcast handler notes each value. It raises for 0."""

    def __init__(self, url: str | None = None, value: Any = int, **settings: Any) -> None:
        self.app = RedBroker(url, service_name="web", **settings)
        self.prices = self.app.topic("prices", value=value, partitions=2)
        self.values: list[Any] = []
        self.prices.subscribe(broadcast=True)(self.note)

    async def note(self, value: Any) -> None:
        if value == 0:
            raise ValueError("no price")
        self.values.append(value)

    def health(self) -> dict[str, Any]:
        [health] = self.app.health()["subscriptions"]
        return dict(health)


async def load_map(url: str) -> Any:
    async with Connection(url) as connection:
        return await make_cluster(connection, ADMIN_EXTENSIONS).load_report(catalog.ALL_SERVICES)


# --- the declaration -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "option",
    [
        {"group": "billing"},
        {"retry": Retry()},
        {"dlq": "dead"},
        {"to": "copies"},
        {"batch": 10},
        {"parallel_by_key": 2},
        {"exactly_once": True},
        {"formerly": False},
        {"auto_offset_reset": "earliest"},
    ],
)
def test_an_option_of_groups_is_refused(option: dict[str, Any]) -> None:
    [name] = option
    with pytest.raises(TypeError, match=f"Fix: remove {name}, or replace broadcast=True by a group"):
        RedBroker().topic("prices").subscribe(broadcast=True, **option)


def test_a_handler_needs_a_group_or_broadcast() -> None:
    with pytest.raises(TypeError, match="broadcast=True"):
        RedBroker().topic("prices").subscribe()  # type: ignore[call-overload]


# --- in a test -------------------------------------------------------------------------------------------------------


@dataclass
class Changed:
    type: Literal["changed"]


@dataclass
class Removed:
    type: Literal["removed"]


async def test_each_handler_gets_the_typed_events_within_the_hooks() -> None:
    app = RedBroker()
    events = app.topic("events", key=str, value=Changed | Removed)
    calls: list[Any] = []

    @app.around_handler
    async def note_key(ctx: Context) -> Any:
        calls.append(ctx.key)
        yield

    @events.subscribe(broadcast=True)
    async def echo(event: Changed | Removed, ctx: Context) -> None:
        await ctx.send("echoes", event.type)

    @events.subscribe(broadcast=True)
    def in_thread(event: Changed | Removed) -> None:
        calls.append((event, threading.current_thread() is threading.main_thread()))

    async with app.test() as t:
        await t.send(events, Changed("changed"), key="a")
        async with t.backlog():
            await t.send(events, Removed("removed"), key="b")
        assert calls == ["a", "a", (Changed("changed"), False), "b", "b", (Removed("removed"), False)]
        assert sorted(await t.sent("echoes")) == [b"changed", b"removed"]


async def test_a_failure_fails_the_test() -> None:
    pod = Pod()
    with pytest.raises(ValueError, match="no price"):
        async with pod.app.test() as t:
            await t.send(pod.prices, 0)


async def test_a_handler_that_hangs_is_stuck_until_its_time_limit() -> None:
    app = RedBroker()
    prices = app.topic("prices", value=int)

    @prices.subscribe(broadcast=True, timeout_s=60, stuck_after_s=10)
    async def hang(price: int) -> None:
        await asyncio.Event().wait()

    async with app.test() as t:
        await prices.send(1)
        await until(lambda: app.health()["subscriptions"][0]["in_flight"])
        assert app.health()["healthy"]
        t.clock.advance(11)
        assert not app.health()["healthy"]
        await t.advance(60)
        assert app.health()["healthy"]
        assert [type(error) for _, error in t.failures] == [TimeoutError]


# --- with a server in memory -----------------------------------------------------------------------------------------


@pytest.mark.virtual_time
async def test_each_process_gets_the_committed_events_after_its_start(valkey: Server, caplog: Any) -> None:
    web = Pod(valkey.url)
    worker = Pod(valkey.url)

    @worker.app.around_process
    async def send_at_start() -> Any:
        await worker.prices.send(2, partition=0)
        yield

    async with web.app.sending():
        await web.prices.send(1, partition=0)
        async with worker.app, Producer(valkey.url, transactional_id="prices") as producer:
            with contextlib.suppress(KeyError):
                async with producer.transaction() as transaction:
                    await transaction.send("prices", b"3", partition=0)
                    raise KeyError
            await web.prices.send(4, partition=0)
            await until(lambda: 4 in web.values and 4 in worker.values)
    assert (web.values, worker.values) == ([1, 2, 4], [2, 4])
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.virtual_time
async def test_a_failure_is_reported_and_the_next_event_comes(valkey: Server, caplog: Any) -> None:
    pod = Pod(valkey.url)
    registry = CollectorRegistry()
    pod.app.metrics(registry)
    async with pod.app.sending():
        for value in (b"0", b"no number", b"1"):
            await pod.app.send_bytes("prices", value, partition=0)
        await until(lambda: pod.values == [1])
        assert pod.app.health()["healthy"]
        assert (pod.health()["handled"], pod.health()["skipped"]) == (1, 2)
        labels = {"topic": "prices", "group": "(broadcast)"}
        assert registry.get_sample_value("redbroker_client_records_skipped_total", labels) == 2
        await asyncio.sleep(40)
        [problem] = (await load_map(valkey.url))["problems"]
    assert problem["sentence"] == "Service web drops work"
    assert [record.levelname for record in caplog.records if "broadcast handler" in record.message] == ["ERROR"] * 2


@pytest.mark.virtual_time
async def test_retention_passes_a_slow_process_which_reports_that(valkey: Server, caplog: Any) -> None:
    app = RedBroker(valkey.url, prefetch_bytes=1)
    prices = app.topic("prices", value=int, partitions=1)
    may_go_on = asyncio.Event()
    values = []

    @prices.subscribe(broadcast=True)
    async def note(value: int) -> None:
        values.append(value)
        await may_go_on.wait()

    async with app.sending(), Admin(valkey.url) as admin:
        for value in range(10):
            await prices.send(value)
        await admin.trim({TopicPartition("prices", 0): 8})  # it would refuse that for a group
        may_go_on.set()
        await until(lambda: values[-2:] == [8, 9])
    assert [record.levelname for record in caplog.records if "to 7 were deleted" in record.message] == ["ERROR"]


@pytest.mark.virtual_time
async def test_a_runner_that_has_failed_continues_at_its_position(valkey: Server) -> None:
    pod = Pod(valkey.url)
    async with pod.app.sending():
        await pod.prices.send(1, partition=0)
        await until(lambda: pod.values == [1])
        [runner] = instance_of(pod.app).runners
        runner._supervisor.fail(KafkaError(ErrorCode.TOPIC_AUTHORIZATION_FAILED))
        await until(lambda: not pod.app.health()["healthy"])
        await pod.prices.send(2, partition=0)
        await until(lambda: pod.app.health()["healthy"])
    assert pod.values == [1, 2]


@pytest.mark.virtual_time
async def test_a_call_that_the_failure_of_its_runner_has_cancelled_is_repeated(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    prices = app.topic("prices", value=int, partitions=1)
    begun = []

    @prices.subscribe(broadcast=True, drain_s=1)
    async def note(value: int) -> None:
        begun.append(value)
        if begun == [1, 2]:
            await asyncio.Event().wait()

    async with app.sending():
        for value in (1, 2, 3):
            await prices.send(value)
        await until(lambda: begun == [1, 2])
        [runner] = instance_of(app).runners
        runner._supervisor.fail(KafkaError(ErrorCode.TOPIC_AUTHORIZATION_FAILED))
        await until(lambda: 3 in begun)
    assert begun == [1, 2, 2, 3]


@pytest.mark.virtual_time
async def test_a_stop_lets_the_running_handler_finish(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    prices = app.topic("prices", value=int, partitions=1)
    steps = []

    @prices.subscribe(broadcast=True, drain_s=5)
    async def note(value: int) -> None:
        steps.append("begins")
        await asyncio.sleep(value)
        steps.append("ends")

    for duration_s in (3, 60):
        async with app.sending():
            await prices.send(duration_s)
            await until(lambda: steps[-1:] == ["begins"])
    assert steps == ["begins", "ends", "begins"]


@pytest.mark.virtual_time
async def test_the_transaction_of_a_dead_producer_holds_it_up_only_until_its_timeout(valkey: Server) -> None:
    pod = Pod(valkey.url)
    async with pod.app.sending():
        async with Connection(valkey.url) as connection:
            producer = Producer(connection, transactional_id="dead", transaction_timeout_ms=20_000)
            await producer.__aenter__()
            transaction = await producer.transaction().__aenter__()
            await transaction.send("prices", b"1", partition=0)
        await pod.prices.send(2, partition=0)
        await asyncio.sleep(1)
        assert pod.values == []
        await until(lambda: pod.values == [2], timeout_s=120)


@pytest.mark.virtual_time
async def test_it_gets_delayed_events(valkey: Server) -> None:
    pod = Pod(valkey.url)
    async with pod.app.sending():
        await pod.prices.send(1, delay="1m")
        await until(lambda: pod.values == [1], timeout_s=65)


@pytest.mark.virtual_time
async def test_it_leaves_the_same_keys_as_a_mere_sender(valkey: Server) -> None:
    async def list_keys_after(app: RedBroker) -> set[bytes]:
        valkey.command("FLUSHALL")
        async with app.sending():
            for partition in range(2):
                await app.send("prices", 1, partition=partition)
            await asyncio.sleep(60)
        return set(valkey.command("KEYS", "*"))

    sender = RedBroker(valkey.url, service_name="web")
    sender.topic("prices", value=int, partitions=2)
    assert await list_keys_after(Pod(valkey.url).app) == await list_keys_after(sender)


@pytest.mark.virtual_time
async def test_the_map_and_the_check_know_it_while_it_runs(valkey: Server) -> None:
    async def check_sender(value: Any) -> list[tuple[str, str]]:
        sender = RedBroker(valkey.url)
        sender.topic("prices", value=value)
        host = host_of(sender)
        results = await check_app(host.declared, "catalog", host.connection.settings, records_max=10)
        return [(result.verdict, result.summary) for result in results]

    pod = Pod(valkey.url, Price)
    async with pod.app.sending():
        await asyncio.sleep(40)
        service_map = await load_map(valkey.url)
        [link] = service_map["links"]
        assert (link["service"], link["direction"], link["topic"], link["group"]) == ("web", "reads", "prices", None)
        assert service_map["problems"] == []
        [(verdict, summary)] = await check_sender(Price)
        assert verdict == "safe"
        assert summary.startswith("the broadcast handler (")
        assert [verdict for verdict, _ in await check_sender(Changed)] == ["breaks"]
    await asyncio.sleep(600)
    assert (await load_map(valkey.url))["problems"] == []
    assert [verdict for verdict, _ in await check_sender(Changed)] == ["safe"]


# --- with real servers -----------------------------------------------------------------------------------------------


@pytest.fixture
def worker(valkey: Server) -> Iterator[Any]:
    with WorkerProcess(valkey.url) as process:
        yield SimpleNamespace(url=f"kafka://127.0.0.1:{process.wait_ready()}")


@pytest.mark.parametrize("storage", ["valkey", "cluster", "worker"])
async def test_an_event_right_after_the_start_arrives(storage: str, request: pytest.FixtureRequest) -> None:
    url = request.getfixturevalue(storage).url
    for value in range(1, 4):
        pod = Pod(url)
        async with pod.app.sending():
            await pod.prices.send(value)
            await until(lambda pod=pod: pod.values)  # type: ignore[misc]
        assert pod.values == [value]


def test_a_blocking_start_without_redis_catches_up() -> None:
    server = Server()
    pod = Pod(server.url)
    sender = RedBroker(server.url)
    try:
        pod.app.blocking.start()
        pod.app.blocking.start()
        server.start()
        sender.topic("prices", value=int, partitions=2).blocking.send(1)
        wait_until(lambda: pod.values == [1])
        assert pod.app.health()["healthy"]
    finally:
        for app in (pod.app, sender):
            host_of(app).calls.thread.close()
        server.close()
