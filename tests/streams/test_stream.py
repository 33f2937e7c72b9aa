"""Operations without state, in `app.test()`."""

from __future__ import annotations

import asyncio
from typing import Any

from redbroker import RedBroker


async def run(app: RedBroker, *records: tuple[str, Any], topic: str = "in", result: str = "out") -> list[Any]:
    """Send records to one topic, and return what is in another."""
    async with app.test() as t:
        for key, value in records:
            await t.send(topic, value, key=key)
        return [(record.key.decode(), record.value.decode()) for record in await t.records(result)]


def an_app() -> tuple[RedBroker, Any]:
    app = RedBroker(application_id="test")
    return app, app.stream("in", partitions=1)


async def test_functions_get_the_value_or_key_and_value() -> None:
    app, numbers = an_app()
    numbers.filter(lambda key, number: key != "b").map(lambda number: number * 2).to("out")
    assert await run(app, ("a", 1), ("b", 2), ("c", 3)) == [("a", "2"), ("c", "6")]


async def test_flat_map_returns_any_number_of_values() -> None:
    app, numbers = an_app()
    numbers.flat_map(range).to("out")
    assert await run(app, ("a", 2), ("b", 0), ("c", 1)) == [("a", "0"), ("a", "1"), ("c", "0")]


async def test_a_record_goes_to_the_first_branch_that_matches() -> None:
    app, numbers = an_app()
    large, even, rest = numbers.branch(lambda n: n > 9, lambda n: n % 2 == 0)
    large.map(lambda n: f"large {n}").merge(even.map(lambda n: f"even {n}"), rest.map(lambda n: f"rest {n}")).to("out")
    found = await run(app, ("a", 10), ("a", 2), ("a", 3))
    assert [value for _, value in found] == ["large 10", "even 2", "rest 3"]


async def test_map_async_keeps_the_order_and_its_limit() -> None:
    running, most = 0, 0

    async def slow(number: int) -> int:
        nonlocal running, most
        running += 1
        most = max(most, running)
        await asyncio.sleep(0.003 / (number + 1))
        running -= 1
        return number

    app, numbers = an_app()
    numbers.flat_map(range).map_async(slow, concurrency=4).to("out")
    assert [value for _, value in await run(app, ("a", 12))] == [str(number) for number in range(12)]
    assert most == 4


async def test_peek_sees_all_records_and_changes_none() -> None:
    seen: list[int] = []
    app, numbers = an_app()
    numbers.peek(seen.append).to("out")
    assert await run(app, ("a", 1), ("b", 2)) == [("a", "1"), ("b", "2")]
    assert seen == [1, 2]


async def test_two_internal_topics_need_no_names() -> None:
    app, numbers = an_app()
    numbers.group_by(lambda n: str(n)).count().to("out")
    numbers.group_by(lambda n: str(-n)).count().to("out")
    assert sorted(await run(app, ("a", 1))) == [("-1", "1"), ("1", "1")]
