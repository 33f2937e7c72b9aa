"""Queues through real workers. `pytest --through worker tests/features/jobs/app` tests their details."""

import asyncio
import itertools
from pathlib import Path
from types import SimpleNamespace
from uuid import uuid4

import pytest

from redbroker import Job, RedBroker, Retry
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.remote.log import RemoteLog
from redbroker.engine.shares.shares import ShareLimits
from redbroker.features.jobs.app.fetcher import COUNT_INTERVAL_S
from redbroker.features.jobs.app.job_results import JobError
from redbroker.features.jobs.app.stores import get_queue_store
from redbroker.features.jobs.remote.calls import QueueCalls
from redbroker.features.jobs.remote.store import sleep_until_next_poll
from tests.features.jobs.app.test_runner import Service
from tests.support.remote_engines import redirect
from tests.support.secure_servers import PASSWORDS
from tests.support.servers import Server
from tests.support.teams import Teams, running_teams
from tests.support.waiting import until
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow


def app_of(teams: Teams, user: str) -> RedBroker:
    return RedBroker(
        f"kafka://{teams.servers.addresses['sasl_ssl']}",
        kafka_username=user,
        kafka_password_file=teams.file(user, PASSWORDS[user]),
        kafka_tls_ca_file=str(teams.servers.authority.ca),
    )


def test_a_team_has_all_of_a_queue_with_its_prefix_and_nothing_of_others(tmp_path: Path) -> None:
    with running_teams(tmp_path) as teams:
        asyncio.run(use_all(teams))
        [function] = teams.user("alice").json("queue describe a.jobs")["functions"]
        assert function["failed"] == 5, "two attempts of two jobs, and the cancelled one"
        teams.user("alice").out("queue redrive a.jobs --yes")
        jobs = teams.user("alice").json("queue jobs a.jobs")["jobs"]
        assert [each["unique"] for each in jobs if each["arguments"] == "bad"] == [None, "again"]


async def use_all(teams: Teams) -> None:
    alice = app_of(teams, "alice")
    bob = app_of(teams, "bob")
    began = list[str]()
    jobs = alice.queue("a.jobs", value=str, priorities=True, retry=Retry(attempts=2, backoff_s=0.05))
    jobs.every("1s", "tick", unique="tick")

    @jobs.worker
    async def work(text: str, job: Job) -> str:
        began.append(text)
        job.report_progress(text)
        await asyncio.sleep(60 * (text == "slow"))
        if text == "bad":
            raise ValueError(text)
        return text.upper()

    async with alice, bob:
        slow = await jobs.send("slow", result=True)
        assert await (await jobs.send("soon", delay=0.05, priority="high", result=True)).result() == "SOON"
        assert [(await jobs.send("late", delay="1h", unique="u")).is_new for _ in range(2)] == [True, False]
        assert [await jobs.cancel("u") for _ in range(2)] == [True, False]
        with pytest.raises(JobError, match="ValueError: bad"):
            await (await jobs.send("bad", result=True)).result()
        await jobs.send("bad", unique="again")
        await until(lambda: "tick" in began and alice.health()["queues"][0]["dead"] == 2)
        assert (await bob.job(slow.id).status(), await bob.job(slow.id).cancel()) == (None, False)
        status = await alice.job(slow.id).status()
        assert status and (status.state, status.progress) == ("running", "slow")
        assert await alice.job(slow.id).cancel()
        with pytest.raises(JobError, match="was cancelled"):
            await slow.result()
    bob.queue("a.jobs")
    with pytest.raises(KafkaError, match="redbroker acl add bob"):
        await bob.__aenter__()


@pytest.mark.long
@pytest.mark.parametrize("end", ["terminate", "kill"])
async def test_jobs_keep_their_locks_while_workers_are_replaced(valkey: Server, end: str) -> None:
    with WorkerProcess(valkey.url) as old:
        remote = Service(f"kafka://127.0.0.1:{old.wait_ready()}", lock="3s")
        direct = Service(valkey.url, lock="3s")
        remote.slow = direct.slow = {0: 12} | dict.fromkeys(range(1, 400), 0.02)
        async with remote.app:
            await remote.queue.send(0)
            await until(lambda: remote.began)
            with WorkerProcess(valkey.url) as new:
                await asyncio.to_thread(new.wait_ready)
                await until(lambda: len(remote.app.connection.engine.brokers.nodes) == 2)
                async with direct.app:
                    getattr(old.process, end)()
                    await asyncio.to_thread(old.process.wait)
                    assert not remote.ended
                    await asyncio.gather(*(remote.queue.send(number, delay=1) for number in range(1, 400)))
                    await until(lambda: len(remote.ended + direct.ended) >= 400, 30)
                await remote.app.__aexit__(None, None, None)
    assert sorted(remote.began + direct.began) == [(number, 1) for number in range(400)]
    assert min(len(remote.ended), len(direct.ended)) > 1


@pytest.mark.virtual_time
async def test_a_job_whose_last_process_has_died_becomes_a_dead_letter(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    redirect(monkeypatch, valkey, None)
    service = Service(valkey.url, retry=Retry(attempts=1))
    async with service.app.sending():
        engine = service.app.connection.engine
        await asyncio.gather(service.queue.send(0), service.queue.send(1))
        share = engine.shares.of(engine.topics.all()["numbers"], 0, "numbers")
        await share.acquire("dead", ShareLimits(lock_ms=1_000), end=1, max_records=1, begin=0)
    read = RemoteLog.read
    reads = itertools.count()

    async def slow_read(*args, **options):
        """First the quota is used up, and then the bucket is slow."""
        [found] = await read(*args, **options)
        early = {0: KafkaError(ErrorCode.THROTTLING_QUOTA_EXCEEDED), 1: found._replace(batches=[])}
        return [early.get(next(reads), found)]

    monkeypatch.setattr(RemoteLog, "read", slow_read)
    async with service.app:
        engine = service.app.connection.engine
        assert engine.is_remote

        async def is_finished() -> bool:
            return bool((await engine.shares.of(*share.topic_partition, "numbers").describe()).first_offset == 2)

        await until(is_finished)
        assert (service.began, service.health["dead"]) == ([(1, 1)], 1)


@pytest.mark.virtual_time
async def test_locks_are_renewed_while_states_wait_and_large_results_all_arrive(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    redirect(monkeypatch, valkey, None)
    monkeypatch.setattr("redbroker.features.jobs.remote.store.RemoteStore.note", lambda *_, **__: asyncio.sleep(30))
    monkeypatch.setattr("redbroker.features.jobs.requests.call_queues.RESPONSE_BYTES", 0)
    service = Service(valkey.url, lock="1s", retry=Retry(attempts=1))
    service.slow[0] = 4
    async with service.app:
        sent = await service.queue.send(0, result=True)
        assert await sent.result() is None
        store = get_queue_store(service.queue.sender, "numbers")
        assert {each.value for each in await asyncio.gather(*(store.read(sent.id) for _ in range(30)))} == {b"="}


@pytest.mark.virtual_time
async def test_a_fast_result_is_found_soon_and_a_slow_one_needs_few_polls() -> None:
    now_s = asyncio.get_running_loop().time
    began_s = now_s()
    polls_s = [0.0]
    while polls_s[-1] < 10:
        await sleep_until_next_poll(polls_s[-1])
        polls_s.append(now_s() - began_s)
    assert polls_s[5] < 0.01 and len(polls_s) < 90


@pytest.mark.virtual_time
async def test_a_job_with_a_huge_id_runs_like_others(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    redirect(monkeypatch, valkey, None)
    service = Service(valkey.url)
    async with service.app:
        await service.queue.sender.store("numbers", b"7", None, [("job-unique", b"x"), ("job-id", b"\1" * 750_000)])
        await until(lambda: service.ended)
    assert service.began == [(7, 1)]


@pytest.mark.virtual_time
@pytest.mark.parametrize("through_worker", [False, True])
@pytest.mark.parametrize("number", [7, 8], ids=["same value", "other value"])
async def test_an_app_warns_of_a_record_with_the_id_of_a_succeeded_job(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, through_worker: bool, number: int
) -> None:
    if through_worker:
        redirect(monkeypatch, valkey, None)
    service = Service(valkey.url)
    async with service.app:
        job = await service.queue.send(7, result=True)
        await job.result()
        await service.queue.sender.store("numbers", b"%d" % number, None, [("job-id", job.id), ("job-result", "")])
        await until(lambda: len(service.ended) == 2)
    logger = "redbroker.features.jobs.remote.store" if through_worker else "redbroker.features.jobs.storage.results"
    warnings = [record.getMessage() for record in caplog.records if record.name == logger]
    assert warnings == [f"numbers:0:1 stores no status or result, because its id {job.id} belongs to another record."]


@pytest.mark.virtual_time
async def test_a_locked_job_of_a_deleted_topic_ends(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    redirect(monkeypatch, valkey, None)
    service = Service(valkey.url)
    call = QueueCalls.call
    asked = []

    async def after_deletion(calls, queue, name, arguments):
        if name == "begin_unique":
            asked.append(name)
            arguments["topic"] = SimpleNamespace(id=uuid4())
        return await call(calls, queue, name, arguments)

    monkeypatch.setattr(QueueCalls, "call", after_deletion)
    async with service.app:
        await service.queue.send(7, unique="x")
        await until(lambda: asked and not service.health["running"])
    assert (len(asked), service.began) == (1, [])


@pytest.mark.virtual_time
async def test_a_busy_member_counts_the_jobs_that_wait(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    redirect(monkeypatch, valkey, None)
    app = RedBroker(valkey.url)
    jobs = app.queue("jobs", value=int)
    began: list[int] = []
    may_end = asyncio.Event()

    @jobs.worker(concurrency=1)
    async def work(number: int) -> None:
        began.append(number)
        await may_end.wait()

    async with app:
        await jobs.send(0)
        await until(lambda: began)
        for waiting_count in (1, 2, 3):
            await jobs.send(waiting_count)
            await asyncio.sleep(2 * COUNT_INTERVAL_S)
            assert app.health()["queues"][0]["waiting"] == waiting_count
        assert began == [0]
        may_end.set()
