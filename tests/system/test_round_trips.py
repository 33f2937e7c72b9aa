"""The budgets of round trips to Redis and to a worker. A proxy counts them."""

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial

import pytest
from aiokafka import AIOKafkaProducer, TopicPartition

from redbroker import Consumer, Producer, RedBroker
from redbroker.base.background import TaskSet
from tests.support.rewriting_proxy import Proxy, proxy_to
from tests.support.servers import Server, free_port
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow


@pytest.fixture
async def proxy(valkey: Server) -> AsyncIterator[Proxy]:
    async with proxy_to(valkey) as proxy:
        yield proxy


@contextlib.asynccontextmanager
async def worker_behind(proxy: Proxy) -> AsyncIterator[str]:
    """Run a worker, and yield its URL. `proxy` counts the round trips to the worker, too."""
    relays = TaskSet()

    async def relay(reader: asyncio.StreamReader, target: asyncio.StreamWriter, write: Callable[[bytes], None]) -> None:
        with contextlib.closing(target), contextlib.suppress(OSError):
            while data := await reader.read(1 << 18):
                write(data)

    async def connect(requests: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        responses, upstream = await asyncio.open_connection("127.0.0.1", worker_port)
        relays.start(relay(requests, upstream, upstream.write))
        relays.start(relay(responses, client, partial(proxy.reply, client)))

    worker_port = free_port()
    server = await asyncio.start_server(connect, "127.0.0.1", 0)
    address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    worker = WorkerProcess(proxy.url, listeners=f"main=plaintext://127.0.0.1:{worker_port},advertise={address}")
    try:
        await asyncio.to_thread(worker.wait_ready)  # the proxy needs this event loop
        yield f"kafka://{address}"
    finally:
        server.close()
        relays.cancel()
        await asyncio.to_thread(worker.stop)


async def check_budget(proxy: Proxy, budget: int, action: Callable[[], Awaitable[object]]) -> None:
    """Heartbeats and a busy machine can add round trips, but nothing can hide one. So the best attempt counts."""
    await action()
    counts = []
    for attempt in range(1, 13):
        proxy.hold_s = 0.005 * attempt
        await asyncio.sleep(6 * proxy.hold_s)
        before = proxy.round_trips
        await action()
        counts.append(proxy.round_trips - before)
        if counts[-1] <= budget:
            break
    proxy.hold_s = 0
    assert min(counts) == budget, counts


async def test_a_job_starts_after_two_round_trips(proxy: Proxy) -> None:
    app = RedBroker(proxy.url)
    started = asyncio.Semaphore(0)

    @app.queue("q").function()
    async def work() -> None:
        started.release()

    async with app:
        await check_budget(proxy, 2, lambda: asyncio.gather(work.send(), started.acquire()))


async def test_the_result_of_a_job_arrives_after_four_round_trips(proxy: Proxy) -> None:
    app = RedBroker(proxy.url)

    @app.queue("q").function(result=True)
    async def greet() -> str:
        return "good morning"

    async def call() -> None:
        assert await (await greet.send()).result() == "good morning"

    async with app:
        await check_budget(proxy, 4, call)


async def test_through_a_worker_the_result_of_a_job_arrives_after_eight_round_trips(proxy: Proxy) -> None:
    async def greet() -> str:
        return "good morning"

    async def call() -> None:
        assert await (await sent_greet.send()).result() == "good morning"

    async def fetch_result() -> None:
        assert await finished.result() == "good morning"

    async with worker_behind(proxy) as url:
        service = RedBroker(url)
        service.queue("q").function(result=True)(greet)
        sender = RedBroker(url)
        sent_greet = sender.queue("q").function(result=True)(greet)
        async with service, sender.sending():
            await check_budget(proxy, 8, call)
            # The sender alone needs seven of them, however soon the job runs.
            await check_budget(proxy, 5, sent_greet.send)
            finished = await sent_greet.send()
            await check_budget(proxy, 2, fetch_result)


async def test_the_result_of_a_handler_arrives_after_two_round_trips(proxy: Proxy) -> None:
    app = RedBroker(proxy.url)
    app.topic("results", value=int, partitions=1)

    @app.topic("orders", value=int, partitions=1).subscribe(group="shop", to="results")
    async def double(amount: int) -> int:
        return 2 * amount

    async def order() -> None:
        await producer.send("orders", b"21")
        record = await anext(consumer)
        assert record.value == b"42"

    settings = {"auto_offset_reset": "earliest", "isolation_level": "read_committed"}
    async with app, Producer(proxy.url) as producer, Consumer("results", storage=proxy.url, **settings) as consumer:
        await check_budget(proxy, 2, order)


async def test_a_kafka_transaction_with_offsets_needs_five_round_trips(proxy: Proxy) -> None:
    offsets = itertools.count()

    async def transaction() -> None:
        async with producer.transaction():
            await producer.send_and_wait("orders", b"1", partition=0)
            await producer.send_offsets_to_transaction({TopicPartition("orders", 0): next(offsets)}, "g")

    worker = WorkerProcess(proxy.url)
    try:
        port = await asyncio.to_thread(worker.wait_ready)  # the proxy needs this event loop
        async with AIOKafkaProducer(bootstrap_servers=f"127.0.0.1:{port}", transactional_id="shop") as producer:
            await check_budget(proxy, 5, transaction)
    finally:
        await asyncio.to_thread(worker.stop)


async def test_sends_share_a_round_trip_also_after_lone_ones(proxy: Proxy) -> None:
    async with Producer(proxy.url) as producer:

        async def send_alone_and_together() -> None:
            await producer.send("orders", b"alone", key=b"ann")
            await producer.send("orders", b"alone", key=b"ann")
            await asyncio.gather(*(producer.send("orders", b"together", key=b"ann") for _ in range(3)))

        await check_budget(proxy, 3, send_alone_and_together)
