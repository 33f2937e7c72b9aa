"""Journals of done records in Redis: what can be appended, and which ones are deleted."""

import pytest

from redbroker.engine.groups.offsets import Commit
from redbroker.engine.keys import GroupKeys
from redbroker.engine.rules.done_journal import JournalPointer, create_name
from tests.support.reading import FIRST


@pytest.fixture
async def engine(engine):
    await engine.topics.ensure(FIRST.topic, 1)
    return engine


async def begin_journal(engine, *, is_committed: bool = False) -> str:
    name = create_name()
    assert await engine.done_journals.append("billing", FIRST, name, 0, b"first")
    if is_committed:
        await engine.offsets.commit("billing", [Commit(*FIRST, 0, -1, JournalPointer(name, 1, 9, 0, 0, 1).format(0))])
    return name


async def exists(engine, name: str) -> bool:
    return bool(await engine.done_journals.load("billing", FIRST, name, 1))


async def test_an_entry_is_never_changed_and_follows_the_one_before(engine) -> None:
    journals = engine.done_journals
    name = await begin_journal(engine)
    assert not await journals.append("billing", FIRST, name, 2, b"third")
    assert await journals.append("billing", FIRST, name, 1, b"second")
    assert await journals.append("billing", FIRST, name, 1, b"second")
    assert not await journals.append("billing", FIRST, name, 1, b"other")
    assert not await journals.append("billing", FIRST, name, 2, bytes(5 << 20))
    assert await journals.load("billing", FIRST, name, 1) == [b"first"]
    assert await journals.load("billing", FIRST, name, 5) == [b"first", b"second"]


async def test_only_the_committed_journal_and_the_newest_ones_stay(engine) -> None:
    committed = await begin_journal(engine, is_committed=True)
    others = [await begin_journal(engine) for _ in range(5)]
    await engine.done_journals.delete("billing", FIRST, committed)
    await engine.done_journals.delete("billing", FIRST, others[4])
    assert await exists(engine, committed)
    assert [await exists(engine, name) for name in others] == [False, False, True, True, False]


async def test_a_journal_stays_while_a_transaction_can_commit_it(engine) -> None:
    name = await begin_journal(engine)
    commits = [Commit(*FIRST, 0, -1, JournalPointer(name, 1, 9, 0, 0, 1).format(0))]
    await engine.offsets.commit("billing", commits, transaction=b"%016x 1 id" % 7)
    await engine.done_journals.delete("billing", FIRST, name)
    assert await exists(engine, name)


async def test_journals_are_deleted_with_their_group(engine) -> None:
    await begin_journal(engine, is_committed=True)
    assert await engine.groups.delete(["billing"]) == [None]
    key = GroupKeys(engine.settings.key_prefix, "billing").done
    assert not await engine.storage.call(key, "EXISTS", key)
