"""The exception of `soft_timeout_s`, and how `app.test()` raises it. For children, see `processes/soft_limit.py`."""

import asyncio
import contextlib
import threading
from collections.abc import Iterator
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from redbroker.client.clock import Clock

__all__ = ["SoftTimeout", "limit_test_thread"]


class SoftTimeout(Exception):
    """Raised once inside a job's function that has run for `soft_timeout_s`. It can then clean up until `timeout_s`.

    If the function lets it pass, the attempt fails as with any exception. If it returns, the job has succeeded.

    - It is no TimeoutError, so that network clients do not take it for their own.
    - It interrupts sleeps, and waits for sockets, locks and programs. Code in C that ignores signals finishes first.
    - During a query of PostgreSQL, the queries of the child are cancelled first, which may take up to a few seconds.
      That works with psycopg 3, and with psycopg2 under Django or SQLAlchemy. A query of plain psycopg2 finishes first.
    - The child process gets the signal SIGUSR1 for it, and is replaced after the job.
    - The time begins with the function. Hooks are not interrupted, but they count for `timeout_s`.
    - In `app.test()`, `t.advance` raises it. There, a blocking call such as `time.sleep` finishes first, and no
      query is cancelled.
    """

    def __init__(self, message: str = "The function took longer than soft_timeout_s.") -> None:
        super().__init__(message)


@contextlib.contextmanager
def limit_test_thread(seconds: float, clock: Clock, loop: asyncio.AbstractEventLoop) -> Iterator[None]:
    """Raise SoftTimeout in the block, which runs in a thread, when `seconds` have passed on the clock of a test.

    This is not good enough for a service: it ends no blocking call, and can leave shared objects half changed.
    """
    import ctypes  # only tests need it, and some builds of Python lack it

    thread_id = ctypes.c_ulong(threading.get_ident())
    due_ms = clock.now_ms() + round(seconds * 1000)
    lock = threading.Lock()
    has_ended = False

    async def interrupt_when_due() -> None:
        await clock.sleep_until(due_ms)
        with lock:
            if not has_ended:
                ctypes.pythonapi.PyThreadState_SetAsyncExc(thread_id, ctypes.py_object(SoftTimeout))

    timer = asyncio.run_coroutine_threadsafe(interrupt_when_due(), loop)
    try:
        yield
    finally:
        with lock:
            has_ended = True
        if not loop.is_closed():
            timer.cancel()
