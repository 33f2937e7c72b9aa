"""Sends of handlers and jobs outlast an outage of a real Redis, whatever their time limits. None is stored twice."""

import asyncio
import contextlib
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import sqlalchemy as sa

from redbroker import Context, DeliveryError, KafkaError, RedBroker, outbox_tables
from tests.support.servers import Server
from tests.support.waiting import until
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow

LIMIT_S = 3
SERVICE = f"""
import pathlib, sys, time
from redbroker import Context, Job, RedBroker, Retry
from redbroker.app.sending.handler_call import count_as_send

app = RedBroker(sys.argv[1], delivery_timeout_ms=300, max_block_ms=0)
orders = app.topic("orders", value=str, partitions=1)
results = app.topic("results", value=str, partitions=1)
tasks = app.queue("tasks", retry=Retry(attempts=1), concurrency=10)
limited = dict(timeout_s={LIMIT_S})
in_child = dict(own_process=True, soft_timeout_s={LIMIT_S - 0.5}, **limited)

def note(file, name):
    with open(file, "a") as notes:
        print(name, file=notes)

def begin(name):
    note("began", name)
    with count_as_send():  # the test may be slow to begin the outage
        while not pathlib.Path("away").exists():
            time.sleep(0.02)
    return name

@results.subscribe(group="check")
def check(name: str): note("arrived", name)

@tasks.function
def follow(name: str): note("arrived", name)

@orders.subscribe(group="to", to=results, **limited)
def returns(order: str): return begin("to")

@orders.subscribe(group="ctx", **limited)
def blocks(order: str, ctx: Context): ctx.blocking.send(results, begin("ctx"))

@orders.subscribe(group="unawaited", **limited)
def leaves(order: str): results.send(begin("unawaited"))

@tasks.function(**limited)
def delayed():
    follow.options(delay="1ms", result=True).blocking.send(begin("delayed"))
    note("arrived", "after-delayed")

@tasks.function(**in_child)
def new_child():
    follow.blocking.send(begin("new-child"))
    note("arrived", "after-new-child")

@tasks.function(**in_child)
def connected_child():
    results.blocking.send("before")
    results.blocking.send(begin("child"))
    note("arrived", "after-child")

@tasks.function(**in_child)
def member(job: Job): job.set.blocking.add(follow, begin("member"))

@app.topic("starts", value=str).subscribe(group="start")
async def start(_: str):
    await orders.send("tea")
    for function in (delayed, new_child, connected_child):
        await function.send()
    async with follow.open_set("final") as members:
        await members.add(member)

app.run()
"""
SENDERS = ["child", "ctx", "delayed", "member", "new-child", "to", "unawaited"]
ARRIVALS = sorted([*SENDERS, "before", "after-delayed", "after-new-child", "after-child", "final"])


@pytest.fixture
def redis() -> Iterator[Server]:
    with Server("--appendonly", "yes", "--appendfsync", "always") as server:
        yield server


@contextlib.contextmanager
def suffer(redis: Server, mishap: str) -> Iterator[None]:
    begin, end = {
        "down": (redis.kill, redis.start),
        "frozen": (redis.stop, redis.cont),
        "full": (
            lambda: redis.command("CONFIG", "SET", "maxmemory", 1),
            lambda: redis.command("CONFIG", "SET", "maxmemory", 0),
        ),
    }[mishap]
    begin()
    try:
        yield
    finally:
        end()


def read_notes(path: Path) -> list[str]:
    return sorted(path.read_text().split()) if path.exists() else []


@pytest.mark.parametrize("scheme", ["redis", pytest.param("kafka", marks=pytest.mark.long)])
@pytest.mark.parametrize("mishap", ["down", "full", pytest.param("frozen", marks=pytest.mark.long)])
async def test_each_send_is_stored_once_after_an_outage(
    redis: Server, tmp_path: Path, mishap: str, scheme: str
) -> None:
    with contextlib.ExitStack() as stack:
        url = redis.url
        if scheme == "kafka":
            url = f"kafka://127.0.0.1:{stack.enter_context(WorkerProcess(redis.url)).wait_ready()}"
        async with RedBroker(redis.url) as starter:
            await starter.send("starts", "now")
        service = await asyncio.to_thread(subprocess.Popen, [sys.executable, "-c", SERVICE, url], cwd=tmp_path)
        stack.enter_context(service)
        stack.callback(service.kill)
        await until(lambda: service.poll() or read_notes(tmp_path / "began") == SENDERS, 60)
        with suffer(redis, mishap):
            (tmp_path / "away").touch()
            await asyncio.sleep(LIMIT_S + 1)
        with contextlib.suppress(TimeoutError):
            await until(lambda: service.poll() or len(read_notes(tmp_path / "arrived")) >= len(ARRIVALS), 50)
        service.terminate()
        assert await asyncio.to_thread(service.wait) == 0
    # Only this function can see that its send is refused, and may run again. The jobs have a single attempt.
    reruns = {"ctx"} if mishap == "full" else set()
    began = read_notes(tmp_path / "began")
    assert {name for name in began if began.count(name) > 1} == reruns
    assert read_notes(tmp_path / "arrived") == ARRIVALS


async def test_the_faults_of_a_handler_that_sends_still_count(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    orders = app.topic("orders", value=str, partitions=1)

    @orders.subscribe(group="billing", timeout_s=0.2, dlq="dead")
    async def bill(order: str, ctx: Context) -> None:
        while order == "endless":
            await ctx.send("results", order)
        await ctx.send("results", bytes(100 << 20))

    async with app:
        await orders.send("endless")
        await orders.send("too large")
        await until(lambda: app.health()["subscriptions"][0]["dead"] == 2)


async def test_other_sends_keep_their_limit_and_that_of_the_handler_continues(redis: Server) -> None:
    app = RedBroker(redis.url, delivery_timeout_ms=2_000)
    orders = app.topic("orders", value=str, partitions=1)
    results = app.topic("results", value=str, partitions=1)
    steps = []

    @orders.subscribe(group="billing", timeout_s=1.5, dlq="dead")
    async def bill(order: str) -> None:
        redis.stop()
        steps.append("away")
        await results.send(order)
        steps.append("sent")
        await asyncio.Event().wait()

    async with RedBroker(redis.url) as shop, app:
        sending = asyncio.create_task(shop.send("orders", "tea"))
        await until(lambda: steps)
        with pytest.raises(DeliveryError, match="delivery_timeout_ms"):
            await results.send("of a web request")
        redis.cont()
        await sending
        await until(lambda: app.health()["subscriptions"][0]["dead"] == 1)
        assert app.counts()[0]["results"] == 1
    assert steps == ["away", "sent"]


@pytest.mark.parametrize("kind", ["handler", "job", "child"])
async def test_the_limit_of_an_app_with_another_redis_holds(valkey: Server, redis: Server, kind: str) -> None:
    app = RedBroker(valkey.url)
    analytics = RedBroker(redis.url, delivery_timeout_ms=300, max_block_ms=300)
    outcomes = app.topic("outcomes", value=str)
    seen: list[str] = []

    def track(order: str) -> None:
        try:
            analytics.blocking.send("clicks", order)
        except KafkaError:
            outcomes.blocking.send("fallback")

    @outcomes.subscribe(group="check")
    async def check(outcome: str) -> None:
        seen.append(outcome)

    orders = app.topic("orders", value=str)
    orders.subscribe(group="track")(track)
    job = app.queue("tasks").function(own_process=kind == "child")(track)
    async with app, contextlib.nullcontext() if kind == "child" else analytics:
        redis.kill()
        await (orders if kind == "handler" else job).send("tea")
        await until(lambda: seen == ["fallback"])


async def test_that_limit_also_holds_with_an_inbox(valkey: Server, redis: Server, tmp_path: Path) -> None:
    app = RedBroker(valkey.url)
    analytics = RedBroker(redis.url, delivery_timeout_ms=300, max_block_ms=300)
    database = sa.create_engine(f"sqlite:///{tmp_path}/shop.db", poolclass=sa.NullPool)
    tables = sa.MetaData()
    outbox_tables(tables)
    tables.create_all(database)
    app.outbox(database)
    untracked = []

    @app.topic("orders", value=str).subscribe(group="track", inbox=app.inbox(database))
    def track(order: str, ctx: Context) -> None:
        try:
            analytics.blocking.send("clicks", order)
        except KafkaError:
            untracked.append(order)

    async with app, analytics:
        redis.kill()
        await app.send("orders", "tea")
        await until(lambda: untracked == ["tea"])


async def test_a_second_app_with_the_same_redis_waits(redis: Server) -> None:
    app = RedBroker(redis.url)
    shop = RedBroker(redis.url, delivery_timeout_ms=200)
    steps = []

    @app.topic("orders", value=str).subscribe(group="billing")
    async def bill(order: str) -> None:
        steps.append("away")
        redis.stop()
        await shop.send("orders.done", order)
        steps.append("sent")

    async with shop, app:
        await shop.send("orders.done", "first")
        sending = asyncio.create_task(app.send("orders", "tea"))
        await until(lambda: steps)
        await asyncio.sleep(1)
        redis.cont()
        await sending
        await until(lambda: "sent" in steps)
    assert steps == ["away", "sent"]


async def test_a_handler_that_gives_up_on_redis_by_itself_uses_no_attempt(redis: Server) -> None:
    app = RedBroker(redis.url)
    orders = app.topic("orders", value=str, partitions=1)
    calls = []

    @orders.subscribe(group="billing", dlq="dead")
    async def bill(order: str, ctx: Context) -> None:
        calls.append(order)
        if len(calls) == 1:
            redis.kill()
            await asyncio.wait_for(ctx.send("results", order), 0.1)

    async with app:
        sending = asyncio.create_task(orders.send("tea"))
        await until(lambda: app.health()["subscriptions"][0]["outage"])
        await asyncio.to_thread(redis.start)
        await sending
        await until(lambda: app.health()["subscriptions"][0]["handled"])
    assert calls == ["tea", "tea"]
