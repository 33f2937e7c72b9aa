"""Metrics and health of streams: counts by operation, lag, and the size of stores."""

from datetime import timedelta

from prometheus_client import CollectorRegistry

from redbroker import RedBroker, tumbling
from tests.support.apps import instance_of


async def test_streams_are_measured() -> None:
    app = RedBroker(application_id="shop")
    registry = CollectorRegistry()
    app.metrics(registry)
    orders = app.stream("orders", partitions=1, timestamp=lambda order: order["ms"])
    orders.filter(lambda order: order["cents"]).group_by_key().count(store="totals").to("totals")
    orders.group_by_key().windowed_by(tumbling(timedelta(seconds=1), grace="0s")).count(store="per-second")

    def value(name: str, **labels: str) -> float | None:
        return registry.get_sample_value(f"redbroker_streams_{name}", {"application": "shop", **labels})

    async with app.test() as t:
        for ms, cents in ((1_000, 5), (5_000, 0), (5_001, 5), (1_000, 5)):
            await t.send("orders", {"ms": ms, "cents": cents}, key="u1")
        assert instance_of(app).streams is not None
        await instance_of(app).streams.sizes.measure()
        assert value("records_total", operation="orders-source") == 4
        assert value("records_total", operation="filter-1") == 4
        assert value("records_total", operation="totals") == 3
        assert value("late_total", operation="per-second") == 1
        assert value("skipped_total", operation="per-second") == 0
        assert value("store_entries", store="totals") == 1
        assert 10 < (value("store_bytes", store="totals") or 0) < 100
        assert value("time_seconds", subtopology="orders") == 5.001
        assert (value("tasks"), value("lag_records"), value("undelivered_batches")) == (1, 0, 0)
        assert (value("commits_total") or 0) >= 4
        assert app.health()["streams"]["state"] == "joined"
        assert app.health()["healthy"]
