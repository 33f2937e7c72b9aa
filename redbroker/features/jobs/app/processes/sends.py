"""Lets a function send in a child in the same ways as in a thread: see `redbroker.app.sending.handler_call`.

The app does not run in a child. The first send starts it in a thread, as `.blocking.send` does in a script.
"""

import asyncio
import contextlib
from collections.abc import Callable, Coroutine, Iterator
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from redbroker.app.sending.handler_call import CURRENT_CALL, HandlerCall

if TYPE_CHECKING:
    from redbroker.app.sending.app_loop import AppLoop


COUNT_SENDS = ContextVar[Callable[[int], None]]("redbroker_count_sends")
"""Reaches `TimeLimit.count_sends` in the app, which keeps the time for its child."""
REPORT_RECORD_COUNTS = ContextVar[Callable[[dict[str, int], dict[str, int]], None]]("redbroker_report_record_counts")
"""Reports to the app how many records this child has stored since its start, and how many have failed, by topic."""


class ChildCall(HandlerCall):
    """Tracks what one call of a function sends in a child process."""

    is_in_child = True

    def __init__(self, job: Any, storage_url: str, *, may_run_again: bool) -> None:
        super().__init__(context=job, storage_url=storage_url, may_run_again=may_run_again)
        self._calls: AppLoop | None = None

    def add[T](self, calls: AppLoop, send: Callable[[], Coroutine[Any, Any, T]], name: str) -> Coroutine[Any, Any, T]:
        """Start the app's event loop in a thread if it does not run yet, and add a send to this call."""
        self._calls = calls
        if calls.loop is None:
            calls.run(lambda: asyncio.sleep(0))  # running anything starts the event loop
        return super().add(calls, send, name)

    def wait(self) -> None:
        """Block until all that the call has sent is stored."""
        if self._calls is not None and (self._unawaited_sends or self._running_count):
            self._calls.run(self.finish)


@contextlib.contextmanager
def track_child_sends(job: Any, storage_url: str, *, has_time_limit: bool, may_run_again: bool) -> Iterator[ChildCall]:
    """Track what the block sends. At its end, wait until all is stored, also what was sent without `await`."""
    call = ChildCall(job, storage_url, may_run_again=may_run_again)
    if has_time_limit:
        call.count_sends = COUNT_SENDS.get()
    token = CURRENT_CALL.set(call)
    try:
        yield call
        call.wait()
    finally:
        call.discard()
        CURRENT_CALL.reset(token)
