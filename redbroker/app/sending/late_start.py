"""Lets a web server, or an app with an outbox, go on while Redis is away at its start. It connects in the background.

connect ─► create topics ─► store schedules ─► the runners begin, and so do the sends that have waited
   └─ Redis is away: the program continues, and `outbox.add` works

Until `storage_start_ms` has passed, whatever needs Redis waits for it, as the start of any other app does.
"""

import asyncio
import contextlib
import contextvars
import signal
import time
from collections.abc import Awaitable, Callable
from typing import Any

from redbroker.base.background import cancel_and_wait, start_own_task
from redbroker.base.error_text import format_error
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.health.outage import Outage

GRACE_S = 2.5
"""The start still waits so long for a Redis that refuses connections: both may have been started together."""
SILENCE_S = 4.0
"""After this time without a response or an error, Redis counts as away."""
PING_S = 1.0
POLL_S = 0.5
PREPARING = contextvars.ContextVar["LateStart | None"]("redbroker_preparing", default=None)
"""Is set in the task that prepares. It stores the schedules, so its own sends must not wait for it."""


class LateStart:
    """Runs `prepare` in a task, and lets others wait for it. `prepare` passes its argument to `wait_for_storage`.

    start_ms      for how long the start of any other app would wait
    is_released   is set when the program can go on: its hooks have run, or one has waited for Redis in vain
    """

    def __init__(self, prepare: Callable[[Outage], Awaitable[None]], start_ms: int) -> None:
        self._began_s = time.monotonic()
        self._deadline_s = self._began_s + start_ms / 1000
        self._outage = Outage()
        self.is_released = asyncio.Event()
        self._preparing = start_own_task(self._prepare(prepare))

    @property
    def reason(self) -> str:
        """Why the app is not connected."""
        if self._preparing.cancelled():
            return "The app has stopped before it could connect."
        if self._preparing.done() and (error := self._preparing.exception()):
            return f"The app could not start: {format_error(error)}"
        if self._outage.error is None:
            return "The storage does not respond."
        return self._outage.error.message

    def health(self) -> dict[str, Any] | None:
        """Return `app.health()["waiting"]`: for how long the app has waited, and why. None if it waits no longer."""
        if self._preparing.done():
            return None
        return {"seconds": round(time.monotonic() - self._began_s, 1), "reason": self.reason}

    def build_error(self) -> KafkaError:
        """Return the error of a call that needs the connection. It is retriable, as in any other outage."""
        return KafkaError(ErrorCode.REQUEST_TIMED_OUT, f"The app is not connected yet. {self.reason}")

    async def wait_unless_away(self, is_reachable: Callable[[], Awaitable[bool]]) -> bool:
        """Wait until the app is prepared, and return True. Return False if the storage is away. Raises other errors.

        A storage that is only slow is waited for, so that the program then finds its topics, and gets its errors.
        """
        await asyncio.wait([self._preparing], timeout=GRACE_S)
        while not self._preparing.done():
            if self._outage.error is not None:  # an attempt to connect has failed
                return False
            is_late = time.monotonic() - self._began_s >= SILENCE_S
            if is_late and not await _responds(is_reachable) and not self._preparing.done():
                return False
            await asyncio.wait([self._preparing], timeout=POLL_S)
        self._preparing.result()
        return True

    async def wait(self) -> None:
        """Wait until the app is prepared, however long that takes. Raises the error that has prevented it."""
        await asyncio.wait([self._preparing])
        self._preparing.result()

    async def wait_until_deadline(self) -> None:
        """Wait until the app is prepared or has failed, but only for what is left of `start_ms`."""
        await asyncio.wait([self._preparing], timeout=max(0.0, self._deadline_s - time.monotonic()))

    async def wait_for_call(self, timeout_s: float, setting: str) -> None:
        """Wait until the app is prepared. Raises KafkaError if it has failed or stopped, or if the time is up.

        The time is up when both `start_ms` and the call's own `timeout_s` have passed. `setting` names the latter.
        An `around_process` hook waits without a limit, because its error would end the app. After `start_ms`, the
        program goes on without the hook.
        """
        if PREPARING.get() is self:  # the task that prepares would wait for itself
            return
        call_deadline_s = time.monotonic() + timeout_s
        await self.wait_until_deadline()
        if self.is_released.is_set():  # the program runs already, so the call's own limit applies
            await asyncio.wait([self._preparing], timeout=max(0.0, call_deadline_s - time.monotonic()))
        elif not self._preparing.done():  # the caller is a hook, for which the start of the program still waits
            self.is_released.set()
            await asyncio.wait([self._preparing])
        if not self._preparing.done():
            source = f" ({setting})" if setting else ""
            message = f"The app has not connected within {timeout_s:g} s{source}. {self.reason}"
            raise KafkaError(ErrorCode.REQUEST_TIMED_OUT, message)
        if self._preparing.cancelled() or self._preparing.exception():
            raise KafkaError(ErrorCode.BROKER_NOT_AVAILABLE, self.reason)

    async def cancel(self) -> None:
        """Stop preparing, unless that is done. Sends that wait then fail."""
        await cancel_and_wait(self._preparing)

    async def _prepare(self, prepare: Callable[[Outage], Awaitable[None]]) -> None:
        PREPARING.set(self)
        await prepare(self._outage)


def is_server_process() -> bool:
    """Return whether the process handles SIGTERM, as web servers do. It then stops on request, not when it is done."""
    return callable(signal.getsignal(signal.SIGTERM))


async def _responds(is_reachable: Callable[[], Awaitable[bool]]) -> bool:
    """Return whether the storage responds within `PING_S`."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(PING_S):
            return await is_reachable()
    return False
