"""The level of the stored data: which versions can open them.

Versions that only add something need no new level: what older ones do not know, they leave as it is. A version that
stores what older ones would misread has a higher level. It raises the level of the data before it first does so
(`Workers.raise_level`), and not at the update. Until then, an update can be undone.

A process does not start if the data need a higher level (lib/too_old.lua). One that already runs is notified: it logs
an error, and sends no more commands to Redis. Otherwise it would continue to read and delete by outdated rules.
"""

from typing import TYPE_CHECKING

from redbroker.engine.scripts import script

if TYPE_CHECKING:
    from redbroker.engine.keys import MetaKeys
    from redbroker.engine.storage import Storage

VERSIONS = ("0.12.0",)
"""The version that an error demands for the data of each level, from level 1 on."""
LEVEL = len(VERSIONS)
"""The highest level that this version can open."""
FEATURE = "redbroker.level"
"""Workers publish their level under this name."""


async def check_level(storage: Storage, keys: MetaKeys) -> None:
    """Raise UNSUPPORTED_VERSION if this process is too old for the data. An engine does this when it loads topics."""
    await storage.run(script("check_level"), (keys.needs,), (LEVEL,))
