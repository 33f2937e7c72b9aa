"""A subscription during rebalances, restarts and failures: only finished records are committed."""

import asyncio
import contextlib
import subprocess
from typing import Any

import pytest

from redbroker import Connection, Consumer
from redbroker.app.app import RedBroker
from redbroker.app.calls.context import Context
from redbroker.app.handlers.committer import COMMIT_S
from redbroker.app.handlers.reader import POLL_MS
from redbroker.app.handlers.runner import IN_FLIGHT
from redbroker.app.retries import Retry
from redbroker.base.types import TopicPartition
from redbroker.client.clock import Clock
from redbroker.client.failure_headers import build_failure_headers
from redbroker.client.types import ConsumerRecord
from redbroker.engine.log.log import Append
from redbroker.engine.rules.assignors import ASSIGNORS
from redbroker.wire.records import build_batch_from_payload, read_header
from tests.support.apps import instance_of
from tests.support.reading import FIRST, append, committed, orders
from tests.support.repetitions import quick_and_long
from tests.support.servers import Server
from tests.support.transactions import begun
from tests.support.waiting import until
from tests.support.warm_python import WARM

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("policy", "expected"), [("raise", ([0], 0, 1)), ("skip", ([0, 2], 0, 3)), ("dead-letter", ([0, 2], 1, 3))]
)
async def test_a_broken_batch_is_a_dead_letter_only_if_undecodable_says_so(
    connection: Connection, policy: str, expected: tuple[list[int], int, int]
) -> None:
    topic = await orders(connection, b"0")
    app = RedBroker(connection)
    handled: list[int] = []
    app.topic("orders", value=int).subscribe(group="g", dlq="dead", undecodable=policy)(handled.append)
    broken = build_batch_from_payload(b"\xff" * 9, count=1, last_delta=0, first_ms=1_000, max_ms=1_000)
    async with app:
        [runner] = instance_of(app).handlers
        await until(lambda: runner.counts.handled == 1)
        await connection.engine.log.append([Append.of(topic, 0, broken)], acks=1, timeout_ms=5_000)
        await append(connection, topic, b"2")
        await until(lambda: 2 in handled or runner.counts.retried == 2)
    assert (handled, runner.counts.dead, (await committed(connection, "g"))[FIRST]) == expected


async def test_a_handler_is_cancelled_after_drain_s_and_its_record_handled_again(connection: Connection) -> None:
    seen: list[tuple[str, str]] = []

    def service(name: str, *, hangs: bool) -> RedBroker:
        app = RedBroker(connection)

        @app.topic("work", key=str, value=str, partitions=1).subscribe(group="g", parallel_by_key=4, drain_s=0.1)
        async def handle(text: str) -> None:
            seen.append((name, text))
            if hangs and text == "b":
                await asyncio.sleep(3600)

        return app

    async with service("first", hangs=True) as app:
        for text in "abc":
            await app.topics["work"].send(text, key=text)
        await until(lambda: len(seen) == 3)
    assert await committed(connection, "g") == {TopicPartition("work", 0): 1}
    async with service("second", hangs=False):
        await until(lambda: len(seen) == 4)
    assert [text for name, text in seen if name == "second"] == ["b"]
    assert await committed(connection, "g") == {TopicPartition("work", 0): 3}


@pytest.mark.parametrize("options", [{}, {"dlq": "dead"}, {"exactly_once": True}], ids=["plain", "dlq", "once"])
@pytest.mark.parametrize("soon", [True, False], ids=["at-the-stop", "while-it-runs"])
async def test_a_group_that_begins_at_the_end_commits_that_and_skips_nothing_later(
    connection: Connection, options: dict[str, Any], soon: bool
) -> None:
    seen: list[str] = []
    ends = {TopicPartition("work", number): 1 for number in range(3)}

    def service() -> RedBroker:
        app = RedBroker(connection)
        work = app.topic("work", value=str, partitions=3)
        work.subscribe(group="g", auto_offset_reset="latest", **options)(seen.append)
        return app

    async def send(text: str) -> None:
        app = RedBroker(connection)
        work = app.topic("work", value=str, partitions=3)
        async with app:
            for each in ends:
                await work.send(text, partition=each.partition)

    async def has_committed() -> bool:
        return await committed(connection, "g") == ends

    await send("old")
    async with service() as app:
        consumer = instance_of(app).handlers[0].consumer
        await until(lambda: all(consumer.polled_to(each) == 1 for each in ends))
        if not soon:  # so a kill skips nothing either
            await until(has_committed)
    assert await has_committed()
    await send("new")
    async with service():
        await until(lambda: len(seen) == 3)
    assert seen == ["new"] * 3
    assert await committed(connection, "g") == dict.fromkeys(ends, 2)


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    "options", [{}, {"dlq": "dead"}, {"exactly_once": True}, {"batch": 2}], ids=["plain", "dlq", "once", "batch"]
)
async def test_an_idle_subscription_wakes_rarely_and_commits_new_work_as_soon_as_a_busy_one(
    connection: Connection, monkeypatch: pytest.MonkeyPatch, options: dict[str, Any]
) -> None:
    app = RedBroker(connection)
    work = app.topic("orders", value=str, partitions=1)
    finished = asyncio.Semaphore(0)
    handler_s = 0.0
    round_count = 0

    @work.subscribe(group="g", **options)
    async def handle(value: Any) -> None:
        await asyncio.sleep(handler_s)
        finished.release()

    async with app:
        commits = instance_of(app).handlers[0].commits
        commit = commits.commit

        async def count_round(*arguments: Any, **keywords: Any) -> None:
            nonlocal round_count
            round_count += 1
            await commit(*arguments, **keywords)

        monkeypatch.setattr(commits, "commit", count_round)
        # The records end at different times between two rounds. The first one has no finished record before it.
        for sent_count, duration_s in enumerate([0.5, 0.0, 0.3, 0.7, 1.5, 0.0], start=1):
            await asyncio.sleep(2)
            round_count = 0
            await asyncio.sleep(10)
            assert round_count <= 3
            handler_s = duration_s
            await work.send("tea")
            await finished.acquire()
            await asyncio.sleep(COMMIT_S + 0.05)
            assert await committed(connection, "g") == {FIRST: sent_count}


@pytest.mark.virtual_time
async def test_an_idle_subscription_commits_new_partitions_and_markers_soon(connection: Connection) -> None:
    app = RedBroker(connection)
    app.topic("orders", value=str, partitions=1).subscribe(group="g", auto_offset_reset="latest")(lambda text: None)
    async with app:
        consumer = instance_of(app).handlers[0].consumer
        for partition in range(1, 4):
            await asyncio.sleep(11)
            await connection.engine.topics.grow("orders", partition + 1)
            new_partition = TopicPartition("orders", partition)
            await until(lambda new_partition=new_partition: consumer.polled_to(new_partition) == 0)
            await asyncio.sleep(COMMIT_S + 0.05)
            assert (await committed(connection, "g"))[new_partition] == 0
    async with app:  # its partitions have a commit, and no record for the handler
        consumer = instance_of(app).handlers[0].consumer
        topic = connection.engine.topics.all()["orders"]
        writer = await begun(connection)
        for partition in range(4):
            await asyncio.sleep(11)
            await writer.write(topic, partition, b"aborted")
            await writer.end(commit=False)
            written = TopicPartition("orders", partition)
            await until(lambda written=written: consumer.polled_to(written) == 2)
            await asyncio.sleep(POLL_MS / 1000 + COMMIT_S + 0.05)
            assert (await committed(connection, "g"))[written] == 2


async def test_the_first_position_is_not_committed_again_after_a_revocation(connection: Connection) -> None:
    app = RedBroker(connection)
    seen = []
    partition = TopicPartition("work", 0)
    work = app.topic("work", value=str, partitions=1)
    work.subscribe(group="g", auto_offset_reset="latest")(seen.append)
    async with app:
        [runner] = instance_of(app).handlers
        await until(lambda: runner.consumer.polled_to(partition) == 0)
        await work.send("x")
        await until(lambda: seen)
        await runner.rebalances.on_revoked([partition])
        await runner.commits.commit({})  # a regular one, while the consumer still has the partition
        assert await committed(connection, "g") == {partition: 1}


TAKES_OVER = """
import os, signal, sys
from redbroker import RedBroker

app = RedBroker(sys.argv[1], group_consumer_session_timeout_ms=500, group_consumer_heartbeat_interval_ms=100)

@app.topic("work", value=int, partitions=1).subscribe(group="g")
async def handle(number: int) -> None:
    if number == 19:
        os.kill(os.getpid(), signal.SIGTERM)

app.run()
"""


@pytest.mark.parametrize(("parallel", "fails"), [(1, False), (4, True)])
async def test_a_blocked_process_handles_no_records_of_its_lost_partition(
    valkey: Server, parallel: int, fails: bool
) -> None:
    """When its event loop continues, its session has expired and another member has handled its records."""
    app = RedBroker(valkey.url, group_consumer_session_timeout_ms=500, group_consumer_heartbeat_interval_ms=100)
    seen: list[int] = []

    @app.topic("work", value=int, partitions=1).subscribe(
        group="g", parallel_by_key=parallel, retry=Retry(attempts=2, backoff_s=0, keep_order=False), to="results"
    )
    async def handle(number: int) -> int:
        seen.append(number)
        if number == parallel - 1:
            subprocess.run([*WARM, "-c", TAKES_OVER, valkey.url], check=True, timeout=60)  # noqa: ASYNC221
            if fails:
                raise ValueError(number)
        return number

    async with RedBroker(valkey.url) as sender:
        topic = await sender.connection.engine.topics.create("work", 1)
        await sender.connection.engine.topics.create("results", 1)
        await append(sender.connection, topic, *(b"%d" % number for number in range(20)))
        async with app:
            await until(lambda: len(seen) >= parallel, 60)
            await sender.send("work", 99)
            await until(lambda: 99 in seen)
    assert seen == [*range(parallel), 99], "no other records, and no retry"
    async with Consumer("results", storage=valkey.url, auto_offset_reset="earliest") as results:
        sent = [record.value for record in await results.getmany()]
    assert sent[-1] == b"99"
    assert b"%d" % (parallel - 1) not in sent


@pytest.mark.virtual_time
async def test_a_restart_keeps_waiting_retries(connection: Connection) -> None:
    attempts: list[int] = []

    def service() -> RedBroker:
        app = RedBroker(connection)

        @app.topic("work", value=str, partitions=1).subscribe(
            group="g", retry=Retry(attempts=2, backoff_s=1, keep_order=False)
        )
        async def handle(text: str, ctx: Context) -> None:
            attempts.append(ctx.attempt)
            if ctx.attempt == 1:
                raise ValueError("once")

        return app

    async with service() as app:
        await app.topics["work"].send("x")
        await until(lambda: attempts == [1] and bool(instance_of(app).handlers[0].pauses.postponed))
    async with service():
        await until(lambda: len(attempts) == 2)
    assert attempts == [1, 2]
    assert await committed(connection, "g") == {TopicPartition("work", 0): 1, TopicPartition("work.g.retry-1", 0): 1}


@pytest.mark.parametrize(
    "options", [{"retry": Retry(attempts=2, backoff_s=0, keep_order=False), "dlq": "other"}, {}], ids=["fewer", "none"]
)
@pytest.mark.virtual_time
async def test_waiting_retries_are_handled_after_retry_settings_change(valkey: Server, options: dict[str, Any]) -> None:
    seen: list[int] = []

    def service(**options: Any) -> RedBroker:
        app = RedBroker(valkey.url)
        work = app.topic("work", value=str, partitions=1)

        @work.subscribe(group="eu.g", auto_offset_reset="latest", **options)
        async def handle(text: str, ctx: Context) -> None:
            seen.append(ctx.attempt)
            if options.get("dlq") == "dead":
                raise ValueError("not now")

        return app

    async with service(retry=Retry(attempts=5, backoff="fixed", backoff_s=0.3, keep_order=False), dlq="dead") as app:
        await until(lambda: app.health()["subscriptions"][0]["partitions"] == 5)
        await instance_of(app).handlers[0].consumer.position(TopicPartition("work", 0))
        await app.topics["work"].send("x")
        await until(lambda: seen == [1, 2, 3] and instance_of(app).handlers[0].pauses.postponed)
    async with service(**options):
        await until(lambda: seen == [1, 2, 3, 4])


async def test_a_record_of_another_group_in_a_retry_topic_is_ignored(valkey: Server) -> None:
    """An ambiguous name stands for `orders` with `eu.billing`, and for `orders.eu` with `billing`."""
    app = RedBroker(valkey.url)
    seen = []
    record = ConsumerRecord("orders", 0, 0, 0, None, b"")
    orders = app.topic("orders", value=str, partitions=1)
    orders.subscribe(group="eu.billing", retry=Retry(attempts=2, keep_order=False))(seen.append)
    async with app:
        await app.connection.engine.topics.create("orders.eu.billing.retry-1", 1)
        for group, due_ms in (("billing", 9_999_999_999_999), ("eu.billing", 0)):
            headers = build_failure_headers(record, ValueError(), group, due_ms)
            await app.send_bytes("orders.eu.billing.retry-1", group.encode(), headers=headers)
        await until(lambda: seen == ["eu.billing"])


async def test_a_batch_that_cannot_be_decoded_becomes_one_dead_letter(connection: Connection) -> None:
    app = RedBroker(connection)
    seen = []
    work = app.topic("work", value=bytes, partitions=1)
    work.subscribe(group="g", dlq="dead", batch_bytes_max=10_000)(seen.append)
    async with app:
        topic = app.connection.engine.topics.all()["work"]
        await append(app.connection, topic, b"first")
        await append(app.connection, topic, bytes(50_000), b"2", codec="gzip")
        await append(app.connection, topic, b"last")
        await until(lambda: seen == [b"first", b"last"] and instance_of(app).handlers[0].counts.dead == 1)
    async with Consumer("dead", storage=connection, auto_offset_reset="earliest") as consumer:
        dead = await anext(consumer)
    assert read_header(dead.value).count == 2
    assert (dict(dead.headers)["redbroker-origin"] or b"").startswith(b"work/0/1/")
    assert await committed(connection, "g") == {TopicPartition("work", 0): 4}


async def test_a_record_much_larger_than_its_compressed_batch_can_be_retried(valkey: Server) -> None:
    app = RedBroker(valkey.url, compression_type="none")

    @app.topic("work", value=bytes, partitions=1).subscribe(
        group="g", retry=Retry(attempts=2, backoff_s=0, keep_order=False), dlq="dead"
    )
    async def handle(value: bytes) -> None:
        raise ValueError("always")

    async with app:
        topic = app.connection.engine.topics.all()["work"]
        await append(app.connection, topic, bytes(3_000_000), codec="gzip")
        await until(lambda: instance_of(app).failure is not None or instance_of(app).handlers[0].counts.dead == 1)
        assert instance_of(app).failure is None


async def test_a_record_that_fails_while_redis_is_unreachable_is_retried_later(valkey: Server) -> None:
    app = RedBroker(valkey.url, delivery_timeout_ms=200)

    @app.topic("work", value=str, partitions=1).subscribe(
        group="g", retry=Retry(attempts=2, backoff_s=0, keep_order=False)
    )
    async def handle(text: str, ctx: Context) -> None:
        if ctx.attempt == 1:
            valkey.stop()
            raise ValueError("no answer")

    async with app:
        try:
            await app.send("work", "tea")
            await until(
                lambda: instance_of(app).failure is not None or instance_of(app).handlers[0].executor.oldest_s > 0.8
            )
        finally:
            valkey.cont()
        await until(
            lambda: instance_of(app).failure is not None or instance_of(app).handlers[0].counts.handled > 0
        )  # or 3: late ones count, too
        assert instance_of(app).failure is None


async def test_no_exception_of_a_handler_stops_the_group(
    connection: Connection, caplog: pytest.LogCaptureFixture
) -> None:
    app = RedBroker(connection)
    seen = []
    ends = {
        "cancelled": asyncio.CancelledError(),
        "exit": SystemExit(1),
        "group": BaseExceptionGroup("g", [SystemExit()]),
    }

    @app.topic("work", value=str, partitions=1).subscribe(
        group="g", retry=Retry(attempts=2, backoff_s=0, keep_order=False), dlq="dead"
    )
    async def handle(text: str, ctx: Context) -> None:
        seen.append((text, ctx.attempt))
        if text in ends:
            raise ends[text]

    with caplog.at_level("INFO", "redbroker"):
        async with app:
            for text in (*ends, "last"):
                await app.send("work", text)
            await until(lambda: instance_of(app).handlers[0].counts.dead == len(ends) and ("last", 1) in seen)
    assert sorted(seen) == sorted([("last", 1), *((text, attempt) for text in ends for attempt in (1, 2))])
    assert (await committed(connection, "g"))[TopicPartition("work", 0)] == len(ends) + 1
    messages = [record.getMessage() for record in caplog.records]
    for line in (
        "Group 'g': joined as member",
        "Group 'g': partitions assigned: work 0, work.g.retry-1 0.",
        "work:0:1: attempt 1 of 2 failed, the next one is in 0.0 s: RuntimeError: The handler raised SystemExit(1). (",
        "work:0:1 is now a dead letter of the group 'g' (`redbroker dlq show dead 0:1`):"
        " RuntimeError: The handler raised SystemExit(1).",
    ):
        assert len([each for each in messages if each.startswith(line)]) == 1, line
    assert "Traceback" in caplog.text


@pytest.mark.virtual_time
async def test_a_slow_record_does_not_delay_other_partitions(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    seen = set[int]()
    gate = asyncio.Event()

    @app.topic("work", value=str, partitions=4).subscribe(group="g")
    async def handle(text: str, ctx: Context) -> None:
        seen.add(ctx.record.partition)
        await gate.wait()

    async with RedBroker(valkey.url) as sender:
        await sender.connection.engine.topics.create("work", 4)
        await asyncio.gather(*(sender.send_bytes("work", b"x", partition=each % 4) for each in range(8_000)))
    async with app:
        await until(lambda: len(seen) == 4)
        gate.set()
        await until(lambda: instance_of(app).handlers[0].counts.handled == 8_000)


async def test_records_in_flight_are_limited(connection: Connection) -> None:
    app = RedBroker(connection)
    most = 0
    count = 0

    @app.topic("work", key=str, value=str, partitions=2).subscribe(group="g", parallel_by_key=8)
    async def handle(text: str) -> None:
        nonlocal most, count
        most = max(most, instance_of(app).handlers[0].executor.in_flight)
        await asyncio.sleep(0)
        count += 1

    async with app:
        topic = app.topics["work"]
        for start in range(0, 3_000, 500):
            numbers = range(start, start + 500)
            await asyncio.gather(*(topic.send(str(number), key=str(number % 50)) for number in numbers))
        await until(lambda: count == 3_000)
    assert most <= 2 * (IN_FLIGHT + 500)
    assert sum((await committed(connection, "g")).values()) == 3_000


async def test_a_handler_that_hangs_makes_the_app_unhealthy(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    seen = []
    free = asyncio.Event()

    @app.topic("work", key=str, value=int, partitions=1).subscribe(group="g", parallel_by_key=4, stuck_after_s=0.3)
    async def handle(number: int) -> None:
        if number == 0:
            await free.wait()
        seen.append(number)

    async with app:
        await app.send("work", 0, key="hangs")
        await until(lambda: instance_of(app).handlers[0].executor.in_flight == 1)
        assert app.health()["healthy"]

        async def send_until_unhealthy() -> None:
            number = 0
            while app.health()["healthy"]:
                number += 1
                await app.send("work", number, key="works")
            await until(lambda: len(seen) == number)
            # A record leaves the executor one turn of the event loop after its handler has returned.
            await until(lambda: instance_of(app).handlers[0].executor.in_flight == 1)

        await asyncio.wait_for(send_until_unhealthy(), 10)
        [health] = app.health()["subscriptions"]
        assert (health["state"], health["in_flight"]) == ("stuck", 1)
        assert health["oldest_s"] > 0.3
        free.set()
        await until(lambda: 0 in seen)
        await until(lambda: app.health()["healthy"])


@pytest.mark.parametrize("count", quick_and_long(150, 600))
async def test_a_redis_restart_loses_and_reorders_no_records(count: int) -> None:
    with Server("--appendonly", "yes", "--appendfsync", "always") as server:
        app = RedBroker(server.url)
        seen = []

        @app.topic("work", key=str, value=int, partitions=2).subscribe(group="g", parallel_by_key=4)
        async def handle(number: int) -> None:
            seen.append(number)

        async def send() -> None:
            for number in range(count):
                await app.topics["work"].send(number, key=str(number % 5))

        async with app:
            sending = asyncio.create_task(send())
            await until(lambda: len(seen) > 50)
            server.kill()
            server.restart()
            await asyncio.wait_for(sending, 60)
            await until(lambda: len(set(seen)) == count, 60)
            assert instance_of(app).failure is None
        for key in range(5):
            first = list(dict.fromkeys(number for number in seen if number % 5 == key))
            assert first == sorted(first)


async def test_lag_reaches_zero_behind_a_transaction(connection: Connection) -> None:
    app = RedBroker(connection)
    seen = list[str]()
    app.topic("orders", value=str, partitions=1).subscribe(group="g")(seen.append)
    async with app:
        writer = await begun(connection)
        topic = app.connection.engine.topics.all()["orders"]
        for text, commit in ((b"a", True), (b"wrong", False)):
            await writer.write(topic, 0, text)
            await writer.end(commit=commit)
        await until(lambda: seen == ["a"] and instance_of(app).handlers[0].commits.partitions[FIRST].offset == 4)
    assert await committed(connection, "g") == {FIRST: 4}  # two records and two markers


async def test_a_running_handler_keeps_the_markers_behind_its_record_uncommitted(connection: Connection) -> None:
    app = RedBroker(connection)
    free = asyncio.Event()

    @app.topic("orders", value=str, partitions=1).subscribe(group="g", drain_s=0)
    async def handle(text: str) -> None:
        if text == "b":
            await free.wait()

    async with app:
        writer = await begun(connection)
        topic = app.connection.engine.topics.all()["orders"]
        await writer.write(topic, 0, b"a")
        await writer.write(topic, 0, b"b")
        await writer.end(commit=True)
        await until(lambda: instance_of(app).handlers[0].executor.oldest_s > 0.3)
    assert await committed(connection, "g") == {FIRST: 1}


async def test_retries_from_a_clock_that_is_ahead_wait_only_for_their_pause() -> None:
    app = RedBroker()
    seen = []
    app.topic("orders", value=str, partitions=1).subscribe(group="g", retry=Retry(attempts=2, keep_order=False))(
        seen.append
    )
    async with app.test() as t:
        ahead_ms = t.clock.now_ms() + 800_000
        headers = build_failure_headers(
            ConsumerRecord("orders", 0, 0, 0, None, b""), ValueError(), "g", ahead_ms + 10_000
        )
        sends = [app.send_bytes("orders.g.retry-1", b"a", headers=headers, timestamp_ms=ahead_ms) for _ in range(3)]
        await asyncio.gather(*sends)
        await t.advance(9)
        assert not seen
        await t.advance(1)
        assert seen == ["a"] * 3


async def test_a_retry_does_not_wait_for_a_clock_that_was_set_back(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = RedBroker(connection)
    attempts = []
    orders = app.topic("orders", value=str, partitions=1)

    @orders.subscribe(group="g", retry=Retry(attempts=2, backoff_s=2, keep_order=False))
    async def fail_once(order: str) -> None:
        attempts.append(order)
        assert len(attempts) == 2

    async with app:
        await orders.send("a")
        await until(lambda: instance_of(app).handlers[0].pauses.postponed or len(attempts) == 2)
        now_ms = Clock.now_ms
        monkeypatch.setattr(Clock, "now_ms", lambda clock: now_ms(clock) - 800_000)
        await until(lambda: len(attempts) == 2)


def billing_service(connection: Connection, retry: Retry, **settings: Any) -> RedBroker:
    app = RedBroker(connection)

    @app.topic("orders", partitions=12).subscribe(group="billing", retry=retry, dlq="orders.dlq", **settings)
    async def bill(order: bytes) -> None:
        pass

    return app


def count_orders_partitions(consumer: Consumer) -> int:
    return sum(partition.topic == "orders" for partition in consumer.assignment())


@pytest.mark.parametrize("attempts", [5, 1], ids=["with-retries", "only-earlier-retry-topics"])
async def test_retry_topics_do_not_count_as_the_work_of_a_member(connection: Connection, attempts: int) -> None:
    async with billing_service(connection, Retry(attempts=5, keep_order=False)):
        pass
    async with contextlib.AsyncExitStack() as running:
        consumers = [await running.enter_async_context(Consumer("orders", storage=connection, group_id="billing"))]
        for _ in range(3):
            app = await running.enter_async_context(
                billing_service(connection, Retry(attempts=attempts, keep_order=False))
            )
            consumers.append(instance_of(app).handlers[0].consumer)
        await until(lambda: [count_orders_partitions(consumer) for consumer in consumers] == [3, 3, 3, 3])


async def test_a_service_with_retries_runs_on_brokers_that_lack_the_range_assignor(
    connection: Connection, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.delitem(ASSIGNORS, "range")
    async with billing_service(connection, Retry(attempts=2, keep_order=False)) as app:
        await until(lambda: count_orders_partitions(instance_of(app).handlers[0].consumer) == 12)
    assert caplog.text.count("Fix: add it to their config group.consumer.assignors.") == 1


async def test_an_assignor_that_the_user_has_chosen_stays(connection: Connection) -> None:
    async with billing_service(connection, Retry(attempts=2, keep_order=False), group_remote_assignor="uniform") as app:
        await until(lambda: count_orders_partitions(instance_of(app).handlers[0].consumer) == 12)
        group = await connection.engine.groups.get("billing")
        assert group.assignor == "uniform"
