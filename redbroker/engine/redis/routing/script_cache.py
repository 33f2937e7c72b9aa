"""The scripts that this process has called, and the encoded beginnings of their calls."""

from redbroker.engine.redis.resp import ScriptPrefix
from redbroker.engine.scripts import Script, for_database

PREFIXES_MAX = 65_536
PREFIX_KEYS_MAX = 100
"""The prefix of a call with more keys is not cached."""
ONE_CALL_PER_KEY = frozenset({"register_appended", "register_job"})
"""Scripts whose prefixes would only fill the cache."""

PrefixKey = tuple[bytes, tuple[bytes, ...], int]
"""The script's hash for database 0, the keys, and the number of arguments."""


class ScriptCache:
    """Keeps what would otherwise be computed for each call of a script."""

    def __init__(self, database: int) -> None:
        self.prefixes: dict[PrefixKey, ScriptPrefix] = {}
        """Those that were used since the last `forget_unused`."""
        self._earlier_prefixes: dict[PrefixKey, ScriptPrefix] = {}  # used only before that
        self.called: dict[bytes, Script] = {}
        """The scripts as they are sent to this database, by their hash for database 0."""
        self._database = database

    def add_script(self, script: Script) -> Script:
        """Note the first call of a script, and return its version for this database."""
        database_script = for_database(script, self._database)
        self.called[script.sha] = database_script
        return database_script

    def add_prefix(self, script: Script, keys: tuple[bytes, ...], argument_count: int, prefix: ScriptPrefix) -> None:
        """Cache the prefix of a call, unless it will not recur or has very many keys. A full cache is emptied first."""
        if len(self.prefixes) >= PREFIXES_MAX:
            self.prefixes.clear()
        if len(keys) <= PREFIX_KEYS_MAX and not script.is_joined and script.name not in ONE_CALL_PER_KEY:
            self.prefixes[script.sha, keys, argument_count] = prefix

    def reuse_prefix(self, script: Script, keys: tuple[bytes, ...], argument_count: int) -> ScriptPrefix | None:
        """Move a prefix that was used before the last `forget_unused` back into `prefixes`. Return it, or None."""
        prefix = self._earlier_prefixes.pop((script.sha, keys, argument_count), None)
        if prefix is not None:
            self.add_prefix(script, keys, argument_count, prefix)
        return prefix

    def forget_unused(self) -> None:
        """Drop the prefixes that were not used since the last call of this method."""
        self._earlier_prefixes = self.prefixes
        self.prefixes = {}
