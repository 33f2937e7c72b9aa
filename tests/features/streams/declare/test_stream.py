"""Operations without state, in `app.test()`."""

import asyncio
from typing import Any

import pytest

from redbroker import RedBroker
from redbroker.features.streams.declare.stream import Stream

pytestmark = pytest.mark.slow


async def run(app: RedBroker, *records: tuple[str, Any]) -> list[Any]:
    """Send records to `in`, and return what is in `out`."""
    async with app.test() as t:
        for key, value in records:
            await t.send("in", value, key=key)
        return [(record.key.decode(), record.value.decode()) for record in await t.records("out")]


@pytest.fixture
def numbers(app: RedBroker) -> Stream:
    return app.stream("in", partitions=1)


async def test_functions_get_the_value_or_key_and_value(app: RedBroker, numbers: Stream) -> None:
    seen: list[int] = []
    numbers.filter(lambda key, number: key != "b").map(lambda n: n * 2).peek(seen.append).flat_map(range).to("out")
    assert await run(app, ("a", 1), ("b", 2), ("c", 0), ("d", 1)) == [("a", "0"), ("a", "1"), ("d", "0"), ("d", "1")]
    assert seen == [2, 0, 2]


async def test_a_record_goes_to_the_first_branch_that_matches(app: RedBroker, numbers: Stream) -> None:
    large, even, rest = numbers.branch(lambda n: n > 9, lambda n: n % 2 == 0)
    large.map(lambda n: f"large {n}").merge(even.map(lambda n: f"even {n}"), rest.map(lambda n: f"rest {n}")).to("out")
    found = await run(app, ("a", 10), ("a", 2), ("a", 3))
    assert [value for _, value in found] == ["large 10", "even 2", "rest 3"]


@pytest.mark.virtual_time
async def test_map_async_keeps_the_order_and_its_limit(app: RedBroker, numbers: Stream) -> None:
    running = 0
    most = 0

    async def slow(number: int) -> int:
        nonlocal running, most
        running += 1
        most = max(most, running)
        await asyncio.sleep(0.003 / (number + 1))
        running -= 1
        return number

    numbers.flat_map(range).map_async(slow, concurrency=4).to("out")
    assert [value for _, value in await run(app, ("a", 12))] == [str(number) for number in range(12)]
    assert most == 4


async def test_two_internal_topics_need_no_names(app: RedBroker, numbers: Stream) -> None:
    numbers.group_by(lambda n: str(n)).count().to("out")
    numbers.group_by(lambda n: str(-n)).count().to("out")
    assert sorted(await run(app, ("a", 1))) == [("-1", "1"), ("1", "1")]
