"""The calls of `map_async` run together, and fail together."""

from __future__ import annotations

import pytest

from redbroker.streams.operators.map_async import MapAsync
from redbroker.streams.records import Records


async def test_the_error_of_a_call_is_raised_as_it_is() -> None:
    async def invert(key: str, value: int) -> float:
        return 1 / value

    records = Records.from_rows([("a", value, 0, (), 0) for value in (1, 0, 2)])
    with pytest.raises(ZeroDivisionError):
        await MapAsync(invert, concurrency=2).process(records)
