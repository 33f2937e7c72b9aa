"""Keeps the clock of the event loop running during a test that uses freezegun.

freezegun stops `time.monotonic`, from which asyncio takes its time. No sleep and no time limit would end then.
"""

import asyncio
import contextlib
import sys
from collections.abc import Iterator


@contextlib.contextmanager
def keep_loop_clock_running() -> Iterator[None]:
    """Let the time of the running event loop advance in real time during the block, whatever freezegun does.

    It continues from its present value, so timers that are set already stay valid. A loop with a clock of its own,
    such as that of uvloop, is left as it is.
    """
    loop = asyncio.get_running_loop()
    real_monotonic = getattr(sys.modules.get("freezegun.api"), "real_monotonic", None)
    has_usual_clock = getattr(loop.time, "__func__", None) is asyncio.BaseEventLoop.time
    if real_monotonic is None or not has_usual_clock:
        yield
        return
    offset_s = loop.time() - real_monotonic()
    vars(loop)["time"] = lambda: real_monotonic() + offset_s
    try:
        yield
    finally:
        del vars(loop)["time"]
