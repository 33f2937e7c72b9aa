"""The list of problems says why an outbox, a stream or a send fails, and is empty again when that has ended."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from redbroker import Connection, Producer, RedBroker, outbox_tables
from redbroker.admin.reports.problem_list import load_problems
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base import troubles
from redbroker.base.errors import KafkaError
from redbroker.client.producer import partition_queue
from redbroker.engine.interface import require_redis
from redbroker.engine.log.survey import LogSurvey
from redbroker.engine.reports import service_reporter
from redbroker.features.outbox import dispatcher
from redbroker.features.streams.app import runner
from tests.support.failures import configured
from tests.support.relays import ignore_topic_limits
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def short_times(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(troubles, "LASTING_S", 0.3)
    monkeypatch.setattr(service_reporter, "FIRST_LOOK_S", 0.1)
    monkeypatch.setattr(service_reporter, "LOOK_S", 0.1)


@pytest.fixture
async def connection(valkey: Server) -> AsyncIterator[Connection]:
    async with Connection(valkey.url) as connection:
        yield connection


@pytest.fixture
def database(tmp_path: Path) -> Iterator[sa.Engine]:
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    yield engine
    engine.dispose()


def create_tables(database: sa.Engine) -> sa.MetaData:
    tables = sa.MetaData()
    outbox_tables(tables)
    tables.create_all(database)
    return tables


def nearly_full(server: Server) -> contextlib.AbstractContextManager[None]:
    """Fill Redis with the key `filler`, so that records are rejected, but reports are stored."""
    server.command("SETRANGE", "filler", 100_000_000, "x")
    return configured(server, "maxmemory", str(int(int(server.info("used_memory")) / 0.96)))


async def list_problems(connection: Connection) -> list[Any]:
    engine = require_redis(connection.engine)
    return await load_problems(engine, ADMIN_EXTENSIONS, LogSurvey(engine.log, engine.status))


async def wait_for_problem(connection: Connection, words: str) -> Any:
    """Wait until a problem has these words, and return it. No other one may have them."""

    async def select_problems() -> list[Any]:
        return [problem for problem in await list_problems(connection) if words in str(problem)]

    await until(select_problems)
    [problem] = await select_problems()
    return problem


async def wait_for_empty_list(connection: Connection) -> None:
    async def is_empty() -> bool:
        return not await list_problems(connection)

    await until(is_empty)


async def test_an_outbox_without_its_table_names_the_error(
    valkey: Server, connection: Connection, database: sa.Engine
) -> None:
    tables = create_tables(database)
    app = RedBroker(valkey.url, service_name="shop")
    app.outbox(database)
    async with app:
        await until(lambda: app.health()["outbox"]["state"] == "sending")
        tables.drop_all(database)
        problem = await wait_for_problem(connection, "no such table")
        assert problem["services"] == ["shop"]
        tables.create_all(database)
        await wait_for_empty_list(connection)


async def test_a_rejected_event_is_listed_with_its_error_until_it_is_sent(
    valkey: Server, connection: Connection, database: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dispatcher, "RETRY_MS", 100)
    create_tables(database)
    topics = require_redis(connection.engine).topics
    await topics.create("orders", 1, {"max.message.bytes": "100"})
    app = RedBroker(valkey.url, service_name="shop")
    orders = app.topic("orders", value=bytes)
    outbox = app.outbox(database)
    ignore_topic_limits(outbox)
    async with app:
        with database.begin() as db:
            outbox.add(db, orders, bytes(range(256)))
        problem = await wait_for_problem(connection, "max.message.bytes")
        assert problem["services"] == ["shop"]
        await topics.configure("orders", {"max.message.bytes": "10000"})
        await until(lambda: app.health()["outbox"]["sent"] == 1)
        await wait_for_empty_list(connection)


async def test_an_outbox_whose_sends_wait_names_their_error(
    valkey: Server, connection: Connection, database: sa.Engine
) -> None:
    create_tables(database)
    app = RedBroker(valkey.url, service_name="shop")
    orders = app.topic("orders", value=str)
    outbox = app.outbox(database)
    with nearly_full(valkey):
        async with app:
            with database.begin() as db:
                outbox.add(db, orders, "a")
            problem = await wait_for_problem(connection, "The outbox of service shop")
            assert "maxmemory" in problem["effect"]
            valkey.command("DEL", "filler")
            await wait_for_empty_list(connection)


async def test_a_stream_that_cannot_store_its_results_is_listed_until_it_can(
    valkey: Server, connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runner, "REJECTED_S", 0.2)
    async with Producer(storage=connection) as producer:
        await producer.send("orders", b"a")
    app = RedBroker(valkey.url, service_name="shop", application_id="copier")
    app.stream("orders", value=str).to("copies")
    with nearly_full(valkey):
        async with app:
            problem = await wait_for_problem(connection, "the results cannot be stored")
            assert problem["name"] == "copier"
            valkey.command("DEL", "filler")
            await wait_for_empty_list(connection)


async def test_a_failed_send_is_listed_for_a_while_unless_its_caller_gets_the_error(
    valkey: Server, connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(partition_queue, "LISTED_S", 3)
    with nearly_full(valkey):
        async with Producer(storage=valkey.url, delivery_timeout_ms=300) as producer:
            for _ in range(2):  # the first one waits for the creation of its topic
                with pytest.raises(KafkaError):
                    await producer.send("orders", b"a")
            await asyncio.gather(producer.send_nowait("orders", b"b"), return_exceptions=True)
            await asyncio.sleep(0.5)
            assert "dropped" not in [problem["kind"] for problem in await list_problems(connection)]
            producer.send_nowait("orders", b"c")
            with pytest.raises(KafkaError):
                await producer.send("orders", b"d")
            problem = await wait_for_problem(connection, "records for orders were not stored")
            assert (problem["kind"], problem["count"]) == ("dropped", 1)
            with pytest.raises(KafkaError, match="has not read: 1"):
                await producer.flush()
            valkey.command("DEL", "filler")
            await wait_for_empty_list(connection)


async def test_a_correct_program_has_no_problem(
    valkey: Server, connection: Connection, database: sa.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    create_tables(database)
    app = RedBroker(valkey.url, service_name="shop", application_id="copier")
    orders = app.topic("orders", value=str, partitions=1)
    app.stream("orders", value=str).to("copies")
    outbox = app.outbox(database)
    async with app:
        for _ in range(10):
            with database.begin() as db:
                outbox.add(db, orders, "a")
            await asyncio.sleep(0.2)
            assert await list_problems(connection) == []
        await until(lambda: app.health()["outbox"]["sent"] == 10)
    assert [record.message for record in caplog.records if record.levelno >= logging.ERROR] == []
