"""A group with so many waiting records that a journal says which are done."""

import asyncio
import os
import signal
import sys
from collections import defaultdict
from collections.abc import Collection

from redbroker import Context, Producer, RedBroker, Retry
from redbroker.engine import Engine
from redbroker.engine.rules.done_journal import parse_pointer
from redbroker.settings.config import Settings
from tests.support.any_release import open_engine
from tests.system.stored.apps import run, until
from tests.system.stored.repairs import create_uncompared_topics, has_topic

TOPIC = "pallets"
GROUP = "loading"
FIRST_KEYS = ("fine", *(*("stuck",) * 7, "fine", *("stuck",) * 3, "healed") * 101, "fine")
LATER_KEYS = ("late", "fine", "stuck", "fine") * 3
KEYS = FIRST_KEYS + LATER_KEYS
"""The key of each record. The journal begins with the first ones. Its changes add the others, and finish `healed`."""
STORED_NAMES = (b"done=journal:", b"rb:{g:loading}:done")
"""Parts of the commits and keys that `begin` must leave in Redis."""
RESULTS = {"stuck": "1013 records, each once and in order", "late": "3 records, each once and in order"}
"""What `finish` must return. No record of `fine` or `healed` is handled again."""


def build_service(storage: str, failing_keys: Collection[str], offsets: defaultdict[str, list[int]]) -> RedBroker:
    """Return a service that notes the `offsets` that it has handled of each key."""
    app = RedBroker(storage, session_timeout_ms=6_000)
    retry = Retry(attempts=None, backoff_s=0.1, keep_order=True)

    @app.topic(TOPIC, key=str, value=str).subscribe(group=GROUP, retry=retry, auto_offset_reset="earliest")
    async def handle(value: str, ctx: Context) -> None:
        key = KEYS[ctx.record.offset]
        if key in failing_keys:
            raise LookupError(key)
        offsets[key].append(ctx.record.offset)

    return app


async def send(storage: str, keys: Collection[str]) -> None:
    async with Producer(storage) as producer:
        for key in keys:
            producer.send_nowait(TOPIC, "", key=key)


async def load_journal_state(engine: Engine) -> tuple[int, int] | None:
    """Return how many records the committed journal describes, and how many of them wait."""
    for _, _, commit in await engine.offsets.load_entries(GROUP):
        if pointer := parse_pointer(commit.offset, commit.metadata):
            return pointer.end, pointer.open_count
    return None


async def serve_and_die(storage: str) -> None:
    """Write a journal with changes. After an orderly stop, the commit itself would have a note, too."""
    failing_keys = {"stuck", "healed", "late"}

    async def until_noted(keys: Collection[str]) -> None:
        async def is_noted() -> bool:
            return await load_journal_state(engine) == (len(keys), sum(key in failing_keys for key in keys))

        await until(is_noted)

    await send(storage, FIRST_KEYS)
    app = build_service(storage, failing_keys, defaultdict(list))
    async with open_engine(Settings(storage_url=storage)) as engine, app:
        await until_noted(FIRST_KEYS)
        failing_keys.remove("healed")
        await send(storage, LATER_KEYS)
        await until_noted(KEYS)
        os.kill(os.getpid(), signal.SIGKILL)


async def begin(storage: str) -> None:
    """Leave two keys that wait, and a group without members."""

    async def is_empty() -> bool:
        group = await engine.groups.get(GROUP)
        return bool(group and not group.members)

    await create_uncompared_topics(storage, TOPIC)
    await run("tests.system.stored.journal", storage)
    async with open_engine(Settings(storage_url=storage)) as engine:
        assert await load_journal_state(engine) == (len(KEYS), sum(map(KEYS.count, RESULTS)))
        await until(is_empty)


def describe(key: str, offsets: list[int]) -> str:
    is_right = offsets == [offset for offset, each in enumerate(KEYS) if each == key]
    return f"{len(offsets)} records, {'each once and in order' if is_right else 'but not the right ones'}"


async def finish(storage: str) -> dict[str, str]:
    """Deploy the fix, and return what is handled of each key. That is nothing if the release had no journals."""
    if not await has_topic(storage, TOPIC):
        return {}
    offsets = defaultdict[str, list[int]](list)

    async def is_done() -> bool:
        return all(len(offsets[key]) >= KEYS.count(key) for key in RESULTS)

    async with build_service(storage, (), offsets):
        await until(is_done)
        await asyncio.sleep(0.3)  # what it handles too often is wrong
    return {key: describe(key, handled) for key, handled in offsets.items()}


if __name__ == "__main__":
    asyncio.run(serve_and_die(sys.argv[1]))
