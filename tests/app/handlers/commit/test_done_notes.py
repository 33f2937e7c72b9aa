"""What is done behind a waiting record stays done, and nothing else is passed over."""

import asyncio
import random
from dataclasses import dataclass
from typing import Any, Literal

import pytest

from redbroker import Connection, RedBroker, Retry
from redbroker.app.handlers.commit import partition_notes
from redbroker.app.handlers.commit.deliveries import parse_metadata
from redbroker.app.handlers.order import backlog
from redbroker.app.sending.queued_result import QueuedResult
from redbroker.base.background import FINISH_S
from redbroker.client.remote.done_journals import RemoteDoneJournals
from redbroker.engine.groups.done_journals import DoneJournals
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.keys import GroupKeys
from redbroker.engine.rules.done_journal import parse_pointer
from redbroker.engine.rules.skipped_events import parse_ledger
from tests.support.reading import FIRST, committed, reader, values
from tests.support.repetitions import in_long, seeds
from tests.support.servers import Server
from tests.support.truncation import save_log, truncate_log
from tests.support.waiting import until
from tests.support.waiting_records import UNTIL_FIXED, History

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

OPTIONS = [{}, {"parallel_by_key": 4, "dlq": "dead"}, {"exactly_once": True, "to": "receipts"}]


async def load_commit(connection: Connection) -> Any:
    return (await connection.engine.offsets.fetch("history"))[FIRST]


async def count_journal_fields(connection: Connection) -> int:
    key = GroupKeys(connection.settings.key_prefix, "history").done
    return await connection.engine.storage.call(key, "HLEN", key)


@pytest.fixture
def without_journals(monkeypatch: pytest.MonkeyPatch) -> None:
    """As on Apache Kafka."""
    monkeypatch.setattr(DoneJournals, "is_supported", False)
    monkeypatch.setattr(RemoteDoneJournals, "is_supported", False)


@pytest.mark.parametrize("place", ["metadata", "journal", "both", "as on Kafka"])
@pytest.mark.parametrize("options", OPTIONS)
@pytest.mark.parametrize("seed", seeds(quick=1, total=8))
async def test_no_series_of_deploys_repeats_or_skips_a_record(
    valkey: Server,
    connection: Connection,
    monkeypatch: pytest.MonkeyPatch,
    options: dict[str, Any],
    seed: int,
    place: str,
) -> None:
    """Each deploy breaks other keys, and some stop before they have read as far as the one before."""
    monkeypatch.setattr(partition_notes, "SMALL_RECORDS_MAX", {"journal": 0, "both": 60}.get(place, 1_000))
    for journals in (DoneJournals, RemoteDoneJournals):
        monkeypatch.setattr(journals, "is_supported", place != "as on Kafka")
    dice = random.Random(seed)
    monkeypatch.setattr(backlog, "HELD_BYTES_MAX", dice.choice([0, 5_000, 10**7]))
    all_keys = [None, *"aaaaaaabbbbbcdefghijk"]
    keys: list[str | None] = []
    done: list[int] = []
    for _ in range(7):
        broken = dice.sample(all_keys, 4)
        history = History(valkey.url, broken, limit=dice.choice([3, 20, -1]), max_poll_records=10, **options)
        new_keys = dice.choices(all_keys, k=dice.choice([0, 200]))
        async with history.app:
            await history.send(new_keys, first=len(keys))
            await asyncio.sleep(4)
        keys += new_keys
        done += history.done
    fixed = History(valkey.url, **options)
    async with fixed.app:
        await until(lambda: len(done + fixed.done) >= len(keys))
        await asyncio.sleep(2)
    done += fixed.done
    assert sorted(done) == list(range(len(keys)))
    for key in set(keys) - {None}:
        of_key = [number for number in done if keys[number] == key]
        assert of_key == sorted(of_key)
    commit = await load_commit(connection)
    assert (commit.offset, commit.metadata) == (len(keys), "")
    assert await count_journal_fields(connection) == 0
    if "to" in options:
        async with reader(connection, "receipts") as receipts:
            assert sorted(map(int, await values(receipts, len(keys)))) == sorted(done)
            assert await receipts.getmany() == []


async def test_exactly_once_stores_the_results_of_other_keys_while_one_waits_for_its_fix() -> None:
    history = History("redis://localhost:1", {"ann"}, exactly_once=True, to="receipts")
    async with history.app.test() as t:
        await history.send(["ann", "bob"])
        await t.advance("1m")
        assert await t.sent("receipts") == [1]
        history.broken = ()
        await t.advance("10s")
        assert await t.sent("receipts") == [1, 0]
        assert t.failures


def draw_keys(count: int) -> list[str]:
    """Return keys of which one in five is bad. Each has its own record."""
    dice = random.Random(1)
    return [f"{'bad' if number == 0 or dice.random() < 0.2 else 'good'}-{number}" for number in range(count)]


def select_bad(keys: list[str]) -> set[str]:
    return {key for key in keys if key.startswith("bad")}


@pytest.mark.parametrize("options", [{}, {"exactly_once": True, "to": "receipts"}])
async def test_thousands_of_scattered_records_hold_up_no_other_key(
    valkey: Server, connection: Connection, caplog: pytest.LogCaptureFixture, options: dict[str, Any]
) -> None:
    keys = draw_keys(25_000)
    bad_keys = select_bad(keys)
    history = History(valkey.url, bad_keys, **options)
    async with history.app.sending():
        await history.send(keys)
    async with history.app:
        await until(lambda: len(history.done) == len(keys) - len(bad_keys), 120)
    commit = await load_commit(connection)
    assert parse_pointer(commit.offset, commit.metadata).open_count == len(bad_keys - set(keys[history.done[-1] :]))
    fixed = History(valkey.url, **options)
    async with fixed.app:
        await until(lambda: len(history.done + fixed.done) >= len(keys), 120)
    assert sorted(history.done + fixed.done) == list(range(len(keys)))
    assert "so do all new records" not in caplog.text
    assert await count_journal_fields(connection) == 0
    if "to" in options:
        async with reader(connection, "receipts") as receipts:
            assert sorted(map(int, await values(receipts, len(keys)))) == list(range(len(keys)))
            assert await receipts.getmany() == []


async def test_a_handler_that_gets_exactly_once_follows_its_earlier_journal(
    valkey: Server, connection: Connection
) -> None:
    keys = draw_keys(25_000)
    bad_keys = select_bad(keys)
    history = History(valkey.url, bad_keys)
    async with history.app:
        await history.send(keys)
        await until(lambda: len(history.done) == len(keys) - len(bad_keys), 120)
    still_broken = History(valkey.url, bad_keys, exactly_once=True, to="receipts")
    async with still_broken.app:
        await until(lambda: still_broken.failure_count >= len(bad_keys), 120)
    fixed = History(valkey.url, exactly_once=True, to="receipts")
    async with fixed.app:
        await until(lambda: len(fixed.done) >= len(bad_keys), 120)
        await asyncio.sleep(2)
    assert sorted(history.done + still_broken.done + fixed.done) == list(range(len(keys)))
    assert await count_journal_fields(connection) == 0


@pytest.mark.parametrize("delete_s", [0.9, 600])
async def test_no_commit_waits_for_the_deletion_of_a_journal(
    valkey: Server, connection: Connection, monkeypatch: pytest.MonkeyPatch, delete_s: float
) -> None:
    """A stop does wait for it, but not for long."""
    is_deleting = asyncio.Event()
    delete = DoneJournals.delete

    async def delete_slowly(*args: Any) -> None:
        is_deleting.set()
        await asyncio.sleep(delete_s)
        await delete(*args)

    monkeypatch.setattr(partition_notes, "SMALL_RECORDS_MAX", 0)
    monkeypatch.setattr(DoneJournals, "delete", delete_slowly)
    history = History(valkey.url, {"ann"})
    async with asyncio.timeout(60), history.app:
        await history.send(["ann", "bob"])
        await until(lambda: count_journal_fields(connection))
        history.broken = ()
        await is_deleting.wait()
        await history.send(["bob"], first=2)
        await asyncio.sleep(0.6)
        assert await committed(connection, "history") == {FIRST: 3}
    assert bool(await count_journal_fields(connection)) == (delete_s > FINISH_S)


async def test_a_commit_stores_only_what_has_changed(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    entry_sizes = []
    append = DoneJournals.append

    async def measure(journals: DoneJournals, *args: Any) -> bool:
        entry_sizes.append(len(args[-1]))
        return await append(journals, *args)

    monkeypatch.setattr(DoneJournals, "append", measure)
    keys = draw_keys(7_000)
    history = History(valkey.url, select_bad(keys))
    async with history.app:
        await history.send(keys)
        await until(lambda: len(history.done) == len(keys) - len(history.broken), 60)
        await asyncio.sleep(1)
        entry_sizes.clear()
        for number in range(len(keys), len(keys) + 10):
            await history.send(["good"], first=number)
            await asyncio.sleep(1)
        assert len(entry_sizes) == 10
    assert max(entry_sizes) < 50


@pytest.mark.parametrize("is_lost_while_running", [True, False])
async def test_a_lost_journal_is_written_again_or_else_records_repeat(
    valkey: Server,
    connection: Connection,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    is_lost_while_running: bool,
) -> None:
    monkeypatch.setattr(partition_notes, "SMALL_RECORDS_MAX", 0)
    key = GroupKeys(connection.settings.key_prefix, "history").done
    history = History(valkey.url, {"ann"})
    async with history.app:
        await history.send(["ann", "bob"])
        await asyncio.sleep(5)
        if is_lost_while_running:
            assert await connection.engine.storage.call(key, "DEL", key)
        await history.send(["bob"], first=2)
        await asyncio.sleep(2)
    if not is_lost_while_running:
        assert await connection.engine.storage.call(key, "DEL", key)
    fixed = History(valkey.url)
    async with fixed.app:
        await asyncio.sleep(5)
    assert fixed.done == ([0] if is_lost_while_running else [0, 1, 2])
    assert ("may handle records again" in caplog.text) != is_lost_while_running


@pytest.mark.parametrize("hangs_s", [0.3, 5])
async def test_what_is_done_behind_a_slow_call_stays_done(
    valkey: Server, connection: Connection, hangs_s: float
) -> None:
    """While a call is merely as slow as others, commits have no note. The last one has it in any case."""
    handled = []

    async def deploy(*, hangs: bool) -> str:
        app = RedBroker(valkey.url)
        orders = app.topic("orders", key=str, value=int, partitions=1)

        @orders.subscribe(group="history", parallel_by_key=4, drain_s=0.1)
        async def note(number: int) -> None:
            await asyncio.sleep(600 if hangs and number == 1 else 0)
            handled.append(number)

        async with app:
            if hangs:
                await asyncio.gather(*(orders.send(number, key=str(number)) for number in range(100)))
            await until(lambda: len(handled) >= (99 if hangs else 100))
            await asyncio.sleep(hangs_s)
            return (await load_commit(connection)).metadata

    assert ("done=" in await deploy(hangs=True)) == (hangs_s > partition_notes.SLOW_S)
    assert await deploy(hangs=False) == ""
    assert sorted(handled) == list(range(100))


async def test_a_key_repeats_in_order_from_a_record_whose_result_was_not_stored(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The later record of that key has run, but the earlier one would overwrite its work."""
    handled = []

    async def wait_for_ever(_: QueuedResult) -> None:
        await asyncio.Event().wait()

    async def deploy(keys: list[str]) -> None:
        app = RedBroker(valkey.url)
        orders = app.topic("orders", key=str, value=int, partitions=1)
        receipts = app.topic("receipts", key=str, value=int, partitions=1)

        @orders.subscribe(group="history", to=receipts, drain_s=0.1, retry=Retry(keep_order=False))
        async def note(number: int) -> int | None:
            handled.append(number)
            return number if number == 0 else None

        async with app.sending():
            await asyncio.gather(*(orders.send(number, key=key) for number, key in enumerate(keys)))
        with monkeypatch.context() as patch:
            if keys:
                patch.setattr(QueuedResult, "wait", wait_for_ever)
            async with app:
                await asyncio.sleep(5)

    await deploy(["ann", "bob", "ann"])
    await deploy([])
    assert handled == [0, 1, 2, 0, 2]


@pytest.mark.usefixtures("without_journals")
async def test_a_note_names_no_keys_if_their_offsets_are_shorter(
    valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    keys = [f"bad-{number // 8}" for number in range(4_000)] + ["good"] * 600
    history = History(valkey.url, select_bad(keys))
    async with history.app:
        await history.send(keys)
        await until(lambda: len(history.done) == 600, 60)
    fixed = History(valkey.url)
    async with fixed.app:
        await until(lambda: len(fixed.done) >= 4_000, 60)
        await asyncio.sleep(2)
    assert sorted(fixed.done) == list(range(4_000))
    assert "cannot note what is done" not in caplog.text


@pytest.mark.usefixtures("without_journals")
@pytest.mark.parametrize("length_max", [4_096, *in_long(2_048)])
async def test_without_journals_a_partition_waits_before_its_note_overflows(
    valkey: Server, connection: Connection, caplog: pytest.LogCaptureFixture, length_max: int
) -> None:
    await connection.engine.topics.configs.change_broker({"offset.metadata.max.bytes": str(length_max)})
    dice = random.Random(1)
    keys = ["hopeless", *(str(dice.randrange(720)) for _ in range(20_000))]
    history = History(valkey.url, {"hopeless", *map(str, range(360))})
    async with history.app.sending():
        await history.send(keys)
    async with history.app:
        await until(lambda: "a commit cannot note what is done" in caplog.text)
        await asyncio.sleep(2)
    assert 2_000 < len(history.done) < 9_000
    fixed = History(valkey.url, {"hopeless"})
    async with fixed.app:
        await until(lambda: len({*history.done, *fixed.done}) == len(keys) - 1)
    assert "commit has failed" not in caplog.text
    if length_max == 4_096:  # a lower limit shows only when a note has exceeded it
        assert len(history.done + fixed.done) == len(keys) - 1


async def test_records_that_a_failover_has_put_in_the_place_of_done_ones_are_handled(connection: Connection) -> None:
    history = History(connection, {"ann"})
    async with history.app:
        await history.send(["ann", "bob"])
        await save_log(connection.engine.storage, FIRST)
        await history.send(["bob", "bob"], first=2)
        await until(lambda: history.done == [1, 2, 3])
    await truncate_log(connection.engine.storage, FIRST)
    fixed = History(connection)
    async with fixed.app:
        await fixed.send(["bob"] * 3, first=4)
        await until(lambda: 6 in fixed.done)
    assert fixed.done == [0, 4, 5, 6]


@dataclass
class Paid:
    type: Literal["paid"] = "paid"


@dataclass
class Viewed:
    type: Literal["viewed"] = "viewed"


@pytest.mark.parametrize("gets_handler", [False, True])
async def test_a_skipped_event_is_counted_or_handled_by_the_next_process(
    valkey: Server, connection: Connection, gets_handler: bool
) -> None:
    handled = []

    async def deploy(types: list[type], broken_key: str, events: list[tuple[str, Any]]) -> None:
        app = RedBroker(valkey.url)
        orders = app.topic("orders", key=str, value=Paid | Viewed, partitions=1)
        group = orders.group("history", retry=UNTIL_FIXED)

        async def handle(event, ctx) -> None:
            assert ctx.key != broken_key
            handled.append(ctx.key)

        for event_type in types:
            group.on(event_type)(handle)
        async with app:
            for key, event in events:
                await orders.send(event, key=key)
            await asyncio.sleep(5)

    await deploy([Paid], "ann", [("ann", Paid()), ("bob", Viewed()), ("cid", Paid())])
    await deploy([Paid], "ann", [])
    await deploy([Paid, Viewed] if gets_handler else [Paid], "", [])
    assert await committed(connection, "history") == {FIRST: 3}
    skipped = [(found.type, found.start) for found in parse_ledger((await load_commit(connection)).metadata).ranges]
    assert (handled, skipped) == ((["cid", "ann", "bob"], []) if gets_handler else (["cid", "ann"], [("viewed", 1)]))


async def test_after_a_crash_deliveries_are_counted_far_behind_a_waiting_key(
    valkey: Server, connection: Connection
) -> None:
    history = History(valkey.url, {"ann"}, limit=0, dlq="dead")
    async with history.app.sending():
        await history.send(["ann"] * 3_000 + ["bob"])
    await connection.engine.offsets.commit("history", [Commit("orders", 0, 0, -1, "open")])

    async def is_counted() -> bool:
        return parse_metadata(await load_commit(connection)) == (True, {3_000: 1})

    async with history.app:
        await until(is_counted)
