"""Records that fail keep `idle=` from closing windows, and the log says so."""

import pytest

from redbroker import RedBroker, tumbling

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("values", "pause_s", "is_blocked"),
    [([0] * 8, 10, True), ([0, 0, 1] * 3, 10, False), ([0] * 3, 40, True), ([0] * 3, 70, False)],
)
async def test_a_warning_comes_if_only_failed_records_keep_the_time_from_moving(
    app: RedBroker, caplog: pytest.LogCaptureFixture, values: list[int], pause_s: int, is_blocked: bool
) -> None:
    shares = app.stream("sales", partitions=1, on_failure="skip").map(lambda value: 1 // value)
    shares.group_by_key().windowed_by(tumbling("1m", grace="0s"), idle="30s").final().count().to("totals")
    async with app.test() as t:
        for value in 1, *values:
            await t.send("sales", value, key="k")
            await t.advance(pause_s)
        assert bool(await t.sent("totals")) != is_blocked
        assert t.failures
    assert ("has got only records that fail" in caplog.text) == is_blocked
