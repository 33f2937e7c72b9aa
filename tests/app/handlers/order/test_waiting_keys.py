"""With `Retry(keep_order=True)`, later records of a key wait for a failed one, and nothing else does."""

import asyncio
import logging
import time
from typing import Any

import pytest
from prometheus_client import CollectorRegistry

from redbroker import Connection, Context, RedBroker, Retry
from redbroker.app.handlers import read_limits
from redbroker.app.handlers.commit.deliveries import parse_metadata
from redbroker.client.types import OffsetAndMetadata
from tests.support.apps import host_of
from tests.support.reading import FIRST, committed, reader, values
from tests.support.servers import Server
from tests.support.waiting import until
from tests.support.waiting_records import UNTIL_FIXED, History

pytestmark = pytest.mark.slow

HOUR_S = 3_600


class Bank:
    """An app whose handler returns its value. Values that begin with "bad" fail in their first `failures` attempts."""

    def __init__(
        self,
        storage: Any = "redis://localhost:1",
        *,
        failures: int = 1,
        backoff_s: float = 10,
        partitions: int = 1,
        settings: dict[str, Any] | None = None,
        **options: Any,
    ) -> None:
        self.app = RedBroker(storage, **(settings or {}))
        self.topic = self.app.topic("orders", key=str, value=str, partitions=partitions)
        self.app.topic("receipts", key=str, value=str, partitions=1)
        self.calls: list[tuple[str, int]] = []
        self.done: list[str] = []
        retry = Retry(attempts=3, backoff_s=backoff_s, backoff_max_s=HOUR_S, keep_order=True)

        @self.topic.subscribe(group="bank", retry=retry, **{"dlq": "orders.dlq", **options})
        async def book(value: str, ctx: Context) -> str:
            self.calls.append((value, ctx.attempt))
            if value.startswith("bad") and ctx.attempt <= failures:
                raise ConnectionError(value)
            self.done.append(value)
            return value

    @property
    def health(self) -> dict[str, Any]:
        [subscription] = self.app.health()["subscriptions"]
        return dict(subscription)

    async def send_all(self, values: list[str], key: str) -> None:
        await asyncio.gather(*(self.topic.send(value, key=key) for value in values))


@pytest.mark.parametrize("options", [{}, {"parallel_by_key": 4}, {"concurrency": 1}, {"exactly_once": True}])
async def test_later_records_of_the_key_wait_and_other_keys_go_on(options: dict[str, Any]) -> None:
    bank = Bank(failures=2, to="receipts", **options)
    registry = CollectorRegistry()
    bank.app.metrics(registry)
    labels = {"topic": "orders", "group": "bank"}
    async with bank.app.test() as t:
        for key, value in (("ann", "bad"), ("ann", "second"), ("bob", "other")):
            await t.send("orders", value, key=key)
        await t.advance(29.999)
        assert bank.calls == [("bad", 1), ("other", 1), ("bad", 2)]
        assert registry.get_sample_value("redbroker_client_held_back_records", labels) == 2
        assert await t.sent("receipts") == ["other"]
        await t.advance(0.001)
        assert bank.calls[3:] == [("bad", 3), ("second", 1)]
        assert [value for value in await t.sent("receipts") if value != "other"] == ["bad", "second"]
        assert registry.get_sample_value("redbroker_client_held_back_records", labels) == 0
        assert registry.get_sample_value("redbroker_client_records_retried_total", labels) == 2
        assert len(t.failures) == 2
        assert not [name for name in t.engine.topics.all() if "retry" in name]


async def test_the_last_failure_makes_a_dead_letter_and_the_key_goes_on() -> None:
    bank = Bank(failures=3)
    async with bank.app.test() as t:
        await t.send("orders", "bad", key="ann", headers=[("shop", b"north")])
        await t.send("orders", "second", key="ann")
        await t.advance(30)
        [dead_letter] = await t.records("orders.dlq")
    headers = dict(dead_letter.headers)
    assert headers["redbroker-attempt"] == b"3"
    assert headers["redbroker-origin"].startswith(b"orders/0/0/")
    assert headers["shop"] == b"north"
    assert "redbroker-due-ms" not in headers
    assert bank.done == ["second"]


async def test_without_a_dlq_the_key_goes_on_after_the_last_attempt() -> None:
    bank = Bank(failures=3, dlq=None)
    async with bank.app.test() as t:
        await t.send("orders", "bad", key="ann")
        await t.send("orders", "second", key="ann")
        await t.advance(30)
        assert len(await t.records("bank.dlq")) == 1
    assert bank.calls == [("bad", 1), ("bad", 2), ("bad", 3), ("second", 1)]


def test_jobs_reject_it_with_the_fix() -> None:
    app = RedBroker("redis://localhost:1")
    retry = Retry(keep_order=True)
    with pytest.raises(ValueError, match="not for jobs"):
        app.queue("emails", retry=retry)
    with pytest.raises(ValueError, match="not for jobs"):
        app.queue("images").function(name="resize", retry=retry)(lambda: None)
    with pytest.raises(TypeError, match="True or False"):
        Retry(keep_order="no")


@pytest.mark.virtual_time
async def test_a_long_backoff_costs_neither_the_partition_nor_the_health(
    valkey: Server, connection: Connection
) -> None:
    bank = Bank(valkey.url, backoff_s=100, stuck_after_s=5, stuck_after_ms=5_000, session_timeout_ms=10_000)
    async with bank.app:
        await bank.send_all(["bad", "second"], key="ann")
        await bank.topic.send("other", key="bob")
        await until(lambda: bank.done == ["other"])
        await asyncio.sleep(90)
        assert bank.app.health()["healthy"]
        assert bank.health["state"] == "joined"
        assert (bank.health["stalls"], bank.health["waiting_key_s"] > 89) == ([], True)
        assert await committed(connection, "bank") == {FIRST: 0}
        await until(lambda: len(bank.done) == 3)
    assert bank.calls == [("bad", 1), ("other", 1), ("bad", 2), ("second", 1)]
    assert await committed(connection, "bank") == {FIRST: 3}


@pytest.mark.virtual_time
@pytest.mark.parametrize("exactly_once", [False, True])
async def test_a_stop_does_not_wait_for_the_backoff_and_the_next_process_keeps_the_order(
    valkey: Server, connection: Connection, exactly_once: bool
) -> None:
    options = {"backoff_s": HOUR_S, "to": "receipts", "exactly_once": exactly_once, "drain_s": 60}
    bank = Bank(valkey.url, **options)
    async with bank.app:
        await bank.send_all(["first", "bad", "third"], key="ann")
        await bank.topic.send("other", key="bob")
        await until(lambda: bank.done == ["first", "other"])
        stop_began_s = time.monotonic()
    assert time.monotonic() - stop_began_s < 1
    assert await committed(connection, "bank") == {FIRST: 1}
    successor = Bank(valkey.url, failures=0, **(options | {"backoff_s": 5}))
    expected = ["bad", "third"]
    async with successor.app:
        await until(lambda: len(successor.done) == len(expected))
        await asyncio.sleep(1)
    assert successor.calls == [("bad", 2), ("third", 1)]
    if exactly_once:
        async with reader(connection, "receipts", isolation_level="read_committed") as receipts:
            assert await values(receipts, 4) == [b"first", b"other", b"bad", b"third"]


@pytest.mark.virtual_time
async def test_a_rebalance_does_not_wait_for_the_backoff(valkey: Server) -> None:
    first = Bank(valkey.url, backoff_s=HOUR_S, partitions=2, drain_s=60)
    second = Bank(valkey.url, failures=0, partitions=2)
    async with first.app:
        for partition in (0, 1):
            await first.topic.send(f"bad {partition}", key=f"key {partition}", partition=partition)
        await until(lambda: first.health["held_back"] == 2)
        async with second.app:
            await until(lambda: second.done, timeout_s=20)
            assert (first.health["held_back"], first.health["in_flight"]) == (1, 1)
            assert first.health["reruns"]["interrupted"] == 0


@pytest.mark.virtual_time
async def test_an_attempt_that_fails_during_a_stop_is_not_repeated_and_its_key_does_not_go_on(
    valkey: Server, connection: Connection
) -> None:
    app = RedBroker(valkey.url)
    orders = app.topic("orders", key=str, value=int, partitions=1)
    calls = list[int]()

    @orders.subscribe(group="bank", parallel_by_key=2, retry=Retry(backoff_s=0, keep_order=True))
    async def book(number: int) -> None:
        calls.append(number)
        await asyncio.sleep(1 + number)
        if number == 0:
            raise ConnectionError

    async with app:
        for number, key in enumerate(("ann", "ann", "bob")):
            await orders.send(number, key=key)
        await until(lambda: calls == [0, 2])
    assert calls == [0, 2]
    assert await committed(connection, "bank") == {FIRST: 0}


@pytest.mark.virtual_time
@pytest.mark.parametrize("what", ["records of the key", "number of results", "bytes of results"])
async def test_at_a_limit_only_that_partition_waits_and_a_warning_says_so(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, what: str
) -> None:
    if what != "records of the key":  # results only wait without notes
        monkeypatch.setattr("redbroker.app.handlers.commit.done_notes.DoneNotes._may_write", lambda *_: False)
    if what == "bytes of results":
        monkeypatch.setattr(read_limits, "RESULT_BYTES_MAX", 200_000)
    else:
        monkeypatch.setattr(read_limits, "AHEAD_RECORDS_MAX", 80)
        monkeypatch.setattr(read_limits, "WAITING_RECORDS_MAX", 80)
    bank = Bank(
        valkey.url,
        backoff_s=60,
        partitions=2,
        to="receipts",
        exactly_once=what != "records of the key",
        max_poll_records=10,
        settings={"buffer_bytes": 2_000_000},
    )
    key = "ann" if what == "records of the key" else "bob"
    later_values = [f"{number:04}".ljust(1_000) for number in range(300)]
    async with bank.app:
        await bank.topic.send("bad", key="ann", partition=0)
        await asyncio.gather(*(bank.topic.send(value, key=key, partition=0) for value in later_values))
        await asyncio.sleep(20)
        assert 70 <= len(bank.done) + bank.health["in_flight"] <= 150
        await bank.topic.send("elsewhere", key="cid", partition=1)
        await until(lambda: "elsewhere" in bank.done, timeout_s=5)
        await until(lambda: len(bank.done) == 302, timeout_s=60)
    assert [value for value in bank.done if value[0].isdigit()] == later_values
    [warning] = [record for record in caplog.records if "so do all new records" in record.message]
    assert warning.levelno == logging.WARNING
    assert warning.message.startswith("orders:0:0 waits")


@pytest.mark.virtual_time
async def test_a_key_with_many_waiting_records_does_not_stop_the_others(valkey: Server) -> None:
    bank = Bank(valkey.url, backoff_s=HOUR_S)
    async with bank.app:
        await bank.send_all(["bad", *["later"] * 2_000], key="ann")
        await bank.topic.send("other", key="bob")
        await until(lambda: bank.done == ["other"])
        assert bank.health["held_back"] == 2_001


@pytest.mark.virtual_time
async def test_results_behind_a_waiting_record_do_not_fill_the_buffer_of_other_partitions(valkey: Server) -> None:
    settings = {"buffer_bytes": 1_100_000}
    bank = Bank(valkey.url, backoff_s=HOUR_S, partitions=2, to="receipts", exactly_once=True, settings=settings)
    async with bank.app:
        await bank.topic.send("bad", key="ann", partition=0)
        for _ in range(15):
            await bank.topic.send("x" * 100_000, key="bob", partition=0)
        await until(lambda: len(bank.done) == 15)
        await bank.topic.send("elsewhere", key="cid", partition=1)
        await until(lambda: "elsewhere" in bank.done)


@pytest.mark.virtual_time
async def test_a_failed_attempt_keeps_the_count_of_members_that_died_of_the_record(
    valkey: Server, connection: Connection
) -> None:
    """Otherwise a record that kills the process in its second attempt would never reach `delivery_limit`."""
    bank = Bank(valkey.url, backoff_s=HOUR_S)
    async with bank.app.sending():
        await bank.topic.send("bad", key="ann")
    async with reader(connection, group_id="bank") as consumer:
        consumer.assign([FIRST])
        await consumer.commit({FIRST: OffsetAndMetadata(0, "open 0:2")})
        async with bank.app:
            await until(lambda: bank.health["held_back"])
            await asyncio.sleep(1)
            commit = (await consumer.committed(FIRST))[FIRST]
    assert parse_metadata(commit) == (True, {0: 2})


@pytest.mark.virtual_time
async def test_retries_that_an_earlier_deployment_has_stored_are_handled(valkey: Server) -> None:
    earlier = RedBroker(valkey.url)
    orders = earlier.topic("orders", key=str, value=str, partitions=1)

    @orders.subscribe(group="bank", retry=Retry(attempts=3, backoff_s=5, keep_order=False))
    async def fail(_: str) -> None:
        raise ConnectionError

    async with earlier:
        await orders.send("bad", key="ann")
        await until(lambda: earlier.health()["subscriptions"][0]["retried"])
    bank = Bank(valkey.url, failures=2, backoff_s=1)
    async with bank.app:
        await until(lambda: bank.done)
    assert bank.calls == [("bad", 2), ("bad", 3)]


async def test_a_key_that_waits_for_its_fix_is_reported_as_an_error_once(caplog: pytest.LogCaptureFixture) -> None:
    history = History("redis://localhost:1", {"ann"})
    async with history.app.test() as t:
        await history.send(["ann", "ann", "bob"])
        await t.advance("5m")
        assert history.failure_count > 30
        history.broken = ()
        await t.advance("10s")
        assert t.failures
    assert history.done == [2, 0, 1]
    [error] = [record.message for record in caplog.records if record.levelno >= logging.WARNING]
    assert error.startswith("orders:0:0 has failed once, and its key waits until it succeeds: ConnectionError")


@pytest.mark.virtual_time
@pytest.mark.parametrize("retry", [UNTIL_FIXED, Retry(attempts=1, outage_on=(TimeoutError,))])
async def test_a_key_whose_calls_time_out_leaves_time_for_the_others(valkey: Server, retry: Retry) -> None:
    app = RedBroker(valkey.url)
    hooks = app.topic("hooks", key=str, value=str, partitions=1)
    delivered = []

    @hooks.subscribe(group="delivery", retry=retry, dlq="dead")
    async def deliver(customer: str) -> None:
        await asyncio.sleep(3 if customer == "gone" else 0.01)
        if customer == "gone":
            raise TimeoutError
        delivered.append(customer)

    async with app:
        await until(lambda: app.health()["subscriptions"][0]["partitions"])
        customers = ["gone"] * 100 + [str(number) for number in range(50)]
        await asyncio.gather(*(hooks.send(customer, key=customer) for customer in customers))
        await until(lambda: len(delivered) == 50, timeout_s=5)


@pytest.mark.parametrize(("undecodable", "expected"), [(None, [2]), ("dead-letter", [1, 2])])
async def test_a_record_that_cannot_be_decoded_waits_for_its_fix_by_default(undecodable, expected) -> None:
    history = History("redis://localhost:1", dlq="dead", undecodable=undecodable)
    async with history.app.test() as t:
        await host_of(history.app).declared.sender.store("orders", b"no number", b"ann", ())
        await history.send(["ann", "bob"], first=1)
        await t.advance("1m")
        assert history.done == expected
        assert len(await t.records("dead")) == len(expected) - 1
        assert t.failures
