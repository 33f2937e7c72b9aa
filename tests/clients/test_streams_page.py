"""The examples of docs/guides/streams.md run, without a server where they can."""

from __future__ import annotations

import re
import runpy
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from redbroker import RedBroker
from redbroker.streams.operators.process import KeyContext
from redbroker.streams.shape_warnings import list_shape_warnings
from redbroker.streams.stream import Grouped, Stream
from redbroker.streams.table import GroupedTable, Table
from redbroker.streams.windowed import Windowed
from tests.clients.test_sdk_page import run
from tests.support.servers import Server

PAGE = Path(__file__).parents[2] / "docs" / "guides" / "streams.md"
EXAMPLES = sorted((PAGE.parents[2] / "examples").glob("*.py"))
STREAM_EXAMPLES = [path for path in EXAMPLES if re.search(r"\.(stream|table)\(", path.read_text())]
INTERNAL = {"changes", "is_by_clock", "is_versioned", "readable", "stream_type", "timer"}
"""What operations use of each other."""


async def test_the_examples_of_the_page_run(valkey: Server) -> None:
    blocks = re.findall(r"^```python\n(.*?)^```", PAGE.read_text(), re.M | re.S)
    assert len(blocks) >= 5
    names: dict[str, Any] = {"__name__": "streams_page"}
    apps: list[RedBroker] = []
    for number, block in enumerate(blocks, 1):
        if "async with RedBroker" in block:  # it queries an app that has run
            await run("async with shop: pass", "before the query", names)
        await run(block.replace("redis://localhost:6379", valkey.url), f"{PAGE.name}, block {number}", names)
        apps += [value for value in names.values() if isinstance(value, RedBroker) and value not in apps]
    assert [warning for app in apps for warning in list_shape_warnings(app.topology, "app")] == []


@pytest.mark.parametrize("example", STREAM_EXAMPLES, ids=lambda path: path.name)
def test_an_example_starts_without_a_warning(example: Path) -> None:
    module = SimpleNamespace(**runpy.run_path(str(example)))
    app = module.app if hasattr(module, "app") else module.word_count("redis://127.0.0.1:1")
    assert app.topology.nodes
    assert list_shape_warnings(app.topology, "app") == []


def test_the_reference_is_complete() -> None:
    reference = (PAGE.parents[1] / "reference" / "sdk-streams.md").read_text()
    for kind in (Stream, Grouped, Windowed, Table, GroupedTable, KeyContext):
        section = reference.partition(f"\n## `{kind.__name__}`\n")[2].partition("\n## ")[0]
        shown = set(re.findall(r"^(?:###|\|) `(?:\w+\.)?(\w+)`", section, re.M))
        assert {name for name in dir(kind) if name[0] != "_"} - INTERNAL <= shown


async def test_streams_are_aggregated_together() -> None:
    """What docs/guides/from-kafka.md shows instead of `cogroup`."""
    app = RedBroker(application_id="test")
    clicks = app.stream("clicks").map(lambda click: [1, 0])
    orders = app.stream("orders").map(lambda order: [0, 1])
    both = clicks.merge(orders).group_by_key()
    both.aggregate(lambda: [0, 0], lambda one, sums: [sums[0] + one[0], sums[1] + one[1]], store="both")
    async with app.test() as t:
        for topic in ("clicks", "orders", "clicks"):
            await t.send(topic, {}, key="ann")
        assert await app.query("both").get("ann") == [2, 1]
