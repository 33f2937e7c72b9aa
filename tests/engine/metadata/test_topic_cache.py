"""The cache of topics equals Redis after each reload, and a reload reads only what has changed."""

import asyncio
import contextlib
import random
import uuid
from itertools import chain
from typing import Any

import orjson
import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.keys import MetaKeys
from redbroker.engine.metadata.topic import pack_topic, unpack_topic
from redbroker.engine.scripts import script
from redbroker.engine.storage import parse_hash
from redbroker.features import tier
from redbroker.settings.kafka_configs.values import resolve_topic_defaults
from tests.engine.metadata.test_topics import KEYS, TIERED, Opened, worker
from tests.support.errors import error_of
from tests.support.repetitions import seeds

pytestmark = pytest.mark.slow


NAMES = ("a", "b", "c", "d.e", "d_e")
DATA = (KEYS.topics, KEYS.configs, KEYS.group_configs, KEYS.deleted, KEYS.versions, KEYS.journal)
AHEAD = 4_000_000_000_000
"""A version ahead of the clock, as after many fast changes. Then a failover repeats the versions that it has lost."""


def worker_without_journal(storage):
    """Its changes are not in the journal, like those of a recovery."""
    topics = worker(storage, Opened())
    topics._keys = MetaKeys("rb")
    topics._keys.journal = b"rb:{meta}:elsewhere"
    return topics


async def backup(storage):
    return {key: await storage.call(key, "DUMP", key) for key in DATA}


async def restore(storage, dumps):
    await storage.call(KEYS.topics, "DEL", *DATA)
    for key, dump in dumps.items():
        if dump:
            await storage.call(key, "RESTORE", key, 0, dump)


async def recover(storage, names):
    """Store topics as `redbroker tier recover` does."""
    words = chain.from_iterable((name, "", pack_topic(uuid.uuid4(), 1, {}, 1)) for name in names)
    await storage.run(script("tier_restore_topics", tier.LUA), (KEYS.topics, KEYS.versions, KEYS.changes), tuple(words))


async def assert_equals_redis(topics, storage):
    await topics.reload()
    stored, configs, of_groups = [parse_hash(await storage.call(key, "HGETALL", key)) for key in DATA[:3]]
    broker = {name: value.decode() for name, value in configs.items()}
    wanted = {name: unpack_topic(name, value, resolve_topic_defaults(broker, {})) for name, value in stored.items()}
    assert dict(topics.all()) == wanted
    assert topics._by_id == {topic.id: topic for topic in wanted.values()}
    assert {n: t.retention_ms for n, t in topics.all().items()} == {n: t.retention_ms for n, t in wanted.items()}
    assert topics._find_colliding("d.e") == next((name for name in ("d.e", "d_e") if name in wanted), None)
    assert topics.configs.broker == broker
    assert {f"{n}:g": v.encode() for n, v in topics.configs.get_group_configs("g").items()} == of_groups


async def act(topics, choices):
    name = choices.choice(NAMES)
    number = str(choices.randrange(50_000, 60_000))
    actions = (
        lambda: topics.create(name, 1),
        lambda: topics.create(name, 2),
        lambda: topics.delete(name),
        lambda: topics.grow(name, int(number) % 9 + 1),
        lambda: topics.configure(name, {"segment.ms": number}),
        lambda: topics.configs.change_broker({"log.retention.ms": number}),
        lambda: topics.configs.change_group("g", {"consumer.session.timeout.ms": number}),
        lambda: topics.find(name),
        topics.reload,
    )
    with contextlib.suppress(KafkaError):
        await choices.choice(actions)()


@pytest.mark.parametrize("seed", seeds(quick=1, total=40))
async def test_the_cache_equals_redis_whatever_happens_between_reloads(storage, seed):
    choices = random.Random(seed)
    current = [worker(storage, Opened()) for _ in range(3)]
    unjournaled = worker_without_journal(storage)
    await storage.call(KEYS.versions, "HSET", KEYS.versions, "topics", AHEAD)
    backups = [await backup(storage)]
    for _ in range(400):
        event = choices.random()
        if event < 0.05:
            backups.append(await backup(storage))
        elif event < 0.11:
            await restore(storage, choices.choice(backups[-2:]))  # also a failover that loses changes
        elif event < 0.12:
            await storage.call(KEYS.topics, "FLUSHALL")
        elif event < 0.13:
            await storage.call(KEYS.journal, "DEL", KEYS.journal)  # evicted
            await act_in_journal(current[0])
        elif event < 0.14:
            await recover(storage, NAMES[:2])
            await act_in_journal(current[0])
        elif event < 0.19:
            await act(unjournaled, choices)
            await act_in_journal(current[0])
        elif event < 0.7:
            await asyncio.gather(*(act(choices.choice(current), choices) for _ in range(choices.randint(1, 4))))
        else:
            await assert_equals_redis(choices.choice(current), storage)


async def act_in_journal(topics):
    """Without an entry, a version that a failover repeats looks unchanged until the next change. This is that one."""
    with contextlib.suppress(KafkaError):
        await topics.create("z", 1)
    await topics.delete("z")


async def test_changes_that_the_journal_lacks_are_read(storage):
    topics = worker(storage, Opened())
    unjournaled = worker_without_journal(storage)
    await topics.create("first")
    for change in (unjournaled.create("old"), unjournaled.grow("old", 9), unjournaled.delete("first")):
        await topics.reload()
        await change
        await assert_equals_redis(topics, storage)


async def test_a_version_that_a_failover_repeats_is_read_again(storage):
    topics = worker(storage, Opened())
    other = worker(storage, Opened())
    await storage.call(KEYS.versions, "HSET", KEYS.versions, "topics", AHEAD)
    replica = await backup(storage)
    lost = await other.create("lost")
    await topics.reload()
    await restore(storage, replica)
    assert (await other.create("kept")).created_ms == lost.created_ms
    await topics.reload()
    assert list(topics.all()) == ["kept"]


@pytest.mark.parametrize("change", ["create", "delete"])
async def test_a_late_reply_does_not_undo_a_change_of_this_process(storage, monkeypatch, change):
    topics = worker(storage, Opened())
    other = worker(storage, Opened())
    run = storage.run
    await other.create("others")
    await other.create("orders")
    if change == "create":
        await topics.find("orders")
        await other.delete("orders")

    async def late(*words: Any) -> Any:
        reply = await run(*words)
        monkeypatch.undo()
        await getattr(topics, change)("orders")
        return reply

    monkeypatch.setattr(storage, "run", late)
    await topics.reload()
    assert set(topics.all()) == ({"others", "orders"} if change == "create" else {"others"})


async def test_a_reload_that_fails_forgets_nothing(storage):
    topics = worker(storage, Opened())
    await topics.create("first")
    await topics.reload()
    replica = await backup(storage)
    await topics.create("lost")
    await restore(storage, replica)
    await storage.call(KEYS.topics, "DEL", KEYS.topics)
    assert await error_of(topics.reload()) is ErrorCode.KAFKA_STORAGE_ERROR
    await restore(storage, replica)
    await assert_equals_redis(topics, storage)


async def test_the_journal_is_bounded_and_a_process_behind_it_reads_everything(storage):
    topics = worker(storage, Opened())
    await topics.create("first")
    await topics.reload()
    await worker(storage, Opened()).create("second")
    keys = (KEYS.configs, KEYS.versions, KEYS.changes, KEYS.journal)
    values = (orjson.dumps({"plugin.x": "1"}),)
    await asyncio.gather(*(storage.run(script("set_configs"), keys, values) for _ in range(1_000)))
    assert await storage.call(KEYS.journal, "ZCARD", KEYS.journal) == 1_000
    await assert_equals_redis(topics, storage)


class NoLoops(dict):
    """A dict that fails the test if anything goes through all its entries."""

    __iter__ = None
    keys = None
    values = None
    items = None


async def test_a_change_costs_every_process_the_same_with_many_topics(storage, monkeypatch):
    writer, reader = (worker(storage, Opened(), lambda: None) for _ in range(2))
    run = storage.run
    replies = []
    costs = []

    async def counted(*words: Any) -> Any:
        replies.append(reply := await run(*words))
        return reply

    monkeypatch.setattr(storage, "run", counted)
    for count in (200, 2_000):
        await recover(storage, (f"{count}-{number}" for number in range(count)))
        await writer.create(f"tiered-{count:04}", 1, TIERED)
        for topics in (writer, reader):
            await topics.reload()
        replies.clear()
        await storage.call(KEYS.topics, "CONFIG", "RESETSTAT")
        with monkeypatch.context() as patch:
            for topics in (writer, reader):
                patch.setattr(topics, "_topics", NoLoops(topics._topics))
            for change in (
                writer.create("a.b.c.d.e.f", 1, validate_only=True),
                writer.create("a.b.c.d.e.f", 1),
                writer.grow("a.b.c.d.e.f", 2),
                writer.configure("a.b.c.d.e.f", {"retention.ms": "5"}),
                writer.delete("a.b.c.d.e.f"),
            ):
                await change
                await asyncio.gather(writer.reload(), reader.reload())
        costs.append(sum(len(repr(reply[1:])) for reply in replies))
        assert b"cmdstat_hkeys" not in await storage.call(KEYS.topics, "INFO", "commandstats")
    assert 0 < costs[0] == costs[1]
