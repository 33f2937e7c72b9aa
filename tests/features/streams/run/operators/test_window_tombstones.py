"""A windowed function without annotations gets records without a value. If it fails, the record leaves no trace."""

from typing import Any

import pytest

from redbroker import RedBroker, hopping, session, tumbling
from redbroker.features.streams.plan.windows import Windows
from tests.support.streams import send_together

pytestmark = [
    pytest.mark.slow,
    pytest.mark.parametrize(
        "windows", [tumbling("1m", grace="0s"), hopping("1m", "30s", grace="0s"), session("1m", grace="0s")]
    ),
    pytest.mark.parametrize("is_final", [False, True]),
]
ROWS = [("a", 5, 60_000), ("a", None, 61_000), ("a", 7, 62_000), ("a", None, 63_000)]
CLOSING_ROW = ("other", 1, 600_000)


def declare_windows(app: RedBroker, windows: Windows, is_final: bool) -> Any:
    windowed = app.stream("in", value=int, partitions=1).group_by_key().windowed_by(windows)
    return windowed.final() if is_final else windowed


async def read_last_result(app: RedBroker) -> tuple[bytes, int, int]:
    """Send `ROWS`, and return the value and time of their last result, and how many records were skipped."""
    async with app.test() as t:
        await send_together(t, "in", [*ROWS, CLOSING_ROW])
        results = [record for record in await t.records("out") if record.key.startswith(b"a@")]
        skipped_count = sum(operation["skipped"] for operation in app.health()["streams"]["operations"].values())
    return results[-1].value, results[-1].timestamp_ms, skipped_count


async def test_aggregate_gets_none_without_an_annotation(
    app: RedBroker, windows: Windows, is_final: bool, caplog: pytest.LogCaptureFixture
) -> None:
    windowed = declare_windows(app, windows, is_final)
    deletions = windowed.aggregate(int, lambda value, count: count + (value is None), merge=lambda a, b: a + b)
    deletions.to("out")
    assert await read_last_result(app) == (b"2", 63_000, 0)
    assert caplog.text.count("pass records without a value") == 1


async def test_reduce_gets_none_without_an_annotation(app: RedBroker, windows: Windows, is_final: bool) -> None:
    windowed = declare_windows(app, windows, is_final)
    windowed.reduce(lambda total, value: total + (100 if value is None else value)).to("out")
    assert await read_last_result(app) == (b"212", 63_000, 0)


async def test_a_function_that_fails_for_none_changes_nothing(
    app: RedBroker, windows: Windows, is_final: bool, caplog: pytest.LogCaptureFixture
) -> None:
    def count_and_add(value: Any, totals: list[int]) -> list[int]:
        totals[0] += 1
        totals[1] += value
        return totals

    windowed = declare_windows(app, windows, is_final)
    windowed.aggregate(lambda: [0, 0], count_and_add, merge=lambda empty, totals: totals).to("out")
    assert await read_last_result(app) == (b"[2,12]", 62_000, 2)
    assert caplog.text.count("skip records without a value") == 1
    assert "pass records without a value" not in caplog.text


async def test_count_warns_that_it_skips_them(
    app: RedBroker, windows: Windows, is_final: bool, caplog: pytest.LogCaptureFixture
) -> None:
    declare_windows(app, windows, is_final).count().to("out")
    assert await read_last_result(app) == (b"2", 62_000, 2)
    assert caplog.text.count("skip records without a value") == 1
