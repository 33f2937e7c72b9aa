"""Followers equal a plain model of Redis, whatever happens to their journals. test_topic_cache.py has the topics."""

import asyncio
import random

import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.audit.changes import Changes
from redbroker.engine.keys import MetaKeys, SecurityKeys
from redbroker.engine.metadata import list_copy
from redbroker.engine.metadata.durability import Durability
from redbroker.engine.metadata.list_copy import ListCopy
from redbroker.engine.metadata.security import Security
from redbroker.settings.config import Settings
from tests.engine.metadata.test_topic_cache import AHEAD
from tests.support.background import running
from tests.support.repetitions import seeds
from tests.support.waiting import until

pytestmark = pytest.mark.slow


KEYS = MetaKeys("rb")
SECURITY = SecurityKeys("rb")
TABLES = ("users", "acls", "quotas")
NAMES = ("a", "b", "c d", "ü")
SEEDS = seeds(quick=1, total=20)


def a_security(storage, **options):
    settings = Settings(**options)
    return Security(storage, SECURITY, KEYS, settings, Durability(settings, 0), Changes(storage, KEYS, settings))


class Model:
    """What Redis must contain, as a dict. It keeps earlier states of both, and can return to them."""

    def __init__(self, valkey):
        self.valkey = valkey
        self.values = {}
        self.backups = [({}, {})]

    def set(self, name, value):
        self.values = {key: each for key, each in (self.values | {name: value}).items() if each is not None}

    def back_up(self):
        dumps = {key: self.valkey.command("DUMP", key) for key in self.valkey.command("KEYS", "*")}
        self.backups.append((self.values, dumps))

    def go_back(self, choices):
        """Redis comes back older, or empty."""
        self.values, dumps = choices.choice([self.backups[0], *self.backups[-2:] * 2])
        self.valkey.command("FLUSHALL")
        for key, dump in dumps.items():
            self.valkey.command("RESTORE", key, 0, dump)


@pytest.mark.parametrize("seed", SEEDS)
async def test_users_equal_the_model_after_each_read(storage, valkey, seed):
    choices = random.Random(seed)
    model = Model(valkey)
    followers = [a_security(storage) for _ in range(3)]
    valkey.command("HSET", SECURITY.versions, "security", AHEAD)
    model.back_up()
    for _ in range(400):
        event = choices.random()
        follower = choices.choice(followers)
        if event < 0.05:
            model.back_up()
        elif event < 0.12:
            model.go_back(choices)
        elif event < 0.17:
            valkey.command("ZREMRANGEBYRANK", SECURITY.journal, 0, -choices.randint(2, 4))
        elif event < 0.7:
            table = choices.choice(TABLES)
            name = choices.choice(NAMES)
            value = choices.choice((None, "", "1", "2"))
            await followers[0].change(**{table: {name: value}})
            model.set((table, name), None if value is None else value.encode())
        else:
            before = set(follower.acls)
            reloads = follower.reloads
            await asyncio.gather(follower.load(), follower.load())
            found = {(table, name): value for table in TABLES for name, value in getattr(follower, table).items()}
            assert found == model.values
            if before != set(follower.acls):
                assert follower.reloads == reloads + 1
                assert follower.changed_acls is None or before ^ set(follower.acls) <= set(follower.changed_acls)


@pytest.mark.parametrize("seed", SEEDS)
async def test_a_list_equals_the_model_unless_redis_went_back_since_it_was_due(storage, valkey, monkeypatch, seed):
    monkeypatch.setattr(list_copy, "whole_list_s", lambda size, readers: 1_000)
    choices = random.Random(seed)
    model = Model(valkey)
    now = [0]
    copies = [ListCopy(storage, KEYS.groups, KEYS.changed_groups, KEYS.workers, lambda: now[0]) for _ in range(3)]
    unsure: set[ListCopy] = set()
    for _ in range(400):
        event = choices.random()
        copy = choices.choice(copies)
        if event < 0.05:
            model.back_up()
        elif event < 0.08:
            model.go_back(choices)
            unsure = set(copies)
        elif event < 0.09:  # these push all others out of the journal
            await asyncio.gather(*(copy.store(str(number), b"1") for number in range(1_000)))
            await asyncio.gather(*(copy.remove(str(number)) for number in range(1_000)))
        elif event < 0.15:
            now[0] += 1_000
            assert [await each.read() for each in copies] == [model.values] * len(copies)
            unsure.clear()
        elif event < 0.7:
            name = choices.choice(NAMES)
            value = choices.choice((None, b"1", b"2", b"3"))
            await copy.store(name, value or b"")
            model.set(name, value)
        else:
            found = await copy.read()
            assert len(found) == len(model.values)
            assert found == model.values or copy in unsure


async def test_a_change_arrives_without_its_notification_also_after_a_failed_read(storage, monkeypatch):
    follower = a_security(storage, metadata_refresh_ms=100)
    failures = [KafkaError(ErrorCode.REQUEST_TIMED_OUT)]
    await a_security(storage).change(users={"alice": "1"})
    run = storage.run

    async def failing_once(*words):
        if failures:
            follower.interval_multiplier = lambda: 10_000  # the pause after a failure is not stretched
            raise failures.pop()
        return await run(*words)

    monkeypatch.setattr(storage, "run", failing_once)
    async with running(follower.run):
        await until(lambda: follower.users == {"alice": b"1"})
    assert not failures
