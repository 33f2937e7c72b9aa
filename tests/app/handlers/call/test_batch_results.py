"""With `exactly_once`, the results of a batch are stored once, and in order, while a record between its own waits."""

import asyncio
from collections.abc import Collection

import pytest

from redbroker import BatchContext, Connection, RedBroker
from redbroker.app.handlers.commit.done_notes import DoneNotes
from tests.support.reading import FIRST, committed, reader, values
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


def make_app(url: str, bad: Collection[int], calls: list[list[int]]) -> RedBroker:
    app = RedBroker(url)
    results = app.topic("results", key=str, value=int, partitions=1)
    orders = app.topic("orders", key=str, value=int, partitions=1)

    @orders.subscribe(group="g", batch=4, batch_wait="1s", exactly_once=True)
    async def forward(numbers: list[int], ctx: BatchContext) -> None:
        calls.append(numbers)
        for number, record in zip(numbers, ctx.records, strict=True):
            with record:
                assert number not in bad
                await results.send(number, key=record.key)

    return app


async def send(app: RedBroker, keys: str) -> None:
    await asyncio.gather(*(app.send("orders", number, key=key) for number, key in enumerate(keys)))


@pytest.mark.virtual_time
@pytest.mark.parametrize("has_notes", [True, False])
async def test_a_commit_covers_all_done_records_of_a_batch_or_none(
    valkey: Server, connection: Connection, monkeypatch: pytest.MonkeyPatch, has_notes: bool
) -> None:
    if not has_notes:  # as if the note were full
        monkeypatch.setattr(DoneNotes, "_may_write", lambda *_: False)
    calls: list[list[int]] = []
    async with make_app(valkey.url, {1}, calls) as app:
        await send(app, "abcb")
        await until(lambda: [1] in calls)
    assert (await committed(connection, "g"))[FIRST] == (1 if has_notes else 0)
    calls.clear()
    async with make_app(valkey.url, (), calls), reader(connection, "results", isolation_level="read_committed") as read:
        assert await values(read, 4) == ([b"0", b"2", b"1", b"3"] if has_notes else [b"0", b"1", b"2", b"3"])
        assert await read.getmany(timeout_ms=1_000) == []


async def test_a_batch_of_retries_is_stored_before_the_later_records_of_its_keys() -> None:
    bad = {0, 3}
    calls: list[list[int]] = []
    app = make_app("redis://localhost:1", bad, calls)
    async with app.test() as t:
        await send(app, "aabc")
        await t.settle()
        assert (await t.sent("results"), len(t.failures)) == ([2], 2)
        bad.clear()
        await t.advance(2)
        assert calls == [[0, 1, 2, 3], [0, 3], [1]]
        assert await t.sent("results") == [2, 0, 3, 1]
