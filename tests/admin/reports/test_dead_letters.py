"""The open dead letters of each group, whatever their topic is called, also if groups share it."""

import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from redbroker import Connection, KafkaError, Producer, RedBroker, Retry
from redbroker.admin.dead_letters.letters import count_by_state
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.reports import ReportRequest, dead_letters
from redbroker.admin.reports.dead_letters import load_open_dead_letters
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.log.dead_letter_states import store_letter_states
from redbroker.engine.log.survey import LogSurvey
from tests.support.servers import Server
from tests.support.tiered import LOCAL_NOTHING, copied_topic, copy, local_range, tiered_engine
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture
async def connection(valkey: Server) -> AsyncIterator[Connection]:
    async with Connection(valkey.url) as connection:
        yield connection


def failure_of(group: str) -> dict[str, str]:
    return {"redbroker-attempt": "1", "redbroker-group": group, "redbroker-origin": "orders/0/0/1"}


async def bury(connection: Connection, topic: str, *groups: str) -> None:
    """Store a dead letter of each group in a topic with one partition."""
    if connection.engine.topics.get(topic) is None:
        await connection.engine.topics.create(topic, 1)
    async with Producer(connection) as producer:
        for group in groups:
            await producer.send(topic, b"x", headers=failure_of(group))


async def count(connection: Connection, **permissions: Any) -> dict[tuple[str, str | None], int]:
    rows = await load_open_dead_letters(connection.engine, ReportRequest(**permissions))
    return {(row["topic"], row["group"]): row["open"] for row in rows}


async def dismiss(connection: Connection, topic: str, *offsets: int) -> None:
    engine = connection.engine
    positions = [(0, offset) for offset in offsets]
    await store_letter_states(engine.storage, engine.log, engine.topics.all()[topic], positions, "dismissed")


async def test_real_failures_count_for_their_groups_and_retries_do_not(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    orders = app.topic("orders", value=int)
    retry = Retry(attempts=2, backoff_s=0.01, keep_order=False)

    @orders.subscribe(group="billing", dlq="parked", retry=retry)
    async def bill(number: int) -> None:
        raise ValueError(number)

    @orders.subscribe(group="shipping", dlq="parked", retry=retry)
    async def ship(number: int) -> None:
        if number == 0:
            raise ValueError(number)

    @app.queue("mails", retry=Retry(attempts=1)).function
    async def greet() -> None:
        raise ValueError

    async with Connection(valkey.url) as connection, app:
        await greet.send()
        for number in range(3):
            await orders.send(number)

        async def has_all() -> bool:
            return await count(connection) == {
                ("parked", "billing"): 3,
                ("parked", "shipping"): 1,
                ("mails.dlq", "mails"): 1,
            }

        await until(has_all)


async def test_the_counts_follow_new_closed_and_deleted_dead_letters(connection: Connection) -> None:
    await bury(connection, "parked", "a", "b", "a")
    assert await count(connection) == {("parked", "a"): 2, ("parked", "b"): 1}
    await bury(connection, "parked", "b", "c")
    await dismiss(connection, "parked", 0, 4)
    assert await count(connection) == {("parked", "a"): 1, ("parked", "b"): 2}
    await connection.engine.topics.delete("parked")
    assert await count(connection) == {}
    await bury(connection, "parked", "d")
    assert await count(connection) == {("parked", "d"): 1}


@pytest.mark.parametrize("topic", ["orders.retry-1", "orders.manual.retry-1", "failed.billing.retry-1"])
async def test_a_topic_that_only_looks_like_a_retry_topic_is_read(connection: Connection, topic: str) -> None:
    await connection.engine.topics.create("orders", 1)
    await connection.engine.offsets.commit("billing", [Commit("orders", 0, 0)])
    await bury(connection, topic, "billing")
    assert await count(connection) == {(topic, "billing"): 1}


async def test_a_group_keeps_its_dead_letters_in_a_topic_that_only_others_use_now(connection: Connection) -> None:
    await bury(connection, "parked", "billing", "shipping")
    app = RedBroker(connection)
    orders = app.topic("orders", value=int)

    @orders.subscribe(group="billing", dlq="billing.dlq")
    async def bill(number: int) -> None: ...

    @orders.subscribe(group="shipping", dlq="parked")
    async def ship(number: int) -> None: ...

    async with app:
        rows = await dead_letters.load_group_dead_letters(connection.engine, ReportRequest("billing"))
    assert [(row["topic"], row["open"]) for row in rows] == [("parked", 1)]


async def test_the_partition_with_the_newest_record_shows_what_a_topic_is(connection: Connection) -> None:
    await connection.engine.topics.create("parked", 3)
    async with Producer(connection) as producer:
        await producer.send("parked", b"an old test", partition=1, timestamp_ms=int(time.time() - 60) * 1000)
        await producer.send("parked", b"x", partition=2, headers=failure_of("a"))
    assert await count(connection) == {("parked", "a"): 1, ("parked", None): 1}


async def test_a_partition_that_cannot_be_read_is_not_taken_for_empty(valkey: Server, connection: Connection) -> None:
    topic = await connection.engine.topics.create("parked", 2)
    valkey.command("SET", connection.engine.log.partitions.get(topic, 1).keys.state, "damaged")
    with pytest.raises(KafkaError):
        await count(connection)


async def test_aborted_dead_letters_and_markers_do_not_count(connection: Connection) -> None:
    await connection.engine.topics.create("parked", 1)
    async with Producer(connection, transactional_id="t") as producer:
        with pytest.raises(ZeroDivisionError):
            async with producer.transaction() as transaction:
                await transaction.send("parked", b"x", headers=failure_of("a"))
                raise ZeroDivisionError
        async with producer.transaction() as transaction:
            await transaction.send("parked", b"x", headers=failure_of("b"))

    async def has_one() -> bool:
        return await count(connection) == {("parked", "b"): 1}

    await until(has_one)


async def test_a_flood_is_counted_whole_but_read_in_part(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dead_letters, "READ_BYTES", 1)
    for _ in range(20):
        await bury(connection, "parked", "a")
    await dismiss(connection, "parked", 0, 1, 19)
    rows = await load_open_dead_letters(connection.engine, ReportRequest())
    assert {row["group"]: (row["open"], row["is_partial"]) for row in rows} == {"a": (8, True), None: (9, True)}
    states = await count_by_state(
        OverRedis(connection.engine, ADMIN_EXTENSIONS), connection.engine.topics.all()["parked"]
    )
    assert states["open"] == 17
    await count(connection)
    assert await count(connection) == {("parked", "a"): 17}


async def test_a_reader_gets_neither_unreadable_topics_nor_the_names_of_hidden_groups(connection: Connection) -> None:
    await bury(connection, "parked", "a", "b", "c")
    await bury(connection, "secret", "a")
    await count(connection)  # what this has read must not reach the next reader
    visible = await count(connection, sees_group=lambda name: name == "a", allows=lambda _, name: name == "parked")
    assert visible == {("parked", "a"): 1, ("parked", None): 2}


async def test_only_topics_with_the_name_of_dead_letters_are_read_from_the_bucket(
    valkey: Server, connection: Connection, tmp_path: Path
) -> None:
    async with tiered_engine(valkey.url, tmp_path) as worker:
        archive = await copied_topic(worker, batches=3, name="archive")
        letters = await worker.topics.create("orders.dlq", configs=LOCAL_NOTHING)
        await worker.topics.create("parked", configs=LOCAL_NOTHING)
        await connection.engine.topics.reload()
        await bury(connection, "parked", "a")
        async with Producer(connection) as producer:
            await producer.send("orders.dlq", bytes(30_000), headers=failure_of("b"), timestamp_ms=1_000)
        await copy(worker, letters)
        assert await local_range(worker, archive) == (0, 6, 6)
        assert await local_range(worker, letters) == (0, 1, 1)

        valkey.command("CONFIG", "RESETSTAT")
        request = ReportRequest(allows=lambda _, name: name != "orders.dlq")
        assert [row["topic"] for row in await load_open_dead_letters(connection.engine, request)] == ["parked"]
        assert "publish" not in str(valkey.command("INFO", "commandstats"))  # no worker was asked for records
        rows = await load_open_dead_letters(worker, ReportRequest())
        assert [(row["topic"], row["group"]) for row in rows] == [("orders.dlq", "b"), ("parked", "a")]


async def test_after_a_survey_an_ordinary_topic_costs_one_command_until_it_grows(
    valkey: Server, connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dead_letters, "ORDINARY_S", 0.0)
    engine = connection.engine
    async with Producer(connection) as producer:
        for number in range(30):
            await engine.topics.create(f"t{number}.dlq", 3)
            await engine.topics.create(f"t{number}", 3)
            await producer.send(f"t{number}", b"x")
    survey = LogSurvey(engine.log, engine.status)
    await survey.load_statuses([(topic, index) for topic in engine.topics.all().values() for index in range(3)])
    spies = [Mock(wraps=engine.storage.call), Mock(wraps=engine.log.bounds)]
    monkeypatch.setattr(engine.storage, "call", spies[0])
    monkeypatch.setattr(engine.log, "bounds", spies[1])
    for _ in range(2):
        assert await load_open_dead_letters(engine, ReportRequest(), survey) == []
    assert [call.args[1] for call in spies[0].call_args_list if b"{t" in call.args[0]] == ["XREVRANGE"] * 30
    assert not spies[1].called


async def test_a_stray_record_does_not_delay_the_first_dead_letter(connection: Connection) -> None:
    async with Producer(connection) as producer:
        await connection.engine.topics.create("orders.dlq", 1)
        await producer.send("orders.dlq", b"a test")
        assert await count(connection) == {}
        async with Producer(connection, transactional_id="t") as other, other.transaction() as transaction:
            await transaction.send("orders.dlq", b"x", headers=failure_of("a"))

        async def has_it() -> bool:
            return ("orders.dlq", "a") in await count(connection)

        await until(has_it)
