"""A function that changes its arguments changes nothing for other branches, windows or join partners."""

from collections.abc import Callable, Sequence
from copy import deepcopy
from itertools import permutations
from typing import Any

import pytest

from redbroker import RedBroker, hopping, sliding, tumbling
from redbroker.features.streams.run.tasks import forks

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

Declare = Callable[[RedBroker, Any], object]


def add_tax(order: Any, *others: Any) -> Any:
    for changed in filter(None, (order, *others)):
        changed["cents"][0] += 19
    return order


def pick_gross(order: Any) -> Any:
    return add_tax(order)["cents"][0]


async def run(declare: Declare, topics: Sequence[str]) -> dict[str, list[Any]]:
    """Return the values that an app sends to each topic. `declare` gets it, and its orders. The last order is late."""
    app = RedBroker(application_id="shop")
    declare(app, app.stream("orders", partitions=1))
    async with app.test() as t:
        start_ms = t.clock.now_ms() // 60_000 * 60_000 - 600_000
        async with t.backlog():
            await t.send("rows", {"cents": [7]}, key="ann", timestamp_ms=start_ms)
            for second in (1, 2, 3, 40, 70, 35):
                await t.send("orders", {"cents": [second]}, key="ann", timestamp_ms=start_ms + second * 1_000)
        results = {topic: await t.sent(topic) for topic in topics}
    assert all(results.values())
    return results


STREAM_BRANCHES: dict[str, Callable[[Any], Any]] = {
    "unchanged": lambda orders: orders,
    "map": lambda orders: orders.map(add_tax),
    "sum": lambda orders: orders.group_by_key().sum(pick_gross),
    "table": lambda orders: orders.to_table().map(add_tax),
    "branch": lambda orders: orders.branch(add_tax)[0],
    "self-join": lambda orders: orders.join(orders, add_tax, within="5s", grace="1m"),
    "merge": lambda orders: orders.merge(orders).map(add_tax),
    "lookup": lambda orders: orders.join(orders.to_table(), add_tax, how="left"),
}
TABLE_BRANCHES: dict[str, Callable[[Any], Any]] = {
    "unchanged": lambda rows: rows,
    "map": lambda rows: rows.map(add_tax),
    "old-values": lambda rows: rows.group_by(lambda row: "all").sum(pick_gross),
    "stream": lambda rows: rows.to_stream().map(add_tax),
    "diamond": lambda rows: rows.map(add_tax).join(rows, add_tax),
}
KEY_BRANCHES: dict[str, Callable[[Any], Any]] = {
    "one": lambda orders: orders.map(lambda key, order: pick_gross(key)),
    "other": lambda orders: orders.map(lambda key, order: pick_gross(key)),
}
FORKS: dict[str, tuple[Callable[[Any], Any], dict[str, Callable[[Any], Any]]]] = {
    "stream": (lambda orders: orders, STREAM_BRANCHES),
    "table": (lambda orders: orders.to_table(), TABLE_BRANCHES),
    "keys": (lambda orders: orders.select_key(lambda order: deepcopy(order)), KEY_BRANCHES),
}


@pytest.mark.parametrize("fork", FORKS)
@pytest.mark.parametrize("all_pairs", [False, pytest.param(True, marks=pytest.mark.long)])
async def test_each_branch_has_the_same_results_as_alone(fork: str, all_pairs: bool) -> None:
    make_trunk, branches = FORKS[fork]

    async def run_branches(names: Sequence[str]) -> dict[str, list[Any]]:
        def declare(app: RedBroker, orders: Any) -> None:
            trunk = make_trunk(orders)
            for name in names:
                branches[name](trunk).to(name)

        return await run(declare, names)

    alone = {}
    for name in branches:
        alone |= await run_branches([name])
    all_names = tuple(branches)
    for names in permutations(branches, 2) if all_pairs else (all_names, all_names[::-1], all_names[1::-1]):
        assert await run_branches(names) == {name: alone[name] for name in names}


def group_in_windows(orders: Any, windows: Any) -> Any:
    return orders.group_by_key().windowed_by(windows, late="late")


HOPPING = hopping("1m", "30s", grace="0s")
PROGRAMS: dict[str, Callable[[RedBroker, Any, Any], Any]] = {
    "merged with itself": lambda app, orders, tax: orders.merge(orders).map(tax),
    "joined with itself": lambda app, orders, tax: orders.join(orders, tax, within="5s", grace="0s"),
    "joined with a branch": lambda app, orders, tax: orders.map(tax).join(orders, tax, within="5s", grace="0s"),
    "row": lambda app, orders, tax: orders.join(app.table("rows", partitions=1), lambda order, row: tax(row)),
    "global row": lambda app, orders, tax: orders.join(app.global_table("rows"), lambda order, row: tax(row)),
    "windows that hop": lambda app, orders, tax: group_in_windows(orders, HOPPING).reduce(tax),
    "windows that hop, sum": lambda app, orders, tax: group_in_windows(orders, HOPPING).sum(
        lambda order: tax(order)["cents"][0]
    ),
    "windows that slide": lambda app, orders, tax: group_in_windows(orders, sliding("1m", grace="0s")).max(
        lambda order: tax(order)["cents"][0]
    ),
    "windows beside a map": lambda app, orders, tax: (
        orders.map(tax) and group_in_windows(orders, tumbling("1m", grace="0s")).count()
    ),
}


@pytest.mark.parametrize("name", PROGRAMS)
async def test_the_results_are_those_of_a_function_that_changes_nothing(name: str) -> None:
    async def run_with(function: Callable[..., Any]) -> dict[str, list[Any]]:
        topics = ["results", "late"] if name.startswith("windows") else ["results"]
        return await run(lambda app, orders: PROGRAMS[name](app, orders, function).to("results"), topics)

    assert await run_with(add_tax) == await run_with(lambda order, *others: add_tax(deepcopy(order)))


@pytest.mark.parametrize(
    ("declare", "copies_per_order"),
    [
        (lambda app, orders: orders.map(add_tax).filter(add_tax), 0),
        (lambda app, orders: [orders.to("archive"), orders.map(add_tax)], 0),
        (lambda app, orders: [orders.map(add_tax), orders.group_by_key().count()], 0),
        (lambda app, orders: [branch.map(add_tax) for branch in orders.branch(bool, bool)], 0),
        (lambda app, orders: [orders.map(add_tax), orders.map(add_tax)], 1),
    ],
)
async def test_values_are_copied_only_if_another_branch_still_needs_them(
    declare: Declare, copies_per_order: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    copied: list[Any] = []
    monkeypatch.setattr(forks, "copy_column", lambda column: copied.extend(column) or column)
    await run(declare, [])
    assert sum(isinstance(item, dict) for item in copied) == 6 * copies_per_order
