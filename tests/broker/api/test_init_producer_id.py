"""InitProducerId returns a new id for each idempotent producer, and rejects transactional ones."""

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.broker.api.init_producer_id import API
from tests.broker.api.calls import quick_at_both_ends
from tests.support.worker import DirectWorker


@pytest.mark.parametrize("version", quick_at_both_ends(range(API.low, API.high + 1)))
async def test_without_transactional_id_the_response_contains_a_new_id_with_epoch_0(
    worker: DirectWorker, version: int
) -> None:
    responses = [await worker.send(API, version, transactional_id=None, transaction_timeout_ms=1) for _ in range(100)]
    assert {response.error_code for response in responses} == {ErrorCode.NONE}
    assert {response.producer_epoch for response in responses} == {0}
    ids = {response.producer_id for response in responses}
    assert len(ids) == 100
    assert all(0 <= one < 2**63 for one in ids)


async def test_a_request_with_an_old_id_also_gets_a_new_one(worker: DirectWorker) -> None:
    response = await worker.send(API, 4, transactional_id=None, producer_id=4711, producer_epoch=3)
    assert response.producer_id not in (-1, 4711)
    assert response.producer_epoch == 0


async def test_a_worker_that_stops_still_returns_ids(worker: DirectWorker) -> None:
    """Without a transactional id, the client has no coordinator that it could ask instead."""
    worker.broker.leaving = True
    assert (await worker.send(API, 4, transactional_id=None, transaction_timeout_ms=1)).error_code == ErrorCode.NONE


@pytest.mark.parametrize("name", ["", "é" * 501])
async def test_a_transactional_id_has_1_to_1000_bytes(worker: DirectWorker, name: str) -> None:
    response = await worker.send(API, 4, transactional_id=name, transaction_timeout_ms=1_000)
    assert response.error_code == ErrorCode.INVALID_REQUEST
