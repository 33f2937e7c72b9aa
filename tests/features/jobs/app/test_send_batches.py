"""Jobs that are sent at the same time share calls, but each has the outcome that it would have alone."""

import asyncio
import random
from collections import Counter
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from redbroker import RedBroker
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.errors import DeliveryError
from redbroker.features.jobs.app.send_batches import BATCH_BYTES_MAX, SendBatches
from redbroker.features.jobs.app.waiting_jobs import NewJob, WaitingJobs
from redbroker.features.jobs.storage.call_format import BATCH_CALLS
from redbroker.features.jobs.storage.redis_store import RedisStore
from redbroker.features.jobs.storage.store import JOBS_PER_CALL_MAX
from redbroker.wire.partitioner import choose_partition
from tests.support.clusters import Cluster
from tests.support.remote_engines import redirect
from tests.support.servers import Server
from tests.support.waiting import until


class Store:
    """Doubles numbers, and rejects a call with a negative one. While it is down, calls fail with a retriable error."""

    def __init__(self) -> None:
        self.calls: list[list[int]] = []
        self.is_down = False
        self.batches = SendBatches(self.store, get_timeout_s=lambda: 10)

    async def store(self, numbers: list[int]) -> list[int]:
        self.calls.append(numbers)
        await asyncio.sleep(0)
        if self.is_down:
            raise KafkaError(ErrorCode.NETWORK_EXCEPTION, "down")
        if min(numbers) < 0:
            raise KafkaError(ErrorCode.INVALID_RECORD, "negative")
        return [2 * number for number in numbers]

    def submit(self, *numbers: int, nbytes: int = 1) -> list[asyncio.Future[int]]:
        return [self.batches.submit("topic", number, nbytes) for number in numbers]


async def test_a_batch_is_limited_in_jobs_and_bytes() -> None:
    store = Store()
    numbers = range(JOBS_PER_CALL_MAX + 1)
    assert await asyncio.gather(*store.submit(*numbers)) == [2 * number for number in numbers]
    await asyncio.gather(*store.submit(1, 2, 3, nbytes=BATCH_BYTES_MAX // 2))
    assert [len(call) for call in store.calls] == [JOBS_PER_CALL_MAX, 1, 2, 1]


async def test_single_sends_need_no_batch_and_later_ones_do_not_overtake() -> None:
    store = Store()

    async def send(number: int) -> int:
        return await store.batches.send("topic", number, nbytes=1)

    await send(1)
    await asyncio.gather(send(2), send(3), send(4))
    await asyncio.gather(send(5), send(6))
    assert store.calls == [[1], [2], [3, 4], [5, 6]]


async def test_a_rejected_job_fails_alone() -> None:
    first, second, third = await asyncio.gather(*Store().submit(1, -1, 3), return_exceptions=True)
    assert (first, str(second).endswith("negative"), third) == (2, True, 6)


@pytest.mark.virtual_time
async def test_a_cancelled_send_is_not_repeated_and_stops_no_other() -> None:
    store = Store()
    store.is_down = True
    first, second, third = store.submit(1, 2, 3)
    third.cancel()
    await until(lambda: store.calls)
    first.cancel()
    store.is_down = False
    assert await second == 4
    assert (store.calls[0], store.calls[-1]) == ([1, 2], [2])


@pytest.mark.virtual_time
async def test_all_sends_fail_at_the_time_limit() -> None:
    store = Store()
    store.is_down = True
    errors = await asyncio.gather(*store.submit(1, 2), return_exceptions=True)
    assert [type(error) for error in errors] == [KafkaError, KafkaError]


async def test_a_batch_that_is_cancelled_before_it_begins_leaves_no_send_waiting() -> None:
    store = Store()
    tasks_before = asyncio.all_tasks()
    [send] = store.submit(1)
    [task] = asyncio.all_tasks() - tasks_before
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await send
    assert await store.submit(2)[0] == 4


async def check_drawn_sends(url: str) -> None:
    """Send jobs with drawn options at once. The first with each unique key runs once, and each id has its status."""
    app = RedBroker(url)
    ran = list[int]()

    @app.queue("numbers", partitions=3).function()
    async def echo(number: int) -> int:
        ran.append(number)
        return number

    draw = random.Random(1)
    all_options: list[dict[str, Any]] = []
    for _ in range(150):
        key_number = draw.randrange(40)
        unique = draw.choice([None, f"u{key_number}"])
        delay = draw.choice([None, 0.001])
        all_options.append({"unique": unique, "delay": delay, "result": key_number % 2 == 0})

    async def send(number: int, options: dict[str, Any]) -> Any:
        job = await echo.options(**options).send(number)
        if options["result"]:
            assert await job.status() is not None  # at once, also for a duplicate
        return job

    async with app.sending():
        await echo.options(unique="first").send(-1)
        jobs = await asyncio.gather(*(send(number, options) for number, options in enumerate(all_options)))
        first_by_key: dict[object, int] = {}
        for number, (job, options) in enumerate(zip(jobs, all_options, strict=True)):
            first = first_by_key.setdefault(options["unique"] or number, number)
            assert (job.id, job.is_new) == (jobs[first].id, first == number)
            if options["result"]:
                status = await app.job(job.id).status()
                assert status is not None
                assert status.function == "echo"
    async with app:
        await until(lambda: len(ran) > len(first_by_key), 30)
        for number in first_by_key.values():
            if all_options[number]["result"]:
                assert await app.job(jobs[number].id).result() == number
    assert sorted(ran) == [-1, *first_by_key.values()]


def lose_replies(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    """Let the first calls of one of `BATCH_CALLS` with several jobs fail after they have stored them."""
    method = getattr(RedisStore, name)
    losses_left = 4

    async def call(*args: Any, **kwargs: Any) -> Any:
        nonlocal losses_left
        result = await method(*args, **kwargs)
        if losses_left and (result is None or len(result) > 1):
            losses_left -= 1
            raise KafkaError(ErrorCode.NETWORK_EXCEPTION, "The reply is lost.")
        return result

    monkeypatch.setattr(RedisStore, name, call)


@pytest.mark.slow
@pytest.mark.parametrize("path", ["redis", "worker", "lost replies"])
async def test_jobs_that_are_sent_at_once_run_as_if_each_were_sent_alone(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    if path == "worker":
        redirect(monkeypatch, valkey, kafka=None)
    if path == "lost replies":
        for name in BATCH_CALLS:
            lose_replies(monkeypatch, name)
    await check_drawn_sends(valkey.url)


@pytest.mark.slow
@pytest.mark.parametrize("path", ["redis", "worker", "changed partitions"])
async def test_jobs_with_one_due_time_keep_their_order(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    if path == "worker":
        redirect(monkeypatch, valkey, kafka=None)
    elif path == "changed partitions":
        store_jobs = WaitingJobs._store_jobs

        async def store_outdated_jobs(waiting_jobs: WaitingJobs, jobs: list[NewJob]) -> Any:
            return await store_jobs(waiting_jobs, [job._replace(partition_count=0) for job in jobs])

        monkeypatch.setattr(WaitingJobs, "_store_jobs", store_outdated_jobs)
    app = RedBroker(valkey.url)
    queue = app.queue("numbers", value=int, partitions=1)
    draw = random.Random(1)
    numbers = list(range(JOBS_PER_CALL_MAX + 20))
    ran = list[int]()

    @queue.worker(concurrency=1)
    async def run(number: int) -> None:
        ran.append(number)

    due = datetime.now(UTC) + timedelta(seconds=1)
    async with app.sending():
        await queue.send(-1, delay="1h")
        all_options: list[dict[str, Any]] = [
            {"result": draw.choice([False, True]), "unique": draw.choice([None, f"u{number}"])} for number in numbers
        ]
        await asyncio.gather(*(queue.send(number, at=due, **all_options[number]) for number in numbers))
    async with app:
        await until(lambda: len(ran) == len(numbers), 30)
    assert ran == numbers


@pytest.mark.parametrize("has_duplicate", [False, True])
@pytest.mark.parametrize("call", ["add_many", "register"])
async def test_a_unique_job_has_its_status_although_its_sender_is_cancelled(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, call: str, has_duplicate: bool
) -> None:
    app = RedBroker(valkey.url)
    queue = app.queue("numbers", partitions=1)

    @queue.function(result=True)
    async def first() -> None: ...

    @queue.function(result=True)
    async def second() -> None: ...

    method = getattr(RedisStore, call)

    async def cancel_sender(*args: Any, **kwargs: Any) -> Any:
        monkeypatch.setattr(RedisStore, call, method)
        result = await method(*args, **kwargs) if call == "add_many" else None
        sending.cancel()
        await asyncio.sleep(0)
        return result

    async with app.sending():
        engine: Any = app.connection.engine
        await first.options(unique="earlier", delay=60).send()  # after it, a sender makes its own calls
        monkeypatch.setattr(RedisStore, call, cancel_sender)
        sending = asyncio.create_task(first.options(unique="shared:key", delay=60).send())
        await asyncio.wait([sending])
        assert sending.cancelled()
        if has_duplicate:
            duplicate = await second.options(unique="shared:key").send()
            job = app.job(duplicate.id)
        else:
            [job_id] = await engine.delayed.find_unique_owners(engine.topics.get("numbers"), 0, "shared:key")
            job = app.job(job_id)
            await queue._waiting_jobs._late_registrations.wait()
        status = await job.status()
        assert status is not None
        assert (status.function, status.state) == ("first", "delayed")
        assert await job.cancel()


async def test_a_send_that_is_cancelled_before_its_call_leaves_no_status(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    queue = app.queue("numbers", value=int, partitions=1)
    async with app.sending():
        sending = asyncio.create_task(queue.send(1, unique="key", result=True))
        await asyncio.sleep(0)
        [job_id] = queue._waiting_jobs._unregistered
        sending.cancel()
        await until(lambda: not queue._waiting_jobs._unregistered)
        assert await app.job(job_id).status() is None
        assert (await queue.send(1, unique="key")).is_new


@pytest.mark.slow
async def test_jobs_that_are_sent_at_once_run_on_a_cluster(cluster: Cluster) -> None:
    await check_drawn_sends(cluster.url)


@pytest.mark.slow
@pytest.mark.parametrize("through_worker", [False, True])
@pytest.mark.parametrize("options", [{"result": True}, {"delay": 60}, {"result": True, "delay": 60}])
async def test_many_jobs_need_few_script_calls(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, options: dict[str, Any], through_worker: bool
) -> None:
    if through_worker:
        redirect(monkeypatch, valkey, kafka=None)
    app = RedBroker(valkey.url)
    queue = app.queue("numbers", value=int, partitions=1)
    async with app.sending():
        await queue.send(0, **options)
        valkey.command("CONFIG", "RESETSTAT")
        await asyncio.gather(*(queue.send(number, **options) for number in range(1_000)))
        statistics = dict(field.split("=") for field in valkey.info("cmdstat_evalsha").split(","))
    assert int(statistics["calls"]) < 200


async def test_a_job_that_a_worker_rejects_fails_alone(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    redirect(monkeypatch, valkey, kafka=None)
    app = RedBroker(valkey.url)
    queue = app.queue("numbers", value=int, partitions=1)
    async with app.sending():
        sends = [queue.send(1, unique=f"u{count}", headers=[("a", "b")] * count) for count in (1, 1_001, 2)]
        first, second, third = await asyncio.gather(*sends, return_exceptions=True)
        assert [isinstance(outcome, DeliveryError) for outcome in (first, second, third)] == [False, True, False]
        assert [await queue.cancel(f"u{count}") for count in (1, 1_001, 2)] == [True, False, True]


async def test_jobs_for_a_deleted_topic_get_the_partitions_of_their_keys(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    queue = app.queue("numbers", value=int, partitions=3)
    keys = [b"%d" % number for number in range(20)]
    async with app.sending():
        engine: Any = app.connection.engine
        await engine.topics.delete("numbers")
        await asyncio.gather(*(queue.send(1, key=key, delay=60) for key in keys))
        topic = engine.topics.get("numbers")
        counts = {partition: await engine.delayed.count(topic, partition) for partition in range(3)}
    assert counts == Counter(choose_partition(key, 3) for key in keys)
