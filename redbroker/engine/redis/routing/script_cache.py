"""The scripts that this process has called, and the encoded beginnings of their calls."""

from __future__ import annotations

from redbroker.engine.redis.resp import ScriptPrefix
from redbroker.engine.scripts import Script, for_database

PREFIXES_MAX = 65_536
PREFIX_KEYS_MAX = 100
"""The prefix of a call with more keys is not cached."""


class ScriptCache:
    """Keeps what would otherwise be computed for each call of a script."""

    def __init__(self, database: int) -> None:
        self.prefixes: dict[tuple[bytes, tuple[bytes, ...], int], ScriptPrefix] = {}
        """By the script's hash for database 0, the keys, and the number of arguments."""
        self.called: dict[bytes, Script] = {}
        """The scripts as they are sent to this database, by their hash for database 0."""
        self._database = database

    def add_script(self, script: Script) -> Script:
        """Note the first call of a script, and return its version for this database."""
        database_script = for_database(script, self._database)
        self.called[script.sha] = database_script
        return database_script

    def add_prefix(self, script: Script, keys: tuple[bytes, ...], argument_count: int, prefix: ScriptPrefix) -> None:
        """Cache the prefix of a call, unless it is joined or has very many keys. A full cache is emptied first."""
        if len(self.prefixes) >= PREFIXES_MAX:
            self.prefixes.clear()
        if len(keys) <= PREFIX_KEYS_MAX and not script.is_joined:
            self.prefixes[script.sha, keys, argument_count] = prefix
