"""What commands and apps have changed, until a worker writes it to its audit log.

Workers log the changes of their clients themselves. Commands and apps change Redis without a worker. So they leave a
note in Redis, and one of the workers takes it, now or later:

    command or app ─► rb:{meta}:unlogged ─► take ─► audit log of a worker

The scripts that change topics and configs store the `note` themselves, so each change has one. After other changes,
`record` stores it.

Users, ACLs and quotas have a list of their own (`security.py`), which apps cannot read. The console shows notes
that wait, but leaves them for a worker.
"""

import asyncio
import contextlib
import getpass
import logging
import os
import secrets
import socket
from collections.abc import Mapping
from typing import TYPE_CHECKING

import orjson

from redbroker.base.background import wait_for_event
from redbroker.base.errors import KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine.keys import MetaKeys, SecurityKeys
from redbroker.engine.poll_interval import IntervalMultiplier, get_default_multiplier
from redbroker.engine.scripts import script

if TYPE_CHECKING:
    from redbroker.engine.storage import Storage
    from redbroker.settings.config import Settings

log = logging.getLogger(__name__)

UNLOGGED_MAX = 10_000
"""So many changes wait until a worker runs and writes them to its audit log. Older ones are dropped."""
TAKEN_MAX = 100
READ_MAX = 1_000
TAKEN_TIMEOUT_MS = 30_000
"""A worker that has not written the changes by then was killed."""
DETAIL_CHARACTERS_MAX = 500
"""Of each detail. A worker writes no more, and one change can have 100,000 offsets."""


Note = tuple[tuple[bytes, ...], tuple[int | bytes, ...]]
"""The last keys and arguments of a script that keeps a note with `keep_note.lua`. Both are empty if there is none."""


class UnloggedChanges:
    """A list in Redis of changes that no worker has written to its audit log yet."""

    def __init__(self, storage: Storage, keys: MetaKeys | SecurityKeys) -> None:
        self._storage = storage
        self._keys = (keys.unlogged, keys.taken)
        self._worker = secrets.token_hex(8)
        self._call_number = 0

    async def take(self) -> list[bytes]:
        """Take some changes for this worker to write to its audit log, and return them as JSON.

        Redis removes them only at the next call, so write them before calling again. If this worker is killed before
        that, another one gets them. Some lines may then be written twice, but none is lost.
        """
        args = (self._worker, self._call_number, TAKEN_MAX, TAKEN_TIMEOUT_MS)
        taken = list(await self._storage.run(script("take_changes"), self._keys, args))
        # The number grows only after a success. A call with the same number gets the same changes again, so none is
        # lost if a reply was.
        self._call_number += 1
        return taken

    async def list_waiting(self) -> list[bytes]:
        """Return the changes that wait, or that a worker is writing, the oldest first. Some may be there twice."""
        unlogged_key, taken_key = self._keys
        changes: list[bytes] = []
        # Read the pages from the end of the list, because workers remove changes at its beginning meanwhile.
        for read_count in range(0, UNLOGGED_MAX, READ_MAX):
            page = await self._storage.call(
                unlogged_key, "LRANGE", unlogged_key, -read_count - READ_MAX, -read_count - 1
            )
            changes = [*page, *changes]
            if len(page) < READ_MAX:
                break
        # Add the changes that workers have taken, and are writing now.
        for stored in await self._storage.call(taken_key, "HVALS", taken_key):
            with contextlib.suppress(ValueError, TypeError, LookupError):  # apps can write anything here
                taken_changes = [str(change).encode() for change in orjson.loads(stored)["changes"]]
                changes = taken_changes + changes
        return changes


class Changes:
    """Stores a note of each change by this process, and lets workers take the notes for their audit logs.

    `author` is who runs this process, and `api` is `sdk` or `command`. A worker has no author, and stores no notes.
    """

    def __init__(
        self,
        storage: Storage,
        keys: MetaKeys,
        settings: Settings,
        interval_multiplier: IntervalMultiplier = get_default_multiplier,
    ) -> None:
        self._storage = storage
        self._keys = keys
        self._settings = settings
        self._changed = asyncio.Event()
        self._unlogged = UnloggedChanges(storage, keys)
        self.author = ""
        self.api = "sdk"
        self.interval_multiplier = interval_multiplier

    def build_note(self, change: str, **details: str | int) -> Note:
        """Return the extra keys and arguments that make a script store a note of its change, for the audit log.

        For example `build_note("delete topic", topic="orders")`. Never pass the content of a record as a detail. Both
        tuples are empty if this process has no `author`, as in a worker, which writes its audit log itself.
        """
        if not self.author:
            return (), ()
        fields = {"author": self.author, "api": self.api, "change": change}
        for name, value in details.items():
            shortened = str(value)[:DETAIL_CHARACTERS_MAX]
            fields[name] = shortened.encode(errors="replace").decode()  # JSON needs valid UTF-8
        note = orjson.dumps(fields)
        older_notes_max = UNLOGGED_MAX - 1
        return (self._keys.unlogged,), (older_notes_max, note)

    async def record(self, change: str, **details: str | int) -> None:
        """Store a note of a change in Redis, from where a worker writes it to its audit log.

        Pass the detail `error` if the change has failed, but may have taken effect anyway. If Redis does not respond,
        only a warning is logged. Nothing happens if this process has no `author`, as in a worker.
        """
        keys, args = self.build_note(change, **details)
        if not keys:
            return
        try:
            await self._storage.run(
                script("log_change"), (*keys, self._keys.changes), args, fail_fast="error" in details
            )
        except KafkaError as error:
            outcome = "may be done" if "error" in details else "is done"
            log.warning("%s %s, but the audit log of the workers will not have it: %s", change, outcome, error.message)

    async def take(self) -> list[bytes]:
        """Take some notes of changes for the audit log of this worker, and return them as JSON.

        Redis removes them only at the next call, so write them before calling again.
        """
        return await self._unlogged.take()

    async def list_waiting(self) -> list[bytes]:
        """Return the notes that no worker has written yet."""
        return await self._unlogged.list_waiting()

    def changed(self) -> None:
        """End `wait`, because there are new notes."""
        self._changed.set()

    async def wait(self) -> None:
        """Wait for new notes, but only for a limited time, because a notification can be lost.

        The limit is `metadata_refresh_ms`, times the interval multiplier of a large cluster.
        """
        await wait_for_event(self._changed, self._settings.metadata_refresh_ms / 1000 * self.interval_multiplier())
        self._changed = asyncio.Event()


async def record_without_engine(storage: Storage, settings: Settings, change: str, **details: str | int) -> None:
    """Store the note of a change by a command that opens no engine."""
    changes = Changes(storage, MetaKeys(settings.key_prefix), settings)
    changes.author = describe_current_user()
    changes.api = "command"
    await changes.record(change, **details)


def format_assignments(configs: Mapping[str, object]) -> dict[str, str]:
    """Return changed configs as details of a change: `set` has `name=value`, `unset` the names without a value."""
    return {
        "set": " ".join(f"{name}={value}" for name, value in configs.items() if value is not None),
        "unset": " ".join(name for name, value in configs.items() if value is None),
    }


def format_offsets(offsets: Mapping[TopicPartition, int]) -> str:
    """Return changed offsets as a detail of a change: `orders:0=500 orders:1=300`."""
    return " ".join(f"{partition}={offset}" for partition, offset in offsets.items())


def describe_current_user() -> str:
    """Return who runs this process: the user and the machine. What is not UTF-8 in a name is replaced."""
    try:
        user = getpass.getuser()
    except KeyError, OSError:  # a container can run with a user id that has no name
        user = str(os.getuid())
    return os.fsencode(f"{user}@{socket.gethostname()}").decode(errors="replace")
