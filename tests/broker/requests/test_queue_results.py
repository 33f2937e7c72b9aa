"""A worker checks the delivery that a call names."""

from __future__ import annotations

from typing import Any

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.engine.shares.deliveries import JobDelivery
from tests.support.queue_calls import ID, Team
from tests.support.worker import DirectWorker

DELIVERY = JobDelivery("shop.jobs", partition=0, offset=0, digest="ab", member="ann", attempt=1)


async def test_a_worker_stores_no_result_of_a_delivery_without_the_lock(worker: DirectWorker) -> None:
    shop = await Team.of(worker, "shop")
    await shop.call("register")
    await shop.call("end", delivery=list(DELIVERY._replace(is_overdue=True)))
    job = await worker.engine.results.read(ID)
    assert job is not None
    assert job.value is None


@pytest.mark.parametrize(
    "wrong", [{"topic": "bank.jobs"}, {"offset": -1}, {"member": "x" * 100}], ids=["topic", "offset", "member"]
)
async def test_a_wrong_delivery_is_rejected(worker: DirectWorker, wrong: dict[str, Any]) -> None:
    shop = await Team.of(worker, "shop")
    assert await shop.call("begin", delivery=list(DELIVERY._replace(**wrong))) is ErrorCode.INVALID_REQUEST
