"""Workers exchange what they need of each quota."""

import math
import time

import pytest

from redbroker.engine.keys import MetaKeys
from redbroker.engine.metadata import demands
from redbroker.engine.metadata.demands import exchange_demands
from redbroker.engine.redis.storage import RedisStorage
from redbroker.security.quota_rates import compute_fair_part
from tests.support.servers import Server
from tests.support.waiting import until

KEYS = MetaKeys("rb")
PAUSE_S = 600


async def test_each_worker_receives_the_demands_of_the_others(
    storage: RedisStorage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(demands, "EXPIRATION_MS", 300)
    assert await exchange_demands(storage, KEYS, 0, {"a": math.inf, "b": 5.5}, PAUSE_S) == {}
    assert await exchange_demands(storage, KEYS, 1, {"a": 7.0}, PAUSE_S) == {"a": [math.inf], "b": [5.5]}
    assert await exchange_demands(storage, KEYS, 0, {}, PAUSE_S) == {"a": [7.0]}

    async def stopped_workers_need_nothing() -> bool:
        return await exchange_demands(storage, KEYS, 0, {}, PAUSE_S) == {}

    await until(stopped_workers_need_nothing)


async def test_many_workers_read_totals(storage: RedisStorage, valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(demands, "EXPIRATION_MS", 600_000)
    now_ms = int(time.time() * 1000)
    for node_id in range(20):
        valkey.command("HSET", KEYS.demands, node_id, f'{now_ms} {{"a":{"null" if node_id < 3 else 2.5},"b":1}}')
    valkey.command("HSET", KEYS.demands, 20, '1 {"a":null}')  # has expired
    valkey.command("CONFIG", "RESETSTAT")
    for node_id, waiting in ((0, 2), (3, 3)):
        found = await exchange_demands(storage, KEYS, node_id, {"a": 9.0, "c": 1.0}, PAUSE_S)
        assert found == {"a": [math.inf] * waiting + [2.5] * (19 - waiting), "c": []}
    assert b"cmdstat_hgetall:calls=1," in await storage.call(KEYS.demands, "INFO", "commandstats")
    assert (await storage.call(KEYS.demands, "HGET", KEYS.demands, 0)).endswith(b' {"a":9.0,"c":1.0}')
    assert await storage.call(KEYS.demands, "PTTL", KEYS.demand_totals) > 0


@pytest.mark.slow
@pytest.mark.parametrize(
    "wanted",
    [
        [1e9] * 30,
        [1e9] + [1.0] * 29,
        [900.0, 1e9] + [0.5] * 28,
        [300.0] * 3 + [1e9] + [1.0] * 26,
        [5.0 * number for number in range(30)],
        [10.0] * 30,
    ],
)
async def test_the_totals_lead_to_fair_parts(
    storage: RedisStorage, valkey: Server, monkeypatch: pytest.MonkeyPatch, wanted: list[float]
) -> None:
    monkeypatch.setattr(demands, "EXPIRATION_MS", 600_000)
    rate = 1_000.0
    count = len(wanted)
    parts = [min(each, rate / count) if each == 1e9 else each for each in wanted]
    for _ in range(8):
        for node_id, amount in enumerate(wanted):
            if node_id % (count // 2) == 0:
                valkey.command("DEL", KEYS.demand_totals)
            own = amount if amount <= parts[node_id] else math.inf
            others = await exchange_demands(storage, KEYS, node_id, {"a": own}, PAUSE_S)
            parts[node_id] = compute_fair_part(rate, own, others.get("a", ()), count)
    for node_id, amount in enumerate(wanted):
        fair = compute_fair_part(rate, amount, wanted[:node_id] + wanted[node_id + 1 :], count)
        assert min(amount, parts[node_id]) == pytest.approx(min(amount, fair), rel=0.05)
