"""While a real Redis is full, the time limit of an app holds for the sends of its functions, and no work is lost."""

import asyncio
import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from redbroker import Consumer, Context, DeliveryError, Job, KafkaError, RedBroker, Retry
from redbroker.base.errors import ErrorCode
from redbroker.base.types import TopicPartition
from redbroker.engine.log.log import Append, pass_result
from tests.support.servers import Server
from tests.support.waiting import until
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow

LIMITS: dict[str, Any] = {"delivery_timeout_ms": "1s", "max_block_ms": "1s"}
FILLER = "filler"


@pytest.fixture
def redis() -> Iterator[Server]:
    with Server("--appendonly", "yes", "--maxmemory", "40mb", "--maxmemory-policy", "noeviction") as server:
        yield server


def measure_share(redis: Server) -> float:
    fields = dict(line.split(":", 1) for line in redis.command("INFO", "memory").decode().splitlines() if ":" in line)
    return (int(fields["used_memory"]) - int(fields["mem_not_counted_for_evict"])) / int(fields["maxmemory"])


async def fill(redis: Server) -> None:
    """Fill Redis until RedBroker rejects records, and wait until each process has noticed that."""
    while measure_share(redis) < 0.965:
        redis.command("RPUSH", FILLER, os.urandom(100_000))
    await asyncio.sleep(1.5)


async def values(url: str, topic: str) -> list[bytes]:
    """Return all values of a topic with one partition."""
    async with Consumer(storage=url, auto_offset_reset="earliest") as consumer:
        consumer.assign([TopicPartition(topic, 0)])
        stored = []
        while records := await consumer.getmany(timeout_ms=1_000):
            stored += [record.value for record in records]
    return stored


async def test_jobs_that_have_filled_redis_empty_it(redis: Server, caplog: pytest.LogCaptureFixture) -> None:
    app = RedBroker(redis.url, **LIMITS)
    audit = app.topic("audit", value=int, partitions=1)
    finished = []
    audited = []

    @app.queue("images", keep="1s").function
    async def resize(number: int, image: str) -> None:
        with contextlib.suppress(DeliveryError):
            await audit.send(number)
            audited.append(number)
        finished.append(number)

    sent_count = 0
    async with app.sending(None):
        while measure_share(redis) < 0.8:  # above that, a throttled send could time out
            await resize.send(sent_count, os.urandom(150_000).hex())
            sent_count += 1
    await fill(redis)
    async with app:
        await until(lambda: len(finished) == sent_count, timeout_s=40)
        await until(lambda: measure_share(redis) < 0.5, timeout_s=40)
    assert sorted(finished) == list(range(sent_count))
    assert len(audited) < sent_count
    assert "may be missing" not in caplog.text
    assert sorted(map(int, await values(redis.url, "audit"))) == sorted(audited), "a failed send is not stored"


@pytest.mark.parametrize("scheme", ["redis", "kafka"])
async def test_each_kind_of_send_ends_at_its_limit(redis: Server, tmp_path: Path, scheme: str) -> None:
    with contextlib.ExitStack() as stack:
        url = redis.url
        if scheme == "kafka":
            url = f"kafka://127.0.0.1:{stack.enter_context(WorkerProcess(redis.url)).wait_ready()}"
        app = RedBroker(url, **LIMITS)
        audit = app.topic("audit", value=str, partitions=1)
        tasks = app.queue("tasks", concurrency=10)
        is_full = asyncio.Event()
        failed_kinds = []

        @tasks.function
        async def follow() -> None: ...

        @tasks.function
        async def send(kind: str, job: Job) -> None:
            await is_full.wait()
            try:
                if kind == "event":
                    await audit.send(kind)
                elif kind == "thread":
                    await asyncio.to_thread(audit.blocking.send, kind)
                elif kind == "member":
                    await job.set.add(follow)
                else:
                    options = {"job": {}, "delayed": {"delay": "1h"}, "schedule": {"every": "1h", "unique": "hourly"}}
                    await follow.options(**options[kind]).send()
            except KafkaError:
                failed_kinds.append(kind)

        kinds = ["delayed", "event", "job", "member", "schedule", "thread"]
        async with app:
            async with follow.open_set() as members:
                for kind in kinds:
                    await members.add(send, kind)
            await fill(redis)
            is_full.set()
            await until(lambda: sorted(failed_kinds) == kinds)
            redis.command("DEL", FILLER)


@pytest.mark.parametrize("kind", ["handler", "job", "child"])
async def test_work_that_fails_with_the_error_waits_and_uses_no_attempt(
    redis: Server, tmp_path: Path, kind: str
) -> None:
    app = RedBroker(redis.url, **LIMITS)
    results = app.topic("results", value=str, partitions=1)
    attempts = tmp_path / "attempts"
    attempts.touch()

    def bill(attempt: int) -> None:
        with attempts.open("a") as file:
            file.write(str(attempt))
        results.blocking.send("billed")

    def handle(order: str, ctx: Context) -> None:
        bill(ctx.attempt)

    def run(order: str, job: Job) -> None:
        bill(job.attempt)

    source: Any = app.topic("orders", value=str, partitions=1)
    if kind == "handler":
        source.subscribe(group="billing", dlq="dead")(handle)
    else:
        source = app.queue("tasks").function(own_process=kind == "child")(run)
    async with app.sending(None):
        await source.send("tea")
    await fill(redis)
    async with app:

        def get_health() -> dict[str, Any]:
            return app.health()["subscriptions" if kind == "handler" else "queues"][0]

        await until(lambda: get_health()["outage"], timeout_s=30)
        assert "maxmemory" in get_health()["outage"]["reason"]
        await asyncio.sleep(3)
        assert attempts.read_text() == "1", "it does not run again while Redis is full"
        redis.command("DEL", FILLER)
        await until(lambda: get_health()["handled"], timeout_s=30)
    assert attempts.read_text() in ("11", "111"), "a child may notice the free memory later than its app"
    assert await values(redis.url, "results") == [b"billed"]


async def test_sends_whose_error_could_only_do_harm_wait(redis: Server) -> None:
    """They share their batches with sends that end at the limit."""
    app = RedBroker(redis.url, **LIMITS)
    orders = app.topic("orders", value=str, partitions=1)
    results = app.topic("results", value=str, partitions=1)
    calls = []
    tasks = []
    is_full = asyncio.Event()

    async def begin(name: str) -> str:
        await is_full.wait()
        calls.append(name)
        return name

    @orders.subscribe(group="returns", to=results)
    async def returns(order: str) -> str:
        return await begin("returned")

    @orders.subscribe(group="catches")
    async def catches(order: str) -> None:
        await is_full.wait()
        outcomes = await asyncio.gather(*(results.send("optional") for _ in range(5)), return_exceptions=True)
        calls.extend(type(outcome).__name__ for outcome in outcomes)

    @orders.subscribe(group="leaves")
    async def leaves(order: str) -> None:
        tasks.append(asyncio.create_task(results.send(await begin("left to a task"))))
        tasks.append(asyncio.create_task(follow.options(delay="1ms").send()))
        await asyncio.sleep(0.01)

    @app.queue("cards", retry=Retry(attempts=1)).function
    async def charge() -> None:
        await results.send(await begin("only attempt"))

    @app.queue("later").function
    async def follow() -> None:
        calls.append("delayed job")

    async with app:
        await orders.send("tea")
        await charge.send()
        await fill(redis)
        is_full.set()
        await until(lambda: calls.count("DeliveryError") == 5)
        await asyncio.sleep(2)
        redis.command("DEL", FILLER)
        await until(lambda: "delayed job" in calls and app.counts()[0].get("results") == 3)
    waiting = ["left to a task", "only attempt", "returned"]
    assert sorted(calls) == ["DeliveryError"] * 5 + ["delayed job", *waiting]
    assert sorted(await values(redis.url, "results")) == [name.encode() for name in waiting]


@pytest.mark.parametrize("mishap", ["no limit is set", "it may be stored"])
async def test_a_send_waits_if(redis: Server, mishap: str) -> None:
    limits = {} if mishap == "no limit is set" else LIMITS
    app = RedBroker(redis.url, **limits)
    results = app.topic("results", value=str, partitions=1)
    steps = []
    may_send = asyncio.Event()

    @app.topic("orders", value=str, partitions=1).subscribe(group="billing")
    async def bill(order: str) -> None:
        await may_send.wait()
        steps.append("sending")
        await results.send(order)
        steps.append("sent")

    async with app:
        await app.send("orders", "tea")
        if mishap == "it may be stored":  # the first attempt is stored, but its reply is lost
            lose_next_reply(app, then=lambda: fill(redis))
        else:
            await fill(redis)
        may_send.set()
        await until(lambda: measure_share(redis) > 0.95)
        await asyncio.sleep(4)
        assert steps == ["sending"]
        redis.command("DEL", FILLER)
        await until(lambda: "sent" in steps)
    assert steps == ["sending", "sent"]
    assert await values(redis.url, "results") == [b"tea"]


def lose_next_reply(app: RedBroker, then: Any) -> None:
    """Let the next append run in Redis, await `then`, and return a timeout to the producer."""
    log = app.connection.engine.log

    async def lose(entry: Append, acks: int, timeout_ms: int) -> KafkaError:
        await log.append([entry], acks=acks, timeout_ms=timeout_ms)
        await then()
        return KafkaError(ErrorCode.REQUEST_TIMED_OUT)

    def submit_once(topic: Any, partition: int, batch: bytes, acks: int, timeout_ms: int, done: Any) -> None:
        del log.submit_batch
        pass_result(asyncio.create_task(lose(Append.of(topic, partition, batch), acks, timeout_ms)), done)

    log.submit_batch = submit_once
