"""The last report of a member says that no key waits any more."""

import asyncio
from unittest import mock

import pytest

from redbroker import RedBroker, Retry
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.reports.key_reports import NAME_SUFFIX, decode_key_report
from tests.support.servers import Server


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("code", "stored_count"), [(ErrorCode.COORDINATOR_NOT_AVAILABLE, 0), (ErrorCode.GROUP_AUTHORIZATION_FAILED, 1)]
)
async def test_it_is_repeated_unless_it_is_refused_for_good(valkey: Server, code: ErrorCode, stored_count: int) -> None:
    app = RedBroker(valkey.url)
    orders = app.topic("orders", key=str, value=int, partitions=1)
    is_fixed = False

    @orders.subscribe(group="shop", retry=Retry(attempts=10_000, backoff_s=0.2, keep_order=True))
    async def ship(number: int) -> None:
        if not is_fixed:
            raise KeyError(number)

    async def count_reported_keys() -> int:
        reports = await app.connection.engine.activity.read("shop", "outages")
        key_reports = [decode_key_report(stored.text) for name, stored in reports.items() if name.endswith(NAME_SUFFIX)]
        return sum(report.key_count for report in key_reports if report)

    async with app:
        await orders.send(1, key="ann")
        await asyncio.sleep(5)
        assert await count_reported_keys() == 1
        with mock.patch.object(type(app.connection.engine), "store_group_reports", side_effect=KafkaError(code)):
            is_fixed = True
            await asyncio.sleep(15)
        await asyncio.sleep(5)
        assert await count_reported_keys() == stored_count
