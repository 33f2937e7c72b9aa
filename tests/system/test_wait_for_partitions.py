"""A member says what it waits for, on Redis and through a worker."""

import logging
from uuid import uuid4

import pytest

from redbroker import Connection
from redbroker.client.consumer import membership
from redbroker.engine.rules.assignors import NO_PARTITIONS
from redbroker.engine.rules.consumer_group import ConsumerHeartbeat
from redbroker.engine.rules.reconciliation import LEAVE
from tests.support.reading import orders, reader
from tests.support.servers import Server
from tests.support.waiting import until
from tests.support.worker_process import addresses_of, running_workers

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("scheme", ["redis", "kafka"])
async def test_a_wait_for_a_silent_member_is_mentioned_once_and_later_a_warning(
    valkey: Server, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, scheme: str
) -> None:
    def list_levels() -> list[str]:
        return [record.levelname for record in caplog.records if "up to 45 s" in record.getMessage()]

    caplog.set_level(logging.INFO)
    monkeypatch.setattr(membership, "MENTION_AFTER_S", 0.1)
    with running_workers(valkey.url, 1 if scheme == "kafka" else 0) as workers:
        url = f"kafka://{addresses_of(workers)}" if workers else valkey.url
        async with Connection(valkey.url) as direct, Connection(url) as connection:
            await orders(direct, partitions=2)
            silent = ConsumerHeartbeat(
                str(uuid4()), 0, rebalance_timeout_ms=60_000, topics=("orders",), owned=NO_PARTITIONS
            )
            await direct.engine.groups.consumer_heartbeat("billing", silent)
            async with reader(connection, "orders", group_id="billing") as consumer:
                await until(list_levels)
                monkeypatch.setattr(membership, "EXPLAIN_AFTER_S", 1.0)
                await until(lambda: "WARNING" in list_levels())
                await direct.engine.groups.consumer_heartbeat("billing", ConsumerHeartbeat(silent.member_id, LEAVE))
                await until(lambda: consumer.membership and not consumer.membership.rebalancing)
    assert list_levels() == ["INFO", "WARNING"]
