"""Keys do not wait for each other, keep their order, and use limited memory."""

import asyncio
import functools
import random
from collections import defaultdict

import pytest
import sqlalchemy as sa

from redbroker.app.hosting import stalls
from redbroker.base.progress import DueStep
from redbroker.features.outbox import backlog, dispatcher, lock, reader, relay
from redbroker.features.outbox.events import Event
from tests.features.outbox.virtual_table import VirtualTable
from tests.support.apps import host_of
from tests.support.outbox_service import column
from tests.support.relays import RelayWatch, Service, ignore_topic_limits
from tests.support.repetitions import seeds
from tests.support.servers import Server
from tests.support.waiting import until


@pytest.fixture
def watch(monkeypatch: pytest.MonkeyPatch) -> RelayWatch:
    monkeypatch.setattr(relay, "LOOK_S", 0.05)
    monkeypatch.setattr(relay, "ROUND_S", 0.005)
    monkeypatch.setattr(dispatcher, "RETRY_MS", 20)
    return RelayWatch(monkeypatch)


def hold_back(watch: RelayWatch, topic: str) -> asyncio.Event:
    """Let the sends to a topic hang until the returned event is set."""
    is_writable = asyncio.Event()

    async def wait(event: Event) -> None:
        if event.topic == topic:
            await is_writable.wait()

    watch.before_send = wait
    return is_writable


def count_held_rows(service: Service) -> int:
    [runner] = host_of(service.app).instance.runners
    return sum(len(key.rows) for key in runner._dispatcher._busy_keys.values())


@pytest.mark.slow
@pytest.mark.parametrize("driver", ["psycopg", "pysqlite"])
@pytest.mark.parametrize("key_count", [1, 2_100], ids=["one key", "many keys"])
async def test_sends_that_hang_delay_no_other_topic_and_fill_no_memory(
    valkey: Server, engine: sa.Engine, watch: RelayWatch, monkeypatch: pytest.MonkeyPatch, key_count: int
) -> None:
    monkeypatch.setattr(dispatcher, "HELD_ROWS_MAX", reader.ROWS_MAX + key_count // 100)
    service = Service(valkey.url, engine)
    is_writable = hold_back(watch, "audit")
    audits = [f"{number % key_count}:{number}" for number in range(2_100)]
    service.commit(engine, *audits, topic="audit")
    service.commit(engine, "ann:1")
    async with service.app:
        await until(lambda: watch.stored == ["ann:1"] and service["waiting"] == len(audits))
        assert count_held_rows(service) <= reader.ROWS_MAX
        is_writable.set()
        # One key needs a round trip for each event. On a busy machine, all of them take longer than one wait allows.
        for stored_count in range(100, len(audits) + 1, 100):
            await until(lambda count=stored_count: len(watch.stored) > count)
    assert group_by_key(watch.stored[1:]) == group_by_key(audits)
    assert not column(engine, "SELECT id FROM redbroker_outbox")


@pytest.mark.parametrize("driver", ["pysqlite"])
async def test_health_names_a_topic_that_cannot_be_written(
    valkey: Server, engine: sa.Engine, watch: RelayWatch, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stalls, "OBSERVE_S", 0.02)
    monkeypatch.setattr(dispatcher, "DueStep", functools.partial(DueStep, limit_s=0.1))
    service = Service(valkey.url, engine)
    is_writable = hold_back(watch, "audit")
    service.commit(engine, "ann:1", topic="audit")
    service.commit(engine, "ann:2")
    async with service.app:
        await until(lambda: [(stall["step"], stall["partition"]) for stall in service["stalls"]] == [("send", "audit")])
        health = service.app.health()
        assert health["healthy"]
        assert not health["progressing"]
        is_writable.set()
        await until(lambda: not service["stalls"])


async def test_a_stop_deletes_the_stored_rows_although_a_send_hangs(
    valkey: Server, engine: sa.Engine, watch: RelayWatch, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relay, "LAST_SENDS_S", 0.05)
    service = Service(valkey.url, engine)
    hold_back(watch, "audit")
    service.commit(engine, "ann:1", topic="audit")
    service.commit(engine, "ann:2")
    async with service.app:
        await until(lambda: watch.stored == ["ann:2"])
    assert column(engine, "SELECT topic FROM redbroker_outbox") == ["audit"]


@pytest.mark.parametrize("driver", ["pysqlite"])
@pytest.mark.parametrize(("limit", "value"), [("relay.DELETE_S", 0), ("dispatcher.HELD_ROWS_MAX", 2)])
async def test_the_stored_rows_of_a_busy_key_are_deleted_together_at_a_limit(
    valkey: Server, engine: sa.Engine, watch: RelayWatch, monkeypatch: pytest.MonkeyPatch, limit: str, value: int
) -> None:
    monkeypatch.setattr(relay, "DELETE_S", 3_600)
    service = Service(valkey.url, engine)
    turns = asyncio.Semaphore(0)
    watch.before_send = lambda _: turns.acquire()
    service.commit(engine, "ann:1", "ann:2", "ann:3")
    async with service.app:
        turns.release()
        turns.release()
        await until(lambda: watch.stored == ["ann:1", "ann:2"])
        watch.statements.clear()
        await until(lambda: watch.statements.count(reader.NEW) >= 3)
        assert len(column(engine, "SELECT id FROM redbroker_outbox")) == 3
        monkeypatch.setattr(f"redbroker.features.outbox.{limit}", value)
        await until(lambda: len(column(engine, "SELECT id FROM redbroker_outbox")) == 1)
        turns.release()
        await until(lambda: not column(engine, "SELECT id FROM redbroker_outbox"))
    assert watch.stored == ["ann:1", "ann:2", "ann:3"]


@pytest.mark.slow
async def test_rows_behind_a_rejected_one_are_read_only_after_a_count(
    valkey: Server, engine: sa.Engine, watch: RelayWatch, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relay, "LOOK_S", 1.0)
    monkeypatch.setattr(dispatcher, "RETRY_MS", 3_600_000)
    service = Service(valkey.url, engine, poll="1ms")
    ignore_topic_limits(service.outbox)
    service.commit(engine, "ann:" + "x" * 3_000, *(f"ann:{number}" for number in range(reader.ROWS_MAX)))
    async with service.app:
        await until(lambda: service["failed"] == 1)
        watch.statements.clear()
        await until(lambda: len(watch.statements) > 50)
        assert watch.statements.count(reader.NEW) <= watch.statements.count(backlog.COUNT) + 2
        with engine.begin() as late:
            service.add(late, "bob:late")
            service.commit(engine, "eve:early")
            await until(lambda: watch.stored == ["eve:early"])
        await until(lambda: watch.stored == ["eve:early", "bob:late"])


def group_by_key(values: list[str]) -> dict[str, list[str]]:
    groups = defaultdict[str, list[str]](list)
    for value in values:
        groups[value.split(":")[0]].append(value)
    return groups


@pytest.mark.slow
@pytest.mark.parametrize("driver", ["psycopg", "pysqlite"])
@pytest.mark.parametrize("seed", seeds(quick=1, total=10))
async def test_the_first_copies_of_each_key_are_in_order_with_two_relays(
    valkey: Server, engine: sa.Engine, watch: RelayWatch, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """Both relays send all the time. Sends are slow or fail at random, and the limits of memory are tiny."""
    draws = random.Random(seed)
    monkeypatch.setattr(lock.RelayLock, "is_held", True)
    monkeypatch.setattr(dispatcher, "HELD_ROWS_MAX", draws.randint(5, 30))
    monkeypatch.setattr(dispatcher, "TOPIC_KEYS_MAX", draws.randint(2, 6))

    async def disturb(_: Event) -> None:
        await asyncio.sleep(draws.choice([0, 0, 0, 0, 0.002, 0.04]))
        if draws.random() < 0.05:
            raise ConnectionError

    watch.before_send = disturb
    first = Service(valkey.url, engine, poll="5ms")
    second = Service(valkey.url, engine, poll="5ms")
    committed: list[str] = []
    async with first.app, second.app:
        for _ in range(30):
            topic = draws.choice(["orders", "audit"])
            keys = draws.choices("aaaabcdef", k=draws.randint(1, 12))
            values = [f"{topic}-{key}:{number}" for number, key in enumerate(keys, len(committed))]
            await asyncio.to_thread(first.commit, engine, *values, topic=topic)
            committed += values
        await until(lambda: set(watch.stored) == set(committed) and first["waiting"] == 0)
    assert group_by_key(list(dict.fromkeys(watch.stored))) == group_by_key(committed)


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("limit", "retry_ms"),
    [("HELD_ROWS_MAX", 1), ("HELD_BYTES_MAX", None), ("TOPIC_KEYS_MAX", None), ("TOPIC_BYTES_MAX", 1)],
)
async def test_no_further_send_begins_at_a_limit(
    table: VirtualTable, monkeypatch: pytest.MonkeyPatch, limit: str, retry_ms: int | None
) -> None:
    monkeypatch.setattr(dispatcher, limit, 2_000 if "BYTES" in limit else 2)
    audits = [letter * 500 for letter in "abc"]  # each is also its key
    table.send_s = dict.fromkeys(audits[:2], 10)
    async with table.build_service(poll="500ms").app:
        for value in audits:
            table.commit(value, topic="audit")
            table.run("UPDATE redbroker_outbox SET retry_ms = ?", retry_ms)
            await asyncio.sleep(2.5)
        table.commit("ann:1")
        await asyncio.sleep(1)
        assert table.begun == audits[:2] + (["ann:1"] if "TOPIC" in limit else [])
        await asyncio.sleep(7)
        assert sorted(table.stored) == sorted([*audits, "ann:1"])


@pytest.mark.virtual_time
@pytest.mark.parametrize("first_send_s", [0.02, 3])
async def test_full_memory_is_taken_only_from_a_key_that_hangs(
    table: VirtualTable, monkeypatch: pytest.MonkeyPatch, first_send_s: float
) -> None:
    """Otherwise the relay would read the backlog of a busy key again and again."""
    monkeypatch.setattr(dispatcher, "HELD_ROWS_MAX", 10)
    values = [f"ann:{number}" for number in range(80)]
    table.commit(*values)
    table.send_s = dict.fromkeys(values, 0.02) | {"ann:0": first_send_s}
    async with table.build_service().app:
        await asyncio.sleep(0.5)
        table.commit("bob:1")
        await asyncio.sleep(2.4)
        assert "bob:1" in table.stored
        await asyncio.sleep(4)
    assert group_by_key(table.stored)["ann"] == values
    assert table.read_count < 4 * len(values)


@pytest.mark.virtual_time
@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("same_column", ["id", "event_id"])
async def test_the_outcome_of_a_send_changes_no_other_row(table: VirtualTable, same_column: str, fails: bool) -> None:
    """SQLite uses the id of a discarded row again, and a user can add a corrected copy of a row."""
    table.commit("ann:1")
    table.send_s["ann:1"] = 1
    table.errors = {"ann:1": ValueError()} if fails else {}
    async with table.build_service().app:
        await asyncio.sleep(0.5)
        other_column = "event_id" if same_column == "id" else "id"
        table.run(f"UPDATE redbroker_outbox SET {other_column} = 7, value = ?", b"ann:2")
        await asyncio.sleep(1.5)
    assert "ann:2" in table.stored
