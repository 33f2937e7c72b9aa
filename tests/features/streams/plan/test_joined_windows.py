"""A join finds a window for as long as its partner can change, or the topology has a warning."""

from collections.abc import Callable
from typing import Any

import pytest

from redbroker import RedBroker, hopping, session, sliding, tumbling
from redbroker.engine import Engine
from redbroker.features.streams.advice.join_shapes import list_window_join_warnings
from tests.features.streams.kafka.driver import Driver

WINDOWS: dict[str, Callable[[str], Any]] = {
    "tumbling": lambda grace: tumbling("1s", grace=grace),
    "hopping": lambda grace: hopping("2s", "1s", grace=grace),
    "sliding": lambda grace: sliding("1s", grace=grace),
    "session": lambda grace: session("1s", grace=grace),
}


def count_windows(app: RedBroker, topic: str, windows: Any) -> Any:
    return app.stream(topic).group_by_key().windowed_by(windows).count(store=f"{topic}-counts")


def pair(left: Any, right: Any) -> list[Any]:
    return [left, right]


@pytest.mark.parametrize("kind", WINDOWS)
async def test_a_closed_window_is_joined_with_one_of_more_grace(app: RedBroker, engine: Engine, kind: str) -> None:
    short = count_windows(app, "a", WINDOWS[kind]("1s")).map(str)
    long = count_windows(app, "b", WINDOWS[kind]("1m"))
    driver = Driver(engine, app, short.join(long, pair, how="outer"))
    await driver.start()
    await driver.send("a", [("x", 1, 10_000)])
    await driver.send("a", [("y", 1, 70_000)])
    changes = await driver.send("b", [("x", 1, 10_000)])
    assert changes
    assert all(value == ["1", 1] for _, value, _ in changes)
    assert list_window_join_warnings(app.topology.nodes) == []


JOINS: dict[str, Callable[[Any, Any], Any]] = {
    "by key": lambda windows, rows: windows.filter(bool).join(rows, pair),
    "windows refer to rows": lambda windows, rows: windows.join(rows, pair, on=lambda count: str(count)),
    "rows refer to windows": lambda windows, rows: rows.join(windows, pair, on=lambda row: row),
}


@pytest.mark.parametrize("is_copied", [False, True])
@pytest.mark.parametrize("join", JOINS)
def test_a_join_of_windows_with_other_rows_has_a_warning(app: RedBroker, join: str, is_copied: bool) -> None:
    windows = count_windows(app, "a", tumbling("1s", grace="0s"))
    JOINS[join](windows.to_stream().to_table() if is_copied else windows, app.table("b"))
    warnings = list_window_join_warnings(app.topology.nodes)
    assert ["a-counts" in str(warning) for warning in warnings] == ([] if is_copied else [True])
