"""Measures how much slower appends are because their script calls INFO for the replication id. It uses no broker.

Writers append with acks=all through two engines. One has the normal append script, the other a copy with constant
values instead of INFO. For `cost` and `cost_in_cpu`, see `turns.py`; the second one has a target, because CPU time
limits the throughput. `replication_id.py` measures the script alone.
"""

from __future__ import annotations

import dataclasses
import hashlib
from contextlib import AsyncExitStack
from typing import Any
from unittest.mock import patch

import uvloop

from bench.clients import PARTITIONS, run
from bench.clients.replication_id import ASKING
from bench.clients.turns import compare, turn
from bench.frames import one_record_batch
from redbroker.engine import Engine
from redbroker.engine.scripts import Script, script
from redbroker.settings.config import Settings

CONSTANT = "local info = 'master_replid:' .. stored_rid .. 'state=online,offset=0,lag=0'\n"


def constant_info() -> Script:
    """The append script without INFO."""
    asking = script("append")
    source = asking.source.replace(ASKING.encode(), CONSTANT.encode())
    if source == asking.source:
        raise AssertionError("the append script calls INFO in another way now: update this copy")
    return dataclasses.replace(asking, source=source, sha=hashlib.sha1(source).hexdigest().encode())


async def load(url: str, callers: int, seconds: float, record_bytes: int) -> dict[str, Any]:
    """Run all turns."""
    async with AsyncExitStack() as stack:
        settings = Settings.load(storage_url=url)
        engines = {"asking": await stack.enter_async_context(Engine.open(settings))}
        with patch("redbroker.engine.log.appends.script", lambda name: constant_info()):
            engines["constant"] = await stack.enter_async_context(Engine.open(settings))
        topic = await engines["asking"].topics.create("appends", PARTITIONS)
        batch = one_record_batch(b"x" * record_bytes)
        return await compare(
            lambda: turn(engines["asking"], topic, callers, seconds, batch, acks=-1),
            lambda: turn(engines["constant"], topic, callers, seconds, batch, acks=-1),
        )


def asking(**arguments: Any) -> dict[str, Any]:
    """Run the benchmark; see the module."""
    return uvloop.run(load(**arguments))


if __name__ == "__main__":
    run(asking)
