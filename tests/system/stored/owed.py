"""A key that waits with an expired record. It has a storage of its own, because no retention may be set there."""

import asyncio
import time
from pathlib import Path
from typing import Any

from redbroker import Admin, Context, RedBroker, Retry
from redbroker.app.handlers.broadcast.positions import MARGIN_MS, load_ends, move_back
from redbroker.base.errors import value_or_raise
from redbroker.engine.groups.group_types import get_owed_topics
from redbroker.settings.config import Settings
from tests.support.any_release import open_engine
from tests.system.stored.apps import until
from tests.system.stored.cluster import YEAR_2020_MS

FOLDER = "owed"
TOPIC = "claims"
GROUP = "insurer"
RESULTS = {"appended since": 1, "log start": 1, "calls": ["waits, attempt 2"]}
"""What `finish` must return. Retention deletes only the record that is done."""


async def list_owing_groups(storage: str) -> list[str]:
    """Return the groups of any storage that owe a topic, and so never expire."""
    async with Admin(storage) as admin, open_engine(Settings(storage_url=storage)) as engine:
        names = sorted(group.name for group in await admin.list_groups())
        return [name for name in names if get_owed_topics(await engine.groups.get(name))]


def build_app(storage: str, calls: list[str], *, is_fixed: bool) -> RedBroker:
    """Return a service that notes its `calls`. The fix also shortens the backoff."""
    app = RedBroker(storage)
    retry = Retry(attempts=3, backoff_s=0.1 if is_fixed else 3600, keep_order=True)

    @app.topic(TOPIC, key=str, value=str, partitions=1).subscribe(group=GROUP, retry=retry)
    async def settle(claim: str, ctx: Context) -> None:
        calls.append(f"{claim}, attempt {ctx.attempt}")
        if claim == "waits" and not is_fixed:
            raise LookupError(claim)

    return app


async def until_called(calls: list[str], count: int) -> None:
    async def is_called() -> bool:
        return len(calls) >= count

    await until(is_called)


async def begin(parent: Path) -> None:
    """Send two records of 2020, and note a time between them. The first is done, and the second has failed once."""
    folder = parent / FOLDER
    storage = f"embedded:{folder}/data"
    calls: list[str] = []

    async def has_joined() -> bool:
        return any(group.name == GROUP and group.state == "Stable" for group in await admin.list_groups())

    async with Admin(storage) as admin, build_app(storage, calls, is_fixed=False) as app:
        await until(has_joined)  # before that, retention could delete the records
        await app.send(TOPIC, "done", key="k", timestamp_ms=YEAR_2020_MS)
        await asyncio.sleep(1.1)  # the log notes one time for all appends of a second
        (folder / "between").write_text(str(time.time_ns() // 1_000_000))
        await app.send(TOPIC, "waits", key="k", timestamp_ms=YEAR_2020_MS)
        await until_called(calls, 2)


async def finish(parent: Path) -> dict[str, Any]:
    """Find where a broadcast handler of the noted time would begin, run retention, and deploy the fix."""
    folder = parent / FOLDER
    storage = f"embedded:{folder}/data"
    between_ms = int((folder / "between").read_text())
    calls: list[str] = []
    async with open_engine(Settings(storage_url=storage)) as engine:
        topic = engine.topics.all()[TOPIC]
        positions = await move_back(engine, topic, await load_ends(engine, topic), between_ms + MARGIN_MS)
        await engine.janitor.trim()
        [bounds] = await engine.log.bounds([(topic, 0)])
        async with build_app(storage, calls, is_fixed=True):
            await until_called(calls, 1)
    return {
        "appended since": positions[topic.id, 0].offset,
        "log start": value_or_raise(bounds).log_start_offset,
        "calls": calls,
    }
