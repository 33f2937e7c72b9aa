"""Redis is also the cache of another program."""

import logging
import re
from collections.abc import Iterator

import pytest
from prometheus_client import CollectorRegistry

from redbroker import Producer, RedBroker
from redbroker.admin.doctor.findings import examine
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.app.wiring.engine import EXTENSIONS, open_engine
from redbroker.base.errors import KafkaError
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.redis import neighbours
from redbroker.engine.redis.permissions import format_acl_rules
from redbroker.engine.redis.storage import RedisStorage
from redbroker.settings.config import Settings
from tests.engine.health.test_pressure import put
from tests.support.clusters import Cluster
from tests.support.command import command
from tests.support.repetitions import in_long
from tests.support.servers import Server

pytestmark = pytest.mark.slow


LIMIT = 16_000_000
FILL = "for i = 1, ARGV[2] do redis.call('SET', ARGV[1] .. i, string.rep('x', ARGV[3]), unpack(ARGV, 4)) end"
DROP = "for _, k in ipairs(redis.call('KEYS', '*')) do if redis.call('TTL', k) >= 0 then redis.call('DEL', k) end end"


@pytest.fixture(scope="module")
def running() -> Iterator[Server]:
    with Server("--maxmemory", str(LIMIT), "--maxmemory-policy", "volatile-lru") as server:
        server.command("ACL", "SETUSER", "app", ">secret", *format_acl_rules("rb", worker=True).split())
        yield server


@pytest.fixture
def server(running: Server) -> Server:
    running.command("FLUSHALL")
    return running


def fill(server: Server, name: str, count: int, nbytes: int, *, database: int = 0, expires: bool = True) -> None:
    server.commands(("SELECT", database), ("EVAL", FILL, 0, name, count, nbytes, *("EX", 3600) * expires))


@pytest.mark.parametrize(
    "case", ["other database", "no permissions", "lasting keys", *in_long("same database", "mixed sizes")]
)
async def test_a_cache_does_not_count_as_full_but_what_cannot_be_evicted_does(server: Server, case: str) -> None:
    if case == "mixed sizes":
        fill(server, "counter", 5_000, 10)
    if case == "lasting keys":
        fill(server, "flag", 3_000, 10, expires=False)
        fill(server, "large", 1, 5_000_000, expires=False, database=2)
    fill(server, "page:{7}:", 1_600, 10_000, database=int(case == "other database"))
    url = server.url.replace("//", "//app:secret@") if case == "no permissions" else server.url
    async with open_engine(Settings(storage_url=url, memory_check_ms=60_000)) as engine:
        assert int(server.info("used_memory")) > 0.9 * LIMIT
        assert not (engine.pressure.is_memory_short or engine.pressure.filling.is_set())
        assert not [
            each
            for each in (await examine(engine.settings, EXTENSIONS, ADMIN_EXTENSIONS))[1]
            if "of maxmemory" in each.sentence
        ]
        topic = await engine.topics.create("t", 1, {"retention.ms": "-1"})
        while not isinstance(result := await put(engine, topic), KafkaError):
            await engine.pressure.check()
        assert "memory.refuse.share" in result.message
        assert await engine.offsets.commit("g", [Commit("t", 0, 1)]) == [None]
        server.command("SET", "room", "x" * 100_000, "EX", 1)  # Redis itself rejects nothing yet
        for database in (0, 1):
            server.commands(("SELECT", database), ("EVAL", DROP, 0))
        assert (0.8 if case == "no permissions" else 0.9) < int(server.info("used_memory")) / LIMIT < 0.985
        await engine.topics.configure("t", {"retention.ms": "1"})
        await engine.janitor.trim()
        await engine.pressure.check()
        assert not engine.pressure.is_memory_short


@pytest.mark.parametrize(
    ("small", "count", "large", "nbytes"),
    [
        ("rb:{r:stored-by-0.7}:", 3_000, 70, 190_000),
        *in_long(("counter", 5_000, 14, 900_000), ("counter", 3_000, 70, 190_000)),
    ],
)
async def test_a_cache_with_very_uneven_values_neither_counts_as_full_nor_hides_records(
    server: Server, small: str, count: int, large: int, nbytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(neighbours, "BACKOFF_FACTOR", 0)  # records arrive much faster than checks usually do
    fill(server, "page", large, nbytes)  # the oldest, so Redis evicts them first, and the number of keys hardly falls
    server.command("CONFIG", "SET", "maxmemory-policy", "volatile-ttl")
    server.command("EVAL", FILL, 0, small, count, 10, "EX", 7200)
    try:
        async with open_engine(Settings(storage_url=server.url, memory_check_ms=60_000)) as engine:
            assert int(server.info("used_memory")) > 0.85 * LIMIT and not engine.pressure.filling.is_set()
            topic = await engine.topics.create("t", 1, {"retention.ms": "-1"})
            while not isinstance(result := await put(engine, topic), KafkaError):
                await engine.pressure.check()
            assert "memory.refuse.share" in result.message
            assert await engine.offsets.commit("g", [Commit("t", 0, 1)]) == [None]
            server.command("EVAL", DROP, 0)
            assert 0.75 < int(server.info("used_memory")) / LIMIT < 0.98, "neither far too early nor too late"
    finally:
        server.command("CONFIG", "SET", "maxmemory-policy", "volatile-lru")


async def test_a_shared_database_is_a_risk_that_stops_nothing(server: Server, caplog: pytest.LogCaptureFixture) -> None:
    async def risks() -> list[str]:
        return [
            str(each)
            for each in (await examine(Settings(storage_url=server.url), EXTENSIONS, ADMIN_EXTENSIONS))[1]
            if "FLUSHDB" in each.loses
        ]

    async with open_engine(Settings(storage_url=server.url, key_prefix="other")) as engine:
        await engine.topics.create("t")
    fill(server, "session-", 1, 1, database=1)
    assert await risks() == []
    fill(server, "session-:{7}:", 1, 1)
    [risk] = await risks()
    assert "cache.clear()" in risk and "another database" in risk and "session-" not in risk
    server.command("CONFIG", "SET", "appendonly", "yes")
    try:
        async with Producer(server.url, storage_disposable=False):
            assert risk in caplog.messages
    finally:
        server.command("CONFIG", "SET", "appendonly", "no")


def test_doctor_shows_a_shared_database_but_does_not_fail_for_it() -> None:
    with Server("--appendonly", "yes", "--maxmemory", str(LIMIT), password="a-long-password-" * 3) as server:
        server.command("SET", "page", 1)
        result = command("doctor", "--storage", server.url)
    assert result.code == 0, result
    assert "database 0 is shared with other programs" in result.out
    assert "This risk does not change the exit code." in result.out


async def test_a_cluster_has_no_other_database_for_the_cache(cluster: Cluster) -> None:
    async with open_engine(Settings(storage_url=cluster.url)) as engine:
        assert isinstance(engine.storage, RedisStorage)
        await engine.storage.call(b"page", "SET", "page", 1)
        try:
            assert {each.fix for each in await neighbours.check_shared(engine.storage)} == {"give them another server"}
        finally:
            await engine.storage.call(b"page", "DEL", "page")


@pytest.mark.parametrize("is_used_again", [False, True])
async def test_an_app_says_and_counts_that_its_data_are_gone(
    server: Server, is_used_again: bool, caplog: pytest.LogCaptureFixture
) -> None:
    app = RedBroker(server.url)
    registry = CollectorRegistry()
    mails = app.queue("mails", value=int)
    app.metrics(registry)
    async with app:
        await mails.send(1)
        topics = app.connection.engine.topics
        await topics.reload()
        async with topics._read_lock:  # it looks only after another process has created a topic
            server.command("FLUSHDB")
            if is_used_again:
                async with open_engine(Settings(storage_url=server.url)) as other:
                    await other.topics.create("mails")
        for _ in range(2):
            await topics.reload()
        assert registry.get_sample_value("redbroker_client_redis_losses_total") == 1
    [said] = [each for each in caplog.records if re.search("emptied.*FLUSHDB", each.getMessage())]
    assert said.levelno == logging.ERROR
