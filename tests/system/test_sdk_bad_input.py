"""SDK services with bad input and failures, on real servers.

Values that cannot be decoded, encoded or stored, missing topics, partitions revoked while a handler runs, a blocked
event loop, a Redis that hangs, cancelled tasks. For a master that is killed during a send, see
tests/client/producer/test_producer.py.
"""

import asyncio
import contextlib
import os
import random
import signal
import subprocess
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
from prometheus_client import CollectorRegistry

from redbroker import Connection, Consumer, Context, DeliveryError, Producer, RedBroker, Retry
from redbroker.base.errors import ErrorCode
from redbroker.base.types import TopicPartition
from redbroker.client.types import ConsumerRecord
from tests.support.apps import instance_of
from tests.support.errors import raises_code
from tests.support.servers import Server
from tests.support.storages import impatient
from tests.support.waiting import until
from tests.support.warm_python import WARM

pytestmark = pytest.mark.slow


ROOT = Path(__file__).parents[2]
WORK = TopicPartition("work", 0)


@pytest.fixture
async def other(valkey: Server) -> AsyncIterator[Connection]:
    """Another connection, to read what is stored."""
    async with Connection(valkey.url) as connection:
        yield connection


async def committed(connection: Connection, group: str = "g") -> int:
    """The committed offset of a group in the only partition of `work`."""
    found = await connection.engine.offsets.fetch(group, [WORK])
    return found[WORK].offset


async def stored(connection: Connection, topic: str) -> list[ConsumerRecord]:
    """All records of an existing topic."""
    async with Consumer(topic, storage=connection, auto_offset_reset="earliest") as consumer:
        await until(consumer.assignment)
        ends = await consumer.end_offsets()
        return [record for _ in range(sum(ends.values())) for record in await consumer.getmany(1, 10_000)]


# --- values that cannot be decoded ------------------------------------------------------------------------------------


@pytest.mark.parametrize("policy", ["skip", "dead-letter"])
async def test_undecodable_records_are_skipped_if_that_is_configured(
    valkey: Server, other: Connection, policy: Any
) -> None:
    app = RedBroker(valkey.url)
    seen = []
    registry = CollectorRegistry()
    app.metrics(registry)
    dlq = "dead" if policy == "dead-letter" else None

    @app.topic("work", value=int, partitions=1).subscribe(group="g", undecodable=policy, dlq=dlq)
    async def handle(number: int) -> None:
        seen.append(number)

    async with app:
        for value in (b"1", b"\xff{", b"3"):
            await app.send_bytes("work", value)
        await until(lambda: seen == [1, 3])
        label = {"topic": "work", "group": "g"}
        counted = [
            registry.get_sample_value(f"redbroker_client_records_{name}_total", label)
            for name in ("handled", "skipped", "dead")
        ]
    assert counted == [2, 1, 0] if policy == "skip" else counted == [2, 0, 1]
    assert await committed(other) == 3
    if policy == "dead-letter":
        [dead] = await stored(other, "dead")
        headers = dict(dead.headers)
        assert dead.value == b"\xff{"
        assert (headers["redbroker-origin"] or b"").startswith(b"work/0/1/")
        assert b"The value of work:0:1 cannot be decoded" in (headers["redbroker-cause"] or b"")


async def test_an_undecodable_record_waits(valkey: Server, other: Connection, caplog: pytest.LogCaptureFixture) -> None:
    app = RedBroker(valkey.url)
    app.topic("work", value=int, partitions=1).subscribe(group="g")(lambda number: None)
    async with app:
        for value in (b"1", b"\xff{", b"3"):
            await app.send_bytes("work", value)
        await until(lambda: "work:0:1 has failed once, and its key waits" in caplog.text)
        assert "The value of work:0:1" in caplog.text
    assert await committed(other) == 1


# --- values that cannot be encoded ------------------------------------------------------------------------------------


async def test_a_failed_send_in_a_handler_is_in_its_dead_letter(valkey: Server, other: Connection) -> None:
    """A value that cannot be encoded, one above the size limit, a missing topic: each causes one dead letter."""
    app = RedBroker(valkey.url, auto_create_topics=False)
    done = []
    app.topic("results", value=dict, partitions=1, configs={"max.message.bytes": "10000"})

    @app.topic("work", value=str, partitions=1).subscribe(group="g", dlq="dead", to="results")
    async def handle(text: str, ctx: Context) -> Any:
        done.append(text)
        if text == "unserialisable":
            return {"a": object()}
        if text == "no topic":
            await ctx.send("ressults", {"a": 1})
        return {"a": "x" * (20_000 if text == "large" else 1)}

    texts = ["1", "unserialisable", "large", "no topic", "5"]
    async with app:
        for text in texts:
            await app.send("work", text)
        await until(
            lambda: instance_of(app).handlers[0].counts.dead == 3 and instance_of(app).handlers[0].counts.handled == 2
        )
        assert app.health()["healthy"]
    assert await committed(other) == 5
    assert len(await stored(other, "results")) == 2
    dead = {str(record.value, "utf-8"): dict(record.headers) for record in await stored(other, "dead")}
    causes = {text: (headers["redbroker-cause"] or b"").decode() for text, headers in dead.items()}
    assert list(causes) == ["unserialisable", "large", "no topic"]
    assert (
        "SerializationError: " in causes["unserialisable"]
        and "value of a record for results" in causes["unserialisable"]
    )
    assert "exceeds max.message.bytes of results, 10000" in causes["large"]
    assert "ressults" in causes["no topic"] and "auto_create_topics" in causes["no topic"]


@pytest.mark.parametrize("retry", [Retry(attempts=1), Retry(attempts=2, backoff_s=0.01)], ids=["dead", "retried"])
async def test_a_record_of_the_maximum_size_fits_into_the_dead_letter_topic(
    valkey: Server, other: Connection, retry: Retry
) -> None:
    """The headers with cause and origin make it larger than its topic allows."""
    app = RedBroker(valkey.url)
    headers = [("h", b"x" * 1_000)]
    work = app.topic("work", value=bytes, partitions=1, configs={"max.message.bytes": "3000000"})

    @work.subscribe(group="g", dlq="dead", retry=retry)
    async def handle(value: bytes) -> None:
        raise ValueError("é" * 5_000)

    value = b"v" * 2_998_850  # a batch with it has at most 3,000,000 bytes
    async with app:
        await work.send(value, headers=headers)
        with pytest.raises(DeliveryError, match=r"exceeds max\.message\.bytes of work"):
            await work.send(value + b"v" * 200, headers=headers)
        await until(lambda: instance_of(app).handlers[0].counts.dead == 1 or instance_of(app).failure is not None)
        assert instance_of(app).failure is None
    assert [record.value for record in await stored(other, "dead")] == [value]


async def test_a_topic_that_is_not_there_is_waited_for(valkey: Server, other: Connection) -> None:
    async with Consumer("later", storage=other, group_id="g", auto_offset_reset="earliest") as consumer:
        assert await consumer.getmany(1, 50) == []
        assert consumer.health().state in ("standby", "rebalancing")
        async with Producer(valkey.url, num_partitions=1) as producer:
            await producer.send("later", b"1")
        assert [record.value for record in await consumer.getmany(1, 10_000)] == [b"1"]


# --- partitions revoked while a handler runs --------------------------------------------------------------------------

SERVICE = """
import asyncio, logging, signal, sys, time
from redbroker import RedBroker

continued = []
signal.signal(signal.SIGCONT, lambda *_: continued.append(True))
logging.basicConfig(stream=sys.stdout, level=logging.INFO, format="log %(message)s")
app = RedBroker(
    sys.argv[1], group_consumer_session_timeout_ms=1_000, group_consumer_heartbeat_interval_ms=200, group_tend_ms=100
)

@app.topic("work", value=int, partitions=1).subscribe(group="g")
async def handle(number: int) -> None:
    print("began", number, flush=True)
    while sys.argv[2] == "blocks" and number == 1 and not continued:
        time.sleep(0.01)
    await asyncio.sleep(0.05)
    print("ended", number, flush=True)

app.run()
"""


class Service:
    """A process that handles `work`; `output` are its lines so far."""

    def __init__(self, url: str, how: str) -> None:
        words = [*WARM, "-c", SERVICE, url, how]
        self.process = subprocess.Popen(words, stdout=subprocess.PIPE, text=True, cwd=ROOT, env={**os.environ})
        self.output: list[str] = []
        self._listening = asyncio.create_task(asyncio.to_thread(self._listen))

    def _listen(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            self.output.append(line.rstrip())

    def numbers(self, what: str) -> list[int]:
        return [int(line.split()[1]) for line in self.output if line.startswith(what)]

    async def aclose(self) -> None:
        self.process.kill()
        self.process.wait()
        await self._listening
        assert self.process.stdout is not None
        self.process.stdout.close()


@pytest.mark.parametrize("how", ["stopped", pytest.param("blocks", marks=pytest.mark.long)])
async def test_a_suspended_member_does_not_commit_for_partitions_it_lost(
    valkey: Server, other: Connection, how: str
) -> None:
    """It resumes in the middle of a record that another member has handled meanwhile."""
    await other.engine.topics.create("work", 1)
    offsets: list[int] = []

    async def watch() -> None:
        while True:
            offsets.append(await committed(other))
            await asyncio.sleep(0.005)

    watching = asyncio.create_task(watch())
    try:
        async with contextlib.AsyncExitStack() as stack, Producer(other) as producer:
            frozen = await stack.enter_async_context(contextlib.aclosing(Service(valkey.url, how)))
            await producer.send("work", b"0")
            await until(lambda: frozen.numbers("ended") == [0] and offsets[-1] == 1)
            await producer.send("work", b"1")
            await until(lambda: frozen.numbers("began") == [0, 1])
            if how == "stopped":
                frozen.process.send_signal(signal.SIGSTOP)
            heir = await stack.enter_async_context(contextlib.aclosing(Service(valkey.url, "works")))
            await until(lambda: heir.numbers("ended") == [1])
            for number in (2, 3):
                await producer.send("work", b"%d" % number)
            await until(lambda: offsets[-1] == 4)
            assert heir.numbers("ended") == [1, 2, 3]
            frozen.process.send_signal(signal.SIGCONT)
            await until(lambda: any("the event loop was blocked" in line for line in frozen.output))
            await until(lambda: any("was removed and lost its partitions" in line for line in frozen.output))
            await producer.send("work", b"4")
            await until(lambda: offsets[-1] == 5)
            assert sum(each.numbers("ended").count(4) for each in (frozen, heir)) == 1
            assert offsets == sorted(offsets), "a commit of what went to another member was taken"
            assert frozen.process.poll() is None, "it lives on as a standby"
    finally:
        watching.cancel()


# --- cancelled tasks, and a Redis that hangs ----------------------------------------------------------------------


async def test_cancelled_sends_lose_no_acknowledged_record_and_store_none_twice(
    valkey: Server, other: Connection
) -> None:
    chance = random.Random(7)
    acknowledged = set[int]()

    async with Producer(valkey.url, num_partitions=2, buffer_bytes=20_000) as producer:

        async def send(number: int) -> None:
            await producer.send("work", b"%d" % number, key=b"%d" % (number % 5))
            acknowledged.add(number)

        sending = []
        for number in range(3_000):
            sending.append(asyncio.create_task(send(number)))
            if chance.random() < 0.3:
                chance.choice(sending[-100:]).cancel()
            if chance.random() < 0.02:
                await asyncio.sleep(chance.random() / 2_000)
        done = await asyncio.wait_for(asyncio.gather(*sending, return_exceptions=True), 30)
        cancelled = sum(isinstance(each, asyncio.CancelledError) for each in done)
        assert cancelled > 300 and len(acknowledged) == 3_000 - cancelled
        assert await asyncio.wait_for(
            producer.send("work", b"3000"), 5
        )  # the buffer space of cancelled sends is free again
    numbers = [int(record.value) for record in await stored(other, "work")]
    assert len(numbers) == len(set(numbers))
    assert acknowledged <= set(numbers)


@pytest.fixture
def silent() -> Iterator[Server]:
    """A server that the test may stop."""
    with Server() as server:
        yield server
        server.cont()


STUBBORN = """
import asyncio, sys
from redbroker import RedBroker

app = RedBroker(sys.argv[1], storage_timeout_ms=500, close_timeout_ms=500)
work = app.topic("work", value=str, partitions=1)

@work.subscribe(group="g", drain_s=1)
async def handle(how: str) -> None:
    print("began", flush=True)
    if how == "sends":
        await asyncio.to_thread(sys.stdin.readline)
        print("sends", flush=True)
        await work.send("more")

app.run()
"""


@pytest.mark.parametrize("how", ["commits", "sends"])
async def test_a_service_stops_in_time_while_redis_hangs(silent: Server, how: str) -> None:
    """Records that it could not commit are handled again. The waits of the stop add up to 8 seconds."""
    async with Connection(silent.url) as connection:
        await connection.engine.topics.create("work", 1)
        async with Producer(connection) as producer:
            await producer.send("work", how.encode())
    process = subprocess.Popen(  # noqa: ASYNC220
        [*WARM, "-c", STUBBORN, silent.url],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        cwd=ROOT,
    )
    try:
        assert process.stdout is not None
        assert await asyncio.to_thread(process.stdout.readline) == "began\n"
        silent.stop()
        if how == "sends":
            assert process.stdin is not None
            await asyncio.to_thread(print, file=process.stdin, flush=True)
            assert await asyncio.to_thread(process.stdout.readline) == "sends\n"
        asked = time.monotonic()
        process.send_signal(signal.SIGTERM)
        _, errors = await asyncio.to_thread(process.communicate, None, 60)
        assert process.returncode == 0, errors
        assert time.monotonic() - asked < 15
    finally:
        process.kill()
        process.wait()


HANGS = """
import sys, time
from redbroker import RedBroker

app = RedBroker(sys.argv[1])

@app.topic("work", value=str, partitions=1).subscribe(group="g", drain_s=0.5)
def handle(how: str) -> None:
    print("began", flush=True)
    time.sleep(300)

app.run()
"""


async def test_a_service_stops_in_time_while_a_handler_thread_hangs(valkey: Server, other: Connection) -> None:
    await other.engine.topics.create("work", 1)
    async with Producer(other) as producer:
        await producer.send("work", b"x")
    process = subprocess.Popen(  # noqa: ASYNC220
        [*WARM, "-c", HANGS, valkey.url], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, cwd=ROOT
    )
    try:
        assert process.stdout is not None
        # The first line is a warning about the settings of this Redis.
        assert await asyncio.to_thread(lambda out: "began\n" in iter(out.readline, ""), process.stdout)
        process.send_signal(signal.SIGTERM)
        printed, _ = await asyncio.to_thread(process.communicate, None, 20)
        assert process.returncode == 0
        assert printed == "Group 'g' of work: running calls were cancelled (1). Their records are handled again.\n"
        assert await committed(other) == 0  # the record is not done
    finally:
        process.kill()
        process.wait()


async def test_a_commit_without_a_reply_raises_a_commit_error(silent: Server) -> None:
    """An app whose commits wait for Redis continues when Redis is back."""
    app = RedBroker(silent.url)
    seen = []

    @app.topic("work", value=int, partitions=1).subscribe(group="g", default_api_timeout_ms=500)
    async def handle(number: int) -> None:
        seen.append(number)

    async with app:
        await app.send("work", 0)
        await until(lambda: seen == [0])
        with impatient(app.connection.engine.storage, 300):
            silent.stop()
            await asyncio.sleep(2)
            with raises_code(ErrorCode.REQUEST_TIMED_OUT, match="default_api_timeout_ms"):
                await instance_of(app).handlers[0].consumer.commit({WORK: 1})
            silent.cont()
        assert instance_of(app).failure is None
        await app.send("work", 1)
        await until(lambda: seen == [0, 1])
        assert app.health()["healthy"]
