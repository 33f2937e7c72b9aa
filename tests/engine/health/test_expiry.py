"""If Redis evicts keys with an expiry, only those have one that nothing depends on. The others end in time, too."""

import asyncio
import re
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

import redbroker
from redbroker import RedBroker
from redbroker.app.wiring.engine import open_engine
from redbroker.engine import Engine
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.health.expiry import Expiry
from redbroker.engine.log.offset_ranges import take_resend_lease
from redbroker.features.jobs.rules.tickets import build_ticket
from redbroker.features.jobs.storage.parts import JobParts
from redbroker.features.jobs.storage.redis_store import RedisStore
from redbroker.settings.config import Settings
from tests.engine.health.test_pressure import put
from tests.engine.transactions.test_markers import TransactionalProducer
from tests.support.servers import Server

pytestmark = pytest.mark.slow


MAY_BE_EVICTED = {
    r"\{(g:.*|meta)\}:activity_.*": ("store_activity.lua add_unread.lua", "reports for operators; no job reads them"),
    r"\{.*\}:shares:.*:parked": (
        "parked_jobs.lua key_lines.lua",
        "the jobs are then due after some minutes, and are parked again",
    ),
    r"\{meta\}:own_rules": ("announce_rules.lua", "only shown by doctor; each process writes it again"),
    r"\{meta\}:demand(s|_totals)": ("exchange_demands.lua", "each worker writes them again at its next exchange"),
    r"\{meta\}:maintainer.*": ("elect.lua", "another process may be elected, and two that maintain do no harm"),
    r"\{deleted:\d+\}:producers": ("delete_partition.lua", "saves an old producer one retry in a new topic"),
    r"\{g:unused\}:offset_transactions": ("end_offsets.lua", "the group has no offsets that a late call could undo"),
}
"""Keys, the file that gives them an expiry, and why their loss changes no stored result."""
DEADLINES = "rb:{meta}:deadlines"
CALLER = "c" * 16
REPLIER = "r" * 16


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    with Server("--maxmemory-policy", "volatile-lru") as server:
        yield server


@pytest.fixture
async def engine(server: Server) -> AsyncIterator[Engine]:
    server.command("FLUSHALL")
    async with open_engine(Settings(storage_url=server.url)) as engine:
        yield engine


def test_no_other_file_sets_an_expiry() -> None:
    sets = re.compile(r"""['"](P?EXPIRE(AT)?|P?SETEX|GETEX|[PE]X(AT)?)['"]""")
    paths = [each for kind in ("py", "lua") for each in Path(redbroker.__file__).parent.rglob(f"*.{kind}")]
    found = {each.name for each in paths if sets.search(each.read_text())}
    assert found == {"expire.lua", *(file for files, _ in MAY_BE_EVICTED.values() for file in files.split())}


async def test_only_the_listed_keys_have_an_expiry(engine: Engine, server: Server) -> None:
    app = RedBroker(server.url)

    @app.queue("work").function(result=True)
    async def work(seconds: float) -> None:
        await asyncio.sleep(seconds)

    topic = await engine.topics.create("orders", 1, {})
    producer = TransactionalProducer(engine)
    await producer.begin()
    await producer.write(deleted := await engine.topics.create("deleted", 1))
    await producer.commit_offset("g", Commit("orders", 0, 1))
    await engine.transactions.add("shop", producer.producer, groups=["unused"])
    await producer.end()
    await put(engine, deleted)
    await engine.topics.delete("deleted")
    await take_resend_lease(engine.storage, engine.log.partitions.get(topic, 0), "me", 60_000)
    async with app:
        await work.options(delay="1h", unique="a").send(0)
        assert await (await work.options(delay="1h").send(0)).cancel()
        running = await work.send(60)
        await (await work.send(0)).result()
        expiring = [key.decode() for key in server.command("KEYS", "*") if server.command("PTTL", key) >= 0]
        await running.cancel()
    assert len(server.command("KEYS", "rb:{r:*")) == 4 and len(expiring) >= 2
    assert [key for key in expiring if not re.fullmatch(f"rb:({'|'.join(MAY_BE_EVICTED)})", key)] == []


async def look(engine: Engine, server: Server) -> None:
    """Look at all noted hashes now."""
    await engine.storage.call(DEADLINES.encode(), "PING")
    for name in server.command("ZRANGE", DEADLINES, 0, -1):
        server.command("ZADD", DEADLINES, 0, name)
    await Expiry(engine.storage, engine.pressure, "rb").round()


async def test_a_hash_ends_at_its_time_and_leaves_nothing(engine: Engine, server: Server) -> None:
    await engine.part(JobParts).results.store("short", b"=", 1)
    await engine.part(JobParts).results.register("short", "q", b"{}", 0, topic="")  # a late sender does not prolong it
    await engine.part(JobParts).results.store("long", b"=", 3_600_000)
    await asyncio.sleep(0.002)
    await look(engine, server)
    assert server.command("KEYS", "rb:{r:*") == server.command("ZRANGE", DEADLINES, 0, -1) == [b"rb:{r:long}:result"]
    left_s = float(server.command("ZSCORE", DEADLINES, "rb:{r:long}:result")) / 1000 - int(server.command("TIME")[0])
    assert 3_500 < left_s < 3_602


@pytest.mark.parametrize("change", [("HSET", "cancel", 1), ("HSET", "version", 2), ("HSET", "id", 3), ("EXPIRE", 99)])
async def test_a_hash_that_has_changed_since_then_stays(engine: Engine, server: Server, change: tuple) -> None:
    await engine.part(JobParts).results.store("j", b"=", 1)
    server.command(change[0], "rb:{r:j}:result", *change[1:])
    await asyncio.sleep(0.002)
    await look(engine, server)
    assert server.command("EXISTS", "rb:{r:j}:result") and not server.command("EXISTS", DEADLINES)


async def test_a_change_during_a_look_is_not_forgotten(engine: Engine, server: Server) -> None:
    expiry = Expiry(engine.storage, engine.pressure, "rb")
    server.command("ZADD", DEADLINES, 0, "rb:{r:j}:result")
    claim, name = await expiry._change_deadlines(claim_max=1)
    await engine.part(JobParts).results.store("j", b"=")
    await expiry._change_deadlines(name, claim, 0)
    assert server.command("ZRANGE", DEADLINES, 0, -1) == [name]


async def leave_requests(store: RedisStore) -> tuple[str, str]:
    """Fill all keys of requests, as processes do that die. Return the tickets of one with a reply, and one in line."""
    now_ms, _ = await store.send_requests(CALLER, 1, {}, [], [])
    answered, refused = (build_ticket("normal", now_ms, now_ms + 30_000, CALLER, number) for number in (1, 2))
    await store.send_requests(CALLER, 2, {answered: b"first", refused: b"second"}, [], [])
    await store.take_requests(REPLIER, 1, 2, 0, [], [], {})
    await store.take_requests(REPLIER, 2, 0, 0, [], [], {refused: "0" * 8})
    await store.send_replies(CALLER, {answered: b"=1"}, 30_000)
    return answered, refused


async def test_an_eviction_neither_loses_nor_repeats_a_request(engine: Engine, server: Server) -> None:
    store = RedisStore(engine, "work")
    answered, waiting = await leave_requests(store)
    server.command("SET", "cached", 1, "EX", 3_600)
    server.command("CONFIG", "SET", "maxmemory", 1)
    assert server.command("GET", "cached") is None
    server.command("CONFIG", "SET", "maxmemory", 0)
    await store.send_requests(CALLER, 2, {answered: b"first"}, [], [])  # repeated after a lost connection
    assert list((await store.take_requests(REPLIER, 3, 2, 0, [], [], {})).bodies) == [waiting]
    assert await store.read_replies(CALLER, []) == {answered: b"=1"}


@pytest.mark.parametrize("is_over", [False, True])
async def test_the_keys_of_requests_end_at_their_time(engine: Engine, server: Server, is_over: bool) -> None:
    await leave_requests(RedisStore(engine, "work"))
    await engine.storage.call(DEADLINES.encode(), "PING")
    for name in server.command("ZRANGE", DEADLINES, 0, -1):
        left_s = int(server.command("HGET", name, "ends")) / 1000 - int(server.command("TIME")[0])
        assert 30 < left_s < 62
        if is_over:
            server.command("HSET", name, "ends", "1 ")
    await look(engine, server)
    assert len(server.command("KEYS", "rb:{r:*")) == (0 if is_over else 7)


async def test_the_keys_of_requests_follow_a_change_of_the_policy(engine: Engine, server: Server) -> None:
    store = RedisStore(engine, "work")
    now_ms, _ = await store.send_requests(CALLER, 1, {}, [], [])
    for number, policy in enumerate(["noeviction", "volatile-lru"] * 2, start=1):
        server.command("CONFIG", "SET", "maxmemory-policy", policy)
        await engine.pressure.check()
        ticket = build_ticket("normal", now_ms, now_ms + 600_000 // number, CALLER, number)
        await store.send_requests(CALLER, number, {ticket: b"body"}, [], [])
        ttls_s = [server.command("TTL", key) for key in server.command("KEYS", "rb:{r:*")]
        assert len(ttls_s) == 4
        assert all(ttl_s > 570 if policy == "noeviction" else ttl_s == -1 for ttl_s in ttls_s)
