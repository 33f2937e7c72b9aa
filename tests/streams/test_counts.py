"""What operations count, as metrics and `app.health()` show it."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from redbroker import RedBroker
from redbroker.streams.flow import Flow
from redbroker.streams.stream import Stream
from tests.support.streams import send_together


@pytest.mark.parametrize(
    ("make", "skipped"),
    [
        (lambda app, stream: stream.group_by_key().count(), 2),
        (lambda app, stream: stream.process(lambda value, ctx: None), 1),
        (lambda app, stream: stream.to_table(), 1),
        (lambda app, stream: stream.join(app.table("rows", partitions=1), lambda value, row: value), 2),
        (lambda app, stream: stream.join(app.table("rows", partitions=1), lambda value, row: value, how="left"), 1),
        (lambda app, stream: stream.join(app.global_table("rows"), lambda value, row: value), 1),
    ],
)
async def test_records_without_key_or_value_are_skipped(
    app: RedBroker, make: Callable[[RedBroker, Stream], Flow], skipped: int
) -> None:
    make(app, app.stream("in", partitions=1))
    async with app.test() as t:
        await send_together(t, "in", [("a", 1, 1), (None, 2, 1), ("c", None, 1)])
        assert sum(each["skipped"] for each in app.health()["streams"]["operations"].values()) == skipped
