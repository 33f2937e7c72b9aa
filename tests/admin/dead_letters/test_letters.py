"""A dead letter returns to the handler that has failed, also if that one reads a dead-letter topic."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from redbroker import RedBroker, Retry
from tests.admin.dead_letters.test_reruns import create_with_record, running, succeed
from tests.support.servers import Server
from tests.support.teams import Teams
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("attempts", [1, 2])
def test_each_handler_of_a_group_gets_its_own_dead_letter_back(valkey: Server, tmp_path: Path, attempts: int) -> None:
    cluster = Teams(tmp_path, valkey, servers=None)
    create_with_record(cluster, "orders")
    app = RedBroker(valkey.url)
    orders = app.topic("orders")
    is_fixed = False
    handled_topics: list[str] = []

    def subscribe(topic: Any) -> None:
        @topic.subscribe(group="ops", dlq="ops.dlq", retry=Retry(attempts=attempts, backoff_s=0))
        async def handle(value: bytes) -> None:
            if not is_fixed:
                raise ValueError("not yet")
            handled_topics.append(topic.name)

    subscribe(orders)
    subscribe(app.topic("orders.dlq"))

    @orders.subscribe(group="billing", dlq="orders.dlq")
    async def bill(value: bytes) -> None:
        raise ValueError("no card")

    with running(app):
        asyncio.run(until(lambda: sum(row["dead"] for row in app.health()["subscriptions"]) == 3))
        is_fixed = True
        assert "use `redbroker dlq retry`" in succeed(cluster.redis, "dlq resend ops.dlq --all --dry-run")
        result = cluster.redis.json("dlq retry ops.dlq --all --yes")
        assert result["sent"] == {"orders.ops.retry-0": 1, "orders.dlq.ops.retry-0": 1}
        asyncio.run(until(lambda: len(handled_topics) == 2))
    assert sorted(handled_topics) == ["orders", "orders.dlq"]
