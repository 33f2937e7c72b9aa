"""The warning about late records."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import pytest

from redbroker import RedBroker, hopping, session, sliding, tumbling
from redbroker.streams.plan.windows import Windows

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
    await send_late_records(make_windows())
    warning = caplog.messages[0]
    assert warning.startswith("A record came too late")
    assert "`redbroker streams describe shop` has the total" in warning
    assert "only by `redbroker streams reset`, which sends all results again" in warning
    assert "it is 24h behind" in warning
    assert 'grace= ("25h" would have been enough' in warning
    caplog.clear()
    await send_late_records(make_windows(grace="25h"))
    assert not caplog.messages
