"""A process that only sends stops polling while nothing happens, and catches up before its next write.

    awake ── `AWAKE_S` without a write, and without trouble in Redis ──► idle ── a write ──► catching up ──► awake

Each poll asks `is_idle`, and each write begins with `wake`. A write needs to know the masters, their replicas and their
free memory. Topics stay up to date in an idle process, because a send chooses its partition before it can wait.
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterator

from redbroker.base.background import cancel_and_wait, start_own_task
from redbroker.base.errors import KafkaError

AWAKE_S = 15.0
FIRST_AWAKE_S = 2.0
"""After the start, so that a script sends without delay."""

log = logging.getLogger(__name__)


class Idleness:
    """Knows whether this process is idle: `storage.idleness`. It never is before `allow` was called."""

    def __init__(self) -> None:
        self.catch_up: Callable[[], Awaitable[None]] | None = None
        """Reads what the polls would have read. Without it, the process is never idle."""
        self.last_use_s = 0.0
        """When `wake_soon` was last called in a process that may be idle, by the event loop."""
        self._now_s: Callable[[], float] | None = None  # set by `allow`
        self._awake_until_s = 0.0
        self._hold_count = 0
        self._catching_up: asyncio.Task[None] | None = None

    @property
    def is_idle(self) -> bool:
        """Whether polls should pause."""
        if self._now_s is None or self._hold_count or self._catching_up is not None:
            return False
        return self._now_s() >= self._awake_until_s

    def allow(self) -> None:
        """Let the process become idle. Producers call this, so workers and commands always poll."""
        if self.catch_up is not None and self._now_s is None:
            self._now_s = asyncio.get_running_loop().time
            self._awake_until_s = self._now_s() + FIRST_AWAKE_S

    def wake_soon(self) -> asyncio.Task[None] | None:
        """Keep the process awake for `AWAKE_S`. While it catches up, return the task for which a write must wait.

        A process that was idle has paused its polls of Redis. To catch up, it starts a task that makes up for them.
        """
        if self._now_s is None or self._hold_count:  # it may not become idle, or `stay_awake` keeps it awake
            return self._catching_up
        self.last_use_s = self._now_s()
        if self.last_use_s >= self._awake_until_s and self._catching_up is None:
            self._catching_up = start_own_task(self._run_catch_up())
        self._awake_until_s = self.last_use_s + AWAKE_S
        return self._catching_up

    async def wake(self) -> None:
        """Keep the process awake for `AWAKE_S`. If it was idle, wait until it has caught up."""
        catching_up = self.wake_soon()
        if catching_up is not None:
            await asyncio.wait([catching_up])

    async def wake_if_idle(self) -> None:
        """Call `wake`, unless the process is awake already. So the topics that it creates at its start add no time."""
        if self.is_idle or self._catching_up is not None:
            await self.wake()

    def stay_awake(self) -> None:
        """Keep the process awake from now on."""
        self.wake_soon()
        self._hold_count += 1

    @contextlib.contextmanager
    def staying_awake(self) -> Iterator[None]:
        """Keep the process awake during the block, and for `AWAKE_S` after it."""
        self.stay_awake()
        try:
            yield
        finally:
            self._note_use()
            self._hold_count -= 1

    async def close(self) -> None:
        """Stop catching up, and let no write wait any more."""
        self.catch_up = None
        self._now_s = None
        await cancel_and_wait(self._catching_up)
        self._catching_up = None

    def _note_use(self) -> None:
        if self._now_s is not None:
            self.last_use_s = self._now_s()
            self._awake_until_s = self.last_use_s + AWAKE_S

    async def _run_catch_up(self) -> None:
        """Catch up once. After an error, writes continue with what is known, as they do after a failed poll."""
        try:
            if self.catch_up is not None:
                await self.catch_up()
        except KafkaError as error:
            log.debug("The state of Redis could not be read before a write: %s", error)
        except Exception:
            log.exception("The state of Redis could not be read before a write.")
        finally:
            self._note_use()
            self._catching_up = None
