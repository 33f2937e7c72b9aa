"""Windows: late records, results after a take-over, and large windows. test_stream_model.py has the semantics."""

from datetime import timedelta
from typing import Any

import pytest

from redbroker import Connection, KafkaError, RedBroker, WindowedKey, hopping, session, sliding, tumbling
from redbroker.features.streams.plan.windows import Windows
from redbroker.features.streams.run.operators import key_windows, time_windows
from redbroker.features.streams.state.stores import cache, window_store
from tests.support.apps import instance_of
from tests.support.reading import reader, records
from tests.support.repetitions import in_long
from tests.support.servers import Server
from tests.support.streams import send_together, until_settled

pytestmark = pytest.mark.slow


TEN = timedelta(milliseconds=10)
FIVE = timedelta(milliseconds=5)
WINDOWS = tumbling(TEN, grace=FIVE)


def counts_per_window(
    storage: str | None = None, *, windows: Windows = WINDOWS, late: str | None = None, idle: timedelta | None = None
) -> RedBroker:
    app = RedBroker(storage, application_id="test", state_cache_bytes=0)
    orders = app.stream("orders", partitions=1)
    app.topic("counts", key=WindowedKey, value=int, partitions=3)
    orders.group_by_key().windowed_by(windows, late=late, idle=idle).final().count(store="counts").to("counts")
    return app


async def test_late_records_are_counted_and_sent_to_a_topic() -> None:
    app = counts_per_window(late="orders-late")
    async with app.test() as t:
        await send_together(t, "orders", [("a", 1, 9), ("a", 2, 14), ("a", 3, 9), ("a", 4, 15), ("b", 5, 9)])
        await send_together(t, "orders", [("a", 6, 25), (None, 7, 25)])
        late = [(each.key, each.value, each.timestamp_ms) for each in await t.records("orders-late")]
        assert late == [(b"b", b"5", 9)]  # the stream time 15 is the end 10 and 5 of grace
        found = {record.key: (record.value, record.timestamp_ms) for record in await t.records("counts")}
        assert found == {WindowedKey("a", 0, 10): (2, 9), WindowedKey("a", 10, 20): (2, 15)}
        [task] = instance_of(app).streams.tasks.values()  # type: ignore[union-attr]
        assert [task.counts.total["counts", event] for event in ("late", "skipped")] == [1, 1]


@pytest.mark.parametrize("windows", [WINDOWS, session(TEN, grace="0s"), sliding(TEN, grace="0s")])
async def test_the_last_window_closes_by_the_clock(windows: Windows) -> None:
    app = counts_per_window(windows=windows, idle=timedelta(seconds=5))
    async with app.test() as t:
        await send_together(t, "orders", [("a", 1, 100), ("a", 1, 101)])
        await t.advance(4.9)
        assert 2 not in await t.sent("counts")
        await t.advance(0.2)
        assert 2 in await t.sent("counts")


async def test_windows_of_a_key_are_in_one_partition() -> None:
    app = counts_per_window()
    async with app.test() as t:
        await send_together(t, "orders", [(key, 1, time_ms) for time_ms in range(0, 200, 10) for key in "abcdefgh"])
        places = {(record.key.key, record.partition) for record in await t.records("counts")}
    assert len(places) == 8


@pytest.mark.parametrize(("size", "advance"), [(5, FIVE), (TEN, timedelta()), (FIVE, TEN)])
def test_wrong_windows_are_rejected(size: Any, advance: timedelta) -> None:
    with pytest.raises(KafkaError, match=r"no unit|the minimum is|longer than size"):
        hopping(size, advance, grace="0s")


async def process(app: RedBroker, records: list[tuple[str, int]]) -> None:
    """Send records (key, time), and stop when they are processed."""
    async with app:
        for key, time_ms in records:
            await app.send_bytes("orders", b"1", key=key.encode(), timestamp_ms=time_ms)
        await until_settled(app)


@pytest.mark.parametrize(
    ("windows", "sorted_max", "name", "count"),
    [
        (WINDOWS, 10, b"0/10", 200),
        (session(FIVE, grace="0s"), 0, b"1/3", 200),
        *in_long((WINDOWS, 1_000, b"0/10", 200), (sliding(FIVE, grace="0s"), 0, b"0/5", 600)),
    ],
)
async def test_windows_close_in_parts_after_take_overs(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, windows: Windows, sorted_max: int, name: bytes, count: int
) -> None:
    """Three processes collect records. The last one closes the windows: each result comes once."""
    monkeypatch.setattr(time_windows, "RESULTS_MAX", 20)
    monkeypatch.setattr(key_windows, "KEYS_MAX", 20)
    monkeypatch.setattr(window_store, "SORTED_MAX", sorted_max)
    monkeypatch.setattr(cache, "ALWAYS_CACHED_COUNT", 5 * sorted_max)
    keys = [f"k{number:04}" for number in range(200)]
    for time_ms, last in ((1, ()), (2, ()), (3, [("end", 15)])):
        await process(counts_per_window(valkey.url, windows=windows), [*((key, time_ms) for key in keys), *last])
    async with Connection(valkey.url) as connection, reader(connection, "counts") as consumer:
        found = await records(consumer, count)
        ends = await consumer.end_offsets(*consumer.assignment())
    results = {record.key: (record.value, record.timestamp_ms) for record in found}
    assert [results[b"%b@%b" % (key.encode(), name)] for key in keys] == [(b"3", 3)] * 200
    assert sum(ends.values()) == count


async def test_windows_over_final_results_are_complete(monkeypatch: pytest.MonkeyPatch) -> None:
    """The larger windows wait until the smaller ones are closed, also if these close in parts."""
    monkeypatch.setattr(time_windows, "RESULTS_MAX", 2)
    app = RedBroker(application_id="test")
    small = app.stream("in", partitions=1).group_by_key().windowed_by(hopping(TEN, FIVE, grace="0s")).final().count()
    large = tumbling(2 * TEN, grace="0s")
    small.group_by_key().windowed_by(large).final().count().to("same-task")
    app.topic("out", key=WindowedKey, value=int)
    small.group_by(lambda key, count: "all").windowed_by(large).final().reduce(lambda one, two: one + two).to("out")
    async with app.test() as t:
        await send_together(t, "in", [(key, 1, time_ms) for time_ms in range(40) for key in "abc"])
        await send_together(t, "in", [("a", 1, 1_000), ("a", 1, 2_000)])
        found = await t.records("out")
        results = [(each.key, each.value) for each in found]
        assert results == [(("all", 0, 20), 90), (("all", 20, 40), 135), (("all", 1_000, 1_020), 2)]
        assert len(await t.records("same-task")) == 3 * 8 + 2
