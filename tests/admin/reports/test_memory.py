"""What fills the memory. The referee is Redis: the sum of MEMORY USAGE … SAMPLES 0 over the keys."""

from __future__ import annotations

import asyncio

import pytest

from redbroker import RedBroker, tumbling
from redbroker.admin.reports.applications import described
from redbroker.admin.reports.memory import OUTBOX, store_sizes
from redbroker.engine.streams import stored_state
from tests.support.servers import Server
from tests.support.streams import until_settled

SUM = """local sum = 0
for _, key in ipairs(redis.call('KEYS', ARGV[1])) do sum = sum + redis.call('MEMORY', 'USAGE', key, 'SAMPLES', 0) end
return sum"""


def real(server: Server, *patterns: str) -> int:
    return sum(server.command("EVAL", SUM, 0, pattern) for pattern in patterns)


async def test_stores_count_with_windows_timers_and_references(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    app = RedBroker(valkey.unix_url, application_id="shop")
    customers, orders = app.table("customers", partitions=1), app.table("orders", partitions=1)
    orders.join(customers, lambda order, customer: 1, on=lambda order: order["by"], name="named").to("named")
    app.stream("clicks", partitions=1).group_by_key().windowed_by(tumbling("1s", grace="1d")).count(store="seconds")
    async with app:
        await asyncio.gather(
            *(app.send("customers", {}, key=f"c{n}") for n in range(40)),
            *(app.send("orders", {"by": f"c{n % 40}"}, key=f"o{n}") for n in range(200)),
            *(app.send("clicks", 1, key=f"u{n}", timestamp_ms=10**12 + s * 1000) for s in range(30) for n in range(s)),
        )  # later windows are larger
        await until_settled(app)
        engine = app.connection.engine
        application = await described(engine, "shop")
        exact = {row["store"]: row for row in await store_sizes(engine, application)}
        monkeypatch.setattr(stored_state, "KEYS_MAX", 10)
        monkeypatch.setattr(stored_state, "PAGE_KEYS", 1)
        sampled = {row["store"]: row for row in await store_sizes(engine, application)}
        assert sum(row["memory_bytes"] for row in exact.values()) == pytest.approx(real(valkey, "rb:{s:*"), rel=0.02)
    assert not any(row["estimated"] for row in exact.values())
    assert (exact["seconds"]["keys"], exact["named"]["keys"], exact[OUTBOX]["keys"]) == (435, 200, None)
    for store, patterns in {"named": ["*:references:named:*"], "seconds": ["*:seconds", "*:seconds:*"]}.items():
        assert exact[store]["memory_bytes"] == real(valkey, *patterns)
        assert sampled[store]["memory_bytes"] == pytest.approx(real(valkey, *patterns), rel=0.1)
        assert sampled[store]["estimated"]
