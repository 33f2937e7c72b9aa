"""Keeps the copy that a process has of topics, users, groups or transactional ids up to date.

Each has a journal of its latest changes in Redis (lua/lib/journal.lua), and a script that reads it. The follower passes
its position in the journal to this script, and gets the new position and what has changed. If the journal does not have
all changes since then, everything is read: it was trimmed, or Redis has come back older or empty.
"""

import asyncio
import contextlib
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import KafkaError
from redbroker.base.periodic import repeat
from redbroker.engine.poll_interval import IntervalMultiplier, get_default_multiplier
from redbroker.engine.scripts import script

if TYPE_CHECKING:
    from redbroker.engine.storage import Storage
    from redbroker.settings.config import Settings

NO_POSITION = b""
"""The position from which everything is read."""


class Follower:
    """Keeps a local copy of data in Redis up to date, by reading a journal of their changes from its last position.

    `reader` is the name of the script that reads the journal, and `keys` are the keys of that script.
    """

    def __init__(self, storage: Storage, reader: str, keys: tuple[bytes, ...]) -> None:
        self._storage = storage
        self._script_name = reader
        self._script_keys = keys
        self._position: bytes | int = NO_POSITION
        self._read_lock = asyncio.Lock()
        self._call_count = 0  # how often `_catch_up` was called
        self._last_served_call = 0  # calls up to this number began before the latest read, and use its result
        self._read_error: KafkaError | None = None

    async def _catch_up(self, read: Callable[[], Awaitable[None]], *, shared: bool = True) -> None:
        """Bring the copy up to date by calling `read`, which uses `_read_journal` and `_moving_to`.

        Only one read runs at a time. All calls that arrive during a read share the next one, and raise its KafkaError
        if it fails. Otherwise they would wait for their timeouts one after the other if Redis hangs. With
        `shared=False`, this call always runs its own `read`.
        """
        self._call_count += 1
        call_number = self._call_count
        async with self._read_lock:
            if call_number > self._last_served_call or not shared:
                await asyncio.sleep(0)  # so that calls of the same iteration of the event loop share this read
                calls_before_read = self._call_count
                error = None
                try:
                    await read()
                except KafkaError as failure:
                    error = failure
                self._last_served_call = calls_before_read
                self._read_error = error
            if self._read_error is not None:
                raise self._read_error

    def _read_journal(self, *args: str | int) -> Awaitable[Any]:
        """Run the script that reads the journal from the current position. Its reply begins with the new position."""
        return self._storage.run(script(self._script_name), self._script_keys, (self._position, *args))

    @contextlib.contextmanager
    def _moving_to(self, position: bytes | int) -> Iterator[None]:
        """Move to `position` if the block, which changes the copy, succeeds.

        If it fails, the copy has no position, so the next read gets everything.
        """
        self._position = NO_POSITION
        yield
        self._position = position


class NotifiedFollower(Follower, ABC):
    """Reads after each notification, and every `metadata_refresh_ms` in case one was lost."""

    gap_s = 0.0
    """The delay between two reads, so that many changes cause only few of them."""

    def __init__(
        self,
        storage: Storage,
        reader: str,
        keys: tuple[bytes, ...],
        settings: Settings,
        interval_multiplier: IntervalMultiplier = get_default_multiplier,
    ) -> None:
        super().__init__(storage, reader, keys)
        self._settings = settings
        self._changed = asyncio.Event()
        self.interval_multiplier = interval_multiplier
        self._current_multiplier = 1.0  # the multiplier of the current interval between polls

    def changed(self) -> None:
        """Read soon, because another process has changed something."""
        self._changed.set()

    def maybe_lost(self) -> None:
        """Read soon, because Redis may have been emptied, which sends no notification.

        This is only needed if a large cluster has stretched the interval between polls. Otherwise the next poll comes
        soon enough.
        """
        if self._current_multiplier > 1:
            self.changed()

    async def run(self) -> None:
        """Read after each notification, and at an interval. Never returns.

        A large cluster multiplies the interval, but only while the reads succeed.
        """
        self._current_multiplier = self.interval_multiplier()
        await repeat(
            f"The reload by {self._script_name}",
            self._run_round,
            lambda: self._settings.metadata_refresh_ms / 1000 * self._current_multiplier,
            wake_up=self._changed,
        )

    async def _run_round(self) -> None:
        succeeded = await self._poll()
        self._current_multiplier = self.interval_multiplier() if succeeded else 1.0
        await asyncio.sleep(self.gap_s)

    @abstractmethod
    async def _poll(self) -> bool:
        """Read what has changed, or log why this has failed. Returns whether it has succeeded."""


def parse_changes(reply: Sequence[Any]) -> dict[str, bytes | None]:
    """Decode the changed fields that `values_of` in lua/lib/journal.lua returns. A removed field becomes None."""
    return {name.decode(): None if value == 0 else value for name, value in zip(reply[::2], reply[1::2], strict=True)}


def apply_changes(table: dict[str, bytes], changes: Mapping[str, bytes | None]) -> dict[str, bytes]:
    """Change `table` in place: set the fields in `changes`, and remove those that are None. Return `table`."""
    for name, value in changes.items():
        if value is None:
            table.pop(name, None)
        else:
            table[name] = value
    return table
