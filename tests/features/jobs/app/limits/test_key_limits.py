"""`max_running_per_key` in apps: directly, through a worker, and in `app.test()`."""

import asyncio
from collections import Counter
from typing import Any

import pytest

from redbroker import Job, RedBroker, Retry
from redbroker.client.remote.brokers import Brokers
from redbroker.features.jobs.apis import CALL_QUEUES
from redbroker.features.jobs.app.limits import key_limits
from redbroker.features.jobs.storage.redis_store import RedisStore
from tests.support.remote_engines import redirect
from tests.support.servers import Server
from tests.support.waiting import until
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow


SCOPES = pytest.mark.parametrize("scope", ["queue", "function"])


class Journal:
    """What the jobs of several services have done. Those of the document `hot` end only when `gate` is set."""

    def __init__(self) -> None:
        self.started = list[str]()
        self.ended = list[str]()
        self.attempts = set[int]()
        self.running = Counter[str]()
        self.most_running = 0
        self.gate = asyncio.Event()


class Service:
    """An app in which the queue or the function `index` has a limit for each document."""

    def __init__(
        self,
        url: str,
        journal: Journal,
        scope: str = "function",
        per_key: int | None = 1,
        of_function: Any = (),
        **of_queue: Any,
    ) -> None:
        self.app = RedBroker(url)
        self.queue = self.app.queue("work", max_running_per_key=per_key if scope == "queue" else None, **of_queue)
        key = "{document}" if per_key else None

        @self.queue.function(key=key, max_running_per_key=per_key if scope == "function" else None, **dict(of_function))
        async def index(job: Job, document: str, seconds: float = 0) -> None:
            journal.started.append(document)
            journal.attempts.add(job.attempt)
            journal.running[document] += 1
            journal.most_running = max(journal.most_running, journal.running[document])
            try:
                if document == "hot":
                    await journal.gate.wait()
                await asyncio.sleep(seconds)
            finally:
                journal.running[document] -= 1
            journal.ended.append(document)

        self.index = index

    async def send(self, documents: list[str], seconds: float = 0, **options: Any) -> None:
        await asyncio.gather(*(self.index.options(**options).send(document, seconds) for document in documents))


@pytest.mark.virtual_time
@SCOPES
@pytest.mark.parametrize("per_key", [1, 3])
async def test_the_limit_holds_in_all_processes_without_gaps(valkey: Server, scope: str, per_key: int) -> None:
    journal = Journal()
    first, second = (Service(valkey.url, journal, scope, per_key) for _ in range(2))
    now_s = asyncio.get_running_loop().time
    async with first.app, second.app:
        began_s = now_s()
        await first.send(["a", "b", "c"] * 12, seconds=0.3)
        await until(lambda: len(journal.ended) == 36)
        assert now_s() - began_s < 12 / per_key * 0.35
    assert journal.most_running == per_key
    assert journal.attempts == {1}


@pytest.mark.parametrize("of_queue", [{}, {"max_running": 2}])
async def test_other_keys_pass_a_large_backlog(valkey: Server, of_queue: dict[str, Any]) -> None:
    journal = Journal()
    service = Service(valkey.url, journal, concurrency=2, **of_queue)
    async with service.app:
        await service.send(["hot"] * 10_000)
        await service.send(["cold"])
        await until(lambda: journal.ended == ["cold"])
        assert journal.started == ["hot", "cold"]
        journal.gate.set()
        await until(lambda: len(journal.ended) > 100)
    assert journal.most_running == 1
    assert journal.attempts == {1}


@SCOPES
async def test_a_test_settles_without_moving_its_clock(scope: str) -> None:
    journal = Journal()
    service = Service("redis://127.0.0.1", journal, scope, priorities=True)
    async with service.app.test() as t:
        for priority in ("low", "normal", "high"):
            await service.send(["a", "b"] * 4, priority=priority, delay=5)
        await t.advance(5)
        assert len(journal.ended) == 24
    assert journal.most_running == 1


async def test_a_job_frees_its_key_until_its_retry() -> None:
    app = RedBroker()
    queue = app.queue("work", value=int, max_running_per_key=1, retry=Retry(backoff_s=10))
    calls = []

    @queue.worker
    async def work(number: int, job: Job) -> None:
        calls.append(number)
        if number == 0 and job.attempt == 1:
            raise LookupError

    async with app.test() as t:
        await asyncio.gather(*(queue.send(number, key=b"\xff a\n" * 1000) for number in range(2)))
        await t.settle()
        assert calls == [0, 1]
        await t.advance(10)
        assert calls == [0, 1, 0]
        assert t.failures


@pytest.mark.virtual_time
async def test_jobs_of_a_sender_without_the_limit_get_their_key(valkey: Server) -> None:
    journal = Journal()
    old = Service(valkey.url, journal, per_key=None)
    async with old.app.sending(), Service(valkey.url, journal, drain_s=0).app:
        await old.send(["hot", "hot", "cold"])
        await asyncio.sleep(3)
        assert journal.started == ["hot", "cold"]


@pytest.mark.virtual_time
@SCOPES
@pytest.mark.parametrize("new_limit", [1, None])
async def test_the_next_version_finds_the_parked_jobs(valkey: Server, scope: str, new_limit: int | None) -> None:
    journal = Journal()
    old = Service(valkey.url, journal, scope, drain_s=0)
    async with old.app:
        await old.send(["hot"] * 20)
        await asyncio.sleep(2)
    journal.gate.set()
    async with Service(valkey.url, journal, scope, new_limit).app:
        await asyncio.sleep(3)
        assert len(journal.ended) == 20


@pytest.mark.virtual_time
async def test_a_process_with_too_many_keys_lets_jobs_wait(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_limits, "HELD_KEYS_MAX", 4)
    journal = Journal()
    service = Service(valkey.url, journal)
    async with service.app:
        await service.send(list("abcdefgh"), seconds=1)
        await asyncio.sleep(0.5)
        assert len(journal.started) == 3
        await until(lambda: len(journal.ended) == 8)


def count_calls(monkeypatch: pytest.MonkeyPatch, name: str) -> Counter[str]:
    """Count the calls of a method of the store from now on."""
    counts = Counter[str]()
    method = getattr(RedisStore, name)

    async def count(*arguments: Any, **options: Any) -> Any:
        counts[name] += 1
        return await method(*arguments, **options)

    monkeypatch.setattr(RedisStore, name, count)
    return counts


@pytest.mark.virtual_time
@SCOPES
async def test_a_backlog_that_has_waited_for_its_function_moves_aside_in_few_steps(
    valkey: Server, scope: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    journal = Journal()
    service = Service(valkey.url, journal, scope, of_function={"max_running": 2}, drain_s=0)
    async with service.app:
        await service.send(["a", "b"], seconds=3)
        await service.send(["hot"] * 3_000 + ["cold"])
        park_calls = count_calls(monkeypatch, "park")
        await until(lambda: "cold" in journal.ended)
    assert park_calls.total() < 100


@pytest.mark.virtual_time
async def test_a_function_at_its_rate_leaves_the_key_to_others(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    journal = Journal()
    service = Service(valkey.url, journal, "queue", of_function={"rate": "1/h"})

    @service.queue.function(key="hot")
    async def other() -> None:
        journal.ended.append("other")

    async with service.app:
        await service.send(["hot"] * 100)
        await other.send()
        await asyncio.sleep(1)
        assert not journal.ended
        park_calls = count_calls(monkeypatch, "park")
        journal.gate.set()
        await asyncio.sleep(0.2)
        assert journal.ended == ["hot", "other"]
        assert park_calls.total() < 10
    async with Service(valkey.url, journal, "queue").app:  # a deploy removes the rate
        await until(lambda: len(journal.ended) == 101)
    assert journal.most_running == 1


@pytest.mark.virtual_time
async def test_expired_and_cancelled_jobs_do_not_delay_their_key(valkey: Server) -> None:
    journal = Journal()
    service = Service(valkey.url, journal)
    async with service.app:
        await service.send(["hot"])
        await service.send(["hot"] * 10, expires=1)
        cancelled = [await service.index.options(result=True).send("hot") for _ in range(10)]
        await service.send(["hot"])
        await asyncio.sleep(2)
        for sent in cancelled:
            assert await sent.cancel()
        journal.gate.set()
        await asyncio.sleep(0.5)
        assert journal.ended == ["hot", "hot"]


async def test_nothing_remains_of_idle_keys(valkey: Server) -> None:
    journal = Journal()
    service = Service(valkey.url, journal)
    async with service.app:
        await service.send([str(number // 3) for number in range(300)], seconds=0.005)
        await until(lambda: len(journal.ended) == 300)
        [limits_key] = [key for key in valkey.command("KEYS", "*:limits") if valkey.command("HEXISTS", key, "holders")]
        await until(lambda: b"/" not in b"".join(valkey.command("HGETALL", limits_key)))
        [parked_key] = valkey.command("KEYS", "*parked*")
        await until(lambda: b"/" not in b"".join(valkey.command("ZRANGE", parked_key, 0, -1)))
        assert valkey.command("ZCARD", parked_key) == 1, "how far jobs have joined their lines"
        assert valkey.command("TTL", parked_key) > 0


async def test_the_limit_holds_for_one_process_with_a_worker_and_one_without(valkey: Server) -> None:
    journal = Journal()
    with WorkerProcess(valkey.url) as worker:
        remote = Service(f"kafka://127.0.0.1:{worker.wait_ready()}", journal, partitions=2)
        async with remote.app:
            await remote.send(["a", "b"] * 30, seconds=0.01)
            await until(lambda: len(journal.ended) >= 10)
            async with Service(valkey.url, journal).app:
                await until(lambda: len(journal.ended) == 60)
    assert journal.most_running == 1
    assert journal.attempts == {1}


@SCOPES
async def test_brokers_without_the_limit_are_refused(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, scope: str
) -> None:
    has_api = Brokers.has_api
    monkeypatch.setattr(Brokers, "has_api", lambda self, api: api is not CALL_QUEUES and has_api(self, api))
    redirect(monkeypatch, valkey, kafka=None)
    with pytest.raises(ValueError, match=r"cannot have max_running_per_key= here.*Fix"):
        async with Service(valkey.url, Journal(), scope).app:
            pass
