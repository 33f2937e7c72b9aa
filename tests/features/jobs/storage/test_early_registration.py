"""A lone job with `result=` takes one round trip, and whatever happens, its state names its record in the log."""

import asyncio
import json
import logging
import random
from typing import Any

import pytest

from redbroker import Admin, DeliveryError, RedBroker
from redbroker.client.types import Sent
from redbroker.engine.redis.connection import Connection
from redbroker.engine.scripts import script
from redbroker.features import jobs
from redbroker.features.jobs.app.queue import Queue
from redbroker.features.jobs.app.sent_job import SentJob
from redbroker.features.jobs.rules.records import TTL_MS
from redbroker.features.jobs.storage.early_registration import EarlyRegistration
from redbroker.features.jobs.storage.results import UNFINISHED_MS, Results
from redbroker.wire.records import iter_records
from tests.support.closing_proxy import ClosingProxy
from tests.support.clusters import Cluster, a_master
from tests.support.rewriting_proxy import error, proxy_to
from tests.support.servers import Server

pytestmark = pytest.mark.slow


APPEND = script("append").sha
EARLY = script("register_appended", jobs.LUA).sha
LATE = script("change_job", jobs.LUA).sha


def build_key(job: SentJob) -> str:
    return f"rb:{{r:{job.id}}}:result"


def check_states(server: Server, jobs: list[SentJob]) -> None:
    """The referee: find each job in the streams themselves, once, and compare its state with that position."""
    positions: dict[str, list[tuple[int, int]]] = {}
    for partition in range(4):
        for entry_id, (_, batch) in server.command("XRANGE", f"rb:{{q:{partition}}}:log", "-", "+"):
            records = list(iter_records(batch))
            last_offset = int(entry_id.split(b"-")[1])
            for offset, record in enumerate(records, start=last_offset + 1 - len(records)):
                job_id = bytes(dict(record.headers).get("job-id") or b"").decode()
                positions.setdefault(job_id, []).append((partition, offset))
    for job in jobs:
        origin = json.loads(server.command("HGET", build_key(job), "sent"))
        assert positions[job.id] == [(origin["partition"], origin["offset"])]


def record_writes(monkeypatch: pytest.MonkeyPatch) -> list[list[bytes]]:
    """Return a list that gets, for each write to Redis from now on, the scripts of a send that it has."""
    writes = []
    flush = Connection.flush

    def recording_flush(connection: Connection) -> None:
        data = b"".join(connection._unsent)
        if scripts := [sha for sha in (APPEND, EARLY, LATE) if sha in data]:
            writes.append(scripts)
        flush(connection)

    monkeypatch.setattr(Connection, "flush", recording_flush)
    return writes


def declare(url: str, partitions: int = 1, **settings: Any) -> tuple[RedBroker, Queue[bytes]]:
    app = RedBroker(url, **settings)
    return app, app.queue("q", partitions=partitions)


def list_warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize("settings", [{}, {"acks": 1}, {"linger_ms": 1}, {"compression": "gzip"}], ids=str)
async def test_a_lone_send_is_one_write(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, settings: dict[str, Any]
) -> None:
    app, queue = declare(valkey.url, partitions=4, **settings)
    async with app.sending():
        await queue.send(b"first", result=True)
        writes = record_writes(monkeypatch)
        jobs = [
            await queue.send(b"a", result=True),
            await queue.send(b"b", result="1d", key="ann", expires="1h"),
            await queue.send(b"c" * 5_000, result=True),
        ]
        assert writes == [[APPEND, EARLY]] * 3
    check_states(valkey, jobs)


async def test_with_a_replica_it_is_one_write_and_the_replica_has_the_state(monkeypatch: pytest.MonkeyPatch) -> None:
    with a_master() as (master, replica):
        app, queue = declare(master.url, replicas=1)
        async with app.sending():
            await queue.send(b"first", result=True)
            writes = record_writes(monkeypatch)
            for _ in range(5):
                check_states(replica, [await queue.send(b"a", result=True)])
            assert writes == [[APPEND, EARLY]] * 5


async def test_in_a_cluster_the_state_follows_the_reply(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    app, queue = declare(cluster.url)
    async with app.sending():
        writes = record_writes(monkeypatch)
        job = await queue.send(b"a", result=True)
        assert not any(EARLY in scripts for scripts in writes)
        assert await app.job(job.id).cancel()


@pytest.mark.parametrize("reply", [(1, 0), (0, 1), None], ids=["too few replicas", "another offset", "no reply"])
async def test_the_sender_registers_the_job_again_after(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, reply: tuple[int, int] | None
) -> None:
    future = asyncio.get_running_loop().create_future()
    if reply is not None:
        future.set_result(reply)
    follow = EarlyRegistration.follow
    monkeypatch.setattr(
        EarlyRegistration, "follow", lambda self, partition, batch, _: follow(self, partition, batch, 1)
    )
    monkeypatch.setattr(Results, "register_appended", lambda *_, **__: future)
    app, queue = declare(valkey.url)
    async with app.sending():
        await queue.send(b"first")
        check_states(valkey, [await queue.send(b"a", result=True)])


@pytest.mark.parametrize("policy", ["noeviction", "volatile-lru"])
async def test_it_stores_the_same_as_a_registration_after_the_append(valkey: Server, policy: str) -> None:
    valkey.command("CONFIG", "SET", "maxmemory", "1gb", "maxmemory-policy", policy)
    states = []
    try:
        for offset, is_early in enumerate([True, False]):
            app, queue = declare(valkey.url, enable_idempotence=is_early)
            function = queue.function(name="f", result="1d")(lambda: None)
            async with app.sending():
                key = build_key(await function.send())
            sent = valkey.command("HGET", key, "sent").replace(b'"offset":%d' % offset, b"")
            expires = valkey.command("PTTL", key) > UNFINISHED_MS - TTL_MS
            states.append((sent, valkey.command("HKEYS", key), expires))
            assert expires is (policy == "noeviction")
    finally:
        valkey.command("CONFIG", "SET", "maxmemory", "0", "maxmemory-policy", "noeviction")
    assert states[0] == states[1]


async def test_senders_that_race_with_each_other_and_a_worker_get_their_own_offsets_and_results(
    valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    app, queue = declare(valkey.url, partitions=2)
    other_app, other_queue = declare(valkey.url, partitions=2)
    values_by_job: dict[SentJob, int] = {}

    @queue.worker
    async def parse(value: bytes) -> int:
        return int(value)

    async def send_some(to_queue: Queue[bytes], seed: int) -> None:
        draw = random.Random(seed)
        for _ in range(40):
            await asyncio.sleep(draw.choice([0, 0, 0.001]))
            value = draw.getrandbits(32)
            has_result = draw.random() < 0.7
            job = await to_queue.send(b"%d" % value, result=has_result)
            if has_result:
                values_by_job[job] = value

    async with app, other_app.sending():
        caplog.clear()  # of the advice on this Redis
        await asyncio.gather(*map(send_some, [queue, other_queue] * 3, range(6)))
        for job, value in values_by_job.items():
            assert await job.result() == value
        check_states(valkey, list(values_by_job))
    assert not list_warnings(caplog)


async def test_a_job_is_not_taken_for_the_record_before_it(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    app, queue = declare(valkey.url, partitions=2, linger_ms=1)
    async with app.sending():
        await asyncio.gather(queue.send(b"first"), queue.send(b"first"))
        writes = record_writes(monkeypatch)
        _, job = await asyncio.gather(queue.send(b"plain"), queue.send(b"a", result=True))
        assert not any(EARLY in scripts for scripts in writes)
    check_states(valkey, [job])


async def test_a_rejected_job_leaves_no_state(valkey: Server) -> None:
    def reject(words: list[bytes]) -> list[bytes] | None:
        return error("NOPERM no") if APPEND in words and b"wrong" in words[-1] else None

    async with proxy_to(valkey, reject) as proxy:
        app, queue = declare(proxy.url)
        async with app.sending():
            await queue.send(b"first")
            for value in (b"wrong", b"wrong in the next epoch", random.randbytes(2 << 20)):
                with pytest.raises(DeliveryError):
                    await queue.send(value, result=True)
            job = await queue.send(b"a", result=True)
    assert valkey.command("KEYS", "*:result") == [build_key(job).encode()]
    check_states(valkey, [job])


@pytest.mark.parametrize("rejection", ["CROSSSLOT Keys don't hash to the same slot", "ERR keys of several shards"])
async def test_a_proxy_that_rejects_two_slots_is_asked_once(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, rejection: str
) -> None:
    async with proxy_to(valkey, lambda words: error(rejection) if EARLY in words else None) as proxy:
        app, queue = declare(proxy.url)
        async with app.sending():
            caplog.clear()  # of the advice on this Redis
            writes = record_writes(monkeypatch)
            jobs = [await queue.send(b"a", result=True) for _ in range(3)]
    assert sum(EARLY in scripts for scripts in writes) == 1
    check_states(valkey, jobs)
    assert not list_warnings(caplog)


@pytest.mark.parametrize("fault", ["lost reply", "lost scripts", "lost data"])
async def test_the_job_and_its_state_are_stored_once_after(valkey: Server, fault: str) -> None:
    with ClosingProxy(valkey.port) as proxy:
        app, queue = declare(f"redis://127.0.0.1:{proxy.port}")
        async with app.sending():
            await asyncio.gather(*(queue.send(b"first", result=True) for _ in range(77)))
            if fault == "lost reply":
                proxy.lose_next = b":77\r\n"
            elif fault == "lost scripts":
                valkey.command("SCRIPT", "FLUSH")
            else:
                valkey.command("FLUSHALL")
            job = await queue.send(b"a", result=True)
            assert proxy.lose_next is None
            check_states(valkey, [job])
            assert await app.job(job.id).cancel()


async def test_a_call_that_arrives_after_the_end_of_its_job_changes_nothing(valkey: Server) -> None:
    calls: list[list[bytes]] = []
    async with proxy_to(valkey, lambda words: calls.append(words) if EARLY in words else None) as proxy:
        app, queue = declare(proxy.url)
        queue.worker(lambda value: 5)
        async with app:
            job = await queue.send(b"a", result=True)
            assert await job.result() == 5
    state = valkey.command("HGETALL", build_key(job))
    assert valkey.command(*calls[0]) == -1
    assert valkey.command("HGETALL", build_key(job)) == state
    assert valkey.command("PTTL", build_key(job)) <= TTL_MS


async def test_a_job_that_is_sent_again_to_a_new_topic_gets_its_result_before_its_state_is_corrected(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    app, queue = declare(valkey.url)
    service, service_queue = declare(valkey.url)
    has_run = asyncio.Event()
    append_job = queue._append_job

    @service_queue.worker
    async def work(value: bytes) -> int:
        if value == b"job":
            has_run.set()
        await has_run.wait()
        return 5

    async def append_twice_and_reply_late(topic: str, *record: Any) -> Sent:
        await append_job(topic, *record)  # as if its reply were lost
        async with Admin(valkey.url) as admin:
            await admin.delete_topic(topic)
        async with service:
            await service_queue.send(b"unfinished, at the old offset of the job")
            sent = await append_job(topic, *record)
            await has_run.wait()
        return sent

    monkeypatch.setattr(queue, "_append_job", append_twice_and_reply_late)
    async with app.sending():
        job = await queue.send(b"job", result=True)
        assert await job.result() == 5
