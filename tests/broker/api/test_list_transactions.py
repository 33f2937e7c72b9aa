"""ListTransactions and DescribeTransactions: filters, unknown ids and errors."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from redbroker.broker.api import describe_transactions, list_transactions
from redbroker.errors import ErrorCode, KafkaError
from tests.support.transactions import TransactionalProducer
from tests.support.worker import DirectWorker


@pytest.mark.parametrize("version", range(3))
async def test_there_are_no_transactions_and_unknown_states_are_returned(worker: DirectWorker, version: int) -> None:
    response = await worker.send(list_transactions.API, version, state_filters=["Ongoing", "ongoing", "Dead"])
    assert (response.error_code, response.transaction_states) == (ErrorCode.NONE, [])
    assert response.unknown_state_filters == ["ongoing"]


async def test_no_transactional_id_is_known(worker: DirectWorker) -> None:
    response = await worker.send(describe_transactions.API, 0, transactional_ids=["orders-1", "orders-2"])
    assert [(each.transactional_id, each.error_code) for each in response.transaction_states] == [
        ("orders-1", ErrorCode.TRANSACTIONAL_ID_NOT_FOUND),
        ("orders-2", ErrorCode.TRANSACTIONAL_ID_NOT_FOUND),
    ]


async def test_each_filter_applies(worker: DirectWorker) -> None:
    topic, producers = await worker.topic(), [TransactionalProducer(worker.engine, name) for name in ("a", "b", "c")]
    for producer in producers:
        await producer.begin()
    for producer in producers[1:]:
        await producer.write(topic)
    await producers[1].end()

    async def listed(**filters: Any) -> str:
        fields = {"state_filters": [], "producer_id_filters": [], "duration_filter": -1} | filters
        response = await worker.send(list_transactions.API, 2, **fields)
        assert response.error_code == ErrorCode.NONE
        return "".join(each.transactional_id for each in response.transaction_states)

    assert await listed() == "abc"
    assert await listed(state_filters=["Empty", "Ongoing"]) == "ac"
    assert await listed(producer_id_filters=[producers[1].producer.id]) == "b"
    assert await listed(transactional_id_pattern="[ab]") == "ab"
    assert await listed(duration_filter=60_000) == ""
    await asyncio.sleep(0.01)
    assert await listed(duration_filter=1) == "c"


async def test_while_redis_is_unreachable_clients_try_again(
    worker: DirectWorker, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def get(name: str) -> Any:
        raise KafkaError(ErrorCode.NOT_LEADER_OR_FOLLOWER)

    await TransactionalProducer(worker.engine).begin()
    monkeypatch.setattr(worker.engine.transactions, "get", get)
    response = await worker.send(list_transactions.API, 0, state_filters=[], producer_id_filters=[])
    assert response.error_code == ErrorCode.COORDINATOR_NOT_AVAILABLE
