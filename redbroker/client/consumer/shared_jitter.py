"""A random delay that ends at the same moment for all members that one connection has in a group."""

import asyncio
import random
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

if TYPE_CHECKING:
    from redbroker.engine.interface import ClientEngine

_delays: WeakValueDictionary[tuple[ClientEngine, str], asyncio.Event] = WeakValueDictionary()
"""By engine and group. An entry lives as long as its timer, or a member that waits."""


async def wait_for_jitter(engine: ClientEngine, group: str, delay_s_max: float) -> None:
    """Wait for a random time. If another member of this engine and group waits already, wait until its time ends.

    Each write stores the whole group. So different processes should send their heartbeats at different times, because
    only one of them can write. But those of one process should come together, because they then share a write.
    """
    key = (engine, group)
    ended = _delays.get(key)
    if ended is None or ended.is_set():
        ended = asyncio.Event()
        _delays[key] = ended
        asyncio.get_running_loop().call_later(random.uniform(0, delay_s_max), ended.set)
    await ended.wait()
