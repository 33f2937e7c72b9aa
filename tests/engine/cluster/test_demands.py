"""Workers exchange what they need of each quota."""

from __future__ import annotations

import math

import pytest

from redbroker.engine.cluster import demands
from redbroker.engine.cluster.demands import exchange_demands
from redbroker.engine.keys import MetaKeys
from redbroker.engine.redis.storage import RedisStorage
from tests.support.waiting import until


async def test_each_worker_receives_the_demands_of_the_others(
    storage: RedisStorage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(demands, "EXPIRATION_MS", 300)
    keys = MetaKeys("rb")
    assert await exchange_demands(storage, keys, 0, {"a": math.inf, "b": 5.5}) == []
    assert await exchange_demands(storage, keys, 1, {"a": 7.0}) == [{"a": math.inf, "b": 5.5}]
    assert await exchange_demands(storage, keys, 0, {}) == [{"a": 7.0}]

    async def stopped_workers_need_nothing() -> bool:
        return await exchange_demands(storage, keys, 0, {}) == []

    await until(stopped_workers_need_nothing)
