"""The relay, with real databases, and with processes that are killed or frozen."""

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from typing import Any

import pytest
import sqlalchemy as sa
from prometheus_client import CollectorRegistry

from redbroker import (
    RedBroker,
)
from redbroker.app.hosting.probes.routes import Routes
from redbroker.app.hosting.probes.state import Watch
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.features.outbox import dispatcher, lock, reader, relay
from tests.features.outbox.virtual_table import VirtualTable
from tests.support.apps import host_of
from tests.support.outbox_service import KEYS, METADATA, column
from tests.support.postgres import Postgres
from tests.support.relays import ignore_topic_limits
from tests.support.servers import Server, wait_until
from tests.support.tools import need
from tests.support.waiting import until

STEPS = "added", "committed", "read", "sending", "sent", "deleted", "recorded", "handled"
DEFAULT_STEPS = {
    ("sqlalchemy", "asyncpg"): "sent",
    ("sqlalchemy", "psycopg"): "",
    ("sqlalchemy", "psycopg2"): "",
    ("sqlalchemy", "pysqlite"): "",
    ("sqlalchemy", "aiosqlite"): "",
    ("django", "psycopg"): "",
    ("django", "pysqlite"): "",
}
KILLS = [
    pytest.param(*way, step, marks=() if step == default else pytest.mark.long)
    for way, default in DEFAULT_STEPS.items()
    for step in STEPS
]


@contextlib.contextmanager
def service(*arguments: Any) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen([sys.executable, "-m", "tests.support.outbox_service", *map(str, arguments)]) as process:
        try:
            yield process
        finally:
            process.kill()


def check_invoices(engine: sa.Engine, last: int) -> None:
    """Each committed order has one invoice, in the order of its key."""
    wait_until(
        lambda: len(column(engine, f"SELECT DISTINCT number FROM invoices WHERE number > {last - KEYS}")) == KEYS
    )
    wait_until(lambda: not column(engine, "SELECT id FROM redbroker_outbox"))
    orders, invoices = (column(engine, f"SELECT number FROM {each} ORDER BY id") for each in ("orders", "invoices"))
    assert 0 in orders and -1 not in orders
    assert sorted(invoices, key=lambda n: n % KEYS) == sorted(orders, key=lambda n: n % KEYS)


@pytest.mark.slow
@pytest.mark.parametrize(("library", "driver", "step"), KILLS)
def test_each_event_has_one_effect_after_a_kill(
    valkey: Server, url: sa.URL, engine: sa.Engine, library: str, step: str
) -> None:
    with service(valkey.url, url, library, step, "SIGKILL", 0, 12) as first:
        assert first.wait(60) == -signal.SIGKILL
    with service(valkey.url, url, library, "none", "none", 100, 6):
        check_invoices(engine, 105)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("driver", "step"),
    [
        ("pysqlite", "sent"),
        *(pytest.param("psycopg", each, marks=pytest.mark.long) for each in ("read", "sending", "sent")),
    ],
)
def test_a_frozen_relay_is_replaced_and_deletes_no_later_row(
    valkey: Server, url: sa.URL, engine: sa.Engine, step: str
) -> None:
    with service(valkey.url, url, "sqlalchemy", step, "SIGSTOP", 0, 12) as frozen:
        assert os.WIFSTOPPED(os.waitpid(frozen.pid, os.WUNTRACED)[1])
        with service(valkey.url, url, "sqlalchemy", "none", "none", 100, 6):
            check_invoices(engine, 105)
        with service(valkey.url, url, "sqlalchemy", "committed", "SIGKILL", 200, 6) as adding:
            adding.wait(60)  # on SQLite, its rows have the ids that the frozen relay has sent
        frozen.send_signal(signal.SIGCONT)
        wait_until(lambda: not column(engine, "SELECT id FROM redbroker_outbox"))
        with service(valkey.url, url, "sqlalchemy", "none", "none", 300, 6):
            check_invoices(engine, 305)


class Shop:
    """An app that collects what its outbox sends."""

    def __init__(self, storage: str, engine: sa.Engine, **settings: Any) -> None:
        self.app = RedBroker(storage, **settings)
        self.engine = engine
        self.seen = list[str]()
        self.orders = self.app.topic("orders", key=str, value=str, partitions=1, configs={"max.message.bytes": 2_000})
        self.outbox = self.app.outbox(engine, lock="1h")
        ignore_topic_limits(self.outbox)

        @self.orders.subscribe(group="g", auto_offset_reset="earliest")
        async def see(value: str) -> None:
            self.seen.append(value.strip())

    def add(self, *values: str) -> None:
        with self.engine.begin() as db:
            for value in values:
                self.outbox.add(db, self.orders, value, key=value[0])

    def __getitem__(self, field: str) -> Any:
        return self.app.health()["outbox"][field]


@pytest.fixture(autouse=True)
def short_pauses(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.node.get_closest_marker("virtual_time"):
        return
    monkeypatch.setattr(relay, "LOOK_S", 0.05)
    monkeypatch.setattr(dispatcher, "RETRY_MS", 50)
    monkeypatch.setattr(lock, "ATTEMPT_S", 0.05)


async def test_a_row_is_sent_that_commits_after_later_ones(valkey: Server, engine: sa.Engine) -> None:
    shop = Shop(valkey.url, engine)
    async with shop.app:
        with engine.begin() as slow:
            shop.outbox.add(slow, shop.orders, "a1", key="a")
            shop.add("b1")
            await until(lambda: shop.seen == ["b1"])
        await until(lambda: shop.seen == ["b1", "a1"])


@pytest.mark.slow
@pytest.mark.parametrize("driver", ["psycopg2", "pysqlite"])
async def test_a_rejected_row_stays_and_delays_only_its_key(
    valkey: Server, engine: sa.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    shop = Shop(valkey.url, engine)
    registry = CollectorRegistry()
    shop.app.metrics(registry)
    later = [f"a{number}" for number in range(2, reader.ROWS_MAX + 2)]
    shop.add("a0", "a1".ljust(3_000), *later, "b0")
    async with shop.app:
        await until(lambda: shop.seen == ["a0", "b0"] and shop["waiting"] == len(later) + 1)
        assert "max.message.bytes" in shop["error"] and "Row 2 of redbroker_outbox" in caplog.text
        [event_id] = column(engine, "SELECT event_id FROM redbroker_outbox WHERE id = 2")
        assert f"`redbroker outbox discard`: {event_id})" in caplog.text
        assert registry.get_sample_value("redbroker_client_outbox_failed_events") == 1
        assert 0 < registry.get_sample_value("redbroker_client_outbox_oldest_seconds") < 120
        column(engine, "DELETE FROM redbroker_outbox WHERE id > 4 RETURNING id")
        column(engine, "UPDATE redbroker_outbox SET value = substr(value, 1, 2) RETURNING id")
        await until(lambda: shop.seen == ["a0", "b0", "a1", "a2", "a3"] and shop["waiting"] == 0)


async def test_one_process_sends_and_hands_over_at_its_stop(valkey: Server, engine: sa.Engine) -> None:
    first = Shop(valkey.url, engine)
    second = Shop(valkey.url, engine)
    async with contextlib.AsyncExitStack() as stack:
        async with first.app:
            await until(lambda: first["state"] == "sending")
            await stack.enter_async_context(second.app)
            second.add("a1")
            await until(lambda: first["sent"] == 1)
            await asyncio.sleep(0.2)
            assert (second["state"], second["sent"]) == ("standby", 0)
        second.add("a2")
        await until(lambda: second["sent"] == 1)


async def test_rows_wait_for_redis_and_for_the_database(engine: sa.Engine) -> None:
    with Server() as server:
        shop = Shop(server.url, engine, delivery_timeout_ms=300)
        METADATA.drop_all(engine)
        async with shop.app:
            await until(lambda: shop["state"] == "unreachable" and "outbox_tables" in shop["error"])
            METADATA.create_all(engine)
            await until(lambda: shop["state"] == "sending")
            shop.add("a0")  # now the relay has checked the topic
            await until(lambda: shop.seen == ["a0"] and not column(engine, "SELECT id FROM redbroker_outbox"))
            server.stop()
            shop.add("a1", "a2")
            await until(lambda: (shop["waiting"], shop["failed"]) == (2, 1))
            others = "datname = current_database() AND pid <> pg_backend_pid()"
            column(engine, f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE {others}")
            server.cont()
            await until(lambda: list(dict.fromkeys(shop.seen)) == ["a0", "a1", "a2"] and shop["waiting"] == 0)


@pytest.mark.parametrize("driver", ["psycopg2"])
async def test_it_works_through_pgbouncer(valkey: Server, postgres: Postgres, engine: sa.Engine) -> None:
    with postgres.pgbouncer(need("pgbouncer", "/usr/sbin/pgbouncer")) as port:
        shop = Shop(valkey.url, sa.create_engine(engine.url.set(port=port)))
        async with shop.app:
            shop.add("a1", "a2")
            await until(lambda: shop.seen == ["a1", "a2"] and not column(engine, "SELECT id FROM redbroker_outbox"))
        shop.engine.dispose()


def test_rejected_rows_are_not_compared_with_each_other(engine: sa.Engine) -> None:
    """If their keys exceed `work_mem`, PostgreSQL reads all of them for each comparison."""
    with engine.begin() as db:
        db.exec_driver_sql(
            "INSERT INTO redbroker_outbox (event_id, topic, key_hash, details, added_ms, retry_ms)"
            " SELECT '', '', n, '', 1, 1 FROM generate_series(1, 8000) AS n; ANALYZE redbroker_outbox;"
            " SET work_mem = '64kB'"
        )
        query = reader.NEW.replace("IN ?", "= ANY('{}')")
        assert "loops=8000" not in str(db.exec_driver_sql(f"EXPLAIN (ANALYZE, TIMING OFF) {query}").all())


@pytest.mark.parametrize("analyzed_count", [0, 3])
def test_a_read_does_not_pass_a_backlog_that_the_statistics_lack(engine: sa.Engine, analyzed_count: int) -> None:
    insert = (
        "INSERT INTO redbroker_outbox (event_id, topic, key_hash, details, added_ms)"
        " SELECT '', '', n, repeat('x', 200), 1 FROM generate_series(1, {}) AS n"
    )
    with engine.begin() as db:
        db.exec_driver_sql(insert.format(analyzed_count))
        db.exec_driver_sql("ANALYZE redbroker_outbox")
        db.exec_driver_sql(insert.format(8000 - analyzed_count))
        query = reader.NEW.replace("IN ?", "= ANY('{}')")
        plan = str(db.exec_driver_sql(f"EXPLAIN (ANALYZE, TIMING OFF, COSTS OFF) {query}").all())
    assert f"rows={reader.ROWS_MAX}" in plan
    assert "rows=8000" not in plan


@pytest.mark.parametrize("driver", ["pysqlite"])
async def test_the_probe_has_the_backlog_without_the_text_of_an_error(valkey: Server, engine: sa.Engine) -> None:
    async with Shop(valkey.url, engine).app as app:
        _, body, _ = await Routes(host_of(app), Watch(host_of(app))).respond("/healthz")
    assert json.loads(body)["outbox"].keys() == {"state", "sent", "waiting", "failed", "oldest_s", "stalls"}


@pytest.mark.virtual_time
async def test_a_stop_finishes_or_cancels_its_sends_and_begins_no_more(table: VirtualTable) -> None:
    table.commit("ann:1", "ann:2", "bob:1")
    table.send_s = {"ann:1": 1.5, "bob:1": 60}
    tasks = asyncio.all_tasks()
    async with table.build_service().app:
        await asyncio.sleep(0.5)
    assert (table.stored, table.list_waiting()) == (["ann:1"], ["ann:2", "bob:1"])
    assert asyncio.all_tasks() == tasks


@pytest.mark.virtual_time
async def test_neither_the_next_row_of_a_key_nor_a_stop_waits_for_a_poll(table: VirtualTable) -> None:
    table.commit("ann:1")
    table.send_s["ann:1"] = 0.3
    async with table.build_service(poll="3s", lock="1m").app:
        await until(lambda: table.begun)
        table.commit("ann:2")
        await asyncio.sleep(0.5)
        assert (table.stored, table.list_waiting()) == (["ann:1", "ann:2"], [])
        stopped_s = time.monotonic()
    assert time.monotonic() - stopped_s < 0.2


@pytest.mark.virtual_time
@pytest.mark.parametrize("verb", ["", "DELETE", "UPDATE redbroker_outbox"])
async def test_an_outage_of_the_database_repeats_no_send_and_is_logged_once(
    table: VirtualTable, caplog: pytest.LogCaptureFixture, verb: str
) -> None:
    caplog.set_level("INFO", relay.log.name)
    table.commit("ann:1", "bob:1")
    table.errors["bob:1"] = ValueError()
    table.failing_verb = verb
    service = table.build_service()
    async with service.app:
        await asyncio.sleep(14)
        assert (service["state"], service["stalls"]) == ("unreachable", [])
        table.failing_verb = None
        await asyncio.sleep(3)
        assert (service["state"], service["waiting"], service["failed"]) == ("sending", 1, 1)
    assert table.begun == ["ann:1", "bob:1"]
    assert caplog.text.count("the database is away") == caplog.text.count("database again") == 1


@pytest.mark.virtual_time
@pytest.mark.parametrize("code", [ErrorCode.REQUEST_TIMED_OUT, ErrorCode.MESSAGE_TOO_LARGE])
async def test_the_log_offers_no_discard_after_a_timeout(
    table: VirtualTable, caplog: pytest.LogCaptureFixture, code: ErrorCode
) -> None:
    table.commit("ann:1", "bob:1")
    table.errors["bob:1"] = KafkaError(code, "no luck")
    async with table.build_service().app:
        await asyncio.sleep(1)
    [message] = [record.message for record in caplog.records if "no luck" in record.message]
    assert ("discard" in message) == (code is ErrorCode.MESSAGE_TOO_LARGE)


@pytest.mark.virtual_time
@pytest.mark.parametrize("state", ["idle", "busy", "standby"])
async def test_a_relay_that_waits_leaves_the_database_to_the_service(table: VirtualTable, state: str) -> None:
    """On SQLite, even a write that changes no row locks the whole database."""
    table.send_s["ann:1"] = 60
    async with table.build_service(poll="1s").app:
        await asyncio.sleep(0.5)
        if state == "standby":
            table.store_relay_row("relay", "other", left_s=60)
        await asyncio.sleep(1)
        if state != "idle":
            table.commit("ann:1")
        table.statements.clear()
        await asyncio.sleep(5)
        assert len(table.statements) < 30
        assert all(sql.startswith("SELECT") for sql in table.statements if "redbroker_outbox" in sql)
        if state == "standby":
            assert not [sql for sql in table.statements if "event_id" in sql]
