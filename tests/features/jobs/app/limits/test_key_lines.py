"""Jobs of one key start in the order of sending. The referee is that order."""

import asyncio
import contextlib
import logging
import random
import re
from collections import defaultdict
from typing import Any

import pytest

from redbroker import Job, RedBroker, Retry
from redbroker.app.calls.probes import Finding, Probes
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.features.jobs.storage.redis_store import RedisStore
from tests.support.servers import Server
from tests.support.waiting import until
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow


class Ledger:
    """Services that book entries of accounts, and what they have done."""

    def __init__(self) -> None:
        self.sent = defaultdict[int, list[int]](list)
        self.started = defaultdict[int, list[int]](list)
        self.ended = list[int]()
        self.attempts = set[int]()
        self.fails = lambda number: False

    def create_app(self, url: str, of_function: Any = (), per_key: int = 1, **of_queue: Any) -> RedBroker:
        app = RedBroker(url)

        @app.queue("ledger", **of_queue).function(key="{account}", max_running_per_key=per_key, **dict(of_function))
        async def book(job: Job, account: int, number: int, seconds: float) -> None:
            if number not in self.started[account]:
                self.started[account].append(number)
            self.attempts.add(job.attempt)
            await asyncio.sleep(seconds)
            if self.fails(number):
                raise ConnectionError
            self.ended.append(number)

        self.book = book
        return app

    async def send(self, accounts: list[int], seconds: float = 0.01) -> None:
        """Send through the app that was created last."""
        sends = []
        for account in accounts:
            number = sum(map(len, self.sent.values()))
            self.sent[account].append(number)
            sends.append(self.book.send(account, number, seconds))
        await asyncio.gather(*sends)

    async def check(self, timeout_s: float = 50) -> None:
        count = sum(map(len, self.sent.values()))
        await until(lambda: len(self.ended) >= count, timeout_s)
        assert self.started == self.sent
        assert sorted(self.ended) == list(range(count))
        assert self.attempts == {1}


def draw_accounts(count: int) -> list[int]:
    return random.Random(count).choices(range(6), weights=[8, 4, 2, 1, 1, 1], k=count)


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    "options",
    [{}, {"concurrency": 1}, {"partitions": 3}, {"max_running": 2}, {"of_function": {"rate": "20/s"}}],
    ids=str,
)
async def test_processes_that_race_keep_the_order(
    valkey: Server, options: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    ledger = Ledger()
    async with contextlib.AsyncExitStack() as stack:
        for _ in range(3):
            await stack.enter_async_context(ledger.create_app(valkey.url, **options))
        await asyncio.sleep(1)
        caplog.clear()
        await ledger.send(draw_accounts(120))
        await ledger.check(timeout_s=15)
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


async def test_the_order_holds_through_a_worker(valkey: Server) -> None:
    ledger = Ledger()
    with WorkerProcess(valkey.url) as worker:
        url = f"kafka://127.0.0.1:{worker.wait_ready()}"
        async with ledger.create_app(url), ledger.create_app(url):
            await ledger.send(draw_accounts(120), seconds=0)
            await ledger.check()


@pytest.mark.virtual_time
async def test_a_process_that_stalls_after_its_read_holds_up_only_its_keys(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def stall(*arguments: Any, **options: Any) -> Any:
        patch.undo()
        await asyncio.sleep(8)
        return await RedisStore.line_up(*arguments, **options)

    ledger = Ledger()
    with monkeypatch.context() as patch:
        patch.setattr(RedisStore, "line_up", stall)
        async with ledger.create_app(valkey.url):
            await ledger.send([1])
            await asyncio.sleep(1)
            async with ledger.create_app(valkey.url):
                await ledger.send([1, 2])
                await asyncio.sleep(2)
                assert ledger.ended == [2]
                await ledger.check()


@pytest.mark.virtual_time
async def test_a_job_that_a_deploy_interrupts_ends_before_the_next_one(valkey: Server) -> None:
    ledger = Ledger()
    async with ledger.create_app(valkey.url, drain_s=0):
        await ledger.send([1] * 5, seconds=2)
        await until(lambda: len(ledger.started[1]) == 2)
    async with ledger.create_app(valkey.url), ledger.create_app(valkey.url):
        await ledger.check(timeout_s=12)
    assert ledger.ended == ledger.sent[1]


@pytest.mark.virtual_time
@pytest.mark.parametrize("loses_lines", [False, True])
async def test_the_order_outlasts_the_time_for_which_jobs_are_parked(valkey: Server, loses_lines: bool) -> None:
    ledger = Ledger()
    apps: list[Any] = [ledger.create_app(valkey.url) for _ in range(2)]
    async with apps[0], apps[1]:
        for app in apps:
            app.connection.engine.shares.park_ms = 3_000
        await ledger.send([0, 1], seconds=11)
        await ledger.send(draw_accounts(100))
        await asyncio.sleep(10)
        [key] = valkey.command("KEYS", "*parked")
        assert valkey.command("ZCARD", key) < 100
        if loses_lines:
            valkey.command("DEL", key)
        await ledger.send([0, 1])
        await ledger.check()


@pytest.mark.virtual_time
async def test_jobs_that_have_waited_for_an_outage_start_in_order(valkey: Server) -> None:
    ledger = Ledger()
    ledger.fails = lambda number: True
    retry = Retry(outage_on=(ConnectionError,))
    async with ledger.create_app(valkey.url, retry=retry), ledger.create_app(valkey.url, retry=retry):
        await ledger.send(draw_accounts(60))
        await asyncio.sleep(10)
        ledger.fails = lambda number: False
        await ledger.check()


@pytest.mark.virtual_time
async def test_a_job_keeps_its_turn_in_an_outage_that_a_probe_confirms(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def examine(*_: Any, **__: Any) -> Finding:
        return Finding.AWAY

    monkeypatch.setattr(Probes, "examine", examine)
    ledger = Ledger()
    ledger.fails = lambda number: True
    async with ledger.create_app(valkey.url), ledger.create_app(valkey.url):
        await ledger.send([1] * 10)
        await asyncio.sleep(5)
        assert ledger.started[1] == [0]
        ledger.fails = lambda number: False
        await ledger.check()
    assert ledger.ended == ledger.sent[1]


@pytest.mark.virtual_time
@pytest.mark.parametrize("per_key", [3, 120])
async def test_with_a_higher_limit_the_oldest_jobs_run(valkey: Server, per_key: int) -> None:
    ledger = Ledger()
    first, second = (ledger.create_app(valkey.url, per_key=per_key, concurrency=per_key - 1) for _ in range(2))
    async with first, second:
        await ledger.send([1] * 3 * per_key, seconds=10)
        await asyncio.sleep(8)
        for round_number in (1, 2, 3):
            assert sorted(ledger.started[1]) == list(range(round_number * per_key))
            await asyncio.sleep(10)


@pytest.mark.virtual_time
async def test_one_job_with_the_error_of_an_outage_does_not_hold_up_its_key(valkey: Server) -> None:
    ledger = Ledger()
    ledger.fails = lambda number: number == 0
    async with ledger.create_app(valkey.url, retry=Retry(outage_on=(ConnectionError,))):
        await ledger.send([1] * 10)
        await until(lambda: ledger.ended == list(range(1, 10)), timeout_s=2)


@pytest.mark.virtual_time
@pytest.mark.parametrize("call", ["line_up", "advance_lines"])
async def test_lost_replies_cost_no_attempt_and_no_lock_time(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    method = getattr(RedisStore, call)
    draws = random.Random(1)

    async def lose_some(*arguments: Any, **options: Any) -> Any:
        reply = await method(*arguments, **options)
        if draws.random() < 0.3:
            raise KafkaError(ErrorCode.NETWORK_EXCEPTION)
        return reply

    monkeypatch.setattr(RedisStore, call, lose_some)
    ledger = Ledger()
    async with ledger.create_app(valkey.url), ledger.create_app(valkey.url):
        await ledger.send(draw_accounts(60))
        await ledger.check()


@pytest.mark.virtual_time
async def test_the_next_job_of_a_key_does_not_start_in_a_paused_queue(valkey: Server) -> None:
    ledger = Ledger()
    app: Any = ledger.create_app(valkey.url)
    async with app:
        await ledger.send([1] * 3, seconds=2)
        await asyncio.sleep(1)
        app.connection.engine.shares.is_paused = lambda group: True
        await asyncio.sleep(5)
        assert ledger.started[1] == [0]
        app.connection.engine.shares.is_paused = lambda group: False
        await ledger.check()


@pytest.mark.virtual_time
async def test_an_awaited_job_behind_an_older_one_of_its_key_gets_a_lent_slot(valkey: Server) -> None:
    ledger = Ledger()
    app = RedBroker(valkey.url)
    queue = app.queue("work", concurrency=2)

    @queue.function(key="one", max_running_per_key=1)
    async def step() -> None: ...

    @queue.function
    async def parent(number: int) -> None:
        await asyncio.sleep(1)
        await step.send()
        sent = await step.options(result=True).send()
        await sent.result(timeout_s=60)
        ledger.ended.append(number)

    async with app:
        await asyncio.gather(parent.send(1), parent.send(2))
        await until(lambda: len(ledger.ended) == 2, timeout_s=10)


@pytest.mark.virtual_time
@pytest.mark.parametrize("is_unique", [False, True])
async def test_an_awaited_job_overtakes_one_that_would_take_the_last_permit(valkey: Server, is_unique: bool) -> None:
    app = RedBroker(valkey.url)
    queue = app.queue("work", concurrency=2, max_running_per_key=2)
    ended = []

    @queue.function(key="{customer}", result=True)
    async def chart(customer: str) -> None: ...

    @queue.function(key="{customer}")
    async def report(customer: str) -> None:
        sent = await chart.options(unique=customer if is_unique else None).send(customer)
        await sent.result(timeout_s=60)
        ended.append(customer)

    async with app:
        await asyncio.gather(*map(report.send, "abab"))
        await until(lambda: ended, timeout_s=10)


@pytest.mark.virtual_time
async def test_jobs_of_keys_that_no_job_awaits_get_no_lent_slot(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    queue = app.queue("work", concurrency=2)
    steps = []

    @queue.function(key="{key}", max_running_per_key=1)
    async def step(key: int) -> None:
        steps.append(key)

    @queue.function
    async def parent() -> None:
        sent = await step.options(result=True).send(30)
        await sent.result(timeout_s=60)

    async with app:
        await asyncio.gather(parent.send(), parent.send(), *map(step.send, range(40)))
        await until(lambda: len(steps) == 42, timeout_s=10)
    assert steps[:2] == [30, 30]


def create_shop(url: str, booked: list[int], *, has_mail: bool = True) -> tuple[RedBroker, Any, Any]:
    """Return an app whose functions share the limit of a key, and these. Its mail server is down."""
    app = RedBroker(url)
    queue = app.queue("shop", max_running_per_key=1, retry=Retry(outage_on=(ConnectionError,)), drain_s=0)

    @queue.function(key="ann")
    async def book(number: int, seconds: float = 0) -> None:
        await asyncio.sleep(seconds)
        booked.append(number)

    async def mail() -> None:
        raise ConnectionError

    return app, book, queue.function(key="ann")(mail) if has_mail else None


@pytest.mark.virtual_time
@pytest.mark.parametrize("has_mail", [True, False])
async def test_a_function_that_has_an_outage_or_is_removed_holds_up_no_other(valkey: Server, has_mail: bool) -> None:
    booked = list[int]()
    app, book, mail = create_shop(valkey.url, booked)
    async with app:
        await book.send(0, seconds=3)
        for number in range(1, 20):
            await mail.send()
            await book.send(number)
        await asyncio.sleep(1)
    app, _, _ = create_shop(valkey.url, booked, has_mail=has_mail)
    async with app:
        await until(lambda: len(booked) == 20, timeout_s=6)
    assert booked == list(range(20))


@pytest.mark.virtual_time
async def test_jobs_step_aside_for_an_outage_although_calls_fail(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    advance_lines = RedisStore.advance_lines
    draws = random.Random(1)

    async def fail_some(*arguments: Any, **options: Any) -> Any:
        if draws.random() < 0.2:
            raise KafkaError(ErrorCode.UNKNOWN_SERVER_ERROR)
        return await advance_lines(*arguments, **options)

    monkeypatch.setattr(RedisStore, "advance_lines", fail_some)
    booked = list[int]()
    app, book, mail = create_shop(valkey.url, booked)
    async with app:
        await asyncio.gather(*(mail.send() for _ in range(60)), book.send(1))
        await until(lambda: booked, timeout_s=30)


@pytest.mark.long
async def test_a_job_of_a_busy_key_costs_few_calls_however_many_processes_are_idle(valkey: Server) -> None:
    ledger = Ledger()
    async with contextlib.AsyncExitStack() as stack:
        for _ in range(4):
            await stack.enter_async_context(ledger.create_app(valkey.url))
        await ledger.send([1] * 220)
        await until(lambda: len(ledger.ended) >= 20)
        job_count = 220 - len(ledger.ended)
        valkey.command("CONFIG", "RESETSTAT")
        await ledger.check()
        calls = dict(re.findall(rb"cmdstat_(\S+):calls=(\d+)", valkey.command("INFO", "commandstats")))
    assert int(calls[b"evalsha"]) / job_count < 5.5
    assert sum(map(int, calls.values())) / job_count < 47
