"""A scenario with voters that loses records if acks=all counts replicas instead of comparing their names.

x ── stopped: no longer in sync ── continues ──►  WAIT counts it
y ──────────────────────────────── stopped ────►  it lacks the next records, but is in sync: it replaces the master
"""

import asyncio
import contextlib
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from redbroker.features.quorum.redis import in_sync_pipeline
from redbroker.settings.config import Settings
from tests.support.any_release import open_engine
from tests.support.quorum import Quorum
from tests.support.servers import wait_until
from tests.system.faults.checker import Verdict
from tests.system.faults.scenarios import BURST, SETTLED, TOPIC, Writer, judged
from tests.system.faults.shards import Shards
from tests.system.faults.voter_faults import cut_off


def replicas_swapped(quorum: Quorum, path: Path) -> Verdict:
    """The scenario drawn above. The voters are stopped meanwhile, so that they do not add x again."""
    shards = Shards(quorum)
    wait_until(shards.healthy, 30, "all copies are in sync")
    master = quorum.master()
    x, y = quorum.replicas()
    master.flush()  # the voters write the copy list again

    def swap() -> None:
        x.stop()
        wait_until(lambda: shards.in_sync(x) == 2, what="x is left out")
        time.sleep(0.3)  # the copy list follows
        for voter in quorum.voters:
            voter.stop()
        cut_off(master, y)
        x.cont()
        wait_until(lambda: "state=online" in master.info("slave0"), what="x is connected again")

    async def write() -> None:
        async with open_engine(Settings(storage_url=quorum.url)) as engine:
            topic = await engine.topics.create(TOPIC, 1)
            writer = Writer(path, "w", engine.new_producer_id())
            await writer.burst(engine, topic, SETTLED, -1)
            await asyncio.to_thread(swap)
            await writer.burst(engine, topic, BURST, -1, 1_000)

    asyncio.run(write())
    master.kill()
    for process in (y, *quorum.voters):
        process.cont()
    shards.heal()
    return asyncio.run(judged(quorum.url, path))


@contextlib.contextmanager
def counted_copies(patch: pytest.MonkeyPatch) -> Iterator[None]:
    """Acknowledge when WAIT has counted enough replicas, whichever they are."""

    def count(clients: Any, counted: int, required: Any) -> int:
        return min(counted, len(required))

    with patch.context() as patched:
        patched.setattr(in_sync_pipeline, "count_acked", count)
        yield
