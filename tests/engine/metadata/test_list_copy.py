"""In a large cluster, processes read only the groups and transactional ids that have changed."""

import asyncio

import pytest

from redbroker.app.wiring.engine import open_engine, open_in_memory
from redbroker.engine.keys import MetaKeys
from redbroker.engine.metadata import list_copy as module
from redbroker.engine.metadata.list_copy import ListCopy
from redbroker.settings.config import Settings

pytestmark = pytest.mark.slow


KEYS = MetaKeys("rb")


@pytest.fixture
def whole_reads(monkeypatch):
    """The copies that have read their whole list. Each list counts as large: an entry delays that by 1,000 s."""
    reads = []
    read_all = ListCopy._read_all
    monkeypatch.setattr(module, "ENTRIES_PER_S", 0.001)
    monkeypatch.setattr(ListCopy, "_read_all", lambda self: reads.append(self) or read_all(self))
    return reads


@pytest.fixture
def now():
    return [0.0]


@pytest.fixture
async def copy(storage, whole_reads, now):
    copy = ListCopy(storage, KEYS.groups, KEYS.changed_groups, KEYS.workers, lambda: now[0])
    for name in "ab":
        await copy.store(name, b"1")
    await copy.read()
    whole_reads.clear()
    return copy


async def test_only_changes_are_read(copy, whole_reads):
    assert await copy.read() is await copy.read()
    await copy.store("a", b"2")
    await copy.remove("b")
    await copy.store("c", b"3")
    assert await copy.read() == {"a": b"2", "c": b"3"}
    assert not whole_reads


async def test_an_unnoted_addition_is_read_at_once_and_an_unnoted_change_later(copy, valkey, now):
    valkey.command("HSET", KEYS.groups, "c", "1")
    assert (await copy.read()).keys() == {"a", "b", "c"}
    valkey.command("HSET", KEYS.groups, "a", "2")
    now[0] += 3_000
    assert (await copy.read())["a"] == b"2"


async def test_the_more_workers_there_are_the_less_often_each_reads_everything(copy, valkey, now, whole_reads):
    valkey.command("HSET", KEYS.workers, *range(20))
    for seconds, reads in ((9_999, 0), (20_000, 1)):
        now[0] = seconds
        await copy.read()
        assert len(whole_reads) == reads


async def test_after_too_many_changes_everything_is_read(copy, valkey):
    await copy.store("a", b"2")
    for change in (lambda name: copy.store(name, b"1"), copy.remove):
        await asyncio.gather(*(change(str(number)) for number in range(1_000)))
    assert valkey.command("ZCARD", KEYS.changed_groups) == 1_000
    assert await copy.read() == {"a": b"2", "b": b"1"}


async def test_after_redis_has_gone_back_everything_is_read(copy, valkey):
    valkey.command("ZREM", KEYS.changed_groups, "b")
    valkey.command("HSET", KEYS.groups, "b", "0")
    assert (await copy.read())["b"] == b"0"


async def test_groups_and_transactional_ids_note_their_changes(valkey, whole_reads):
    settings = Settings(storage_url=valkey.url, group_tend_ms=3_600_000)
    async with open_engine(settings) as reader, open_engine(settings) as writer:
        copies = [reader.groups.group_list._copy, reader.transactions._id_list]
        for name in ("first", "second", "third"):
            await writer.groups.group_list.add(name, None)
            await writer.transactions.init_producer(name, 1_000)
            if name == "third":
                await writer.groups.remove_from_list("first")
                await writer.transactions.forget("first")
            await reader.groups.refresh_list()
            ids = await reader.transactions.refresh_list()
            assert [whole_reads.count(each) for each in copies] == [1, 1]
        assert reader.groups.group_list.summaries.keys() == ids.keys() == {"second", "third"}


async def test_the_storage_in_memory_has_the_changes_too(whole_reads):
    async with open_in_memory(Settings(group_tend_ms=3_600_000), lambda: 1_000) as engine:
        copy = ListCopy(engine.storage, KEYS.groups, KEYS.changed_groups, KEYS.workers)
        for name in "ab":
            await copy.store(name, b"1")
            found = await copy.read()
        assert found.keys() == {"a", "b"}
        assert whole_reads == [copy]
