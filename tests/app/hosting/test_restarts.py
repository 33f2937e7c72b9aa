"""Subscriptions, queues and streams that fail in a program that continues."""

import asyncio
import itertools
import logging
import threading
import time
from typing import Any
from unittest import mock

import pytest

from redbroker import Connection, RedBroker, Retry
from redbroker.app.hosting import restarts
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.client.consumer.consumer import Consumer
from redbroker.engine.rules.consumer_group import ConsumerHeartbeat
from redbroker.features.jobs.app.reporter import Reporter
from redbroker.features.jobs.storage.finished import FinishedJobs
from tests.support.apps import instance_of
from tests.support.broken_runners import break_runner
from tests.support.reading import append, committed, orders
from tests.support.waiting import until

pytestmark = pytest.mark.slow


def errors(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [each.getMessage() for each in caplog.records if each.levelname == "ERROR" and each.exc_info]


@pytest.mark.virtual_time
@pytest.mark.parametrize("options", [{}, {"batch": 1}, {"exactly_once": True}])
async def test_it_continues_with_the_record_that_failed_and_is_unhealthy_until_then(
    connection: Connection, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, options: dict[str, Any]
) -> None:
    app = RedBroker(connection)
    done = list[int]()
    failed_s = list[float]()
    now_s = asyncio.get_running_loop().time

    def fail_thrice(value: bytes) -> None:
        if value == b"1" and len(errors(caplog)) < 3:
            failed_s.append(now_s())
            raise RuntimeError("it cannot commit")

    break_runner(monkeypatch, fail_thrice)
    numbers = app.topic("numbers", value=int, partitions=1)

    @numbers.subscribe(group="g", **options)
    async def handle(value: Any) -> None:
        done.extend(value if "batch" in options else [value])

    async with app:
        for number in range(3):
            await numbers.send(number)
        await until(lambda: app.health()["failure"])
        while 1 not in done:
            assert not app.health()["healthy"] and "it cannot commit" in app.health()["failure"]
            await asyncio.sleep(0.1)
        await until(lambda: app.health()["healthy"], 5)
        assert app.health()["failure"] is None
    assert done == [0, 1, 2]
    assert [each.partition("next start, in ")[2][:3] for each in errors(caplog)] == ["1 s", "2 s", "4 s"]
    assert sum(later - each >= 1 for each, later in itertools.pairwise(failed_s)) == 2


@pytest.mark.virtual_time
@pytest.mark.parametrize("can_commit", [True, False])
async def test_a_group_that_begins_at_the_end_skips_nothing_after_a_failure(
    connection: Connection, monkeypatch: pytest.MonkeyPatch, can_commit: bool
) -> None:
    if not can_commit:
        monkeypatch.setattr(Consumer, "commit", mock.AsyncMock())  # nothing is stored
    app = RedBroker(connection)
    seen = list[str]()
    words = app.topic("words", value=str, partitions=2)

    def fail_once(word: bytes) -> None:
        seen.append(word.decode())
        if len(seen) == 1:
            raise ConnectionError

    break_runner(monkeypatch, fail_once)

    @words.subscribe(group="g", auto_offset_reset="latest")
    async def handle(word: str) -> None: ...

    async with app.sending():
        await words.send("old", partition=1)
    async with app:
        await asyncio.sleep(5)
        await words.send("fails", partition=0)
        await until(lambda: app.health()["failure"] is not None)
        await words.send("in the pause", partition=1)
        await until(lambda: app.health()["healthy"])
    assert sorted(seen) == ["fails", "fails", "in the pause"]


@pytest.mark.virtual_time
async def test_a_queue_keeps_its_jobs_for_a_handler_that_fails_on_its_first_record(connection: Connection) -> None:
    app = RedBroker(connection)
    audit = RedBroker(connection)
    done = list[str]()
    audited = list[str]()
    is_down = True
    jobs = app.queue("jobs", value=str, partitions=1, keep="1s")

    @jobs.worker()
    async def work(job: str) -> None:
        done.append(job)

    @audit.topic("jobs", value=str).subscribe(group="audit")
    async def record(job: str) -> None:
        if is_down:
            raise ConnectionError
        audited.append(job)

    async with app, audit:
        await jobs.send("early")
        await until(lambda: done and audit.health()["subscriptions"][0]["retried"])
        topic = connection.engine.topics.all()["jobs"]
        for _ in range(12):
            await asyncio.sleep(0.5)
            await connection.engine.part(FinishedJobs).delete(topic, 0, "jobs", 1_000, int(time.time() * 1000))
        is_down = False
        await jobs.send("late")
        await until(lambda: "late" in audited)
    assert audited == ["early", "late"]


@pytest.mark.virtual_time
@pytest.mark.parametrize("options", [{}, {"batch": 1}, {"exactly_once": True}])
@pytest.mark.parametrize("fails", [True, False])
async def test_a_first_record_that_is_deleted_before_the_next_start_is_logged(
    connection: Connection, caplog: pytest.LogCaptureFixture, options: dict[str, Any], fails: bool
) -> None:
    topic = await orders(connection, b"first", b"second")
    app = RedBroker(connection)
    calls = list[Any]()

    @app.topic("orders", value=str).subscribe(group="g", drain_s=0, **options)
    async def handle(value: Any) -> None:
        calls.append(value)
        if len(calls) > 1:
            return
        if fails:
            raise ConnectionError
        await asyncio.Event().wait()

    async with app:
        await until(lambda: calls)
    await connection.engine.log.trim([(topic, 0, 2)])
    await append(connection, topic, b"third")
    async with app:
        await until(lambda: len(calls) == 2)
    assert caplog.text.count("any records from its position 0 to 1 were deleted") == 1


@pytest.mark.virtual_time
@pytest.mark.parametrize("options", [{}, {"auto_offset_reset": "latest"}, {"exactly_once": True}, {"dlq": "dead"}])
async def test_a_group_that_began_on_an_empty_topic_logs_the_records_that_were_deleted_since(
    connection: Connection, caplog: pytest.LogCaptureFixture, options: dict[str, Any]
) -> None:
    topic = await orders(connection)
    app = RedBroker(connection)
    seen = list[str]()
    offsets = connection.engine.offsets

    @app.topic("orders", value=str).subscribe(group="g", **options)
    async def handle(value: str) -> None:
        seen.append(value)

    with mock.patch.object(offsets, "commit", wraps=offsets.commit) as commit:
        async with app:
            await asyncio.sleep(10)
    assert commit.call_count == 1  # an idle service does not repeat it
    await append(connection, topic, b"first", b"second")
    await append(connection, topic, b"third")
    await connection.engine.log.trim([(topic, 0, 2)])
    async with app:
        await until(lambda: "any records from its position 0 to 1 were deleted" in caplog.text)


@pytest.mark.virtual_time
async def test_a_waiting_retry_that_is_deleted_before_the_next_start_is_logged(
    connection: Connection, caplog: pytest.LogCaptureFixture
) -> None:
    await orders(connection, b"fails")
    app = RedBroker(connection)

    @app.topic("orders", value=str).subscribe(
        group="g", retry=Retry(attempts=2, backoff_s=300, keep_order=False), dlq="dead"
    )
    async def handle(value: str) -> None:
        raise ConnectionError

    async with app:
        await until(lambda: instance_of(app).handlers[0].pauses.postponed)
    retry_topic = connection.engine.topics.all()["orders.g.retry-1"]
    await connection.engine.log.trim([(retry_topic, 0, 1)])
    async with app:
        await until(lambda: "any records from its position 0 to 0 were deleted" in caplog.text)


@pytest.mark.virtual_time
async def test_a_queue_starts_again(connection: Connection, monkeypatch: pytest.MonkeyPatch) -> None:
    app = RedBroker(connection)
    done = list[int]()

    @app.queue("jobs").function
    async def work(number: int) -> None:
        done.append(number)

    async def broken(_: Reporter) -> None:
        monkeypatch.setattr(Reporter, "run", run)
        raise RuntimeError("broken")

    run = Reporter.run
    monkeypatch.setattr(Reporter, "run", broken)
    async with app:
        await until(lambda: app.health()["failure"] == "broken")
        await work.send(7)
        await until(lambda: app.health()["healthy"])
    assert done == [7]


@pytest.mark.virtual_time
async def test_a_stop_lets_a_failed_subscription_finish_its_other_records(
    connection: Connection, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = RedBroker(connection)
    began = asyncio.Event()
    words = app.topic("words", value=str, partitions=2)

    def fail(word: bytes) -> None:
        if word == b"fails":
            raise ConnectionError

    break_runner(monkeypatch, fail)

    @words.subscribe(group="g")
    async def handle(word: str) -> None:
        began.set()
        await asyncio.sleep(3)

    async with app:
        await words.send("slow", partition=0)
        await began.wait()
        await words.send("fails", partition=1)
        await asyncio.sleep(1)
    assert await committed(connection, "g") == {TopicPartition("words", 0): 1, TopicPartition("words", 1): 0}
    [error] = errors(caplog)
    assert error.endswith("until the app restarts: ConnectionError")


async def test_threads_that_hang_end_the_restarts(connection: Connection, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(restarts, "LATE_CALLS_MAX", 3)
    monkeypatch.setattr("redbroker.app.calls.handler.LATE_CALLS_MAX", 3)
    app = RedBroker(connection)
    released = threading.Event()
    calls = list[str]()
    words = app.topic("words", value=str, partitions=1)

    @words.subscribe(group="g", timeout_s=0.01, retry=Retry(backoff_s=0))
    def hang(word: str) -> None:
        calls.append(word)
        released.wait(30)

    try:
        async with app:
            await words.send("x")
            await until(lambda: instance_of(app).supervisor.failure and len(calls) >= 3)
    finally:
        released.set()
    assert len(calls) == 3


@pytest.mark.virtual_time
@pytest.mark.parametrize("kind", ["handler", "exactly_once", "static", "stream"])
@pytest.mark.parametrize("outage", ["refuses", "hangs", "loses_responses"])
async def test_it_does_not_wait_for_its_own_member_that_could_not_leave(
    connection: Connection, monkeypatch: pytest.MonkeyPatch, kind: str, outage: str
) -> None:
    app = RedBroker(connection, application_id="g", close_timeout_ms=1_000)
    groups = connection.engine.groups
    send_heartbeat = groups.consumer_heartbeat
    now_s = asyncio.get_running_loop().time
    outage_end_s = 0.0
    done = list[int]()

    async def send_unless_down(name: str, heartbeat: ConsumerHeartbeat) -> Any:
        if now_s() >= outage_end_s:
            return await send_heartbeat(name, heartbeat)
        if outage == "hangs":
            await asyncio.sleep(3)
        elif outage == "loses_responses":
            await send_heartbeat(name, heartbeat)
        raise KafkaError(ErrorCode.COORDINATOR_NOT_AVAILABLE, "Redis is unreachable.")

    async def fail_first_poll(consumer: Consumer, *arguments: Any, **options: Any) -> Any:
        nonlocal outage_end_s
        records = await poll(consumer, *arguments, **options)
        if records and not outage_end_s:
            outage_end_s = now_s() + 5
            raise ConnectionError("Redis is unreachable")
        return records

    def handle(number: int) -> None:
        done.append(number)

    async def in_loop(number: int) -> None:
        handle(number)

    poll = Consumer.getchunk if kind == "stream" else Consumer.getmany
    monkeypatch.setattr(Consumer, poll.__name__, fail_first_poll)
    monkeypatch.setattr(groups, "consumer_heartbeat", send_unless_down)
    numbers = app.topic("numbers", value=int, partitions=1)
    if kind == "stream":
        app.stream("numbers").map(handle).to("results")
    else:
        options: Any = {"exactly_once": {"exactly_once": True}, "static": {"group_instance_id": "a"}}.get(kind, {})
        numbers.subscribe(group="g", **options)(in_loop)
    async with app:
        await numbers.send(1)
        await until(lambda: done, 120)
        assert now_s() - outage_end_s < 5
        group = await groups.get("g")
        assert len(group.members) == 1


async def test_a_deploy_that_changes_keep_logs_no_warning(
    connection: Connection, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "redbroker")
    for keep in ("1h", "2h"):
        app = RedBroker(connection)
        app.queue("jobs", value=str, partitions=1, keep=keep).worker()(lambda text: None)
        async with app:
            pass
    levels = [record.levelno for record in caplog.records if "was 3600000, and is now 7200000" in record.getMessage()]
    assert levels == [logging.INFO]
