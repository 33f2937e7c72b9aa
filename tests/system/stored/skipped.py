"""A group that has skipped events, and was renamed with `formerly=`."""

import asyncio
import json
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Literal

from redbroker import Producer, RedBroker
from tests.system.stored.apps import until
from tests.system.stored.repairs import create_topics, has_topic, run_command

TOPIC = "loans"
FINISHED_PARTITION = "loans.library.retry-0 0"
"""It has the handled copy of a skipped event."""
STORED_NAMES = (b"skipped=", b"redbroker-skipped")
"""Parts of the commits and headers that `begin` must leave in Redis."""
RESULTS = ["lent 5", "lost 2", "lost 4"]
"""What `finish` must return. The former name does not undo the seek, and the renewal is not handled again."""


@dataclass
class Lent:
    id: int
    type: Literal["lent"]


@dataclass
class Renewed:
    id: int
    type: Literal["renewed"]


@dataclass
class Lost:
    id: int
    type: Literal["lost"]


async def send_events(storage: str) -> None:
    """Send events whose ids are their offsets."""
    async with Producer(storage) as producer:
        for offset, name in enumerate(("lent", "renewed", "lost", "lent", "lost", "lent")):
            await producer.send(TOPIC, json.dumps({"id": offset, "type": name}), key="k")


async def serve(storage: str, name: str, types: Iterable[type], *, calls: int) -> list[str]:
    """Handle these types until there were so many `calls`, and return them. `library` continues the group `desk`."""
    app = RedBroker(storage, service_name="lending")  # the default depends on how the process was started
    loans = app.topic(TOPIC, key=str, value=Lent | Renewed | Lost)
    group = loans.group(name, formerly="desk" if name == "library" else None, auto_offset_reset="earliest")
    handled = []

    async def handle(event: Any) -> None:
        handled.append(f"{event.type} {event.id}")

    async def is_done() -> bool:
        return len(handled) >= calls

    for event_type in types:
        group.on(event_type)(handle)
    async with app:
        await until(is_done)
        await asyncio.sleep(0.3)  # what it handles too often is wrong
    return sorted(handled)


def begin(storage: str) -> None:
    """Skip two types, rename the group, and give it one of them. Then move it back by one event."""
    asyncio.run(create_topics(storage, TOPIC))
    asyncio.run(send_events(storage))
    asyncio.run(serve(storage, "desk", [Lent], calls=3))
    asyncio.run(serve(storage, "library", [Lent, Renewed], calls=0))
    run_command(storage, "group resend-skipped library --type renewed --yes")
    asyncio.run(serve(storage, "library", [Lent, Renewed], calls=1))
    run_command(storage, f"group seek library --topic {TOPIC} --by -1 --yes")


def finish(storage: str) -> list[str]:
    """Resend both types, and return what is handled. That is nothing if the release noted no skipped events."""
    if not asyncio.run(has_topic(storage, TOPIC)):
        return []
    run_command(storage, "group resend-skipped library --type renewed --type lost --yes")
    return asyncio.run(serve(storage, "library", [Lent, Renewed, Lost], calls=len(RESULTS)))
