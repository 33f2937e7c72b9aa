"""Which rows of an outbox are meant for an embedded storage. Releases up to 0.8 store nothing about that."""

from __future__ import annotations

from redbroker.engine import Engine
from redbroker.engine.keys import MetaKeys
from redbroker.settings.config import Settings

HAS_MARKS = "outbox_marks" in MetaKeys.__slots__
TOPICS = ["signups"]
"""`mailing` sends there after `fill`. Without what `fill` stores, that would pass for the work of a relay of 0.8."""


async def fill(engine: Engine) -> None:
    """Store what the relay of a process without an address stores before its first send."""
    from redbroker.app.outbox.embedded_marks import load_embedded_marks

    await load_embedded_marks(engine, TOPICS)


async def read(storage: str) -> list[str]:
    """Return the marks that a relay would send. The mark of `storage` is among them, and is stored if it is new."""
    from redbroker.app.outbox.embedded_marks import load_embedded_marks

    async with Engine.open(Settings(storage_url=storage)) as engine:
        return sorted(await load_embedded_marks(engine, TOPICS))
