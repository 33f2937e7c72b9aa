"""`rate` and `max_running` in apps: directly, through a worker, and in `app.test()`."""

import asyncio
import threading
from collections import Counter
from typing import Any

import pytest

from redbroker import Job, RedBroker, Retry
from redbroker.client.remote.brokers import Brokers
from redbroker.features.jobs.apis import CALL_QUEUES
from redbroker.features.jobs.app.limits.parsing import parse_limit
from redbroker.features.jobs.storage.parts import JobParts
from redbroker.features.jobs.storage.redis_store import RedisStore
from tests.support.remote_engines import redirect
from tests.support.servers import Server
from tests.support.virtual_redis import block_loop
from tests.support.waiting import until
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow


class Journal:
    """What the jobs of several services have done."""

    def __init__(self) -> None:
        self.numbers = list[int]()
        self.times_s = list[float]()
        self.attempts = set[int]()
        self.others = list[int]()
        self.running = 0
        self.most_running = 0


class Service:
    """An app with a function that has the limits `of_function`, and one without any."""

    def __init__(self, url: str, journal: Journal, of_function: dict[str, Any], **of_queue: Any) -> None:
        self.app = RedBroker(url)
        self.queue = self.app.queue("work", **of_queue)

        @self.queue.function(**of_function)
        async def limited(job: Job, number: int, seconds: float = 0) -> None:
            journal.numbers.append(number)
            journal.times_s.append(asyncio.get_running_loop().time())
            journal.attempts.add(job.attempt)
            journal.running += 1
            journal.most_running = max(journal.most_running, journal.running)
            try:
                await asyncio.sleep(seconds)
            finally:
                journal.running -= 1

        @self.queue.function
        async def other(number: int) -> None:
            journal.others.append(number)

        self.limited = limited
        self.other = other


def build_service(url: str, journal: Journal, scope: str, lock: str = "1m", **limits: Any) -> Service:
    if scope == "function":
        return Service(url, journal, limits, lock=lock)
    return Service(url, journal, {}, lock=lock, **limits)


SCOPES = pytest.mark.parametrize("scope", ["queue", "function"])


@pytest.mark.parametrize("rate", ["5/s", "100/m", "1000/h", "1/d", "10/5m", "3/500ms"])
def test_a_rate_is_shown_as_it_was_written(rate: str) -> None:
    assert parse_limit(rate, None).rate == rate


@pytest.mark.parametrize("rate", ["", "5", "0/s", "-1/s", "1.5/s", "5/", "5/10", "5/0s", "5/x", "1/32d", "1_/s", 5])
def test_a_wrong_rate_is_rejected_with_examples(rate: Any) -> None:
    with pytest.raises((TypeError, ValueError), match="100/m"):
        RedBroker().queue("work", rate=rate)


@pytest.mark.parametrize("count", [0, -1, 1.5, True, "2", 10**10])
def test_a_wrong_number_of_running_jobs_is_rejected(count: Any) -> None:
    with pytest.raises((TypeError, ValueError), match="max_running"):
        RedBroker().queue("work").function(max_running=count)


@pytest.mark.virtual_time
@SCOPES
async def test_a_rate_holds_for_all_processes_and_is_used_up(valkey: Server, scope: str) -> None:
    journal = Journal()
    first, second = (build_service(valkey.url, journal, scope, rate="5/2s") for _ in range(2))
    async with first.app, second.app:
        for number in range(30):
            await first.limited.send(number)
        await until(lambda: len(journal.numbers) == 30)
    times_s = journal.times_s
    assert min(later - earlier for earlier, later in zip(times_s, times_s[5:], strict=False)) > 1.98
    assert times_s[-1] - times_s[0] < 11
    assert sorted(journal.numbers) == list(range(30))
    # The processes race for permits, so a job can pass the five that the other process has locked, but no more.
    assert max(number - position for position, number in enumerate(journal.numbers)) <= 5
    assert journal.attempts == {1}


@pytest.mark.virtual_time
@SCOPES
async def test_in_one_process_jobs_wait_for_a_rate_in_their_order(valkey: Server, scope: str) -> None:
    journal = Journal()
    service = build_service(valkey.url, journal, scope, rate="5/2s")
    async with service.app:
        for number in range(30):
            await service.limited.send(number)
        await until(lambda: len(journal.numbers) == 30)
    assert journal.numbers == list(range(30))


@pytest.mark.virtual_time
@SCOPES
async def test_jobs_that_outlast_their_lock_keep_their_permits(valkey: Server, scope: str) -> None:
    journal = Journal()
    first, second = (build_service(valkey.url, journal, scope, lock="1s", max_running=3) for _ in range(2))
    async with first.app, second.app:
        await asyncio.gather(*(first.limited.send(number, 2.5) for number in range(12)))
        await until(lambda: len(journal.numbers) == 12 and not journal.running)
    assert (journal.most_running, journal.attempts) == (3, {1})
    assert journal.times_s[-1] - journal.times_s[0] < 3 * 2.5 + 0.4


@pytest.mark.virtual_time
async def test_waiting_jobs_are_not_locked_cost_few_calls_and_hold_up_no_others(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("redbroker.features.jobs.app.options.IN_FLIGHT_MAX", 100)
    calls = Counter[str]()

    def count_calls(name: str) -> None:
        method = getattr(RedisStore, name)

        def call(*args: Any, **kwargs: Any) -> Any:
            calls[name] += 1
            return method(*args, **kwargs)

        monkeypatch.setattr(RedisStore, name, call)

    for name in ("take_permits", "park", "wake"):
        count_calls(name)
    journal = Journal()
    service = Service(valkey.url, journal, {"rate": "1/h"}, concurrency=1)
    async with service.app:
        await asyncio.gather(*(service.limited.send(number) for number in range(2_000)))
        await service.other.send(7)
        await until(lambda: journal.others == [7])
        await asyncio.sleep(1)
        assert calls["park"] < 100
        calls.clear()
        await asyncio.sleep(30)
        assert calls.total() < 15
        engine: Any = service.app.connection.engine
        topic = engine.topics.get("work")
        assert not (await engine.shares.of(topic, 0, "work").describe()).locked
        [state] = await engine.part(JobParts).limits.load_states("work", [topic])
        assert (state.function, state.waiting, state.is_waited_for) == ("limited", 1_999, True)
    assert journal.numbers == [0]


@pytest.mark.virtual_time
async def test_a_process_that_stalls_beyond_its_lease_asks_again(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    take_permits = RedisStore.take_permits
    granted_s = list[float]()

    async def stall_once(*args: Any, **kwargs: Any) -> Any:
        grants, rooms = await take_permits(*args, **kwargs)
        if any(grants):
            granted_s.append(asyncio.get_running_loop().time())
            block_loop(3 if len(granted_s) == 1 else 0)
        return grants, rooms

    monkeypatch.setattr(RedisStore, "take_permits", stall_once)
    journal = Journal()
    service = Service(valkey.url, journal, {"max_running": 1}, lock="2s")
    async with service.app:
        await service.limited.send(1)
        await until(lambda: journal.numbers)
    assert len(granted_s) == 2
    assert journal.times_s[0] >= granted_s[1]


@pytest.mark.virtual_time
@SCOPES
async def test_priorities_and_partitions_share_a_limit_and_high_jobs_come_first(valkey: Server, scope: str) -> None:
    journal = Journal()
    of_function = {"rate": "1/s"} if scope == "function" else {}
    of_queue = {"rate": "1/s"} if scope == "queue" else {}
    service = Service(valkey.url, journal, of_function, priorities=True, partitions=2, **of_queue)
    async with service.app:
        await service.limited.send(-1)
        await until(lambda: journal.numbers)
        for number in range(12):
            await service.limited.options(priority="low" if number < 6 else "high").send(number)
        await asyncio.sleep(0.5)
        engine: Any = service.app.connection.engine
        topics = [engine.topics.get(name) for name in service.queue.options.topics]
        [state] = await engine.part(JobParts).limits.load_states("work", topics)
        assert (state.waiting, state.is_waited_for) == (12, True)
        await until(lambda: len(journal.numbers) == 13)
    assert 11.9 < journal.times_s[-1] - journal.times_s[0] < 13
    assert sum(number >= 6 for number in journal.numbers[1:7]) >= 5


@pytest.mark.virtual_time
async def test_a_later_process_continues_with_the_parked_jobs(valkey: Server) -> None:
    journal = Journal()
    first, second = (Service(valkey.url, journal, {"rate": "1/2s"}) for _ in range(2))
    async with first.app:
        await asyncio.gather(*(first.limited.send(number) for number in range(4)))
        await asyncio.sleep(1)
    async with second.app:
        await until(lambda: len(journal.numbers) == 4, timeout_s=7)
    assert (journal.numbers, journal.attempts) == ([0, 1, 2, 3], {1})


async def test_a_thread_that_outlives_its_time_limit_keeps_its_permit(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    queue = app.queue("work", retry=Retry(attempts=1))
    began = list[int]()
    may_end = threading.Event()

    @queue.function(max_running=1, timeout_s=0.05)
    def hang(number: int) -> None:
        began.append(number)
        may_end.wait(60)

    async def is_waited_for() -> bool:
        engine: Any = app.connection.engine
        [state] = await engine.part(JobParts).limits.load_states("work", [engine.topics.get("work")])
        return bool(state.is_waited_for)

    async with app:
        await hang.send(1)
        await until(lambda: app.health()["queues"][0]["dead"] == 1)
        await hang.send(2)
        await until(is_waited_for)
        assert began == [1]
        may_end.set()
        await until(lambda: began == [1, 2])


async def test_limits_hold_for_one_process_with_a_worker_and_one_without(valkey: Server) -> None:
    journal = Journal()
    with WorkerProcess(valkey.url) as worker:
        remote, direct = (
            Service(url, journal, {"max_running": 2}, rate="30/h")
            for url in (f"kafka://127.0.0.1:{worker.wait_ready()}", valkey.url)
        )
        async with remote.app:
            await asyncio.gather(*(remote.limited.send(number, 0.01) for number in range(40)))
            await until(lambda: len(journal.numbers) >= 10)
            async with direct.app:
                await until(lambda: len(journal.numbers) >= 30 and not journal.running)
    assert (len(journal.numbers), journal.most_running, journal.attempts) == (30, 2, {1})


@SCOPES
async def test_a_test_follows_a_rate_on_its_clock(scope: str) -> None:
    journal = Journal()
    service = build_service("redis://unused", journal, scope, rate="2/h")
    async with service.app.test() as test:
        for number in range(7):
            await service.limited.send(number)
        await test.settle()
        assert journal.numbers == [0, 1]
        await test.advance(3_599)
        assert journal.numbers == [0, 1]
        await test.advance(1)
        assert journal.numbers == [0, 1, 2, 3]
        await test.advance("2h")
        assert journal.numbers == list(range(7))


async def test_a_test_skips_days_without_parking_jobs_again_and_again(monkeypatch: pytest.MonkeyPatch) -> None:
    park = RedisStore.park
    park_count = 0

    async def park_and_count(*args: Any) -> int:
        nonlocal park_count
        park_count += 1
        return await park(*args)

    monkeypatch.setattr(RedisStore, "park", park_and_count)
    journal = Journal()
    service = build_service("redis://unused", journal, "function", rate="2/d")
    async with service.app.test() as test:
        for number in range(10):
            await service.limited.send(number)
        await test.advance("3d")
        assert journal.numbers == list(range(8))
    assert 0 < park_count < 30


@SCOPES
async def test_a_test_settles_when_all_jobs_have_had_their_turn(scope: str) -> None:
    journal = Journal()
    service = build_service("redis://unused", journal, scope, max_running=2)
    async with service.app.test() as test:
        await asyncio.gather(*(service.limited.send(number, 0.002) for number in range(20)))
        await test.settle()
        assert (len(journal.numbers), journal.most_running) == (20, 2)


@SCOPES
async def test_brokers_without_limits_are_refused_at_the_start(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, scope: str
) -> None:
    has_api = Brokers.has_api
    monkeypatch.setattr(Brokers, "has_api", lambda self, api: api is not CALL_QUEUES and has_api(self, api))
    redirect(monkeypatch, valkey, kafka=None)
    with pytest.raises(ValueError, match=r"cannot have rate= or max_running= here.*Fix"):
        async with build_service(valkey.url, Journal(), scope, max_running=1).app:
            pass


@pytest.mark.virtual_time
@pytest.mark.parametrize("of_queue", [{}, {"max_running": 50}])
async def test_parked_jobs_start_soon_in_a_process_without_their_limit(
    valkey: Server, of_queue: dict[str, Any]
) -> None:
    journal = Journal()
    old = Service(valkey.url, journal, {"rate": "1/h"}, **of_queue)
    new = Service(valkey.url, journal, {}, **of_queue)
    async with old.app:
        await asyncio.gather(*(old.limited.send(number) for number in range(1_200)))
        await asyncio.sleep(5)
    assert len(journal.numbers) == 1
    async with new.app:
        await asyncio.sleep(5)
    assert (sorted(journal.numbers), journal.attempts) == (list(range(1_200)), {1})


@pytest.mark.virtual_time
async def test_jobs_that_are_parked_later_start_soon_and_a_queue_without_limits_is_not_polled(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers = list[bool]()
    has_limits = RedisStore.has_limits

    async def note_answer(store: RedisStore) -> bool:
        answers.append(await has_limits(store))
        return answers[-1]

    monkeypatch.setattr(RedisStore, "has_limits", note_answer)
    journal = Journal()
    unlimited = Service(valkey.url, journal, {})
    limited = Service(valkey.url, journal, {"rate": "1/h"})
    async with unlimited.app:
        await asyncio.sleep(30)
        assert answers == [False]
        async with limited.app:
            for number in range(100):  # more than the first process has slots for
                await limited.limited.send(number, 1)
            await asyncio.sleep(2)
        await asyncio.sleep(30)
    assert (sorted(journal.numbers), journal.attempts) == (list(range(100)), {1})
