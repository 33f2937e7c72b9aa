"""Which stream applications exist. Their names are no ordinary groups, so many requests must know them.

Only the feature understands a description, and it is not loaded while there is none.
"""

from typing import TYPE_CHECKING

from redbroker.engine.keys import MetaKeys
from redbroker.engine.storage import parse_hash

if TYPE_CHECKING:
    from redbroker.engine import Engine


async def load_descriptions(engine: Engine) -> dict[str, bytes]:
    """Return the stored description of each stream application, by its name."""
    key = MetaKeys(engine.settings.key_prefix).streams
    return parse_hash(await engine.storage.call(key, "HGETALL", key))


async def is_application_name(engine: Engine, name: str) -> bool:
    """Return whether a stream application has this name."""
    key = MetaKeys(engine.settings.key_prefix).streams
    return await engine.storage.call(key, "HGET", key, name) is not None
