"""Jobs that wait for the results of jobs. The referee is the same computation with ordinary calls."""

import asyncio
import logging
import os
import random
from collections import Counter
from typing import Any

import pytest

from redbroker import Job, RedBroker, Retry
from redbroker.features.jobs.app import sent_job
from redbroker.features.jobs.app.lending import lent_slots
from tests.support.remote_engines import redirect
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


ONCE = Retry(attempts=1)


def list_warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]


async def call(function: Any, *arguments: Any, timeout_s: float = 60) -> Any:
    sent = await function.options(result=True).send(*arguments)
    return await sent.result(timeout_s)


def declare_reports(queue: Any, page_queue: Any, counts: Counter[str], **options: Any) -> Any:
    """Return a function whose jobs wait for a job of `page_queue`. `counts` has how many are open, and were at most."""

    @page_queue.function
    async def page(number: int) -> int:
        return -number

    @queue.function(retry=ONCE, **options)
    async def report(number: int) -> None:
        counts["open"] += 1
        counts["most"] = max(counts["most"], counts["open"])
        assert await call(page, number) == -number
        counts["open"] -= 1
        counts["done"] += 1

    return report


@pytest.mark.timeout(360)  # with `--through worker`, it needs half a minute of CPU time
@pytest.mark.parametrize(("app_count", "partitions", "result"), [(1, 1, False), (3, 4, True)])
async def test_thousands_of_parents_ahead_of_their_sub_jobs_begin_only_in_their_own_slots(
    valkey: Server, app_count: int, partitions: int, result: bool
) -> None:
    counts = Counter[str]()
    apps = [RedBroker(valkey.url) for _ in range(app_count)]
    for app in apps:
        queue = app.queue("reports", partitions=partitions)
        report = declare_reports(queue, queue, counts, result=result)
    async with app.sending():
        await asyncio.gather(*map(report.send, range(2_000)))

    async def run(app: RedBroker) -> None:
        async with app:
            await until(lambda: counts["done"] == 2_000, 300)

    await asyncio.gather(*map(run, apps))
    assert counts["most"] <= 16 * app_count


async def test_slots_are_lent_through_a_worker(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    redirect(monkeypatch, valkey, None)
    app = RedBroker(valkey.url)
    counts = Counter[str]()
    queue = app.queue("reports", concurrency=2)
    report = declare_reports(queue, queue, counts)
    async with app:
        await asyncio.gather(*map(report.send, range(20)))
        await until(lambda: counts["done"] == 20)
    assert counts["most"] <= 2


@pytest.mark.parametrize("own_process", [False, True])
async def test_synchronous_functions_lend_their_slots(valkey: Server, own_process: bool) -> None:
    app = RedBroker(valkey.url)
    queue = app.queue("reports", concurrency=2, retry=ONCE)

    @queue.function(own_process=own_process, result=True)
    def page() -> int:
        return os.getpid()

    @queue.function(own_process=own_process)
    def report() -> list[int]:
        return [os.getpid(), page.blocking.send().result()]

    async with app:
        pids = await asyncio.gather(*(call(report) for _ in range(30)))
        assert app.health()["queues"][0]["awaiting_results"] == 0
    assert len(set().union(*pids)) <= 4


def draw_tree(rng: random.Random, depth: int) -> list[Any]:
    """Return a node: its queue, its number, whether it waits for its children together, and these children."""
    children = [draw_tree(rng, depth - 1) for _ in range(rng.randint(0, depth))]
    return [rng.choice("ab"), rng.randrange(1_000), rng.random() < 0.5, children]


def add_up(tree: list[Any]) -> int:
    return int(tree[1] + sum(map(add_up, tree[3])))


@pytest.mark.parametrize("seed", range(4))
async def test_trees_across_two_queues_with_retries_equal_ordinary_calls(valkey: Server, seed: int) -> None:
    rng = random.Random(seed)

    def create_app() -> tuple[RedBroker, dict[str, Any]]:
        app = RedBroker(valkey.url)
        functions: dict[str, Any] = {}

        async def add(job: Job, tree: list[Any]) -> int:
            _, number, is_together, children = tree
            if number % 5 == 0 and job.attempt == 1:
                raise LookupError
            calls = [call(functions[child[0]], child) for child in children]
            sums = await asyncio.gather(*calls) if is_together else [await child_call for child_call in calls]
            return int(number + sum(sums))

        for name in "ab":
            queue = app.queue(name, concurrency=rng.randint(2, 3), retry=Retry(attempts=2, backoff_s=0.01))
            functions[name] = queue.function(add)
        return app, functions

    first, functions = create_app()
    second, _ = create_app()
    trees = [draw_tree(rng, depth=3) for _ in range(20)]
    async with first, second:
        sums = await asyncio.gather(*(call(functions[tree[0]], tree) for tree in trees))
    assert sums == [add_up(tree) for tree in trees]


def test_a_synchronous_test_runs_the_awaited_job(caplog: pytest.LogCaptureFixture) -> None:
    app = RedBroker()
    results = []

    @app.queue("numbers", concurrency=2).function(result=True)
    def factorial(number: int) -> int:
        results.append(number * factorial.blocking.send(number - 1).result() if number else 1)
        return results[-1]

    with app.test() as t:
        for _ in range(3):
            factorial.blocking.send(3)
        t.settle()
    assert results.count(6) == 3
    assert not list_warnings(caplog)


@pytest.mark.virtual_time
@pytest.mark.parametrize("cause", ["delay", "outage", "rate"])
async def test_a_sub_job_that_can_start_only_later_gets_the_slot(cause: str) -> None:
    app = RedBroker()
    queue = app.queue("reports", concurrency=2, retry=Retry(attempts=1, outage_on=(ConnectionError,)))
    done = []

    @queue.function(rate="1/5s" if cause == "rate" else None)
    async def page() -> None:
        if cause == "outage" and t.clock.now_s() < began_s + 5:
            raise ConnectionError

    @queue.function
    async def report() -> None:
        sent = await page.options(result=True, delay=5 if cause == "delay" else None).send()
        done.append(await sent.result())

    async with app.test() as t:
        began_s = t.clock.now_s()
        await asyncio.gather(*(report.send() for _ in range(3)))
        await t.advance(30)
        t.failures.clear()  # some cases fail on purpose
    assert len(done) == 3


@pytest.mark.virtual_time
@pytest.mark.parametrize("has_own_queue", [False, True])
async def test_the_only_slot_is_not_lent(has_own_queue: bool, caplog: pytest.LogCaptureFixture) -> None:
    app = RedBroker()
    counts = Counter[str]()
    queue = app.queue("reports", concurrency=1)
    report = declare_reports(queue, app.queue("pages") if has_own_queue else queue, counts)
    async with app.test() as t:
        await report.send(1)
        await asyncio.sleep(65)
        t.failures.clear()  # some cases fail on purpose
    assert counts["done"] == int(has_own_queue)
    assert (lent_slots.FIX in caplog.text) != has_own_queue


@pytest.mark.virtual_time
async def test_slow_sub_jobs_that_a_search_has_found_run_without_gaps() -> None:
    app = RedBroker()
    queue = app.queue("reports", concurrency=2, partitions=1, drain_s=0)
    start_times_s = []

    @queue.function
    async def page() -> None:
        start_times_s.append(asyncio.get_running_loop().time())
        await asyncio.sleep(3)

    @queue.function
    async def report() -> None:
        await asyncio.gather(*(call(page) for _ in range(4)))

    async with app.test():
        await asyncio.gather(*(report.send() for _ in range(200)))
        await asyncio.sleep(11)
    assert start_times_s[7] - start_times_s[0] == pytest.approx(9, abs=0.1)


@pytest.mark.virtual_time
async def test_a_queue_that_only_waits_for_another_keeps_its_order(caplog: pytest.LogCaptureFixture) -> None:
    app = RedBroker()
    events = []

    @app.queue("pages").function
    async def page() -> None:
        await asyncio.sleep(15)

    async def report(number: int) -> None:
        events.append(number)
        await call(page)
        events.append(number)

    queue = app.queue("reports", concurrency=2, partitions=1)
    reports = [queue.function(name=name)(report) for name in "abc"]
    async with app.test():
        await asyncio.gather(*map(call, reports, range(3)))
    assert events[:3] in ([0, 1, 0], [0, 1, 1])  # the third job begins only when one has ended
    assert sorted(events) == [0, 0, 1, 1, 2, 2]
    assert not list_warnings(caplog)


@pytest.mark.virtual_time
@pytest.mark.parametrize("limited", ["function", "queue"])
async def test_a_waiting_job_counts_for_max_running(limited: str, caplog: pytest.LogCaptureFixture) -> None:
    app = RedBroker()
    counts = Counter[str]()
    if limited == "function":
        queue = app.queue("reports", concurrency=2)
        report = declare_reports(queue, queue, counts, max_running=2)
    else:  # as the warnings advise
        report = declare_reports(app.queue("reports", max_running=2), app.queue("pages"), counts)
    async with app.test() as t:
        await asyncio.gather(*map(report.send, range(10)))
        await t.settle()
    assert counts == {"open": 0, "most": 2, "done": 10}
    assert not list_warnings(caplog)


@pytest.mark.virtual_time
@pytest.mark.parametrize(("max_running", "cause"), [(2, "max_running"), (None, "begins no more jobs")])
async def test_a_certain_deadlock_is_a_stall(
    max_running: int | None, cause: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lent_slots, "NESTED_JOBS_MAX", 3)
    app = RedBroker()

    @app.queue("reports", concurrency=2, max_running=max_running, drain_s=0).function
    async def descend() -> None:
        await call(descend)

    async with app.test():
        await descend.send()
        await asyncio.sleep(15)
        health = app.health()
        [warning] = list_warnings(caplog)
    assert not health["progressing"]
    assert health["queues"][0]["awaiting_results"] == (max_running or 7)
    assert cause in warning
    assert lent_slots.FIX in warning


@pytest.mark.virtual_time
@pytest.mark.parametrize("is_caught", [False, True])
async def test_a_job_that_fails_while_all_wait_for_another_process_names_the_cause(
    is_caught: bool, caplog: pytest.LogCaptureFixture
) -> None:
    app = RedBroker()
    page = app.queue("pages").function(name="page")(lambda: None)

    @app.queue("reports", concurrency=1).function
    async def report() -> None:
        await asyncio.gather(call(page, timeout_s=1), return_exceptions=is_caught)

    async with app.test(queues=["reports"]) as t:
        await report.send()
        await t.settle()
        t.failures.clear()  # some cases fail on purpose
    assert ("no result from queue pages" in caplog.text) != is_caught


@pytest.mark.virtual_time
@pytest.mark.parametrize("rate_queue", ["rates", "orders"])
async def test_a_queue_in_the_middle_of_a_chain_of_waits_stays_a_lock(rate_queue: str) -> None:
    app = RedBroker()
    queues = {name: app.queue(name) for name in ("orders", "rates")}
    counts = Counter[str]()
    book = declare_reports(app.queue("ledger", concurrency=2), queues[rate_queue], counts)

    @queues["orders"].function
    async def order(number: int) -> None:
        await call(book, number)

    async with app.test():
        await asyncio.gather(*(call(order, number) for number in range(5)))
    assert counts == {"open": 0, "most": 2, "done": 5}


async def test_reading_a_stored_result_lends_no_slot(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sent_job, "END_CHECK_S", 30)  # on a busy machine, a slow read would count as a wait
    app = RedBroker(valkey.url)
    queue = app.queue("ledger", concurrency=2, partitions=1, retry=ONCE)
    lock = asyncio.Semaphore(2)

    @queue.function(result=True)
    async def book() -> None:
        assert not lock.locked()

    @queue.function
    async def audit(job_id: str) -> None:
        async with lock:
            await app.job(job_id).result()
            await asyncio.sleep(0.01)

    async with app:
        first = await book.send()
        await first.result()
        await asyncio.gather(
            *(wait for _ in range(20) for wait in (call(audit, first.id), call(audit, first.id), call(book)))
        )
