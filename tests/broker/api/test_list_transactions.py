"""ListTransactions and DescribeTransactions: order and errors. `tests/kafka_clients/transactions` has the filters."""

from typing import Any

import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import describe_transactions, list_transactions
from tests.support.transactions import TransactionalProducer
from tests.support.worker import DirectWorker


async def test_no_transactional_id_is_known(worker: DirectWorker) -> None:
    response = await worker.send(describe_transactions.API, 0, transactional_ids=["orders-1", "orders-2"])
    assert [(each.transactional_id, each.error_code) for each in response.transaction_states] == [
        ("orders-1", ErrorCode.TRANSACTIONAL_ID_NOT_FOUND),
        ("orders-2", ErrorCode.TRANSACTIONAL_ID_NOT_FOUND),
    ]


async def test_ids_are_sorted(worker: DirectWorker) -> None:
    for name in "bca":
        await TransactionalProducer(worker.engine, name).begin()
    response = await worker.send(list_transactions.API, 2)
    assert [each.transactional_id for each in response.transaction_states] == ["a", "b", "c"]


async def test_while_redis_is_unreachable_clients_try_again(
    worker: DirectWorker, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def get(name: str) -> Any:
        raise KafkaError(ErrorCode.NOT_LEADER_OR_FOLLOWER)

    await TransactionalProducer(worker.engine).begin()
    monkeypatch.setattr(worker.engine.transactions, "get", get)
    response = await worker.send(list_transactions.API, 0, state_filters=[], producer_id_filters=[])
    assert response.error_code == ErrorCode.COORDINATOR_NOT_AVAILABLE
