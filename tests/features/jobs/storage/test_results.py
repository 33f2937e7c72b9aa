"""Results of jobs, in Redis and in memory."""

import asyncio
from functools import partial
from typing import Any

import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode
from redbroker.engine import Engine
from redbroker.features.jobs.rules.records import TTL_MS, JobDelivery
from redbroker.features.jobs.storage.parts import JobParts
from redbroker.features.jobs.storage.repeated import call_with_retries
from redbroker.settings.config import Settings
from tests.engine.shares.conftest import engine as engine
from tests.support.clusters import a_master
from tests.support.errors import error_of
from tests.support.failures import paused
from tests.support.servers import Server
from tests.support.signs import still_waits

pytestmark = pytest.mark.slow


async def test_a_result_ends_the_wait(engine: Engine) -> None:
    waiting = [asyncio.create_task(engine.part(JobParts).results.wait("j1", 5)) for _ in range(3)]
    assert await engine.part(JobParts).results.wait("j1", 0.1) is None
    await engine.part(JobParts).results.store("j1", b"42")
    assert await asyncio.gather(*waiting) == [b"42"] * 3
    assert await engine.part(JobParts).results.wait("j1", 0) == b"42"
    assert await engine.part(JobParts).results.wait("j2", 0) is None


async def test_a_result_expires(valkey: Server) -> None:
    async with open_engine(Settings(storage_url=valkey.url)) as engine:
        await engine.part(JobParts).results.store("j1", b"42")
    assert 0 < valkey.command("PTTL", "rb:{r:j1}:result") <= TTL_MS


async def test_what_a_failover_must_not_undo_waits_for_the_copies_of_its_queue() -> None:
    with a_master() as (master, replica):
        async with open_engine(Settings(storage_url=master.url, replicas=1)) as engine:
            await engine.topics.ensure("quick", 1, {"min.insync.replicas": "1"})
            results = engine.part(JobParts).results
            await results.register("j1", "safe", b"{}", 0, topic="safe")
            results._timeout_ms = 100
            replica.stop()
            for write in (
                lambda: results.register("j2", "safe", b"{}", 0, topic="safe"),
                lambda: results.store("j2", b"=1", topic="safe"),
                lambda: results.cancel("j1", b"!", topic="safe"),
            ):
                assert await error_of(write()) is ErrorCode.REQUEST_TIMED_OUT
            unconfirmed = [("j5", b"{}", 0), ("j6", b"{}", 0)]
            assert await results.register_new("safe", unconfirmed, topic="safe") == unconfirmed
            assert await results.register_new("safe", [("j7", b"{}", 0), ("j8", b"{}", 0)], topic="") == []
            await results.store("j3", b"=1", topic="quick")
            await results.register("j4", "safe", b"{}", 0, topic="")
            before = master.info("master_repl_offset")
            assert await results.cancel("j1", b"!", topic="quick")
            assert master.info("master_repl_offset") != before  # a repeated call writes, so WAIT covers it
            replica.cont()


async def test_a_job_is_skipped_only_when_the_replicas_have_its_cancellation() -> None:
    with a_master() as (master, replica):
        async with open_engine(Settings(storage_url=master.url, replicas=1)) as engine:
            results = engine.part(JobParts).results
            begin = partial(results.begin, queue="safe", attempt=1, lock_ms=1_000, keep_ms=60_000, if_cancelled=b"!")
            await results.register("j1", "safe", b"{}", 0, topic="safe")
            timeout_ms = results._timeout_ms
            results._timeout_ms = 100
            with paused(replica):
                assert await error_of(results.cancel("j1", b"!", topic="safe")) is ErrorCode.REQUEST_TIMED_OUT
                assert await error_of(begin("j1")) is ErrorCode.REQUEST_TIMED_OUT
                assert master.command("PTTL", "rb:{r:j1}:result") > TTL_MS  # the next try must still find it
                assert await begin("j2") is True  # other jobs wait for no replica
            results._timeout_ms = timeout_ms
            assert await begin("j1") is False
            assert replica.command("HGET", "rb:{r:j1}:result", "cancel") is not None
            assert 0 < master.command("PTTL", "rb:{r:j1}:result") <= 60_000


async def test_the_result_of_a_delivery_waits_for_the_copies_of_its_queue() -> None:
    with a_master() as (master, replica):
        async with open_engine(Settings(storage_url=master.url, replicas=1)) as engine:
            results = engine.part(JobParts).results
            delivery = JobDelivery("safe", partition=0, offset=0, digest="ab", member="ann", attempt=1)
            await results.begin("j1", "safe", 1, lock_ms=60_000, keep_ms=60_000, if_cancelled=b"!", delivery=delivery)
            store = partial(results.store, "j1", b"=1", topic="safe", queue="safe", delivery=delivery)
            timeout_ms = results._timeout_ms
            results._timeout_ms = 100
            with paused(replica):
                assert await error_of(store()) is ErrorCode.REQUEST_TIMED_OUT
            results._timeout_ms = timeout_ms
            await store()
            assert replica.command("HGET", "rb:{r:j1}:result", "value") is not None


async def test_a_job_runs_if_its_cancellation_is_lost_before_the_replicas_have_it(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_engine(Settings(storage_url=valkey.url)) as engine:
        results = engine.part(JobParts).results
        await results.register("j1", "safe", b"{}", 0, topic="")
        assert await results.cancel("j1", b"!")
        write = results._write

        async def write_and_lose_cancellation(*args: Any) -> Any:
            reply = await write(*args)
            valkey.command("HDEL", "rb:{r:j1}:result", "cancel", "value")
            return reply

        monkeypatch.setattr(results, "_write", write_and_lose_cancellation)
        begin = partial(results.begin, "j1", "safe", 1, lock_ms=60_000, keep_ms=60_000, if_cancelled=b"!")
        assert await call_with_retries(begin) is True
        assert (await results.read("j1")).is_running


async def test_a_late_attempt_that_fails_does_not_replace_a_success(engine: Engine) -> None:
    for value in (b"!first", b"=1", b"!late"):
        await engine.part(JobParts).results.store("j1", value)
    assert await engine.part(JobParts).results.wait("j1", 0) == b"=1"


@pytest.mark.parametrize(
    "value", [b"=", b'=" 1 2 "', b"=\x00 \xff%", b"=\x01 ", b"=" + b" " * 5_000, b"!no 1"], ids=len
)
async def test_a_result_is_the_same_with_and_without_its_notification(engine: Engine, value: bytes) -> None:
    waiting = asyncio.create_task(engine.part(JobParts).results.wait("j1", 15))
    assert await still_waits(waiting, engine.notifications)
    await engine.part(JobParts).results.store("j1", value)
    assert await waiting == value == await engine.part(JobParts).results.wait("j1", 0)
