"""The warning about late records."""

import asyncio
import re
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from redbroker import Producer, RedBroker, hopping, session, sliding, tumbling
from redbroker.features.streams.plan.windows import Windows
from tests.support.virtual_redis import VirtualRedis

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


async def send_late_records(windows: Windows) -> None:
    app = RedBroker(application_id="shop")
    visits = app.stream("visits", partitions=1, timestamp=lambda seconds: 1_200_000_000_000 + seconds * 1_000)
    visits.group_by_key().windowed_by(windows).count(store="visits")
    async with app.test() as t, t.backlog():
        for seconds in (86_400, 86_000, 0, 86_999, 599):
            await t.send("visits", seconds, key="u1")


@pytest.mark.parametrize(
    "make_windows",
    [partial(tumbling, "10m"), partial(hopping, "10m", "5m"), partial(sliding, "1m"), partial(session, "1s")],
)
async def test_it_names_a_grace_that_is_enough_and_where_the_total_is(
    make_windows: Callable[..., Windows], caplog: pytest.LogCaptureFixture
) -> None:
    await send_late_records(make_windows(grace="0s"))
    warning = caplog.messages[0]
    assert warning.startswith("A record came too late")
    assert "`redbroker streams describe shop` has the total" in warning
    assert "only by `redbroker streams reset`, which sends all results again" in warning
    assert "it is 24h behind" in warning
    assert 'grace= ("25h" would have been enough' in warning
    caplog.clear()
    await send_late_records(make_windows(grace="25h"))
    assert not caplog.messages


async def load_with_pause(url: str, shape: str, idle: str | None, *, is_in_order: bool = True) -> None:
    """Send an early record after a pause: to a partition that was silent, or else to the one that is ahead."""
    app = RedBroker(url, application_id="shop")

    def read(topic: str, partitions: int) -> Any:
        return app.stream(topic, partitions=partitions, timestamp=lambda hour: (400_008 + hour) * 3_600_000)

    if shape == "join":
        read("sales", 1).join(read("returns", 1), lambda sale, _: sale, within="1h", grace="0s", how="left", idle=idle)
    else:
        sales = read("sales", 2)
        if shape == "two new keys":
            sales = sales.select_key(lambda hour: "any").repartition()
        groups = sales.group_by_key() if shape == "group_by_key" else sales.group_by(lambda hour: "all")
        groups.windowed_by(tumbling("1d", grace="0s"), idle=idle).final().count()
    ahead = ("sales", 0)
    silent = ("returns", 0) if shape == "join" else ("sales", 1)
    long_pause_s = 17 * 60 if shape == "group_by_key" else 20
    steps = [(ahead, 1, 0), (silent, 1, 1), (ahead, 40, long_pause_s), (silent if is_in_order else ahead, 2, 3)]
    async with app, Producer(url) as producer:
        for (topic, partition), hour, pause_s in steps:
            await producer.send(topic, b"%d" % hour, key=b"shop %d" % partition, partition=partition)
            await asyncio.sleep(pause_s)


@pytest.mark.parametrize("shape", ["group_by", "join", pytest.param("group_by_key", marks=pytest.mark.long)])
@pytest.mark.parametrize(
    ("idle", "is_in_order", "advised"),
    [(None, True, ["idle="]), ("20m", True, []), (None, False, ["grace="])],
    ids=["silent", "followed", "out of order"],
)
async def test_it_names_idle_only_after_a_silence_and_that_keeps_the_records(
    valkey: VirtualRedis,
    shape: str,
    idle: str | None,
    is_in_order: bool,
    advised: list[str],
    caplog: pytest.LogCaptureFixture,
) -> None:
    await load_with_pause(valkey.url, shape, idle, is_in_order=is_in_order)
    warnings = " ".join(message for message in caplog.messages if "too late" in message)
    assert re.findall("idle=|grace=", warnings) == advised


@pytest.mark.parametrize(("idle", "advised"), [(None, ["idle=", "grace="]), ("20m", [])])
async def test_it_names_both_causes_if_an_earlier_task_has_waited(
    valkey: VirtualRedis, idle: str | None, advised: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    await load_with_pause(valkey.url, "two new keys", idle)
    warnings = " ".join(message for message in caplog.messages if "too late" in message)
    assert re.findall("idle=|grace=", warnings) == advised
