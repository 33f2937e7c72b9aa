"""What a log line names as the cause of missing heartbeats."""

import asyncio

import pytest

from redbroker.engine.pauses import Pauses
from tests.support.virtual_redis import block_loop


@pytest.mark.virtual_time
async def test_the_cause_is_what_took_most_of_the_time() -> None:
    pauses = Pauses()
    lengths = list[float]()
    pauses.on_long_pause = lengths.append
    checking = asyncio.create_task(pauses.run())
    try:
        await asyncio.sleep(0.3)
        assert pauses.explain_silence(10, "do this") == "Redis did not respond"
        block_loop(1.1)
        assert pauses.explain_silence(1.5, "do this").startswith("the event loop was blocked for 1.")
        assert pauses.explain_silence(1.5, "do this").endswith(" s. Fix: do this")
        assert pauses.explain_silence(10, "do this") == "Redis did not respond"
        assert len(lengths) == 1 and lengths[0] > 1
        await asyncio.sleep(1)
        assert pauses.explain_silence(0.9, "do this") == "Redis did not respond", "the pause was earlier"
    finally:
        checking.cancel()
