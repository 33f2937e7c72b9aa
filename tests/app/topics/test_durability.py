"""A failed record is as safe in a retry or dead-letter topic as it was in its source."""

from __future__ import annotations

import pytest

from redbroker import RedBroker, Retry
from tests.support.clusters import a_master
from tests.support.engines import engine_on


@pytest.fixture(scope="module")
def master():
    with a_master(replicas=2) as (master, *_):
        yield master


@pytest.mark.parametrize(
    ("default", "of_source", "expected"),
    [("1", "2", 2), ("3", "2", 3), (None, "2", None)],
    ids=["raised", "higher-default", "all-copies"],
)
async def test_they_wait_for_as_many_copies_as_their_source(master, default, of_source, expected) -> None:
    master.flush()
    async with engine_on(master) as engine:
        if default:
            await engine.topics.configs.change_broker({"min.insync.replicas": default})
        await engine.topics.create("orders", 1, {"min.insync.replicas": of_source})
        await engine.topics.create("chosen.dlq", 1, {"min.insync.replicas": "1"})
    app = RedBroker(master.url, application_id="shop")
    orders = app.topic("orders")
    orders.subscribe(group="billing", retry=Retry(attempts=2), dlq="orders.dlq")(print)
    orders.subscribe(group="stock", dlq="chosen.dlq")(print)
    app.stream("orders", dlq="streams.dlq").to("copies")
    async with app:
        topics = app.connection.engine.topics.all()
        for name in ("orders.billing.retry-1", "orders.dlq", "streams.dlq"):
            assert topics[name].min_insync_replicas == expected, name
        assert topics["chosen.dlq"].min_insync_replicas == 1
