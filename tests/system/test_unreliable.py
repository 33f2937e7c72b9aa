"""A storage with the faults of `tests/support/unreliable.py` still keeps the contract of `Storage.run`."""

import asyncio
import random

import pytest

from redbroker.engine.scripts import script
from redbroker.engine.storage import PendingReply
from redbroker.features import streams
from tests.support.engines import engine_on
from tests.support.servers import Server
from tests.support.unreliable import Unreliable


@pytest.mark.virtual_time
@pytest.mark.parametrize("fault", [None, "late", "lost", "twice", "not sent"])
async def test_on_done_is_called_once_with_the_reply_of_the_caller(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, fault: str | None
) -> None:
    """A lone append learns its result only from this callback."""
    dice = random.Random(1)
    monkeypatch.setattr(dice, "choice", lambda faults: fault)
    replies: list[PendingReply] = []
    async with engine_on(valkey) as engine:
        unreliable = Unreliable(engine, dice, share=1 if fault else 0)
        keys = (b"{test}:task", b"{test}:outbox")
        reply = engine.storage.run(script("take_task", streams.LUA), keys, ("owner", 1), on_done=replies.append)
        await unreliable.close()
        await asyncio.wait([reply])
    has_failed = reply.exception() is not None
    assert has_failed == (fault in ("lost", "not sent"))
    assert replies == [reply]
