"""The app on a real server."""

import asyncio
import os
import re
import signal
import subprocess
import threading
from dataclasses import dataclass
from pathlib import Path
from unittest import mock

import pytest

from redbroker import Connection
from redbroker.app.app import RedBroker
from redbroker.app.retries import Retry
from redbroker.app.topics.creation import AppTopics
from redbroker.base.errors import KafkaError
from redbroker.base.types import TopicPartition
from redbroker.settings.config import SettingsError
from tests.support.apps import instance_of
from tests.support.broken_runners import break_runner
from tests.support.reading import committed
from tests.support.servers import Server
from tests.support.waiting import until
from tests.support.warm_python import WARM

pytestmark = pytest.mark.slow


ROOT = Path(__file__).parents[2]


@dataclass
class Order:
    id: int


async def test_a_failure_stops_nothing_and_is_not_committed(connection: Connection) -> None:
    app = RedBroker(connection)
    orders = app.topic("orders", value=Order, partitions=1)

    @orders.subscribe(group="billing")
    def bill(order: Order) -> None:
        if order.id == 1:
            raise ValueError("no such customer")

    async with app:
        for number in range(3):
            await orders.send(Order(number))
        await until(lambda: app.health()["subscriptions"][0]["retried"])
        health = app.health()
        assert (health["healthy"], health["failure"]) == (True, None)
    assert await committed(connection, "billing") == {TopicPartition("orders", 0): 1}


async def test_a_rebalance_loses_repeats_and_reorders_no_records(valkey: Server) -> None:
    seen: list[tuple[int, int]] = []

    def service(number: int) -> RedBroker:
        app = RedBroker(valkey.url)

        @app.topic("orders", key=str, value=Order, partitions=4).subscribe(group="billing", parallel_by_key=4)
        async def bill(order: Order) -> None:
            await asyncio.sleep(0.001)
            seen.append((order.id, number))

        return app

    async with service(1) as first:
        for number in range(100):
            await first.topics["orders"].send(Order(number), key=str(number % 10))
        async with service(2) as second:
            await until(lambda: all(each.health()["subscriptions"][0]["partitions"] == 2 for each in (first, second)))
            for number in range(100, 200):
                await first.topics["orders"].send(Order(number), key=str(number % 10))
            await until(lambda: len({number for number, _ in seen}) == 200)
        await until(lambda: first.health()["subscriptions"][0]["partitions"] == 4)
    assert len(seen) == 200, "a rebalance repeats no records"
    for key in range(10):
        numbers = [number for number, _ in seen if number % 10 == key]
        assert numbers == sorted(numbers)
    assert {by for number, by in seen if number >= 100} == {1, 2}


SERVICE = """
import asyncio, sys
from redbroker.app.app import RedBroker
from redbroker.base.stop_signals import stop_signalled

app = RedBroker(sys.argv[1])
work = app.topic("work", value=str, partitions=1)

@work.subscribe(group="workers")
async def handle(text: str) -> None:
    print("began", text, flush=True)
    await asyncio.to_thread(stop_signalled.wait)
    await asyncio.sleep(0.3)
    print("ended", text, flush=True)

app.run()
print("left", flush=True)
"""


async def test_after_sigterm_the_app_finishes_and_commits_its_records_and_leaves(valkey: Server) -> None:
    async with RedBroker(valkey.url) as sender:
        await sender.connection.engine.topics.create("work", 1)
        for text in ("one", "two"):
            await sender.send("work", text)
        process = subprocess.Popen(  # noqa: ASYNC220
            [*WARM, "-c", SERVICE, valkey.url], stdout=subprocess.PIPE, text=True, cwd=ROOT, env={**os.environ}
        )
        try:
            assert process.stdout is not None
            assert await asyncio.to_thread(process.stdout.readline) == "began one\n"
            process.send_signal(signal.SIGTERM)
            rest, _ = await asyncio.to_thread(process.communicate, None, 20)
        finally:
            process.kill()
            process.wait()
        assert rest.split("\n")[:-1] == ["ended one", "left"]
        assert process.returncode == 0
        assert await committed(sender.connection, "workers") == {TopicPartition("work", 0): 1}
        group = await sender.connection.engine.groups.get("workers")
        assert group is not None and not group.members


async def test_a_dead_letter_topic_accepts_the_largest_records_or_a_warning_is_logged(
    valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    app = RedBroker(valkey.url)
    app.topic("dead", value=dict)
    wide = app.topic("wide", partitions=5, configs={"max.message.bytes": 2_000_000})
    narrow = app.topic("narrow", partitions=2)
    for each in (narrow, wide):
        each.subscribe(group="g", dlq="dead", retry=Retry(attempts=2, keep_order=False))(lambda value: None)
    async with app:
        topics = app.connection.engine.topics
        made = {name: topics.get(name) for name in ("dead", "wide.g.retry-1", "narrow.g.retry-1")}
        sizes = {name: (found.partitions, found.max_message_bytes) for name, found in made.items() if found}
        room = 128 * 1024 * 1024 + 8_192
        assert sizes == {"dead": (5, room), "wide.g.retry-1": (5, room), "narrow.g.retry-1": (2, room)}
        assert "max.message.bytes" not in caplog.text
        await topics.configure("dead", {"max.message.bytes": "1000"})
    async with app:
        assert "Topic dead accepts records of up to 1000 bytes" in caplog.text


async def test_deleted_topics_are_created_again_as_declared(valkey: Server) -> None:
    """A dead-letter topic with default settings would reject the largest records, and so stop the app."""
    app = RedBroker(valkey.url)
    work = app.topic("work", value=str, partitions=3, configs={"retention.ms": 1_000_000})

    @work.subscribe(group="g", dlq="dead", retry=Retry(attempts=2, backoff_s=0, keep_order=False))
    async def handle(text: str) -> None:
        raise ValueError("always")

    async with app:
        topics = app.connection.engine.topics
        for name in ("work", "work.g.retry-1", "dead"):
            await topics.delete(name)
        await asyncio.gather(*(app.send("work", "x" * 1_048_000) for _ in range(3)))
        await until(lambda: instance_of(app).handlers[0].counts.dead == 3 or instance_of(app).failure is not None)
        assert instance_of(app).failure is None
        made = topics.get("work"), topics.get("work.g.retry-1"), topics.get("dead")
        assert [each and (each.partitions, each.max_message_bytes) for each in made] == [
            (3, 1_048_588),
            (3, 134_225_920),
            (3, 134_225_920),
        ]
        assert made[0] is not None
        assert made[0].configs == {"retention.ms": "1000000"}


async def test_a_warning_names_differences_between_a_topic_and_its_declaration(
    valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    async def warnings(partitions: int, **configs: str) -> list[str]:
        caplog.clear()
        app = RedBroker(valkey.url)
        app.topic("orders", partitions=partitions, configs={name.replace("_", "."): configs[name] for name in configs})
        async with app:
            return [each.getMessage() for each in caplog.records if "orders" in each.getMessage()]

    assert await warnings(2, retention_ms="1000000", cleanup_policy="compact, delete") == []
    assert await warnings(2, retention_ms="1000000", cleanup_policy="compact, delete") == []
    [more] = await warnings(6)
    assert "has 2 partitions, but the app declares partitions=6" in more
    assert "redbroker topic add-partitions orders --to 6" in more
    [fewer] = await warnings(1)
    assert "declare partitions=2" in fewer
    [other] = await warnings(2, retention_ms="5")
    assert other.endswith("redbroker topic config orders --set retention.ms=5")


async def test_an_app_waits_until_redis_has_started(caplog: pytest.LogCaptureFixture) -> None:
    server = Server()
    late = threading.Timer(0.5, server.start)
    late.start()
    try:
        async with RedBroker(server.url) as app:
            await app.send("lines", "first")
        assert "Waiting up to 60 s more (storage_start_ms): No Redis master" in caplog.text
    finally:
        late.join()
        server.close()
    with pytest.raises(KafkaError, match="No Redis master"):
        async with RedBroker("redis://127.0.0.1:1", storage_start_ms=0):
            pass


async def test_an_app_sends_only_after_a_start_that_has_succeeded(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = RedBroker(valkey.url)
    with pytest.raises(RuntimeError, match="async with app"):
        await app.topic("orders", value=str).send("tea")
    monkeypatch.setattr(AppTopics, "create", mock.AsyncMock(side_effect=ValueError("mine")))
    with pytest.raises(ValueError, match="mine"):
        await app.__aenter__()
    with pytest.raises(RuntimeError, match="The app is not running"):
        await app.send("orders", "tea")


# --- errors before the start -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("keyword", "hint"),
    [("topik", "."), ("handlr", "."), ("grop", "; did you mean group?"), ("batch_wat", "; did you mean batch_wait?")],
)
def test_subscribe_suggests_only_keywords_that_it_accepts(keyword: str, hint: str) -> None:
    orders = RedBroker().topic("orders", value=Order)
    with pytest.raises(SettingsError) as raised:
        orders.subscribe(group="g", **{keyword: 1})(print)  # type: ignore[call-overload]
    assert str(raised.value) == f"{keyword} is not a setting of a subscription{hint}"


def test_invalid_arguments_are_rejected() -> None:
    app = RedBroker("redis://localhost:1")
    orders = app.topic("orders", value=Order)
    with pytest.raises(ValueError, match="declared twice"):
        app.topic("orders")
    with pytest.raises(TypeError, match=r"retry = 3 is wrong: it is a Retry, as in Retry\(attempts=3\)"):
        orders.subscribe(group="billing", retry=3)(lambda order: None)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match=r"takes only keyword arguments\. Fix: @topic\.subscribe\(group=…\)"):
        orders.subscribe(print)  # type: ignore[call-arg]  # as a decorator without parentheses
    with pytest.raises(ValueError, match="dlq = 'orders' is wrong"):
        orders.subscribe(group="g", dlq="orders")(print)
    with pytest.raises(ValueError, match="parallel_by_key = 0"):
        orders.subscribe(group="g", parallel_by_key=0)(print)
    with pytest.raises(ValueError, match="stuck_after_s = 0"):
        orders.subscribe(group="g", stuck_after_s=0)(print)
    with pytest.raises(
        SettingsError, match="paralel_by_key is not a setting of a subscription; did you mean parallel_by_key"
    ):
        orders.subscribe(group="g", paralel_by_key=4)(print)
    with pytest.raises(SettingsError, match=r"retries is not a setting of a subscription: use retry, as in "):
        orders.subscribe(group="g", retries=4)(print)
    with pytest.raises(SettingsError, match="prefetch_bytes = 0 is wrong"):
        orders.subscribe(group="g", prefetch_bytes=0)(print)
    with pytest.raises(SettingsError, match="key_prefix is a setting of the connection"):
        orders.subscribe(group="g", key_prefix="other")(print)
    with pytest.raises(
        ValueError, match=r"enable\.auto\.commit is not a setting of a subscription: a subscription commits"
    ):
        orders.subscribe(group="g", **{"enable.auto.commit": False})(print)
    orders.subscribe(group="g")(lambda order: None)
    with pytest.raises(ValueError, match="has a handler for topic 'orders' already"):
        orders.subscribe(group="g")(lambda order: None)


async def test_an_app_cannot_start_twice_at_the_same_time(valkey: Server) -> None:
    app = RedBroker(valkey.url)

    async def start() -> None:
        async with app:
            await app.send("orders", b"1")

    results = await asyncio.wait_for(asyncio.gather(start(), start(), return_exceptions=True), 5)
    assert [str(each) for each in results] == ["None", "The app is running already. Fix: start it once."]
    await start()


async def test_an_app_only_sends_even_if_it_is_started_twice(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    app.queue("jobs", value=str).worker(print)

    async def start() -> int:
        async with app.sending():
            return len(instance_of(app).jobs)

    first, second = await asyncio.gather(start(), start(), return_exceptions=True)
    assert first == 0
    assert isinstance(second, RuntimeError)


async def test_an_app_shows_only_the_names_that_are_promised() -> None:
    listed = (ROOT / "tests/interface/sdk.txt").read_text()
    promised = set(re.findall(r"^RedBroker\.([a-z]\w*)", listed, re.M))
    app = RedBroker()
    app.topic("orders").subscribe(group="billing")(print)
    assert {name for name in dir(app) if name[0] != "_"} == promised
    async with app.test():
        assert {name for name in dir(app) if name[0] != "_"} == promised


async def test_a_restart_keeps_nothing_of_the_run_before_it(monkeypatch: pytest.MonkeyPatch) -> None:
    app = RedBroker()
    numbers = [0, 1]
    orders = app.topic("orders", value=int)
    own = app.connection
    orders.subscribe(group="billing")(print)
    break_runner(monkeypatch, lambda _: 1 / numbers.pop(0))
    async with app.test() as t:
        with pytest.raises(ZeroDivisionError):
            await t.send("orders", 1)
        await until(lambda: app.health()["failure"])
        first = instance_of(app)
    assert app.connection is own
    assert app.health()["failure"] == "division by zero"
    async with app.test() as t:
        assert instance_of(app) is not first
        assert (app.health()["healthy"], app.counts()) == (True, ({}, {}))
        await t.send("orders", 1)
        assert app.health()["subscriptions"][0]["handled"] == 1


async def test_a_second_start_leaves_the_app_as_it_runs() -> None:
    app = RedBroker()
    orders = app.topic("orders", value=int)
    async with app.test() as t:
        for again in (app, app.test()):
            with pytest.raises(RuntimeError, match="running already"):
                await again.__aenter__()
        async with app.lifespan():
            assert (await orders.send(1)).timestamp_ms == t.clock.now_ms()
        assert await t.sent("orders") == [1]


async def test_topics_and_contexts_have_their_app() -> None:
    app = RedBroker()
    seen = []
    orders = app.topic("orders", value=int)
    mails = app.queue("mails")
    orders.subscribe(group="billing")(lambda order, ctx: seen.append(ctx.app))
    async with app.test() as t:
        await t.send("orders", 1)
    assert seen == [app] == [orders.app]
    assert (app.topics["orders"], app.queues["mails"]) == (orders, mails)
