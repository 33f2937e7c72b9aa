"""Measures how late a handler gets events that were sent with `delay=`."""

import asyncio
import time

from bench.clients import READY_SECONDS_MAX, percentile, run
from redbroker import RedBroker

DELAY_S = 1.0
PAUSE_S = 0.005


async def measure_lateness(storage: str, count: int) -> dict[str, float]:
    """Send one event after another. Each has the time at which it is due. Raises RuntimeError if one comes early."""
    app = RedBroker(storage)
    deadlines = app.topic("deadlines", value=float)
    lateness_s: asyncio.Queue[float] = asyncio.Queue(count)

    @deadlines.subscribe(group="lateness")
    async def note(due_s: float) -> None:
        lateness_s.put_nowait(time.time() - due_s)

    async with app:
        await deadlines.send(time.time())
        await asyncio.wait_for(lateness_s.get(), READY_SECONDS_MAX)  # so the handler has started
        for _ in range(count):
            await deadlines.send(time.time() + DELAY_S, delay=f"{DELAY_S:g}s")
            await asyncio.sleep(PAUSE_S)
        async with asyncio.timeout(READY_SECONDS_MAX):
            lateness_ms = [await lateness_s.get() * 1e3 for _ in range(count)]
    if min(lateness_ms) < -1:  # times are stored in whole milliseconds
        raise RuntimeError(f"an event came {-min(lateness_ms):.1f} ms early")
    return {"p99_ms": percentile(lateness_ms, 0.99)}


if __name__ == "__main__":
    run(measure_lateness)
