"""A process reports each loss of its own writes once, concludes nothing from other losses, and idles cheaply."""

import asyncio
import contextlib
import logging
from collections.abc import Sequence
from typing import Any

import pytest

from redbroker import Connection, Producer, RedBroker
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.log.lost_writes import CHECK_S
from redbroker.engine.metadata.topic import Topic
from tests.client.conftest import connection as connection
from tests.support.reading import orders
from tests.support.remote_engines import redirect
from tests.support.snapshots import Snapshot
from tests.support.virtual_redis import VirtualRedis
from tests.system.test_handlers_after_truncation import send
from tests.system.test_services_after_snapshots import LOST_RECORDS, MASTERS, SETTLED_S, billing, count_invoices
from tests.system.test_services_after_snapshots import cluster as cluster

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

DELAYED_JOBS = "delayed jobs that this process has sent since"


@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize("topic", ["mails", "invoices"])
async def test_a_loss_of_other_records_does_not_store_results_twice(
    valkey: VirtualRedis, connection: Connection, caplog: pytest.LogCaptureFixture, topic: str
) -> None:
    await orders(connection)
    app = billing(valkey.url, exactly_once=True)
    app.topic("mails", value=str, partitions=1)
    async with app, Producer(app.connection) as producer:
        await send(connection, "early", 2)
        await asyncio.sleep(2)
        commits = Snapshot(valkey, MASTERS["group"])
        await send(connection, "after the snapshot", 4)
        await asyncio.sleep(2)
        await producer.send(topic, b"kept")
        records = Snapshot(valkey, f"*{{{topic}:0}}*")
        await producer.send(topic, b"lost")
        commits.restore()
        records.restore()
        await asyncio.sleep(SETTLED_S)
    assert f"{topic}:0 {LOST_RECORDS}" in caplog.text
    assert set((await count_invoices(connection)).values()) == {1}


@pytest.mark.usefixtures("cluster")
async def test_a_lost_commit_is_repeated_while_another_partition_fails(
    valkey: VirtualRedis, connection: Connection, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    await orders(connection)
    app = billing(valkey.url, exactly_once=True)
    mails = app.topic("mails", value=str, partitions=1)
    async with app:
        epoch_end = app.connection.engine.log.epoch_end

        async def fail_for_mails(queries: Sequence[tuple[Topic, int, int]], *, fail_fast: bool = False) -> list[Any]:
            results = await epoch_end(queries, fail_fast=fail_fast)
            for index, (topic, _, _) in enumerate(queries):
                if topic.name == "mails":
                    results[index] = KafkaError(ErrorCode.LEADER_NOT_AVAILABLE)
            return results

        monkeypatch.setattr(app.connection.engine.log, "epoch_end", fail_for_mails)
        await mails.send("hello")
        await send(connection, "early", 2)
        await asyncio.sleep(2)
        commits = Snapshot(valkey, MASTERS["group"])
        await send(connection, "after the snapshot", 4)
        await asyncio.sleep(2)
        commits.restore()
        await asyncio.sleep(SETTLED_S)
        assert "so it is repeated" in caplog.text


@pytest.mark.parametrize("is_remote", [False, True], ids=["redis", "kafka"])
async def test_idle_partitions_cost_nothing_each_and_still_report_a_loss(
    valkey: VirtualRedis, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, is_remote: bool
) -> None:
    if is_remote:
        redirect(monkeypatch, valkey, None)
    async with Connection(valkey.url) as connection, Producer(connection) as producer:
        await orders(connection, partitions=20)
        for partition in range(20):
            await producer.send("orders", b"kept", partition=partition)
        snapshot = Snapshot(valkey, "*{orders:*")
        await producer.send("orders", b"lost", partition=17)
        await asyncio.sleep(1.5 * CHECK_S)
        epoch_end = connection.engine.log.epoch_end
        asked: list[tuple[Topic, int, int]] = []

        async def note_queries(queries: Sequence[tuple[Topic, int, int]], *, fail_fast: bool = False) -> list[Any]:
            asked.extend(queries)
            return await epoch_end(queries, fail_fast=fail_fast)

        monkeypatch.setattr(connection.engine.log, "epoch_end", note_queries)
        await asyncio.sleep(3 * CHECK_S)
        assert len(asked) == (0 if is_remote else 3)
        snapshot.restore()
        await asyncio.sleep(2 * CHECK_S if is_remote else CHECK_S)
        assert caplog.text.count(LOST_RECORDS) == 1
        assert f"orders:17 {LOST_RECORDS}" in caplog.text


@pytest.mark.parametrize("is_committed", [False, True], ids=["aborted", "committed"])
async def test_the_loss_of_a_transaction_is_one_line_if_it_was_committed(
    valkey: VirtualRedis, connection: Connection, caplog: pytest.LogCaptureFixture, is_committed: bool
) -> None:
    await orders(connection, b"kept")
    snapshot = Snapshot(valkey, MASTERS["input"])
    async with Producer(connection) as producer:
        with contextlib.suppress(InterruptedError):
            async with producer.transaction() as transaction:
                await transaction.send("orders", b"tea", partition=0)
                if not is_committed:
                    raise InterruptedError
        await asyncio.sleep(1)
        snapshot.restore()
        await asyncio.sleep(SETTLED_S)
    assert caplog.text.count(LOST_RECORDS) == is_committed
    if is_committed:
        assert [record.levelno for record in caplog.records if record.levelno >= logging.WARNING] == [logging.ERROR]


@pytest.mark.parametrize("is_remote", [False, True], ids=["redis", "kafka"])
@pytest.mark.parametrize(("idle_s", "report_count"), [(0, 1), (25, 1), (55, 0)])
async def test_delayed_jobs_that_may_be_lost_are_reported_until_they_are_due(
    valkey: VirtualRedis,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    is_remote: bool,
    idle_s: int,
    report_count: int,
) -> None:
    if is_remote:
        redirect(monkeypatch, valkey, None)
    app = RedBroker(valkey.url)
    mails = app.queue("mails", partitions=1)
    async with app:
        await mails.send(b"at once")
        snapshot = Snapshot(valkey, "*{mails:0}*")
        await mails.send(b"later", delay=35)
        await asyncio.sleep(idle_s)
        assert DELAYED_JOBS not in caplog.text
        snapshot.restore()
        await asyncio.sleep(SETTLED_S + 1)
    assert caplog.text.count(DELAYED_JOBS) == report_count


@pytest.mark.parametrize("is_remote", [False, True], ids=["redis", "kafka"])
@pytest.mark.parametrize(
    ("steps", "report_count"),
    [
        ("send snapshot restart", 0),
        ("snapshot send restart", 1),
        ("send wait snapshot restart send", 0),
        ("send wait snapshot send restart send", 1),
        ("snapshot send wait restart send", 1),
        ("send-soon wait snapshot restart send", 0),
        ("send send-soon wait wait wait wait snapshot restart", 0),
        ("snapshot send send-soon wait wait wait wait restart", 1),
        ("send send-soon snapshot restart wait wait wait wait restart", 0),
        ("send-unique snapshot send send-unique wait restart", 1),
        ("send-unique send snapshot send-unique wait restart", 0),
        ("snapshot send restart wait snapshot restart", 1),
        ("send snapshot restart wait send restart", 1),
        ("send send send send wait send snapshot restart", 0),
        ("send snapshot send send send send restart", 1),
        ("send send-soon snapshot lose-times restart", 1),
    ],
)
async def test_delayed_jobs_are_reported_only_if_a_restart_has_taken_some(
    valkey: VirtualRedis,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    is_remote: bool,
    steps: str,
    report_count: int,
) -> None:
    """To a worker, a move of the slot is the same as a restart that loses nothing."""
    monkeypatch.setattr("redbroker.features.jobs.storage.delayed_jobs.CALLS_MAX", 3)
    monkeypatch.setattr("redbroker.features.jobs.storage.delayed_jobs.CALLS_BEFORE_CHECK", 2)
    if is_remote:
        redirect(monkeypatch, valkey, None)
    app = RedBroker(valkey.url)
    mails = app.queue("mails", partitions=1)

    @mails.worker
    async def deliver(mail: bytes) -> None:
        pass

    async with app:
        await mails.send(b"at once")
        await asyncio.sleep(SETTLED_S)
        snapshot = Snapshot(valkey, "*{mails:0}*")
        for step in steps.split():
            await asyncio.sleep(0.01)
            match step:
                case "send":
                    await mails.send(b"later", delay=3600)
                case "send-soon":
                    await mails.send(b"soon", delay=1)
                case "send-unique":
                    await mails.send(b"once", delay=7200, unique="once")
                case "wait":
                    await asyncio.sleep(4 * CHECK_S)
                case "snapshot":
                    snapshot.take()
                case "lose-times":  # as on a replica that has only a part of a moved slot
                    assert valkey.command("DEL", "rb:{mails:0}:delayed")
                    snapshot.take()
                case "restart":
                    snapshot.restore()
        await asyncio.sleep(SETTLED_S + 1)
    assert caplog.text.count(DELAYED_JOBS) == report_count


@pytest.mark.parametrize("is_lost", [False, True])
async def test_delayed_jobs_of_a_stopped_app_are_looked_up_while_its_connection_is_open(
    valkey: VirtualRedis, connection: Connection, caplog: pytest.LogCaptureFixture, is_lost: bool
) -> None:
    app = RedBroker(connection)
    mails = app.queue("mails", partitions=1)
    async with app:
        await mails.send(b"at once")
        snapshot = Snapshot(valkey, "*{mails:0}*")
        await mails.send(b"later", delay=3600)
    if not is_lost:
        snapshot.take()
    async with RedBroker(connection):
        snapshot.restore()
        await asyncio.sleep(SETTLED_S + 1)
    assert [DELAYED_JOBS in message for message in caplog.messages] == [True] * is_lost
