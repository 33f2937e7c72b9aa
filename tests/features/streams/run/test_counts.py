"""What operations count, as metrics and `app.health()` show it."""

from collections.abc import Callable

import pytest

from redbroker import RedBroker, tumbling
from redbroker.features.streams.admin.applications import load_application
from redbroker.features.streams.admin.reports import snapshot
from redbroker.features.streams.declare.flow import Flow
from redbroker.features.streams.declare.stream import Stream
from redbroker.features.streams.storage.keys import TaskKeys
from tests.support.streams import send_together


@pytest.mark.slow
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


async def test_a_commit_that_is_rejected_counts_nothing(app: RedBroker) -> None:
    app.stream("in", partitions=1).group_by_key().windowed_by(tumbling("1s", grace="0s")).count(store="seconds")
    async with app.test() as t:
        await send_together(t, "in", [("a", 1, 9_000), ("a", 1, 1)])
        key = TaskKeys(t.engine.settings.key_prefix, "test", "in", 0).task
        await t.engine.storage.call(key, "HSET", key, "commit", 0)  # as after a failover: the task is taken again
        await send_together(t, "in", [("a", 1, 2), ("a", 1, 3)])
        assert app.health()["streams"]["operations"]["seconds"]["late"] == 5, "two were processed twice"
        assert (await snapshot(t.engine, await load_application(t.engine, "test")))["late"] == 3
