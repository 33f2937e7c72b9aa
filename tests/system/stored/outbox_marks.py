"""Which rows of an outbox are meant for an embedded storage. Releases up to 0.8 store nothing about that."""

from importlib import import_module

from redbroker.engine import Engine
from redbroker.engine.keys import MetaKeys
from redbroker.settings.config import Settings

HAS_MARKS = "outbox_marks" in MetaKeys.__slots__
TOPICS = ["signups"]
"""`mailing` sends there after `fill`. Without what `fill` stores, that would pass for the work of a relay of 0.8."""


async def load_storage_ids(engine: Engine) -> set[str]:
    """Return the storage ids of the rows that are meant for this storage, with whichever release runs."""
    module = import_module("redbroker.app.outbox.embedded_marks")
    load = getattr(module, "load_embedded_marks", None) or module.load_embedded_storage_ids
    storage_ids: set[str] = await load(engine, TOPICS)
    return storage_ids


async def fill(engine: Engine) -> None:
    """Store what the relay of a process without an address stores before its first send."""
    await load_storage_ids(engine)


async def read(storage: str) -> list[str]:
    """Return the storage ids whose rows a relay would send. That of `storage` is one, and is stored if it is new."""
    async with Engine.open(Settings(storage_url=storage)) as engine:
        return sorted(await load_storage_ids(engine))
