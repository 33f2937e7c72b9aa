"""Workers on a real server, also in processes that are killed."""

import asyncio
import contextlib
import functools
import itertools
import logging
import os
import signal
import time
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from redbroker.admin.over_redis import OverRedis
from redbroker.app.app import RedBroker
from redbroker.app.retries import Retry
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.client.errors import DeliveryError
from redbroker.engine.rules.presence import GRACE_S
from redbroker.engine.shares.reader import ShareReader
from redbroker.engine.shares.shares import ShareLimits
from redbroker.features.jobs.admin.queues import cancel_job, pause_queue, queue_snapshot, resume_queue
from redbroker.features.jobs.app import fetcher, runner
from redbroker.features.jobs.app.job import Job
from redbroker.features.jobs.app.queue import Queue
from redbroker.wire.records import iter_records
from tests.support.apps import host_of, instance_of
from tests.support.engines import read_partition
from tests.support.moving_address import MovingAddress
from tests.support.reading import reader
from tests.support.repetitions import quick_and_long
from tests.support.servers import Server
from tests.support.virtual_redis import block_loop
from tests.support.waiting import stalls, until
from tests.support.warm_python import WARM

pytestmark = pytest.mark.slow


ROOT = Path(__file__).parents[3]


class Service:
    """An app with a worker for numbers. A job takes as many seconds as `slow` says."""

    def __init__(self, url: str, *, concurrency: int = 8, drain_s: float = 10, **options: Any) -> None:
        self.app = RedBroker(url)
        self.queue: Queue[int] = self.app.queue("numbers", value=int, **({"partitions": 1, "lock": "1m"} | options))
        self.slow: dict[int, float] = {}
        self.began: list[tuple[int, int]] = []
        self.last_began_s: dict[int, float] = {}
        self.ended: list[int] = []
        self.failing = set[int]()  # they fail once

        @self.queue.worker(concurrency=concurrency, drain_s=drain_s)
        async def handle(number: int, job: Job) -> None:
            self.began.append((number, job.attempt))
            self.last_began_s[number] = time.time()
            await asyncio.sleep(self.slow.get(number, 0))
            if number in self.failing:
                self.failing.remove(number)
                raise ValueError(number)
            self.ended.append(number)

    @property
    def health(self) -> dict[str, Any]:
        [health] = self.app.health()["queues"]
        return dict(health)


@pytest.mark.parametrize("count", quick_and_long(150, 500))
async def test_processes_share_a_partition_and_each_job_runs_once(valkey: Server, count: int) -> None:
    first = Service(valkey.url)
    second = Service(valkey.url)
    first.slow = second.slow = dict.fromkeys(range(count), 0.01)
    async with first.app, second.app:
        await until(lambda: first.health["partitions"] == second.health["partitions"] == 1)
        for number in range(count):
            await first.queue.send(number)
        await until(lambda: len(first.ended) + len(second.ended) >= count)
        assert first.ended
        assert second.ended
        await until(lambda: first.health["waiting"] == second.health["waiting"] == 0)
    assert sorted(first.ended + second.ended) == [*range(count)]
    third = Service(valkey.url)
    async with third.app:
        await third.queue.send(count)
        await until(lambda: count in third.ended)
        assert third.began == [(count, 1)], "all other jobs were acknowledged"


@pytest.mark.virtual_time
async def test_all_processes_run_the_jobs_of_one_partition_of_several(valkey: Server) -> None:
    first, second = (Service(valkey.url, partitions=4, concurrency=1) for _ in range(2))
    first.slow = second.slow = dict.fromkeys(range(20), 0.05)
    async with first.app, second.app:
        await until(lambda: first.health["partitions"] == second.health["partitions"] == 4)
        for number in range(20):
            await first.app.send("numbers", number, partition=2)
        await until(lambda: len(first.ended) + len(second.ended) == 20)
    assert min(len(first.ended), len(second.ended)) >= 5


async def test_a_process_logs_what_it_works_on(valkey: Server, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "redbroker")
    service = Service(valkey.url)
    service.app.topic("orders").subscribe(group="billing")(print)
    async with service.app:
        pass
    assert f"Storage: {valkey.url}; queues: numbers; groups: billing (orders)" in caplog.messages


async def test_jobs_without_a_key_use_all_partitions_in_turn(valkey: Server) -> None:
    service = Service(valkey.url, partitions=4)
    async with service.app:
        sent = [await service.queue.send(number) for number in range(8)]
        assert sorted(each.id.split(":")[1] for each in sent) == [*"00112233"]


async def test_a_new_queue_has_one_partition_and_an_old_one_keeps_its_own(
    valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    async with RedBroker(valkey.url) as app:
        await app.connection.engine.topics.create("old", 3, {"retention.ms": "-1"})
    app = RedBroker(valkey.url)
    app.queue("old")
    app.queue("new")
    async with app:
        topics = app.connection.engine.topics
        assert [topics.get(name).partitions for name in ("old", "new", "new.dlq")] == [3, 1, 1]  # type: ignore[union-attr]
    warnings = [each.getMessage() for each in caplog.records if each.levelname == "WARNING"]
    assert not [each for each in warnings if "appendonly" not in each]  # the first test of a process gets this one


async def test_jobs_with_priorities_that_no_worker_runs_are_reported(
    valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    for priorities, warnings in ((True, 0), (False, 2)):
        async with Service(valkey.url, priorities=priorities).app:
            pass
        assert caplog.text.count("do not run, because the queue has no priorities") == warnings


async def test_a_compacted_topic_cannot_be_a_queue(valkey: Server) -> None:
    async with RedBroker(valkey.url) as app:
        await app.connection.engine.topics.create("users", 1, {"cleanup.policy": "compact"})
    other = RedBroker(valkey.url)
    other.queue("users")
    with pytest.raises(ValueError, match=r"The topic users is compacted.*Fix: .* users --set cleanup.policy=delete"):
        async with other:
            pass


@pytest.mark.virtual_time
async def test_locks_are_renewed_and_jobs_retried_even_if_the_clock_is_set_back(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = Service(valkey.url, lock="1s")
    second = Service(valkey.url, lock="1s")
    first.slow = {1: 2.5}
    first.failing = {2}
    async with first.app:
        await first.queue.send(1)
        await until(lambda: first.began)
        now_ms = host_of(first.app).declared.sender.clock.now_ms
        monkeypatch.setattr(host_of(first.app).declared.sender.clock, "now_ms", lambda: now_ms() - 600_000)
        async with second.app:
            await until(lambda: first.ended)
        await first.queue.send(2)
        await until(lambda: 2 in first.ended)
    assert first.began + second.began == [(1, 1), (2, 1), (2, 2)]


@pytest.mark.virtual_time
async def test_a_job_whose_lock_ended_is_cancelled_and_runs_elsewhere(
    valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    first = Service(valkey.url, lock="1s", concurrency=1)
    second = Service(valkey.url)
    first.slow = {1: 60}
    async with first.app:
        await first.queue.send(1)
        await until(lambda: first.began)
        engine = first.app.connection.engine
        topic = await engine.topics.ensure("numbers")
        await engine.shares.of(topic, 0, "numbers").move(0)  # its lock ends, as if the process had been blocked
        async with second.app:
            await until(lambda: second.ended == [1])
            await until(lambda: first.health["running"] == 0)
    assert first.ended == []
    [line] = [each.message for each in caplog.records if "has ended before the job" in each.message]
    assert line.startswith("Queue numbers: the lock of job numbers:0:0 (1 s) has ended before the job")
    assert "event loop" not in line


@pytest.mark.virtual_time
@pytest.mark.parametrize("job_s", [0, 60])
async def test_a_stall_before_the_reply_that_locks_a_job_is_the_reason_of_its_lost_lock(
    valkey: Server, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, job_s: float
) -> None:
    service = Service(valkey.url, lock="1s", concurrency=1, drain_s=0)
    service.slow = {1: job_s}
    read = ShareReader.read

    async def read_and_stall(*arguments: Any, **options: Any) -> Any:
        deliveries: Any = await read(*arguments, **options)
        if any(delivery.ranges for delivery in deliveries):
            block_loop(3)
            engine: Any = service.app.connection.engine
            share = engine.shares.of(engine.topics.get("numbers"), 0, "numbers")
            await share.acquire("other", ShareLimits(), end=1, max_records=1)
        return deliveries

    monkeypatch.setattr(ShareReader, "read", read_and_stall)
    async with service.app:
        await service.queue.send(1)
        await until(lambda: "has ended before the job" in caplog.text)
    assert "may run twice. Reason: the event loop was blocked for 3." in caplog.text


async def test_if_redis_loses_the_end_of_the_last_attempt_the_dead_letter_names_that_cause() -> None:
    with Server() as server:
        app = RedBroker(server.url)
        numbers = app.queue("numbers", value=int, partitions=1, lock="2s", retry=Retry(attempts=1))

        @numbers.worker
        async def take_snapshot(number: int) -> None:
            server.command("SAVE")

        async with app:
            job = await numbers.send(1, result=True)
            await job.result(30)
        server.restart()
        async with app, reader(app.connection, "numbers.dlq") as consumer:
            [dead_letter] = await consumer.getmany(1, timeout_ms=60_000)
    cause = dict(dead_letter.headers)["redbroker-cause"]
    assert b"no result of attempt 1, which may have succeeded" in cause
    assert b"Redis lost the outcome in a restart or failover" in cause


async def test_if_redis_was_unreachable_a_lost_lock_is_not_blamed_on_the_event_loop(
    valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    async with MovingAddress(valkey, valkey).listening() as address, stalls() as stalled_s:
        first = Service(address.url, lock="1s", concurrency=1)
        second = Service(valkey.url, lock="1s")
        first.slow = {1: 60}
        async with first.app:
            await first.queue.send(1)
            await until(lambda: first.began)
            address.set_reachable(False)
            async with second.app:
                await until(lambda: second.ended == [1])
            address.set_reachable(True)
            await until(lambda: "has ended before the job" in caplog.text)
    [line] = [each.message for each in caplog.records if "has ended before the job" in each.message]
    if "the event loop was blocked" in line:
        assert sum(stalled_s) > 0.19, "only if a busy machine has really blocked it"
    else:
        assert line.endswith("Reason: Redis did not respond.")


async def test_a_function_that_ignores_its_cancellation_does_not_hold_up_the_end(
    valkey: Server, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runner, "LAST_CALLS_S", 0.2)
    app = RedBroker(valkey.url)
    began = asyncio.Event()
    free = asyncio.Event()
    before = asyncio.all_tasks()

    @app.queue("numbers", value=int).worker(drain_s=0)
    async def stubborn(number: int) -> None:
        began.set()
        while not free.is_set():
            with contextlib.suppress(asyncio.CancelledError):
                await free.wait()

    async with asyncio.timeout(5):
        async with app:
            await app.send("numbers", 1)
            await began.wait()
    assert "1 jobs still run, because the function ignores that it is cancelled" in caplog.text
    free.set()
    await until(lambda: asyncio.all_tasks() <= before)


async def test_without_redis_a_delayed_job_fails_after_delivery_timeout_ms() -> None:
    with Server() as server:
        app = RedBroker(server.url, delivery_timeout_ms=300)
        numbers = app.queue("numbers", value=int)
        async with app:
            server.kill()
            async with asyncio.timeout(5):
                with pytest.raises(DeliveryError):
                    await numbers.send(1, delay=60)


@pytest.mark.virtual_time
async def test_jobs_that_wait_for_too_long_are_returned(valkey: Server) -> None:
    first = Service(valkey.url, concurrency=1, drain_s=0)
    second = Service(valkey.url, concurrency=100)
    first.slow = {1_000: 60}
    async with first.app:
        deliveries = [first.queue.send(number) for number in range(1_100)]
        await asyncio.gather(*deliveries)
        await until(lambda: (1_000, 1) in first.began)
        async with second.app:  # the first process has locked some of the last jobs, for a minute
            await until(lambda: len(first.ended) + len(second.ended) == 1_099)
            assert all(attempt == 1 for _, attempt in second.began)


@pytest.mark.virtual_time
async def test_a_busy_process_counts_the_jobs_that_wait(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fetcher, "COUNT_INTERVAL_S", 0.1)
    service = Service(valkey.url, concurrency=1, drain_s=0)
    service.slow = {1: 60}
    async with service.app:
        await service.queue.send(1)
        await until(lambda: service.began)
        for number in range(2, 7):
            await service.queue.send(number)
        await until(lambda: service.health["waiting"] == 5)
        await until(lambda: service.health["oldest_waiting_s"] > 0.3)
        async with Service(valkey.url).app:
            await until(lambda: service.health["waiting"] == service.health["oldest_waiting_s"] == 0)


async def test_after_a_pause_of_redis_finished_jobs_do_not_run_again(caplog: pytest.LogCaptureFixture) -> None:
    with Server() as server:
        service = Service(server.url, lock="1s")
        service.slow = {1: 0.3}
        async with service.app:
            await service.queue.send(1)
            await until(lambda: service.began)
            server.stop()
            await until(lambda: service.ended)
            await asyncio.sleep(1.5)  # the lock ends
            server.cont()
            await service.queue.send(2)
            await until(lambda: 2 in service.ended)
            await until(instance_of(service.app).jobs[0].is_settled)
            assert service.ended == [1, 2]


async def test_a_consumer_group_cannot_have_the_name_of_a_queue(valkey: Server) -> None:
    other = RedBroker(valkey.url)
    service = Service(valkey.url)
    other.topic("orders").subscribe(group="numbers")(print)
    async with other:
        await until(lambda: other.health()["subscriptions"][0]["partitions"])
        async with service.app:
            await until(lambda: instance_of(service.app).failure)
    assert "A consumer group has the name of the queue 'numbers'" in str(instance_of(service.app).failure)


@pytest.mark.virtual_time
async def test_delayed_and_scheduled_jobs_run_once_over_several_processes(valkey: Server) -> None:
    services = [Service(valkey.url) for _ in range(3)]
    for each in services:
        each.queue.every("1s", 1000, unique="each-second")
    scheduled_s = time.monotonic()  # the schedule begins with the first app
    async with AsyncExitStack() as stack:
        for each in services:
            await stack.enter_async_context(each.app)
        first = services[0].queue
        last = services[-1].queue
        began_s = time.monotonic()
        sent = await asyncio.gather(*(last.send(number, delay=0.5 + number / 100) for number in range(50)))
        assert len({each.id for each in sent}) == 50
        assert [(await first.send(1, delay=1, unique="one")).is_new for _ in range(3)] == [True, False, False]
        ended = lambda: [number for each in services for number in each.ended]  # noqa: E731
        await until(lambda: len([each for each in ended() if each < 1000]) == 51)
        assert time.monotonic() - began_s > 0.95
        await until(lambda: ended().count(1000) >= 3)
        ran_s = time.monotonic() - scheduled_s
        assert await first.cancel("each-second")
        assert ended().count(1000) <= ran_s + 2
    assert sorted(each for each in ended() if each < 1000) == sorted([*range(50), 1])


@pytest.mark.virtual_time
async def test_schedules_continue_when_redis_has_lost_its_data(valkey: Server) -> None:
    service = Service(valkey.url)
    service.queue.every("1s", 1000, unique="each-second")
    async with service.app:
        await until(lambda: service.ended)
        valkey.command("FLUSHALL")
        await service.queue.send(1)  # also while the app does not know yet
        await asyncio.sleep(1)
        service.ended.clear()
        await until(lambda: service.ended)


async def test_the_result_of_a_job_arrives_in_another_process(valkey: Server) -> None:
    worker = RedBroker(valkey.url)
    sender = RedBroker(valkey.url)

    @worker.queue("sums", value=list[int]).worker
    async def add(numbers: list[int]) -> dict[str, int]:
        return {"total": sum(numbers)}

    sums = sender.queue("sums", value=list[int])
    async with worker, sender:
        sent = await asyncio.gather(*(sums.send([number, 1], result=True) for number in range(100)))
        assert [await each.result(10) for each in sent] == [{"total": number + 1} for number in range(100)]


# --- processes ---------------------------------------------------------------------------------------------------


PROGRAM = """
import asyncio, os, sys
from redbroker import Job, RedBroker, Retry

app = RedBroker(sys.argv[1])
options = {"partitions": int(sys.argv[4]), "retry": Retry(attempts=int(sys.argv[5]))}
numbers = app.queue("numbers", value=int, lock=float(sys.argv[2]), **options)

@numbers.worker(concurrency=4, drain_s=float(sys.argv[3]))
async def handle(number: int, job: Job) -> None:
    print("began", number, job.attempt, flush=True)
    if number == 13_000:
        os._exit(1)  # as if the job needed too much memory
    await asyncio.sleep(0.05 if number < 1000 else 0.5 if number < 2000 else 60)
    print("ended", number, job.attempt, flush=True)

app.run()
print("left", 0, 0, flush=True)
"""


class WorkerProcess:
    """A process with a worker, and what it has printed: (word, number, attempt, time in s)."""

    def __init__(self, process: Process) -> None:
        self.process = process
        self.lines: list[tuple[str, int, int, float]] = []
        self.reading = asyncio.create_task(self._read())

    async def _read(self) -> None:
        assert self.process.stdout is not None
        async for line in self.process.stdout:
            if not line.endswith(b"\n"):
                break  # the process was killed while it printed
            word, number, attempt = line.decode().split()
            self.lines.append((word, int(number), int(attempt), time.time()))

    def of(self, word: str) -> list[int]:
        return [number for found, number, _, _ in self.lines if found == word]


@asynccontextmanager
async def worker_process(
    url: str, *, lock: float = 60, drain_s: float = 10, partitions: int = 1, attempts: int = 5
) -> AsyncIterator[WorkerProcess]:
    arguments = map(str, (url, lock, drain_s, partitions, attempts))
    process = await asyncio.create_subprocess_exec(
        *WARM, "-c", PROGRAM, *arguments, stdout=PIPE, cwd=ROOT, env=os.environ
    )
    worker = WorkerProcess(process)
    try:
        yield worker
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()
        await worker.reading


def lock_ends(valkey: Server) -> dict[int, float]:
    """When the lock of each job in flight ends, by offset, in seconds since 1970."""
    [held] = valkey.command("KEYS", "*:shares:*:held") or [b"none"]
    ranges = [map(int, each.split()[:4]) for each in valkey.command("ZRANGE", held, 0, -1)]
    return {offset: due_ms / 1000 for first, last, _, due_ms in ranges for offset in range(first, last + 1)}


@pytest.mark.long
@pytest.mark.usefixtures("new_python")
async def test_jobs_of_killed_processes_run_again_after_their_lock(valkey: Server) -> None:
    """No job is lost, and none runs twice but after its lock has ended."""
    jobs = 400
    lock_s = 2.0
    async with RedBroker(valkey.url) as sender:
        await sender.connection.engine.topics.create("numbers", 1, {"retention.ms": "-1"})
        for number in range(jobs):
            await sender.send("numbers", number)
    workers = list[WorkerProcess]()
    left_locks = list[dict[int, float]]()
    for _ in range(3):
        started_s = time.time()
        async with worker_process(valkey.url, lock=lock_s) as worker:
            workers.append(worker)
            await until(lambda worker=worker: len(worker.of("ended")) > 60, 20)
            worker.process.send_signal(signal.SIGKILL)
            await worker.process.wait()
        left_locks.append(
            {number: end_s for number, end_s in lock_ends(valkey).items() if number in worker.of("began")}
        )
        assert all(end_s > started_s + lock_s for end_s in left_locks[-1].values())
    async with worker_process(valkey.url, lock=lock_s) as worker:
        workers.append(worker)
        await until(lambda: len({number for each in workers for number in each.of("ended")}) == jobs, 30)
        worker.process.send_signal(signal.SIGTERM)
        assert await worker.process.wait() == 0
    free_s: dict[int, float] = {}
    again = 0
    for worker, locks in zip(workers, [*left_locks, {}], strict=True):
        for word, number, _, at_s in worker.lines:
            if word == "began":
                if number in free_s:
                    again += 1
                    assert at_s >= free_s[number]
                free_s[number] = at_s + lock_s * 0.9
        free_s |= locks  # on a busy machine, a job begins long after it was locked
    assert 0 < again <= 3 * 40


async def test_if_a_process_is_killed_the_others_continue_in_all_partitions(valkey: Server) -> None:
    service = Service(valkey.url, partitions=4, lock="3s")
    sent_s: dict[int, float] = {}
    async with service.app, worker_process(valkey.url, lock=3, partitions=4) as worker:
        for number in itertools.count(3000):  # the process runs 4 of them at once, which take a minute there
            sent_s[number] = time.time()
            await service.queue.send(number)
            if len(worker.of("began")) == 4:
                break
            await asyncio.sleep(0.02)
        taken = worker.of("began")
        grace_end_s = time.time() + GRACE_S
        worker.process.kill()
        await worker.process.wait()
        killed_s = time.monotonic()
        for number in range(8):  # two for each partition
            await service.queue.send(number)
        await until(lambda: set(range(8)) <= set(service.ended), 10)
        await until(lambda: set(taken) <= set(service.ended), 10)
        assert time.monotonic() - killed_s < 15, "after the locks, and not after the session of 45 s"
        order = [number for number in service.ended if number < 8 or number in taken]
        assert set(order[:8]) == set(range(8)), "new jobs do not wait for the locks"
        assert {attempt for number, attempt in service.began if number in taken} == {2}
        for number in taken:
            earliest_lock_end_s = sent_s[number] + 3 - 0.001  # a lock counts whole milliseconds
            earliest_s = min(earliest_lock_end_s, grace_end_s)
            assert service.last_began_s[number] >= earliest_s, "no job runs again before its lock or the grace ends"


async def test_after_sigterm_running_jobs_finish_and_the_others_are_returned_uncounted(valkey: Server) -> None:
    service = Service(valkey.url, concurrency=100)
    async with worker_process(valkey.url, drain_s=2) as worker, RedBroker(valkey.url) as sender:
        await sender.connection.engine.topics.ensure("numbers", 1, {"retention.ms": "-1"})
        numbers = [*range(1000, 1003), 2000, *range(3000, 3020)]  # half a second, then a minute
        for number in numbers:
            await sender.send("numbers", number)
        await until(lambda: len(worker.lines) == 4, 20)
        worker.process.send_signal(signal.SIGTERM)
        assert await worker.process.wait() == 0
        await worker.reading
        assert worker.of("ended") == [1000, 1001, 1002]
        assert worker.of("left") == [0]
    async with service.app:
        await until(lambda: len(service.ended) == len(numbers) - 3)
        assert sorted(service.began) == [(number, 1) for number in numbers[3:]]


async def test_only_the_job_that_kills_its_process_becomes_a_dead_letter(valkey: Server) -> None:
    others = [*range(1000, 1020)]  # each takes half a second, so some die with the process
    ended = list[int]()
    died = 0
    async with RedBroker(valkey.url) as sender:
        engine = sender.connection.engine
        await engine.topics.create("numbers", 1, {"retention.ms": "-1"})
        letters = await engine.topics.create("numbers.dlq", 1)
        for number in [*others[:3], 13_000, *others[3:]]:
            await sender.send("numbers", number)

        async def dead() -> list[Any]:
            found = await read_partition(engine, letters)
            return [record.value for stored in found.batches for record in iter_records(stored.batch)]

        async def all_done(worker: WorkerProcess) -> bool:
            return {*ended, *worker.of("ended")} == {*others} and bool(await dead())

        async def stopped(worker: WorkerProcess) -> bool:
            return worker.process.returncode is not None or await all_done(worker)

        while {*ended} != {*others} or not await dead():
            async with worker_process(valkey.url, lock=1, attempts=3) as worker:
                await until(functools.partial(stopped, worker), 30)
                died += worker.process.returncode is not None
            ended += worker.of("ended")
        assert await dead() == [b"13000"]
    assert died == 3


@pytest.mark.virtual_time
async def test_a_pause_lets_running_jobs_finish_and_begins_no_other(valkey: Server) -> None:
    service = Service(valkey.url, concurrency=2)
    operator = RedBroker(valkey.url)
    service.slow = dict.fromkeys(range(40), 0.001) | dict.fromkeys(range(40, 60), 3)
    async with service.app, operator.sending():
        cluster = OverRedis(operator.connection.engine, ADMIN_EXTENSIONS)
        await asyncio.gather(*map(service.queue.send, range(60)))
        await until(lambda: len(service.began) == 42)
        assert (await queue_snapshot(cluster, "numbers"))["running"] > 2, "the process has locked jobs ahead"
        await pause_queue(cluster, "numbers")
        await service.queue.send(60, delay="1s")
        await service.queue.send(61, every="2s", unique="often", skip_if_busy=False)
        await asyncio.sleep(6)
        assert len(service.began) == len(service.ended) == 42
        await cancel_job(cluster, "numbers", "often")
        seen = await queue_snapshot(cluster, "numbers")
        assert (seen["running"], seen["retrying"], seen["waiting"]) == (0, 0, 18 + 1 + 3)

        service.slow.clear()
        await resume_queue(cluster, "numbers")
        await until(lambda: len(service.ended) == 64, timeout_s=0.5)
        assert sorted(service.began) == [(number, 1) for number in [*range(61), 61, 61, 61]]

        await pause_queue(cluster, "numbers")  # while the process waits for jobs
        await asyncio.sleep(0.5)
        await service.queue.send(62)
        await asyncio.sleep(2)
        assert 62 not in service.ended
        await resume_queue(cluster, "numbers")
        await until(lambda: 62 in service.ended, timeout_s=0.5)


async def test_a_few_quick_jobs_do_not_make_a_process_lock_many(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each locked job would lose an attempt if the process died."""
    monkeypatch.setattr(fetcher, "SOON_S", 10.0)
    sender = RedBroker(valkey.url)
    service = Service(valkey.url, concurrency=2, drain_s=0)
    numbers = sender.queue("numbers", value=int, partitions=1, lock="1m")
    async with sender:
        await asyncio.gather(*[numbers.send(number) for number in range(1_000)])
    service.slow = dict.fromkeys(range(2, 1_000), 60)
    async with service.app:
        await until(lambda: len(service.began) == 4)
        engine = service.app.connection.engine
        state = await engine.shares.of(await engine.topics.ensure("numbers"), 0, "numbers").describe()
        assert state.next_offset <= 6
