"""A running handler never gets a record that was erased, and its group passes the gap without a warning."""

import asyncio
import logging
from typing import Any

import pytest

from redbroker import Admin, Connection, Consumer, Context, Producer, RedBroker, Retry, TopicPartition
from redbroker.app.handlers.order import backlog
from redbroker.app.handlers.order.record_loader import RecordLoader
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.troubles import Owner
from redbroker.client.producer.transactions import TransactionalSession
from tests.support.erasure import read_stored
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

ORDERS = TopicPartition("orders", 0)
SLOWLY = {"backoff": "fixed", "backoff_s": 150, "backoff_max_s": 150}


class Billing:
    """Fails for the keys in `broken`. `calls` has the key of each call."""

    def __init__(self, url: str, broken: set[str], *, call_s: float = 0, **options: Any) -> None:
        self.app = RedBroker(url)
        self.orders = self.app.topic("orders", key=str, value=int, partitions=1)
        self.broken = broken
        self.calls: list[str] = []
        self.done: list[int] = []

        @self.orders.subscribe(group="billing", **options)
        async def bill(number: int, ctx: Context) -> None:
            self.calls.append(ctx.key)
            await asyncio.sleep(call_s)
            if ctx.key in self.broken:
                raise ConnectionError(f"no account of {ctx.key}")
            self.done.append(number)

    async def send(self, *keys: str, first: int = 0) -> None:
        await asyncio.gather(*(self.orders.send(number, key=key) for number, key in enumerate(keys, first)))


async def erase(url: str, key: str) -> Any:
    async with Admin(url) as admin:
        return await admin.erase_key("orders", key)


async def wait_for_commit(url: str, offset: int) -> None:
    async with Admin(url) as admin:

        async def is_committed() -> bool:
            commit = (await admin.offsets("billing")).get(ORDERS)
            return commit is not None and commit.offset == offset

        await until(is_committed, timeout_s=120)


def read_reports(valkey: Server) -> bytes:
    keys = [key for key in valkey.command("KEYS", "*:activity_*") if not key.endswith(b"_times")]
    return b"\n".join(report for key in keys for report in valkey.command("HVALS", key))


def list_warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"retry": Retry(attempts=3, **SLOWLY)},
        {"retry": Retry(attempts=3, keep_order=False, **SLOWLY)},
        {"retry": Retry(outage_on=(ConnectionError,), attempts=None)},
        {"parallel_by_key": 4},
        {"exactly_once": True},
    ],
    ids=["default", "limited", "retry topic", "outage", "parallel", "exactly once"],
)
async def test_a_waiting_key_is_forgotten(
    valkey: Server, caplog: pytest.LogCaptureFixture, options: dict[str, Any]
) -> None:
    billing = Billing(valkey.url, {"annabel"}, **options)
    async with billing.app:
        await billing.send("annabel", "bob", "annabel", "bob", "annabel")
        await asyncio.sleep(40)
        assert billing.done == [1, 3]
        erasure = await erase(valkey.url, "annabel")
        assert erasure.records == 3
        billing.calls.clear()
        caplog.clear()
        assert b"annabel" not in read_reports(valkey)
        await wait_for_commit(valkey.url, 5)
        await asyncio.sleep(120)
        assert billing.calls == []
        assert b"annabel" not in read_reports(valkey)
        assert not any(record.key == b"annabel" for log in read_stored(valkey).values() for record in log.records)

        billing.broken.clear()
        await billing.send("annabel", first=5)
        await until(lambda: billing.done == [1, 3, 5])
    assert list_warnings(caplog) == []


@pytest.mark.parametrize("held_bytes", [1, 1 << 20])
async def test_another_waiting_key_keeps_its_records_and_its_backoff(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, held_bytes: int
) -> None:
    monkeypatch.setattr(backlog, "HELD_BYTES_MAX", held_bytes)
    billing = Billing(valkey.url, {"annabel", "robert"}, retry=Retry(attempts=None, **SLOWLY))
    async with billing.app:
        await billing.send("robert", "annabel", "robert", "annabel")
        await asyncio.sleep(30)
        caplog.clear()
        assert (await erase(valkey.url, "annabel")).unhandled == {"billing": 2}
        assert b"robert" in read_reports(valkey)
        assert b"annabel" not in read_reports(valkey)
        assert billing.calls == ["robert", "annabel"]
        assert list_warnings(caplog) == []
        billing.broken.clear()
        await asyncio.sleep(60)
        await wait_for_commit(valkey.url, 4)
    assert billing.done == [0, 2]


async def test_prefetched_records_and_those_behind_a_pause_are_not_handled(
    valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    billing = Billing(valkey.url, set(), call_s=0.02)
    keys = ["annabel" if number % 3 == 0 else "bob" for number in range(1_200)]
    async with billing.app:
        await billing.send(*keys)
        await asyncio.sleep(2)
        await erase(valkey.url, "annabel")
        billing.calls.clear()
        await wait_for_commit(valkey.url, 1_200)
    assert set(billing.calls) == {"bob"}
    assert [number for number in billing.done if number % 3] == [number for number in range(1_200) if number % 3]
    assert list_warnings(caplog) == []


async def test_a_batch_handler_gets_only_the_records_that_stay(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    orders = app.topic("orders", key=str, value=str, partitions=1)
    done = []

    @orders.subscribe(group="billing", batch=10)
    async def bill(names: list[str]) -> None:
        assert "annabel" not in names
        done.extend(names)

    async with app:
        await asyncio.gather(*(orders.send(name, key=name) for name in ["annabel", "bob"] * 5))
        await asyncio.sleep(30)
        await erase(valkey.url, "annabel")
        await wait_for_commit(valkey.url, 10)
    assert done == ["bob"] * 5


@pytest.mark.parametrize("keys", [["annabel"], ["annabel", "bob"], ["bob", "annabel", "bob", "annabel"]])
@pytest.mark.parametrize("retry", [Retry(attempts=None), Retry(attempts=3, **SLOWLY)], ids=["unlimited", "limited"])
async def test_a_stopped_group_passes_the_erased_records_of_its_note(
    valkey: Server, caplog: pytest.LogCaptureFixture, keys: list[str], retry: Retry
) -> None:
    earlier = Billing(valkey.url, {"annabel"}, retry=retry)
    async with earlier.app:
        await earlier.send(*keys)
        await asyncio.sleep(60)
    assert b"annabel" in read_reports(valkey)
    assert (await erase(valkey.url, "annabel")).unhandled == {"billing": keys.count("annabel")}
    assert b"annabel" not in read_reports(valkey)
    caplog.clear()
    later = Billing(valkey.url, {"annabel"}, retry=retry)
    async with later.app:
        await wait_for_commit(valkey.url, len(keys))
    assert later.calls == []
    assert list_warnings(caplog) == []


async def test_a_record_that_is_trimmed_or_lost_is_not_taken_for_an_erased_one(valkey: Server) -> None:
    async with Connection(valkey.url) as connection, Producer(connection) as producer, Admin(valkey.url) as admin:
        await admin.create_topic("orders", 1)
        for key in (b"trimmed", b"erased", b"kept"):
            await producer.send("orders", b"value", key=key)
        async with Consumer("orders", storage=connection, auto_offset_reset="earliest") as consumer:
            trimmed, erased, kept = [await anext(consumer) for _ in range(3)]
        await admin.erase_key("orders", b"erased")
        await admin.trim({ORDERS: 1})
        replaced = kept._replace(key=b"before a failover")
        lost = kept._replace(offset=3)
        loader = RecordLoader(connection, Owner("billing", "orders"))
        loader.distrust({ORDERS: 4})
        assert await loader.load([trimmed, erased, kept, replaced, lost]) == [trimmed, kept, replaced, lost]


async def test_the_error_of_a_broadcast_handler_does_not_return(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    orders = app.topic("orders", key=str, value=str, partitions=1)
    invoices = app.topic("invoices", key=str, value=str, partitions=1)

    async def push(name: str) -> None:
        raise ValueError(f"no socket of {name}")

    orders.subscribe(broadcast=True)(push)
    invoices.subscribe(broadcast=True)(push)
    async with app:
        await orders.send("annabel", key="annabel")
        await invoices.send("cecilia", key="cecilia")
        await asyncio.sleep(120)  # the process is idle now
        assert b"annabel" in read_reports(valkey)
        await erase(valkey.url, "annabel")
        for _ in range(60):
            assert b"annabel" not in read_reports(valkey)
            assert b"cecilia" in read_reports(valkey)
            await asyncio.sleep(1)
        await orders.send("robert", key="robert")
        await until(lambda: b"no socket of robert" in read_reports(valkey), timeout_s=60)
        await erase(valkey.url, "robert")
    assert b"robert" not in read_reports(valkey)  # the last report of the process


@pytest.mark.parametrize("keys", [["robert", "annabel"], ["annabel", "robert"]])
@pytest.mark.parametrize("wait_s", [40, 47, 55, 200])
async def test_an_outage_that_goes_on_loses_the_error_of_an_erased_record(
    valkey: Server, keys: list[str], wait_s: int
) -> None:
    billing = Billing(valkey.url, set(keys), retry=Retry(outage_on=(ConnectionError,), attempts=None))
    async with billing.app:
        await billing.send(*keys)
        await asyncio.sleep(wait_s)
        await erase(valkey.url, "annabel")
        for _ in range(90):
            assert b"annabel" not in read_reports(valkey)
            await asyncio.sleep(1)
        assert b"no account of robert" in read_reports(valkey)


async def test_the_error_of_a_held_stream_does_not_return(valkey: Server) -> None:
    def greet(name: str) -> str:
        raise ValueError(f"no title of {name}")

    def build_app() -> RedBroker:
        app = RedBroker(valkey.url, application_id="greeter")
        app.stream("orders", key=str, value=str, partitions=1).map(greet).to("greetings")
        return app

    async with Producer(valkey.url) as producer:
        async with build_app():
            await producer.send("orders", b"annabel", key=b"annabel")
            await until(lambda: b"annabel" in read_reports(valkey), timeout_s=120)
            await erase(valkey.url, "annabel")
            for _ in range(120):
                assert b"annabel" not in read_reports(valkey)
                await asyncio.sleep(1)
        async with build_app():
            await producer.send("orders", b"robert", key=b"robert")
            await until(lambda: b"no title of robert" in read_reports(valkey), timeout_s=120)


@pytest.mark.parametrize("batch", [None, 10])
@pytest.mark.parametrize("key", ["annabel", "dorothea"])
async def test_a_repeated_transaction_leaves_out_the_results_of_erased_records(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, key: str, batch: int | None
) -> None:
    app = RedBroker(valkey.url)
    orders = app.topic("orders", key=str, value=str, partitions=1)
    invoices = app.topic("invoices", key=str, value=str, partitions=1)
    is_erased = asyncio.Event()
    commit = TransactionalSession.commit

    async def lose_the_transaction() -> None:
        await is_erased.wait()
        raise KafkaError(ErrorCode.NOT_COORDINATOR, "a failover")

    async def commit_after_erasure(session: TransactionalSession, offsets: Any, before_commit: Any) -> None:
        await commit(session, offsets, before_commit if is_erased.is_set() else lose_the_transaction)

    async def bill(name: str) -> None:
        await invoices.send(name, key=name)

    async def bill_all(names: list[str]) -> None:
        for name in names:
            await bill(name)

    monkeypatch.setattr(TransactionalSession, "commit", commit_after_erasure)
    options = {"batch": batch} if batch else {}
    orders.subscribe(group="billing", exactly_once=True, **options)(bill_all if batch else bill)
    names = ["bob", "annabel", "cecilia"]
    async with app, Admin(valkey.url) as admin:
        await asyncio.gather(*(orders.send(name, key=name) for name in names))
        await asyncio.sleep(10)
        for topic in ("orders", "invoices"):
            await admin.erase_key(topic, key)
        is_erased.set()
        caplog.clear()
        await wait_for_commit(valkey.url, 3)
        async with Consumer(
            "invoices", storage=valkey.url, auto_offset_reset="earliest", isolation_level="read_committed"
        ) as consumer:
            await orders.send("last", key="last")
            billed = []
            while (name := (await anext(consumer)).value.decode()) != "last":
                billed.append(name)
    assert billed == [name for name in names if name != key]
    assert not any(record.key == key.encode() for log in read_stored(valkey).values() for record in log.records)
    assert list_warnings(caplog) == []
