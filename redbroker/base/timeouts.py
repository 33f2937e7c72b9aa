"""`timeout`: limits how long a block of code may wait. It works as `asyncio.timeout` does since Python 3.11.4.

Before, `asyncio.timeout` raised CancelledError instead of TimeoutError in a task that was cancelled earlier. So the
last commit of a consumer could fail. Debian 12 has Python 3.11.2.
"""

import asyncio
import contextlib
import sys
from types import TracebackType


class _Timeout(asyncio.Timeout):  # type: ignore[misc]  # it is final for type checkers
    """A timeout for Python before 3.11.4, which raises TimeoutError also in a task that was cancelled earlier."""

    async def __aenter__(self) -> _Timeout:
        await super().__aenter__()
        self._cancellations_before = _count_cancellations()
        return self

    async def __aexit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Raise TimeoutError if the timeout has cancelled the block, but `asyncio.Timeout` has failed to raise it.

        Before Python 3.11.4, that happens in a task that was already cancelled before it entered the block.
        """
        await super().__aexit__(error_type, error, trace)
        if error_type is not asyncio.CancelledError or not self.expired():
            return
        if _count_cancellations() <= self._cancellations_before:  # only the timeout has cancelled the block
            raise TimeoutError from error


def _count_cancellations() -> int:
    """Return how many requests to cancel the current task are pending."""
    task = asyncio.current_task()
    return task.cancelling() if task else 0


def _make_timeout(seconds: float | None) -> asyncio.Timeout:
    """Return a timeout that expires after `seconds`, or never for None."""
    deadline = None if seconds is None else asyncio.get_running_loop().time() + seconds
    return _Timeout(deadline)


timeout = asyncio.timeout if sys.version_info >= (3, 11, 4) else _make_timeout  # noqa: TID251


async def wait_for_event(event: asyncio.Event, timeout_s: float) -> None:
    """Wait until the event is set, or `timeout_s` has passed."""
    with contextlib.suppress(TimeoutError):
        async with timeout(timeout_s):
            await event.wait()
