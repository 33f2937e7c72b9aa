"""Which rows of an outbox are meant for an embedded storage."""

from redbroker.engine import Engine
from redbroker.features.outbox.embedded_origins import load_embedded_storage_ids
from redbroker.settings.config import Settings
from tests.support.any_release import open_engine

TOPICS = ["signups"]
"""`mailing` sends there after `fill`. Without what `fill` stores, its events would count as ones without an origin."""


async def fill(engine: Engine) -> None:
    """Store what the relay of a process without an address stores before its first send."""
    await load_embedded_storage_ids(engine, TOPICS)


async def read(storage: str) -> list[str]:
    """Return the storage ids whose rows a relay would send. That of `storage` is one, and is stored if it is new."""
    async with open_engine(Settings(storage_url=storage)) as engine:
        return sorted(await load_embedded_storage_ids(engine, TOPICS))
