"""`ttl=`: rows that are not updated are deleted, whatever the batches are."""

from collections.abc import Callable
from datetime import timedelta

import pytest

from redbroker import RedBroker
from redbroker.features.streams.declare.stream import Stream
from redbroker.features.streams.declare.table import Table
from redbroker.features.streams.run.operators import expiry
from tests.support.streams import send_together

pytestmark = pytest.mark.slow


TEN = timedelta(milliseconds=10)
RECORDS = [
    ("a", 1, 0),
    ("b", 2, 5),
    ("a", 3, 8),
    ("b", 4, 9),
    ("c", 5, 17),  # all were updated in time
    ("a", 6, 19),  # expired at 18, and begins again
    ("d", 7, 24),
    ("b", 8, 23),  # b expired at 19
    ("c", None, 25),
    ("e", 9, 90),
]


@pytest.mark.parametrize("size", [1, 2, 3, 10])
@pytest.mark.parametrize(
    ("make", "expected"),
    [
        (
            lambda stream: stream.group_by_key().reduce(lambda one, two: one + two, ttl=TEN),
            ["a 1@0 4@8 -@18 6@19 -@29", "b 2@5 6@9 -@19 8@23 -@33", "c 5@17 -@27", "d 7@24 -@34", "e 9@90"],
        ),
        (
            lambda stream: stream.to_table(ttl=TEN),
            ["a 1@0 3@8 -@18 6@19 -@29", "b 2@5 4@9 -@19 8@23 -@33", "c 5@17 -@25", "d 7@24 -@34", "e 9@90"],
        ),
    ],
)
async def test_rows_expire(
    monkeypatch: pytest.MonkeyPatch, size: int, make: Callable[[Stream], Table], expected: list[str]
) -> None:
    monkeypatch.setattr(expiry, "ROWS_MAX", 2)
    app = RedBroker(application_id="test")
    make(app.stream("in", partitions=1)).to("out")
    found: dict[str, list[str]] = {}
    async with app.test() as t:
        for first in range(0, len(RECORDS), size):
            await send_together(t, "in", RECORDS[first : first + size])
        for record in await t.records("out"):
            value = "-" if record.value is None else record.value.decode()
            found.setdefault(record.key.decode(), []).append(f"{value}@{record.timestamp_ms}")
    assert [" ".join([key, *lines]) for key, lines in sorted(found.items())] == expected


@pytest.mark.parametrize("size", [1, 3])
async def test_a_stream_does_not_meet_expired_rows(app: RedBroker, size: int) -> None:
    users = app.table("users", partitions=1, ttl=TEN)
    scores = app.stream("scores", partitions=1).group_by_key().reduce(max, ttl=TEN)
    both = users.join(scores.map(str), lambda user, score: f"{user} {score}", how="left")
    app.stream("orders", partitions=1).join(both, lambda order, user: user, how="left").to("out")
    orders = [("a", 1, 9), ("a", 2, 12), ("a", 3, 14)]
    async with app.test() as t:
        await send_together(t, "scores", [("a", 7, 0)])
        await send_together(t, "users", [("a", "Ann", 3)])
        for first in range(0, len(orders), size):
            await send_together(t, "orders", orders[first : first + size])
        assert [record.value for record in await t.records("out")] == [b"Ann 7", b"Ann None", None]


@pytest.mark.parametrize("size", [1, 5])
@pytest.mark.parametrize(
    "make",
    [
        lambda stream: stream.to_table(store="rows", ttl=TEN),
        lambda stream: stream.group_by_key().count(store="rows", ttl=TEN),
    ],
)
@pytest.mark.parametrize(("behind_ms", "expired_count"), [(9, 0), (10, 2), (50, 2)])
async def test_records_that_expire_at_once_are_counted(
    app: RedBroker,
    make: Callable[[Stream], Table],
    size: int,
    behind_ms: int,
    expired_count: int,
    caplog: pytest.LogCaptureFixture,
) -> None:
    make(app.stream("in", partitions=1))
    old_ms = 100 - behind_ms
    records = [("z", 1, 100), ("a", 1, old_ms), ("a", 1, old_ms), ("b", None, old_ms), ("z", 1, 100)]
    async with app.test() as t:
        for first in range(0, len(records), size):
            await send_together(t, "in", records[first : first + size])
        has_row = await app.query("rows").get("a") is not None
        assert has_row == (expired_count == 0)
        assert app.health()["streams"]["operations"]["rows"]["out_of_order"] == expired_count
    assert caplog.text.count("more than the ttl of rows") == min(1, expired_count)
