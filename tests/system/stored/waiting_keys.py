"""A group whose keys wait for a fix, and the note of what is done behind them."""

import asyncio
import json
from collections import defaultdict
from dataclasses import dataclass
from typing import Literal

from redbroker import Context, Producer, RedBroker, Retry
from tests.system.stored.apps import until
from tests.system.stored.repairs import create_topics, has_topic

TOPIC = "crates"
KEYS = ("fine", *("busy", "fine") * 9, "rare", "opened", "rare", "fine")
"""The key of each record. The note names the key `busy`, the offsets of `rare`, and the type of `opened`."""
STORED_NAMES = (b"done=1:",)
"""Parts of the commits that `begin` must leave in Redis."""
RESULTS = {"busy": [1, 3, 5, 7, 9, 11, 13, 15, 17], "rare": [19, 21], "opened": [20]}
"""What `finish` must return. No record of `fine` is handled again, and the event without a handler is not lost."""


@dataclass
class Moved:
    type: Literal["moved"]


@dataclass
class Opened:
    type: Literal["opened"]


async def serve(storage: str, *, is_fixed: bool, calls: int) -> dict[str, list[int]]:
    """Return the offsets of each key after so many successful `calls`. Without the fix, only `fine` succeeds."""
    app = RedBroker(storage)
    crates = app.topic(TOPIC, key=str, value=Moved | Opened)
    retry = Retry(attempts=None, keep_order=True)
    group = crates.group("shipping", retry=retry, auto_offset_reset="earliest")
    offsets = defaultdict[str, list[int]](list)

    async def handle(event: Moved | Opened, ctx: Context) -> None:
        key = KEYS[ctx.record.offset]
        if key != "fine" and not is_fixed:
            raise LookupError(key)
        offsets[key].append(ctx.record.offset)

    async def is_done() -> bool:
        return sum(map(len, offsets.values())) >= calls

    for event_type in (Moved, Opened) if is_fixed else (Moved,):
        group.on(event_type)(handle)
    async with app:
        await until(is_done)
        await asyncio.sleep(0.3)  # what it handles too often is wrong
    return dict(offsets)


async def begin(storage: str) -> None:
    """Leave two keys that wait. Behind them, a third one is done, and an event was skipped."""
    await create_topics(storage, TOPIC)
    async with Producer(storage) as producer:
        for key in KEYS:
            await producer.send(TOPIC, json.dumps({"type": "opened" if key == "opened" else "moved"}), key=key)
    await serve(storage, is_fixed=False, calls=KEYS.count("fine"))


async def finish(storage: str) -> dict[str, list[int]]:
    """Deploy the fix, and return what is handled. That is nothing if the release had no notes."""
    if not await has_topic(storage, TOPIC):
        return {}
    return await serve(storage, is_fixed=True, calls=sum(map(len, RESULTS.values())))
