"""Users, ACLs and quotas, for all workers.

Redis stores them in three hashes, and one script makes each change. Every worker caches all of them, so a permission
is checked without a call to Redis. It follows their changes (follower.py).
While Redis is unreachable, the last known ones stay in use.

The keys begin with `<key_prefix>-security`, so that the Redis user of an app needs no permission to read them.
"""

import logging
import secrets
from collections.abc import Callable, Collection, Mapping
from typing import TYPE_CHECKING, Any

import orjson

from redbroker.base.errors import KafkaError
from redbroker.engine.audit.changes import UNLOGGED_MAX, UnloggedChanges
from redbroker.engine.metadata.follower import NotifiedFollower, apply_changes, parse_changes
from redbroker.engine.poll_interval import IntervalMultiplier, get_default_multiplier
from redbroker.engine.storage import parse_hash

if TYPE_CHECKING:
    from redbroker.engine.audit.changes import Changes
    from redbroker.engine.keys import MetaKeys, SecurityKeys
    from redbroker.engine.metadata.durability import Durability
    from redbroker.engine.storage import Storage
    from redbroker.settings.config import Settings

log = logging.getLogger(__name__)

ENTRIES_MAX = 100_000
"""Maximum number of users, of ACLs and of quotas."""
SECRET_BYTES = 32
LOGGED_MAX = 1_000
"""So many fields of one change by a command have a line in the audit log."""

Fields = Mapping[str, str | None]
"""Fields of a hash and their values; None removes a field."""


class Security(NotifiedFollower):
    """The users, ACLs and quotas, as last read from Redis. Only workers and admin commands call `load`."""

    def __init__(
        self,
        storage: Storage,
        keys: SecurityKeys,
        meta_keys: MetaKeys,
        settings: Settings,
        durability: Durability,
        changes: Changes,
        interval_multiplier: IntervalMultiplier = get_default_multiplier,
    ) -> None:
        followed = keys.users, keys.acls, keys.quotas, keys.secret, keys.versions, keys.journal
        super().__init__(storage, "load_security", followed, settings, interval_multiplier)
        self._keys = keys
        self._meta_keys = meta_keys
        self._durability = durability
        self._changes = changes
        self._unlogged = UnloggedChanges(storage, keys)
        self.users: Mapping[str, bytes] = {}
        self.acls: dict[str, bytes] = {}
        """Reloads change it in place, whereas they replace `users` and `quotas`."""
        self.quotas: Mapping[str, bytes] = {}
        self.secret = secrets.token_bytes(SECRET_BYTES)
        """A random secret. All workers share one value as soon as there is a user."""
        self.on_change: list[Callable[[], None]] = []
        """Called after each reload that found a change."""
        self.reloads = 0
        """The number of reloads that found a change."""
        self.changed_acls: Collection[str] | None = None
        """The ACLs that the last reload may have added or removed; None: any."""

    async def load(self) -> None:
        """Bring the cached users, ACLs and quotas up to date with Redis."""
        await self._catch_up(self._read)

    async def change(
        self, *, users: Fields | None = None, acls: Fields | None = None, quotas: Fields | None = None
    ) -> None:
        """Set and remove users, ACLs and quotas in one atomic step; a value of None removes its entry.

        Afterwards, this process uses the change. The script also queues it for the audit log, and stores the random
        secret if the workers have no shared one yet. Raises POLICY_VIOLATION if there would be too many entries.
        """
        keys = self._keys
        hashes = keys.users, keys.acls, keys.quotas
        tables = {"users": users, "acls": acls, "quotas": quotas}
        await self._durability.write(
            self._storage,
            "change_security",
            (*hashes, keys.secret, keys.versions, self._meta_keys.changes, keys.unlogged, keys.journal),
            (
                orjson.dumps({name: fields for name, fields in tables.items() if fields}),
                secrets.token_hex(SECRET_BYTES),
                ENTRIES_MAX,
                self._changes.author,
                LOGGED_MAX,
                UNLOGGED_MAX,
            ),
            repeatable=False,  # a user that is already deleted cannot be deleted again
        )
        await self.load()

    async def take_changes(self) -> list[list[Any]]:
        """Take some of the changes by commands that are not in an audit log yet, so that this worker logs them.

        A change is a list `[author, table, field, value]`. If one command has changed more than `LOGGED_MAX` fields,
        the rest is summarized as `[author, number of further fields]`.
        """
        entries = await self._unlogged.take()
        return [orjson.loads(entry) for entry in entries]

    async def waiting_changes(self) -> list[list[Any]]:
        """Return all changes by commands that are not in an audit log yet, and leave them for a worker."""
        entries = await self._unlogged.list_waiting()
        return [orjson.loads(entry) for entry in entries]

    async def _read(self) -> None:
        """Apply what has changed since the last read, or replace everything. After a change, call `on_change`."""
        position, *reply = await self._read_journal()
        if not reply:  # nothing has changed
            return
        is_complete, *tables, secret = reply
        with self._moving_to(position):
            if is_complete:  # the reply has the whole tables, not only their changes
                self.users, self.acls, self.quotas = map(parse_hash, tables)
                self.changed_acls = None  # for the callbacks: any ACL may have changed
            else:
                users, acls, quotas = map(parse_changes, tables)
                if users:
                    self.users = apply_changes(dict(self.users), users)
                if quotas:
                    self.quotas = apply_changes(dict(self.quotas), quotas)
                apply_changes(self.acls, acls)
                self.changed_acls = acls.keys()
        self.reloads += 1
        if secret:
            self.secret = bytes.fromhex(secret.decode())
        for callback in self.on_change:
            callback()

    async def _poll(self) -> bool:
        """Load what has changed, and return whether that has succeeded. An error is only logged."""
        try:
            await self.load()
        except KafkaError as error:
            log.debug("Users, ACLs and quotas could not be reloaded. The last known ones stay in use: %s", error)
            return False
        return True
