"""Calls of other threads, processes and event loops to an app."""

import asyncio
import functools
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from redbroker import Connection
from redbroker.app.app import RedBroker
from redbroker.app.sending import app_loop
from redbroker.base.errors import KafkaError
from redbroker.client import blocking_client
from tests.support.apps import host_of, instance_of
from tests.support.programs import run_program
from tests.support.repetitions import in_real_time
from tests.support.servers import Server, free_port, wait_until
from tests.support.waiting import ATTEMPTS, at_best_within, until
from tests.support.warm_python import WARM

pytestmark = pytest.mark.slow


ROOT = Path(__file__).parents[3]


@pytest.fixture(autouse=True)
def _close_apps() -> Iterator[None]:
    yield
    for each in list(blocking_client.OPEN_CLIENTS):
        each.close()


async def test_any_event_loop_can_send(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    orders = app.topic("orders", value=str, partitions=1)
    mails = app.queue("mails", value=str)

    async def elsewhere() -> None:
        await orders.send("tea")
        await asyncio.gather(app.send("orders", "milk"), app.send_bytes("orders", b"bread"))
        sent = await mails.send("ann", delay="1h", unique="ann", result=True)
        assert await mails.cancel("ann")
        with pytest.raises(Exception, match=sent.id):
            await sent.result(timeout_s=0.5)

    async with app:
        await asyncio.to_thread(asyncio.run, elsewhere())
        assert app.counts()[0]["orders"] == 3


async def test_any_event_loop_can_query() -> None:
    app = RedBroker(application_id="shop")
    app.table("prices", value=int, partitions=2)

    async def elsewhere() -> None:
        prices = app.query("prices")
        assert await prices.get("tea") == 5
        assert await prices.get_many(["tea", "milk", "no"]) == {"tea": 5, "milk": 2}
        assert {key: price async for key, price in prices.items()} == {"tea": 5, "milk": 2}

    async with app.test() as t:
        await t.send("prices", 5, key="tea")
        await t.send("prices", 2, key="milk")
        await asyncio.to_thread(asyncio.run, elsewhere())


def test_an_app_runs_although_its_process_has_sent_before(valkey: Server) -> None:
    """Threads go on to send meanwhile, and no call fails. The program ends when it has handled their jobs."""
    printed = run_program(
        """
import logging, os, signal, sys, threading
from redbroker import RedBroker

app, handled, errors, ended = RedBroker(sys.argv[1]), [], [], threading.Event()
mails, last = app.queue("mails", value=int), threading.Lock()

@mails.worker
def deliver(number: int) -> None:
    handled.append(number)
    if 0 in handled and len(handled) > 500 and last.acquire(blocking=False):
        os.kill(os.getpid(), signal.SIGTERM)

def send():
    try:
        while not ended.is_set():
            mails.blocking.send(1)
    except BaseException as error:
        errors.append(error)

mails.blocking.send(0)
threads = [threading.Thread(target=send) for _ in range(4)]
[each.start() for each in threads]
app.run()
ended.set()
[each.join() for each in threads]
mails.blocking.send(2)
print(errors)
""",
        valkey.url,
        python=WARM,
    )
    assert printed == "[]\n"


@pytest.mark.parametrize("quick_runs_min", [1, in_real_time("measures each run", 3)])
def test_no_call_is_lost_while_the_app_stops_and_starts(valkey: Server, quick_runs_min: int) -> None:
    app = RedBroker(valkey.url)
    ended = threading.Event()
    orders = app.topic("orders", value=int, partitions=2)
    sent = list[int]()
    errors = list[BaseException]()
    runs_s = list[float]()

    def send(number: int) -> None:
        try:
            while not ended.is_set():
                orders.blocking.send(number)
                sent.append(number)
        except BaseException as error:
            errors.append(error)

    async def elsewhere() -> None:
        """Calls of other event loops do not start the app."""
        while not ended.is_set():
            try:
                await orders.send(-1)
                sent.append(-1)
            except RuntimeError as error:
                assert str(error) == app_loop.NOT_RUNNING
                await asyncio.sleep(0.01)

    async def run() -> None:
        async with app:
            earlier_count = len(sent)
            await until(lambda: {*sent[earlier_count:]} == {*range(-1, 40)})

    async def stored() -> int:
        async with Connection(valkey.url) as connection:
            await connection.engine.topics.reload()
            topic = connection.engine.topics.all()["orders"]
            found = await connection.engine.log.bounds([(topic, 0), (topic, 1)])
            return sum(each.high_watermark for each in found if not isinstance(each, KafkaError))

    with ThreadPoolExecutor(41) as pool:
        calls = [*(pool.submit(send, number) for number in range(40)), pool.submit(asyncio.run, elsewhere())]
        try:
            for _ in range(3):
                began_s = time.monotonic()
                asyncio.run(run())
                runs_s.append(time.monotonic() - began_s)
                wait_until(lambda: host_of(app).calls.loop)  # a thread has started the app again
        finally:
            ended.set()
        for call in calls:
            call.result(20)
    host_of(app).calls.thread.close()
    assert errors == []
    # A busy machine delays some runs. Calls that keep the app from stopping delay all.
    quick_runs_s = [run_s for run_s in runs_s if run_s < 5]
    assert len(quick_runs_s) >= quick_runs_min, runs_s
    assert {*sent} == {*range(-1, 40)}
    assert asyncio.run(stored()) == len(sent)


def test_a_wait_for_a_result_continues_when_the_app_starts(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    sums = app.queue("sums", value=int)
    sums.worker(lambda number: number + 1)

    async def run() -> int:
        async with app:
            return await asyncio.to_thread(result.result)

    job = sums.blocking.send(1, result=True)
    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(job.result, 20)
        time.sleep(0.3)
        assert asyncio.run(run()) == 2


async def test_calls_end_soon_if_the_app_stops_while_redis_hangs() -> None:
    with Server() as server:
        app = RedBroker(server.url)
        app.topic("orders", value=str).subscribe(group="g", drain_s=0.3)(print)
        mails = app.queue("mails", value=str)
        async with app:
            await app.send("orders", "tea")
            server.stop()
            calls = [
                asyncio.create_task(asyncio.to_thread(each))
                for each in (lambda: app.blocking.send("orders", "milk"), lambda: mails.blocking.send("ann", delay=60))
            ]
            await until(lambda: len(host_of(app).calls._running_calls) == len(calls))
            began_s = time.monotonic()
        record, job = await asyncio.gather(*calls, return_exceptions=True)
        assert time.monotonic() - began_s < 15
        assert "closed before the record was stored" in str(record)
        assert "Fix: stop other threads before the app" in str(job)


def test_calls_at_the_end_of_the_program_neither_hang_nor_begin_again(valkey: Server) -> None:
    printed = run_program(
        """
import sys, threading, time
from redbroker import RedBroker

class Last:
    def __del__(self):
        try:
            orders.blocking.send(b"milk")
        except RuntimeError as error:
            print(error)

def send():
    try:
        while True:
            orders.blocking.send(b"tea")
    except RuntimeError as error:
        print(error)

orders, last = RedBroker(sys.argv[1]).topic("orders"), Last()
thread = threading.Thread(target=send, daemon=True)
thread.start()
orders.blocking.send(b"bread")
import atexit
atexit._run_exitfuncs()
thread.join(10)
""",
        valkey.url,
        python=WARM,
    )
    assert printed.count("Fix: send before the end") == 2


def test_an_app_runs_in_a_thread(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    ran = threading.Event()
    mails = app.queue("mails", value=str)

    @mails.worker
    def deliver(address: str) -> None:
        ran.set()

    before = signal.getsignal(signal.SIGTERM)
    thread = threading.Thread(target=app.run)
    thread.start()
    mails.blocking.send("ann")
    assert ran.wait(10)
    assert signal.getsignal(signal.SIGTERM) is before
    assert host_of(app).calls.loop is not None
    host_of(app).calls.loop.call_soon_threadsafe(instance_of(app).supervisor.ended.set)
    thread.join(20)
    assert not thread.is_alive()


async def test_run_says_what_to_do_in_an_event_loop() -> None:
    with pytest.raises(RuntimeError, match="as in Jupyter"):
        RedBroker().run()


async def time_failures(call: Callable[[], Any], count: int = 10) -> float:
    """Make `count` calls at the same time, and return the seconds after which the slowest one has failed."""

    def one() -> float:
        began_s = time.monotonic()
        with pytest.raises(KafkaError):
            call()
        return time.monotonic() - began_s

    with ThreadPoolExecutor(count) as pool:
        calls = [asyncio.wrap_future(pool.submit(one)) for _ in range(count)]
        return max(await asyncio.gather(*calls))


@pytest.mark.parametrize("attempts", [ATTEMPTS, in_real_time("measures the first calls of one app", 1)])
async def test_calls_fail_soon_while_redis_is_away_and_work_when_it_is_back(attempts: int) -> None:
    async def time_first_calls() -> float:
        port = free_port()
        app = RedBroker(f"redis://127.0.0.1:{port}")
        mails = app.queue("mails", value=str)
        send = functools.partial(mails.blocking.send, "ann")
        took_s = await time_failures(send)
        with Server(port=port):
            sent = await asyncio.to_thread(send)
            assert sent.id
        host_of(app).calls.thread.close()
        return took_s

    await at_best_within(app_loop.PATIENCE_S + 2, time_first_calls, attempts=attempts)


@pytest.mark.parametrize("attempts", [ATTEMPTS, in_real_time("measures the first calls of one app", 1)])
async def test_how_long_a_call_waits_for_redis_can_be_set(attempts: int) -> None:
    async def time_first_calls() -> float:
        app = RedBroker(f"redis://127.0.0.1:{free_port()}", max_block_ms=300)
        return await time_failures(lambda: app.blocking.send("orders", "tea"))

    await at_best_within(2, time_first_calls, attempts=attempts)


def test_an_app_with_the_connection_of_an_event_loop_sends_from_a_thread(valkey: Server) -> None:
    async def main() -> None:
        async with Connection(valkey.url) as connection:
            app = RedBroker(connection)
            await asyncio.to_thread(app.blocking.send, "orders", "tea")
            host_of(app).calls.thread.close()
            async with app:
                assert app.connection is connection

    asyncio.run(main())


FORKS = """
import asyncio, multiprocessing, sys
from redbroker import RedBroker

app = RedBroker(sys.argv[1])
mails = app.queue("mails", value=str)
fork = multiprocessing.get_context("fork")

def in_child() -> int | None:
    child = fork.Process(target=mails.blocking.send, args=("ann",))
    child.start()
    child.join(20)
    return child.exitcode

async def main():
    async with app.sending():
        print(await asyncio.to_thread(in_child), in_child())
        await mails.send("ben")

asyncio.run(main())
"""


def test_a_process_forked_from_a_running_app_sends(valkey: Server) -> None:
    assert run_program(FORKS, valkey.url, python=WARM) == "0 0\n"


def test_a_process_that_was_forked_without_python_sends(valkey: Server) -> None:
    """As the workers of uWSGI, whose parent has loaded the web service.

    The other thread waits for a lock during the fork. If it waited for Python's interpreter lock, the child would hang
    with any library.
    """
    printed = run_program(
        """
import ctypes, os, sys, threading, time
from redbroker import RedBroker
from redbroker.blocking import Producer

app, producer = RedBroker(sys.argv[1]), Producer(sys.argv[1]).open()
mails = app.queue("mails", value=str)
mails.blocking.send("ann")
arrived = threading.Event()
forked = threading.Event()
app._host.calls.loop.call_soon_threadsafe(lambda: arrived.set() or forked.wait())
arrived.wait()
time.sleep(0.3)
if (child := ctypes.PyDLL(None).fork()) == 0:
    print(mails.blocking.send("ben").is_new, flush=True)
    producer.open().close()
    os._exit(0)
forked.set()
print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
mails.blocking.send("cid")
""",
        valkey.url,
        python=WARM,
    )
    assert printed == "True\n0\n"


def test_a_program_ends_although_nothing_refers_to_its_app(valkey: Server) -> None:
    source = "import gc, sys, redbroker; redbroker.RedBroker(sys.argv[1]).blocking.send('t', 'x'); gc.collect()"
    done = subprocess.run(
        [*WARM, "-c", source, valkey.url], cwd=ROOT, timeout=30, capture_output=True, text=True, check=True
    )
    assert "Traceback" not in done.stderr


def test_greenlets_send_at_the_same_time(valkey: Server) -> None:
    printed = run_program(
        """
from gevent import monkey
monkey.patch_all()
import sys, gevent
from redbroker import RedBroker

app = RedBroker(sys.argv[1])
orders, mails = app.topic("orders", value=int), app.queue("mails", value=int)
calls = [gevent.spawn(each.blocking.send, number) for number in range(20) for each in (orders, mails)]
gevent.joinall(calls, timeout=30, raise_error=True)
print(sum(each.successful() for each in calls))
""",
        valkey.url,
    )
    assert printed == "40\n"


def test_greenlets_send_although_gevent_came_after_the_service(valkey: Server) -> None:
    """As `gunicorn --preload` does: its workers begin to use gevent when the service is loaded."""
    printed = run_program(
        """
import os, sys
from redbroker import RedBroker

app = RedBroker(sys.argv[1])
mails = app.queue("mails", value=int)
mails.blocking.send(0)
if (child := os.fork()) == 0:
    from gevent import monkey
    monkey.patch_all()
    import gevent
    calls = [gevent.spawn(mails.blocking.send, number) for number in range(20)]
    gevent.joinall(calls, timeout=30, raise_error=True)
    print(sum(each.successful() for each in calls), flush=True)
    os._exit(0)
os.waitpid(child, 0)
""",
        valkey.url,
        python=WARM,
    )
    assert printed == "20\n"


async def test_a_call_that_the_event_loop_waits_for_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    """As a test client without async does in an async test."""
    monkeypatch.setattr(app_loop, "BLOCKED_S", 0.2)
    app = RedBroker()
    async with app.test():
        for call in (lambda: app.blocking.send("orders", "tea"), lambda: asyncio.run(app.send("orders", "tea"))):
            with ThreadPoolExecutor(1) as pool, pytest.raises(RuntimeError, match="event loop of the app is blocked"):
                pool.submit(call).result(10)


def test_an_app_whose_event_loop_is_paused_says_so(valkey: Server) -> None:
    """As that of a pytest fixture with another loop scope than the tests."""
    app = RedBroker(valkey.url)
    with asyncio.Runner() as fixture:
        fixture.run(app.__aenter__())
        for call in (lambda: asyncio.run(app.send("orders", "tea")), lambda: app.blocking.send("orders", "tea")):
            with pytest.raises(RuntimeError, match="needs the same loop scope"):
                call()
        fixture.run(app.__aexit__(None, None, None))


async def test_a_web_application_starts_within_a_test() -> None:
    from fastapi import FastAPI
    from httpx import ASGITransport, AsyncClient

    app = RedBroker()
    orders = app.topic("orders", value=str)
    for lifespan in (app.sending, app.lifespan):
        web = FastAPI(lifespan=lifespan)

        @web.post("/orders")
        async def order() -> None:
            await orders.send("tea")

        async with app.test() as t, web.router.lifespan_context(web):
            async with AsyncClient(transport=ASGITransport(web), base_url="http://test") as client:
                assert (await client.post("/orders")).status_code == 200
            assert await t.sent("orders") == ["tea"]


def test_the_child_processes_of_a_worker_end_and_do_not_stop_it(valkey: Server) -> None:
    """Pools end their processes with SIGTERM, often while they start."""
    printed = run_program(
        """
import multiprocessing, os, signal, sys, time
from redbroker import RedBroker

app, ended = RedBroker(sys.argv[1]), []
pictures = app.queue("pictures", value=int)
fork = multiprocessing.get_context("fork")

@pictures.worker(concurrency=1)
def resize(number: int) -> None:
    with fork.Pool(2) as pool:
        pool.map(abs, range(4))
    child = fork.Process(target=time.sleep, args=(60,))
    child.start()
    child.terminate()
    child.join(10)
    assert child.exitcode == -signal.SIGTERM, child.exitcode
    ended.append(number)
    if len(ended) == 15:
        os.kill(os.getpid(), signal.SIGINT)

for number in range(15):
    pictures.blocking.send(number)
app.run()
print(sorted(ended) == [*range(15)], signal.getsignal(signal.SIGTERM) is signal.SIG_DFL)
""",
        valkey.url,
        python=WARM,
    )
    assert printed == "True True\n"


@pytest.mark.parametrize(("pause_s", "ended"), [(0.0, True), (0.8, False)])
def test_only_a_later_second_signal_ends_running_jobs(valkey: Server, pause_s: float, ended: bool) -> None:
    program = """
import os, signal, sys, time, types
from redbroker import RedBroker
from redbroker.base import stop_signals

stop_signals.time = clock = types.SimpleNamespace(monotonic=lambda: 100)  # a busy machine cannot lengthen the pause
app = RedBroker(sys.argv[1])
mails = app.queue("mails", value=float)

@mails.worker
def deliver(pause_s: float) -> None:
    os.kill(os.getpid(), signal.SIGINT)
    stop_signals.stop_signalled.wait()
    clock.monotonic = lambda: 100 + pause_s + 0.05
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(20 if pause_s else 1)  # the later signal ends this wait
    print("ended")

mails.blocking.send(float(sys.argv[2]))
app.run()
"""
    command = [*WARM, "-c", program, valkey.url, str(pause_s)]
    done = subprocess.run(command, cwd=ROOT, timeout=30, capture_output=True, check=False)
    assert (done.stdout == b"ended\n", done.returncode == 0) == (ended, ended)
