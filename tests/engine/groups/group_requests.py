"""Requests to the group `g`, and disturbances of the calls to Redis that they cause."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import pytest

from redbroker.engine import Engine
from redbroker.engine.rules.assignors import NO_PARTITIONS
from redbroker.engine.rules.consumer_group import ConsumerHeartbeat

Call = Callable[[], Awaitable[Any]]


def heartbeat(member_id: str, epoch: int = 0, **fields: Any) -> ConsumerHeartbeat:
    if not epoch:
        fields = {"rebalance_timeout_ms": 5_000, "topics": ("orders",), "owned": NO_PARTITIONS, **fields}
    return ConsumerHeartbeat(member_id, epoch, **fields)


async def load_member_ids(engine: Engine) -> list[str]:
    """Return the stored members. Unlike a request of a client, this removes no expired ones."""
    group = await engine.groups.get("g")
    return sorted(group.members) if group else []


def intercept(
    patch: pytest.MonkeyPatch, engine: Engine, name: str, wrapper: Callable[[Call], Awaitable[Any]], times: int = 1
) -> None:
    """Pass the next calls of the script with this name to `wrapper`, which can delay, repeat or fail them."""
    run = engine.storage.run

    def run_or_wrap(script: Any, *arguments: Any, **options: Any) -> Awaitable[Any]:
        nonlocal times
        call = partial(run, script, *arguments, **options)
        if script.name != name or not times:
            return call()
        times -= 1
        return wrapper(call)

    patch.setattr(engine.storage, "run", run_or_wrap)
