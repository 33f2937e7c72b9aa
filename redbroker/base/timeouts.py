"""`timeout`: limits how long a block of code may wait. It works as `asyncio.timeout` does since Python 3.11.4.

Before, `asyncio.timeout` raised CancelledError instead of TimeoutError in a task that was cancelled earlier. So the
last commit of a consumer could fail. Debian 12 has Python 3.11.2.
"""

from __future__ import annotations

import asyncio
import sys
from types import TracebackType


class _Timeout(asyncio.Timeout):  # type: ignore[misc]  # it is final for type checkers
    """The timeout for older versions."""

    async def __aenter__(self) -> _Timeout:
        await super().__aenter__()
        self._before = _cancellations()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await super().__aexit__(kind, error, trace)
        if kind is asyncio.CancelledError and self.expired() and _cancellations() <= self._before:
            raise TimeoutError from error


def _cancellations() -> int:
    task = asyncio.current_task()
    return task.cancelling() if task else 0


def _timeout(seconds: float | None) -> asyncio.Timeout:
    return _Timeout(None if seconds is None else asyncio.get_running_loop().time() + seconds)


timeout = asyncio.timeout if sys.version_info >= (3, 11, 4) else _timeout  # noqa: TID251
