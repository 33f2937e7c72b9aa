"""Workers: node ids, heartbeats, timeouts, and leaders."""

import asyncio
import time
from types import SimpleNamespace
from typing import Any

import anyio
import orjson
import pytest

from redbroker.app.wiring.engine import EXTENSIONS
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.keys import MetaKeys
from redbroker.engine.metadata import workers as module
from redbroker.engine.metadata.rendezvous import Worker
from redbroker.engine.metadata.workers import Workers
from redbroker.engine.redis.storage import RedisStorage
from redbroker.settings.config import Settings
from tests.support.background import running
from tests.support.errors import raises_code
from tests.support.failures import paused
from tests.support.servers import Server
from tests.support.storages import opened
from tests.support.waiting import until

pytestmark = pytest.mark.slow


TIMEOUT_MS = 60_000
KEYS = MetaKeys("rb")


def workers(storage: RedisStorage) -> Workers:
    return Workers(storage, KEYS, Settings(worker_timeout_ms=TIMEOUT_MS, worker_heartbeat_ms=50))


def age(valkey: Any, node_id: int, ms: int) -> None:
    """Make a worker's last heartbeat older."""
    valkey.command("ZINCRBY", KEYS.beats, -ms, node_id)


# --- live workers ---------------------------------------------------------------------------------------------


async def test_an_address_keeps_its_small_node_id(storage):
    first = workers(storage)
    second = workers(storage)
    assert await first.register("127.0.0.1", 9092, "zone-a") == 0
    assert await second.register("127.0.0.1", 9093) == 1
    await first.deregister()
    assert first.node_id == -1
    assert await workers(storage).register("127.0.0.1", 9092) == 0
    await second.refresh()
    assert second.live() == (Worker(0, "127.0.0.1", 9092), Worker(1, "127.0.0.1", 9093))


async def test_the_callback_runs_once_for_each_worker_that_leaves(storage):
    calls = []
    settings = Settings(worker_timeout_ms=TIMEOUT_MS)
    first, app = (Workers(storage, KEYS, settings, on_gone=lambda n=n: calls.append(n)) for n in ("gone", "app"))
    second = workers(storage)
    await first.register("127.0.0.1", 9092)
    await second.register("127.0.0.1", 9093)
    await first.refresh()
    await app.refresh()
    assert calls == []
    await second.deregister()
    for each in (first, first, app):
        await each.refresh()
    assert calls == ["gone"], "the producers of an app send nothing through workers"


async def test_a_worker_that_has_seen_a_loss_of_redis_does_not_count_as_gone(storage, valkey):
    """Otherwise, producers that the restored logs do not know would be rejected for half a minute."""
    calls = []
    worker = Workers(storage, KEYS, Settings(worker_timeout_ms=TIMEOUT_MS), on_gone=lambda: calls.append("gone"))
    await worker.register("127.0.0.1", 9092, listeners=[("PLAIN", "127.0.0.1", 9092)])
    [before] = worker.live()
    valkey.command("FLUSHALL")
    worker.losses = lambda: 1
    await worker.refresh()
    assert worker.live() != (before,)
    assert calls == []


async def test_another_worker_that_publishes_a_new_state_does_not_count_as_gone(storage):
    calls = []
    first = Workers(storage, KEYS, Settings(worker_timeout_ms=TIMEOUT_MS), on_gone=lambda: calls.append("gone"))
    second = workers(storage)
    await first.register("127.0.0.1", 9092)
    await second.register("127.0.0.1", 9093, listeners=[("PLAIN", "127.0.0.1", 9093)])
    await first.refresh()
    before = first.live()
    second.losses = lambda: 1
    await second.refresh()
    await first.refresh()
    assert first.live() != before
    assert calls == []


async def test_the_callback_runs_when_a_process_first_sees_other_workers(storage):
    calls = []
    settings = Settings(worker_timeout_ms=TIMEOUT_MS)
    first, second = (Workers(storage, KEYS, settings, on_gone=lambda n=n: calls.append(n)) for n in (1, 2))
    await first.refresh()
    await first.register("127.0.0.1", 9092)
    assert calls == []
    await second.refresh()
    await second.register("127.0.0.1", 9093)
    await first.refresh()
    assert calls == [2]


async def test_workers_that_register_at_the_same_time_get_different_ids(storage):
    each = [workers(storage) for _ in range(30)]
    async with anyio.create_task_group() as group:
        for port, worker in enumerate(each):
            group.start_soon(worker.register, "h", port + 1)
    assert sorted(worker.node_id for worker in each) == list(range(30))
    await each[0].refresh()
    assert len(each[0].live()) == 30


async def test_addresses_that_exceed_the_limit_lose_their_node_id(storage, monkeypatch):
    monkeypatch.setattr(module, "NODES_MAX", 3)
    for port in (1, 2, 3):
        worker = workers(storage)
        await worker.register("h", port)
        if port != 2:
            await worker.deregister()
    assert await workers(storage).register("h", 9) == 0
    assert await storage.call(KEYS.nodes, "HGETALL", KEYS.nodes) == [b"h:2", b"1", b"h:9", b"0"]


async def test_the_heartbeat_of_a_worker_removes_dead_ones(storage, valkey):
    alive = workers(storage)
    dead = workers(storage)
    await alive.register("h", 1)
    await dead.register("h", 2)
    await alive.refresh()
    assert len(alive.live()) == 2
    pass_time(valkey, 2 * TIMEOUT_MS)  # the next heartbeat renews both
    await alive.refresh()
    age(valkey, dead.node_id, TIMEOUT_MS - 10_000)
    await alive.refresh()
    assert len(alive.live()) == 2
    age(valkey, dead.node_id, 10_001)
    assert await alive.find_missing() == {}
    await alive.refresh()
    assert alive.live() == (Worker(0, "h", 1),)
    assert list(await alive.find_missing()) == ["h:2"]
    await dead.refresh()  # it joins again
    assert await alive.find_missing() == {}


async def test_workers_see_when_the_certificates_of_others_end(storage):
    encrypted = workers(storage)
    other = workers(storage)
    encrypted.certificate_ends_s = lambda: 1_800_000_000.5
    await encrypted.register("h", 1)
    await other.register("h", 2)
    assert other.certificates() == {"h:1": 1_800_000_000}
    encrypted.certificate_ends_s = lambda: 1_900_000_000.0  # its files were replaced
    await encrypted.refresh()
    await other.refresh()
    assert other.certificates() == {"h:1": 1_900_000_000}


STORIES = {
    "it is killed": ("kill 2, notice", [2]),
    "it stays missing": ("kill 2, notice, later", [2]),
    "it returns": ("kill 2, notice, start 2", []),
    "it is stopped": ("stop 2, notice", []),
    "it is stopped after a long pause": ("kill 2, notice, stop 2", []),
    "a rolling update": ("stop 2, start 2, stop 3, start 3, notice", []),
    "a rolling update to new addresses": ("start 4, stop 2, start 5, stop 3, notice", []),
    "it is replaced": ("kill 2, notice, start 4", []),
    "it is replaced before its timeout": ("kill 2, start 4, notice", []),
    "it is replaced at an old address": ("stop 3, later, kill 2, notice, start 3", []),
    "the same before its timeout": ("stop 3, later, kill 2, start 3, notice", []),
    "the address of a replaced one is used again": ("kill 2, start 4, notice, kill 3, notice, start 2", []),
    "one replaces only one": ("kill 2, kill 3, start 4, notice", [3]),
    "the one that was killed last is replaced": ("kill 2, notice, kill 3, start 4, notice", [2]),
    "one that was added before replaces none": ("start 4, later, kill 2, notice", [2]),
    "a restart of another replaces none": ("kill 2, notice, stop 3, later, start 3", [2]),
    "neither does one that began just before": ("stop 3, kill 2, start 3, notice", [2]),
    "nor one after a kill": ("kill 2, kill 3, start 3, notice", [2]),
    "it is forgotten": ("kill 2, kill 3, notice, forget 2", [3]),
    "the last ones are killed": ("kill 1, kill 2, kill 3, notice", [1, 2, 3]),
    "one of them is forgotten": ("kill 1, kill 2, kill 3, notice, forget 1", [2, 3]),
    "they are replaced much later": ("kill 1, kill 2, kill 3, later, start 4, start 5, start 6, notice", []),
}
"""What happens to the workers 1, 2 and 3, and which are missing then. `notice`: the timeout is over."""


def pass_time(valkey: Any, ms: int) -> None:
    """Make all stored times older."""
    valkey.command(
        "EVAL",
        """local function each(key, change)
          local all = redis.call('HGETALL', key)
          for i = 1, #all, 2 do redis.call('HSET', key, all[i], change(all[i + 1])) end
        end
        local function older(text)
          return (text:gsub('^%d+', function(time) return string.format('%.0f', math.max(0, time - ARGV[1])) end))
        end
        each(KEYS[1], older)
        each(KEYS[2], older)
        each(KEYS[3], function(stored) return (stored:gsub('("started_ms":)(%d+)', function(name, time)
          return name .. older(time) end)) end)
        for _, id in ipairs(redis.call('ZRANGE', KEYS[4], 0, -1)) do
          redis.call('ZINCRBY', KEYS[4], -ARGV[1], id)
        end""",
        4,
        KEYS.missing,
        KEYS.absent,
        KEYS.workers,
        KEYS.beats,
        ms,
    )


@pytest.mark.parametrize("story", STORIES)
async def test_which_workers_are_missing(storage, valkey, story):
    steps, expected = STORIES[story]
    started = {}
    alive = set()
    app = workers(storage)
    for step in f"start 1, start 2, start 3, {steps}".split(", "):
        verb, _, port = step.partition(" ")
        if verb == "start":
            started[port] = workers(storage)
            await started[port].register("h", int(port))
            alive.add(port)
        elif verb == "stop":
            await started[port].deregister()
        elif verb == "forget":
            assert await app.forget(f"h:{port}")
        alive -= {port} if verb in ("stop", "kill") else set()
        pass_time(valkey, {"notice": TIMEOUT_MS + 1, "later": 40 * 86_400_000}.get(verb, 10))
        now_ms = time.time_ns() // 1_000_000
        for each in alive:
            valkey.command("ZADD", KEYS.beats, now_ms, started[each].node_id)
        for each in alive:
            await started[each].refresh()
    await app.refresh()
    assert list(await app.find_missing()) == [f"h:{port}" for port in expected]
    assert valkey.command("PTTL", KEYS.missing) < 0
    for port in alive:
        assert not await app.forget(f"h:{port}")


async def test_what_is_stored_about_missing_workers_has_a_limit(storage, valkey, monkeypatch):
    monkeypatch.setattr(module, "NODES_MAX", 3)
    alive = workers(storage)
    others = [workers(storage) for _ in range(5)]
    for port in range(10, 20):
        await alive.register("h", port)
        await alive.deregister()
    assert valkey.command("HLEN", KEYS.absent) <= 3
    for port, each in enumerate([alive, *others]):
        await each.register("h", port)
    valkey.command("DEL", KEYS.absent)  # none of them replaces another
    for each in others:
        age(valkey, each.node_id, TIMEOUT_MS + 1)
    await alive.refresh()
    assert len(await alive.find_missing()) == 3


async def test_a_worker_that_was_removed_by_mistake_joins_again_with_its_id(storage, valkey, caplog):
    slow = workers(storage)
    other = workers(storage)
    await slow.register("h", 1)
    await other.register("h", 2)
    age(valkey, slow.node_id, TIMEOUT_MS + 1)
    await other.refresh()
    assert other.live() == (Worker(1, "h", 2),)
    await slow.refresh()
    assert "sent no heartbeat for worker_timeout_ms" in caplog.text
    assert slow.node_id == 0
    await other.refresh()
    assert len(other.live()) == 2


async def test_workers_stay_after_redis_was_down_or_its_clock_was_set_forward(storage, valkey):
    first = workers(storage)
    second = workers(storage)
    await first.register("h", 1)
    await second.register("h", 2)
    for node_id in (0, 1):
        age(valkey, node_id, 3_600_000)
    await first.refresh()
    assert len(first.live()) == 2
    age(valkey, 1, TIMEOUT_MS + 1)  # a worker without new heartbeats is removed later
    await first.refresh()
    assert first.live() == (Worker(0, "h", 1),)


async def test_dead_workers_are_removed_after_the_clock_was_set_back(storage, valkey):
    first = workers(storage)
    second = workers(storage)
    await first.register("h", 1)
    await second.register("h", 2)
    age(valkey, 1, -3_600_000)
    await first.refresh()
    score = int(valkey.command("ZSCORE", KEYS.beats, 1))
    assert abs(score - time.time() * 1000) < 5_000


async def test_the_newest_worker_of_an_address_replaces_the_others(storage, caplog):
    old = workers(storage)
    new = workers(storage)
    await old.register("h", 1)
    with caplog.at_level("INFO"):
        assert await new.register("h", 1) == 0
    assert "h:1 (node 0)" in caplog.text
    caplog.clear()
    await old.refresh()
    assert "Another worker has replaced this one at h:1" in caplog.text
    caplog.clear()
    await old.refresh()
    await new.refresh()
    await old.deregister()
    assert caplog.text == ""
    await new.refresh()
    assert new.live() == (Worker(0, "h", 1),)


@pytest.mark.parametrize("end", ["stopped", "killed", "killed, and another worker has removed it"])
async def test_a_replaced_worker_joins_again_when_the_newer_one_is_gone(storage, valkey, end):
    old = workers(storage)
    new = workers(storage)
    other = workers(storage)
    await old.register("h", 1, "zone")
    await new.register("h", 1, "zone")
    await old.refresh()
    if end == "stopped":
        await new.deregister()
    else:
        if "another" in end:
            await other.register("h", 2)
        age(valkey, 0, TIMEOUT_MS + 1)
        await other.refresh()
    await old.refresh()
    assert Worker(0, "h", 1, "zone") in old.live()
    client = workers(storage)
    await client.refresh()
    assert client.live() == old.live()
    await old.deregister()
    await client.refresh()
    assert Worker(0, "h", 1, "zone") not in client.live()


async def test_a_heartbeat_does_not_change_the_version(storage, valkey):
    one = workers(storage)
    await one.register("h", 1)
    version = await storage.call(KEYS.versions, "HGET", KEYS.versions, "workers")
    await one.refresh()
    assert await storage.call(KEYS.versions, "HGET", KEYS.versions, "workers") == version


async def test_a_client_sees_the_live_workers(storage, valkey):
    worker = workers(storage)
    client = workers(storage)
    await worker.register("h", 1, "zone")
    await client.refresh()
    assert client.live() == (Worker(0, "h", 1, "zone"),)
    assert client.node_id == -1
    age(valkey, 0, TIMEOUT_MS + 1)  # it was killed, and there is no other worker to remove it
    await client.refresh()
    assert client.live() == ()
    await worker.refresh()  # it was only suspended
    await client.refresh()
    assert client.live() == (Worker(0, "h", 1, "zone"),)


async def test_the_last_known_workers_stay_while_redis_is_unreachable(valkey):
    storage = await RedisStorage.open(Settings(storage_url=valkey.unix_url, storage_retry_ms=0), EXTENSIONS)
    one = workers(storage)
    await one.register("h", 1)
    await storage.close()
    with pytest.raises(KafkaError):
        await one.refresh()
    assert one.live() == (Worker(0, "h", 1),)
    assert one.leader("t", 0).node_id == 0


async def test_a_worker_that_left_is_reported_for_a_while_but_leads_nothing(storage, monkeypatch):
    one = workers(storage)
    two = workers(storage)
    await one.register("h", 1)
    await two.register("h", 2)
    await one.refresh()
    await two.deregister()
    await one.refresh()
    assert [worker.node_id for worker in one.list_for_clients("")] == [0, 1]
    assert [worker.node_id for worker in one.live()] == [0]
    assert {one.leader("t", partition).node_id for partition in range(20)} == {0}
    await two.register("h", 2)
    await one.refresh()
    assert [worker.node_id for worker in one.list_for_clients("")] == [0, 1]
    await two.deregister()
    await one.refresh()
    monkeypatch.setattr(module, "GONE_S", 0.0)
    assert [worker.node_id for worker in one.list_for_clients("")] == [0]


async def test_a_running_worker_sends_heartbeats_and_sees_changes(storage, valkey):
    one = workers(storage)
    two = workers(storage)
    await one.register("h", 1)
    async with running(one.run):
        before = float(valkey.command("ZSCORE", KEYS.beats, 0))
        await two.register("h", 2)
        one.changed()
        await until(lambda: len(one.live()) == 2 and float(valkey.command("ZSCORE", KEYS.beats, 0)) > before, 5)


async def test_a_worker_without_redis_sends_its_clients_to_the_others(monkeypatch):
    monkeypatch.setattr(module, "GONE_S", 0.0)
    with Server() as server:
        mine = Settings(storage_url=server.unix_url, worker_timeout_ms=400, worker_heartbeat_ms=50)
        storage = await RedisStorage.open(mine, EXTENSIONS)
        elsewhere = await RedisStorage.open(mine, EXTENSIONS)
        one = Workers(storage, KEYS, mine)
        two = Workers(elsewhere, KEYS, mine)
        await one.register("h", 1)
        await two.register("h", 2)
        async with anyio.create_task_group() as group:
            group.start_soon(one.run)
            await until(lambda: len(one.live()) == 1)  # the second sends no heartbeats
            await two.register("h", 2)
            group.start_soon(two.run)
            await until(lambda: len(one.live()) == 2)
            with paused(server):
                await until(lambda: one.live() == (Worker(1, "h", 2),))
                assert one.leader("t", 0) == one.coordinator("g") == Worker(1, "h", 2)
                assert [worker.node_id for worker in one.list_for_clients("")] == [0, 1]  # the other may be dead by now
            await until(lambda: len(one.live()) == len(two.live()) == 2)
            group.cancel_scope.cancel()
        await storage.close()
        await elsewhere.close()


async def test_the_only_worker_keeps_its_clients_while_redis_hangs():
    with Server() as server:
        async with opened(server.unix_url, worker_timeout_ms=200, worker_heartbeat_ms=50) as storage:
            one = Workers(storage, KEYS, storage.settings)
            await one.register("h", 1)
            async with running(one.run):
                server.stop()
                await anyio.sleep(0.6)
                assert one.live() == (Worker(0, "h", 1),)
                server.cont()


# --- leaders --------------------------------------------------------------------------------------------------


async def test_without_workers_there_are_no_leaders(storage):
    client = workers(storage)
    for ask, code in (
        (lambda: client.leader("t", 0), ErrorCode.LEADER_NOT_AVAILABLE),
        (lambda: client.coordinator("g"), ErrorCode.COORDINATOR_NOT_AVAILABLE),
        (client.controller, ErrorCode.BROKER_NOT_AVAILABLE),
    ):
        with raises_code(code):
            ask()


async def test_all_workers_report_the_same_leaders(storage):
    one = workers(storage)
    two = workers(storage)
    await one.register("h", 1)
    await two.register("h", 2)
    await one.refresh()
    leaders = [one.leader("t", partition) for partition in range(100)]
    assert leaders == [two.leader("t", partition) for partition in range(100)]
    assert set(leaders) == set(one.live())
    assert one.coordinator("group") == two.coordinator("group")
    assert one.controller() == two.controller() == Worker(0, "h", 1)
    await two.deregister()
    await one.refresh()
    assert {one.leader("t", partition) for partition in range(100)} == {Worker(0, "h", 1)}


async def test_clients_of_a_listener_use_the_workers_that_have_it(storage):
    inside = ("inside", "127.0.0.1", 1)
    public = ("public", "kafka.example.com", 2)
    both = workers(storage)
    one = workers(storage)
    old = workers(storage)
    await both.register("127.0.0.1", 1, None, [inside, public])
    await one.register("h", 1, None, [("inside", "h", 1)])
    await both.refresh()
    assert [(each.node_id, each.host, each.port) for each in both.live("inside")] == [(0, "127.0.0.1", 1), (1, "h", 1)]
    assert [(each.node_id, each.host, each.port) for each in both.list_for_clients("public")] == [
        (0, "kafka.example.com", 2)
    ]
    assert [str(each) for each in both.live()] == ["inside=127.0.0.1:1 public=kafka.example.com:2", "h:1"]
    assert {both.leader("orders", partition, "public").node_id for partition in range(50)} == {0}
    assert {both.leader("orders", partition).node_id for partition in range(50)} == {0, 1}
    assert both.coordinator("readers", "public").port == both.controller("public").port == 2
    with pytest.raises(KafkaError):
        both.leader("orders", 0, "unknown")
    await old.register("old", 9)  # a worker with one address for all clients
    await both.refresh()
    assert [each.host for each in both.live("public")] == ["kafka.example.com", "old"]


async def test_topics_can_only_become_tiered_if_all_workers_use_the_same_bucket(storage):
    first = workers(storage)
    second = workers(storage)
    assert first.tier_problem() == "There is no worker with a bucket. Set tier_url for all workers."
    first.tiered = 7
    await first.register("a", 1)
    await first.refresh()
    assert first.tier_problem() is None
    await second.register("b", 1)  # without a bucket
    await first.refresh()
    assert first.tier_problem() == "The worker b:1 has no bucket. Set tier_url for all workers."
    await second.deregister()
    second.tiered = 8
    await second.register("b", 1)
    await first.refresh()
    assert first.tier_problem() == "The workers use different buckets. Set the same tier_url for all, and restart them."


async def test_a_worker_of_a_later_version_can_register_more(storage, valkey):
    one = workers(storage)
    later = workers(storage)
    await one.register("127.0.0.1", 9092)
    await later.register("127.0.0.1", 9093, listeners=(("tls", "127.0.0.1", 9094),))
    stored = orjson.loads(valkey.command("HGET", KEYS.workers, 1))
    stored["listeners"][0].append({"more": 1})
    stored["features"]["zones"] = ["a", "b"]
    stored["settings"] = {"zones": ["a", "b"]}
    valkey.command("HSET", KEYS.workers, 1, orjson.dumps(stored))
    valkey.command("HINCRBY", KEYS.versions, "workers", 1)
    await one.refresh()
    assert one.live() == (Worker(0, "127.0.0.1", 9092), later.live()[1])
    valkey.command("HSET", KEYS.workers, 1, '{"later": 1}')
    valkey.command("HINCRBY", KEYS.versions, "workers", 1)
    await one.refresh()
    assert one.live() == (Worker(0, "127.0.0.1", 9092),)


# --- many workers ---------------------------------------------------------------------------------------------


@pytest.fixture
def unpacked(monkeypatch):
    """The workers that were read from Redis."""
    found = []
    unpack = module._unpack
    monkeypatch.setattr(module, "_unpack", lambda stored: found.append(stored) or unpack(stored))
    return found


async def test_only_the_workers_that_have_changed_are_read(storage, valkey, unpacked):
    others = [workers(storage) for _ in range(10)]
    app = workers(storage)
    for port, each in enumerate(others):
        await each.register("127.0.0.1", port)
    for reader in (app, others[0]):
        await reader.refresh()
    await others[1].deregister()
    await others[2].register("127.0.0.1", 2, "another rack")
    for node_id in (3, 4):
        age(valkey, node_id, 2 * TIMEOUT_MS)
    await workers(storage).register("127.0.0.1", 10)
    for reader in (app, others[0]):
        unpacked.clear()
        await reader.refresh()
        assert [worker.node_id for worker in reader.live()] == [0, 2, 5, 6, 7, 8, 9, 10]
        assert reader.live()[1].rack == "another rack"
        assert len(unpacked) == 2


@pytest.mark.parametrize("then_a_newer_one", [False, True])
async def test_a_change_that_the_history_lacks_is_not_missed(storage, valkey, then_a_newer_one):
    app = workers(storage)
    for port in range(2):
        await workers(storage).register("127.0.0.1", port)
    await app.refresh()
    await workers(storage).register("127.0.0.1", 2)
    valkey.command("HDEL", KEYS.workers, 0)
    valkey.command("HINCRBY", KEYS.versions, "workers", 1)  # without the history
    if then_a_newer_one:
        await workers(storage).register("127.0.0.1", 1)
    await app.refresh()
    assert [worker.node_id for worker in app.live()] == [1, 2]


async def test_a_process_that_is_behind_the_history_reads_all_workers(storage, valkey):
    app, first, second = (workers(storage) for _ in range(3))
    await first.register("127.0.0.1", 1)
    await app.refresh()
    await first.deregister()
    for _ in range(300):
        await second.register("127.0.0.1", 2)
    assert valkey.command("HSTRLEN", KEYS.versions, "workers_history") <= 4_000
    await app.refresh()
    assert app.live() == (Worker(1, "127.0.0.1", 2),)


async def test_other_tasks_run_while_a_worker_finds_its_partitions(storage, monkeypatch):
    monkeypatch.setattr(module, "KEYS_AT_ONCE", 10)
    first = workers(storage)
    second = workers(storage)
    turns = []
    await second.register("127.0.0.1", 2)
    await first.register("127.0.0.1", 1)
    topic = SimpleNamespace(name="t", partitions=100)
    finding = asyncio.create_task(first.find_led_partitions([topic]))
    while not finding.done():
        turns.append(await asyncio.sleep(0))
    assert len(turns) >= 10
    assert finding.result() == [(topic, n) for n in range(100) if first.leader("t", n).node_id == first.node_id]


async def test_a_worker_remembers_its_partitions_until_they_or_the_workers_change(storage, monkeypatch):
    first = workers(storage)
    second = workers(storage)
    await second.register("127.0.0.1", 2)
    await first.register("127.0.0.1", 1)
    topic, grown = (SimpleNamespace(name="t", partitions=count) for count in (100, 200))
    led = await first.find_led_partitions([topic])
    with monkeypatch.context() as patch:
        patch.delattr(module.Rendezvous, "owns")
        assert await first.find_led_partitions([topic]) == led
    assert len(led) < len(await first.find_led_partitions([grown])) < 200
    await second.deregister()
    await first.refresh()
    assert len(await first.find_led_partitions([topic])) == 100


@pytest.mark.parametrize(
    ("count", "timeout_ms", "heartbeat_ms"), [(80, 9_000, 500), (1_000, 60_000, 6_000), (1_000, 9_000, 3_000)]
)
async def test_many_workers_send_fewer_heartbeats_if_the_timeout_allows(storage, count, timeout_ms, heartbeat_ms):
    own = Workers(storage, KEYS, Settings(worker_timeout_ms=timeout_ms))
    own._set_live(Worker(node_id, "127.0.0.1", node_id) for node_id in range(count))
    assert own.heartbeat_ms == heartbeat_ms


async def test_the_levels_of_features_are_computed_once_for_each_change(storage):
    own = workers(storage)
    assert own.levels() is own.levels()
    own._set_live([Worker(0, "127.0.0.1", 1, features=(("share.version", 1),))])
    assert dict(own.levels())["share.version"] == 1


async def test_a_heartbeat_that_removes_many_workers_reads_the_others_once(storage, valkey):
    last = workers(storage)
    for port in range(5):
        await workers(storage).register("127.0.0.1", port)
    await last.register("127.0.0.1", 5)
    for node_id in range(5):
        age(valkey, node_id, 2 * TIMEOUT_MS)
    await storage.call(KEYS.workers, "CONFIG", "RESETSTAT")
    await last.refresh()
    assert len(last.live()) == 1
    assert b"cmdstat_hvals:calls=1," in await storage.call(KEYS.workers, "INFO", "commandstats")


async def test_a_usual_heartbeat_searches_the_times_of_the_others_once(storage):
    own = workers(storage)
    await own.register("127.0.0.1", 1)
    await storage.call(KEYS.workers, "CONFIG", "RESETSTAT")
    await own.refresh()
    assert b"cmdstat_zrangebyscore:calls=1," in await storage.call(KEYS.workers, "INFO", "commandstats")
