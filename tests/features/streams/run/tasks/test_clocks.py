"""A record from a clock that is ahead harms no others, or a warning names it. A replay decides as the live run."""

import asyncio
import time
from collections import Counter
from datetime import UTC, datetime
from typing import Any

import pytest

from redbroker import Producer, RedBroker, tumbling
from tests.support.failures import paused
from tests.support.repetitions import in_long
from tests.support.servers import Server
from tests.support.streams import send_together
from tests.support.waiting import until

pytestmark = pytest.mark.slow


START = datetime(2026, 3, 2, tzinfo=UTC)
MS = int(START.timestamp() * 1000)
MINUTE = 60_000


def shop(partitions: int = 4, in_value: bool = True, **settings: Any) -> RedBroker:
    app = RedBroker(application_id="shop", **settings)
    timestamp = (lambda payment: payment["ms"]) if in_value else None
    payments = app.stream("payments", partitions=partitions, timestamp=timestamp, dlq="dead")
    payments.group_by(lambda payment: payment["card"]).windowed_by(tumbling("1m", grace="0s")).final().count().to(
        "counts"
    )
    return app


async def counted(app: RedBroker, ahead_min: int, *, is_live: bool, in_value: bool = True) -> tuple[Counter[str], int]:
    """Send a record that is ahead, and 24 punctual ones. Returns the counts of cards, and that of dead letters."""
    rows = [("fast", MS, MS + ahead_min * MINUTE), *((f"c{n}", MS + n * 5000, MS + n * 5000) for n in range(24))]
    rows.append(("end", MS + 300 * MINUTE, MS + 300 * MINUTE))
    records = [("k", {"card": card, "ms": ms}, written if in_value else ms) for card, written, ms in rows]
    async with app.test(start=START) as t:
        for (_, written, _), record in zip(rows, records, strict=True) if is_live else ():
            await t.advance((written - t.clock.now_ms()) / 1000)
            await send_together(t, "payments", [record])
        if not is_live:
            await t.advance("1d")
            await send_together(t, "payments", records)
        counts = Counter({each.key.decode().partition("@")[0]: int(each.value) for each in await t.records("counts")})
        return counts, len(await t.records("dead"))


PUNCTUAL = Counter(f"c{n}" for n in range(24))


@pytest.mark.parametrize(
    ("is_live", "in_value"), [(True, False), (False, True), (False, False), *in_long((True, True))]
)
@pytest.mark.virtual_time
async def test_a_record_that_is_ahead_counts_and_closes_no_windows(
    is_live: bool, in_value: bool, caplog: pytest.LogCaptureFixture
) -> None:
    found = await counted(shop(in_value=in_value), 59, is_live=is_live, in_value=in_value)
    assert found == (PUNCTUAL + Counter(["fast"]), 0)
    [line] = caplog.messages
    assert ":0 has the time 2026-03-02T00:59:00.000Z, but was written by 2026-03-02T00:00:" in line


@pytest.mark.parametrize("is_live", [False, *in_long(True)])
@pytest.mark.virtual_time
async def test_a_record_from_the_future_fails_also_in_a_replay(is_live: bool) -> None:
    assert await counted(shop(), 61, is_live=is_live) == (PUNCTUAL, 1)


def make_deliveries() -> RedBroker:
    """Return an app that counts parcels by the time in their values, and stops if a record fails."""
    app = RedBroker(application_id="post")
    parcels = app.stream("parcels", partitions=1, timestamp=lambda parcel: parcel["ms"])
    parcels.group_by_key().windowed_by(tumbling("1m", grace="0s")).final().count().to("counts")
    return app


@pytest.mark.parametrize("together", [True, False])
async def test_times_that_have_passed_can_be_far_after_the_timestamps(
    together: bool, caplog: pytest.LogCaptureFixture
) -> None:
    records = [("k", {"ms": MS + minute * MINUTE}, MS) for minute in (120, 120, 121, 300)]
    batches = [records] if together else [[record] for record in records]
    async with make_deliveries().test(start=START) as t:
        await t.advance("1d")
        for batch in batches:
            await send_together(t, "parcels", batch)
        assert await t.sent("counts") == [b"2", b"1"]
    [warning] = caplog.messages
    assert "raise timestamp_after_max_ms if the time is right" in warning


@pytest.mark.parametrize(("minutes", "waited"), [([120], "1m"), ([120, 0, 1], "1d")])
async def test_a_time_far_ahead_of_the_clock_or_of_later_records_fails(minutes: list[int], waited: str) -> None:
    records = [("k", {"ms": MS + minute * MINUTE}, MS) for minute in minutes]
    async with make_deliveries().test(start=START) as t:
        await t.advance(waited)
        await send_together(t, "parcels", records)
        [(_, error)] = t.failures
        assert "too far in the future" in str(error)


@pytest.mark.parametrize(("in_value", "ahead_min"), [(True, 59), (False, 59), (True, 61)])
@pytest.mark.virtual_time
async def test_in_a_replay_it_does_not_hold_back_its_topic(app: RedBroker, in_value: bool, ahead_min: int) -> None:
    options: Any = {"partitions": 1, "dlq": "dead", "timestamp": (lambda each: each["ms"]) if in_value else None}
    joined = app.stream("orders", **options).join(app.table("prices", **options), lambda order, price: price["n"])
    joined.repartition(partitions=4).to("out")
    rows = [(topic, n, MS + n * MINUTE, 0) for n in range(12) for topic in ("prices", "orders")]
    rows.insert(2, ("orders", 0, MS, ahead_min * MINUTE))
    async with app.test(start=START) as t:
        await t.advance("1d")
        await asyncio.gather(
            *(
                app.send(topic, {"n": n, "ms": ms + ahead_ms}, key="k", timestamp_ms=ms if in_value else ms + ahead_ms)
                for topic, n, ms, ahead_ms in rows
            )
        )
        await t.settle()
        assert sorted(map(int, await t.sent("out"))) == [0] * (ahead_min < 60) + [*range(12)]
        t.failures.clear()  # some cases fail on purpose


async def test_a_replay_finds_it_also_in_a_batch_that_is_divided() -> None:
    """A record fails, so the records that show when another was written are in other parts."""
    records = [("k", {"card": "a"}, MS + n * 1000) for n in range(15)]
    records[1:3] = [("k", {"card": "fast"}, MS + 59 * MINUTE), ("k", {}, MS)]
    async with shop(in_value=False).test(start=START) as t:
        await t.advance("1d")
        await send_together(t, "payments", [*records, ("k", {"card": "end"}, MS + 300 * MINUTE)])
        assert sorted(await t.sent("counts")) == [b"1", b"13"]
        assert t.failures


@pytest.mark.parametrize(("partitions", "ahead_min"), [(1, 59), (4, 9)])
@pytest.mark.virtual_time
async def test_a_record_that_makes_others_late_is_named(
    partitions: int, ahead_min: int, caplog: pytest.LogCaptureFixture
) -> None:
    """Each task repeats its warning after ten seconds, so the number of lines is certain only in virtual time."""
    app = shop(partitions)
    assert await counted(app, ahead_min, is_live=True) == (Counter(["fast"]), 0)
    first, *late = caplog.messages
    name = first.split()[0]
    assert name.startswith("payments:") and "can make the records after it late" in first
    assert 1 <= len(late) <= partitions
    assert all(f"was moved to 2026-03-02T00:{ahead_min:02}:00.000Z by {name}." in line for line in late)


async def test_a_record_whose_partners_are_forgotten_is_late(app: RedBroker, caplog: pytest.LogCaptureFixture) -> None:
    orders = app.stream("orders", partitions=1)
    payments = app.stream("payments", partitions=1)
    orders.join(payments, lambda order, payment: payment, within="1m", grace="0s", name="paid").to("paid")
    async with app.test(start=START) as t:
        for topic, key, minute in (
            ("orders", "a", -9),
            ("orders", "b", -3),
            ("orders", "b", -1),
            ("payments", "b", -1.5),  # beyond the grace, but all its partners are kept
            ("payments", "b", -2),  # it misses the order at the limit of its window
            ("payments", "a", -9),
        ):
            await t.send(topic, 1, key=key, timestamp_ms=MS + int(minute * MINUTE))
        assert (await t.sent("paid"), app.health()["streams"]["operations"]["paid"]["late"]) == ([b"1", b"1"], 2)
    [line] = caplog.messages
    assert "A record came too late for paid" in line and "by orders:0:2." in line


@pytest.mark.virtual_time
async def test_time_goes_on_if_all_clocks_are_ahead() -> None:
    async with shop().test(start=START) as t:
        for minute in range(0, 50, 5):
            await t.send("payments", {"card": "a", "ms": MS + (minute + 30) * MINUTE}, key="a")
            await t.advance("5m")
        assert await t.sent("counts") == [b"1"]


@pytest.mark.virtual_time
async def test_an_app_that_allows_more_expects_records_from_the_future(caplog: pytest.LogCaptureFixture) -> None:
    assert await counted(shop(timestamp_after_max_ms="1d"), 61, is_live=True) == (Counter(["fast"]), 0)
    assert all("came too late" in line for line in caplog.messages)


@pytest.mark.long
async def test_an_outage_is_no_idle_time(valkey: Server) -> None:
    app = RedBroker(valkey.url, application_id="clicks")
    counts = (
        app.stream("clicks", partitions=1)
        .group_by_key()
        .windowed_by(tumbling("1s", grace="0s"), idle="2s")
        .final()
        .count()
    )
    found: list[int] = []
    counts.peek(found.append)

    async def click(times: int) -> list[asyncio.Task[Any]]:
        sends = []
        for _ in range(times):
            sends.append(asyncio.create_task(app.send("clicks", 1, key="a", timestamp_ms=int(time.time() * 1000))))
            await asyncio.sleep(0.2)
        return sends

    async with app:
        await asyncio.gather(*await click(10))
        with paused(valkey):
            sends = await click(30)
        await asyncio.gather(*sends)
        await until(lambda: sum(found) == 40, timeout_s=20)


@pytest.mark.long
async def test_an_open_transaction_upstream_is_no_idle_time(valkey: Server) -> None:
    app = RedBroker(valkey.url, application_id="clicks")
    found = list[int]()
    groups = app.stream("clicks", partitions=1).group_by(lambda click: "all")
    groups.windowed_by(tumbling("1s", grace="0s"), idle="1s").final().count().peek(found.append)
    async with app, Producer(valkey.url, transactional_id="clicks") as producer:
        now_ms = int(time.time() * 1000)
        await app.send("clicks", 1, timestamp_ms=now_ms)
        async with producer.transaction() as t:
            await t.send("clicks", b"1", timestamp_ms=now_ms)
            await asyncio.sleep(5)
        await until(lambda: found, timeout_s=20)
    assert found == [2]
