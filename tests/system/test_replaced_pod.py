"""What the replacement of a pod writes to Redis, if its handlers share a group, and if each has its own."""

import asyncio
import contextlib
import random
from typing import Any
from uuid import UUID

import pytest

from redbroker import RedBroker, Retry
from redbroker.engine.groups.groups import SWAPPED
from redbroker.engine.memory.storage import MemoryStorage
from tests.support.servers import Server

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

HANDLERS = 12


def build_pod(url: str, groups: list[str]) -> RedBroker:
    app = RedBroker(url)

    async def handle(event: int) -> None: ...

    for number, group in enumerate(groups):
        topic = app.topic(f"{groups[0]}.events{number}", value=int, partitions=6)
        topic.subscribe(group=group, retry=Retry(attempts=5, keep_order=False))(handle)
    return app


async def count_written_bytes(url: str, groups: list[str], patch: pytest.MonkeyPatch) -> int:
    """Replace one of two pods, and return the size of all changes of groups that were stored meanwhile."""
    sizes = []
    run = MemoryStorage.run

    async def count(call: Any, arguments: Any) -> Any:
        reply = await call
        if reply[0] == SWAPPED:
            sizes.extend(len(argument) for argument in arguments if isinstance(argument, bytes))
        return reply

    def run_and_count(storage: MemoryStorage, script: Any, *arguments: Any, **options: Any) -> Any:
        call = run(storage, script, *arguments, **options)
        return count(call, arguments[1]) if script.name == "swap_group" else call

    member_ids = random.Random(0)  # their order decides how many partitions move
    patch.setattr("redbroker.client.consumer.membership.uuid4", lambda: UUID(int=member_ids.getrandbits(128)))
    staying, old, new = (build_pod(url, groups) for _ in range(3))
    async with staying, contextlib.AsyncExitStack() as running:
        async with old:
            await asyncio.sleep(1)
            patch.setattr(MemoryStorage, "run", run_and_count)
            await running.enter_async_context(new)
            await asyncio.sleep(1)
        await asyncio.sleep(0.1)  # far less than the interval of heartbeats
        for pod in (staying, new):
            assert [handler["partitions"] for handler in pod.health()["subscriptions"]] == [15] * HANDLERS
        return sum(sizes)


async def test_one_group_writes_little_more_than_a_group_for_each_handler(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    shared = await count_written_bytes(valkey.url, ["shop"] * HANDLERS, monkeypatch)
    separate = await count_written_bytes(valkey.url, [f"shop{number}" for number in range(HANDLERS)], monkeypatch)
    assert shared < 1.5 * separate
