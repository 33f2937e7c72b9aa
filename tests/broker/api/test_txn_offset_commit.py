"""TxnOffsetCommit: errors of partitions, and of the transaction."""

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.broker.api import txn_offset_commit
from tests.support.transactions import TransactionalProducer
from tests.support.worker import DirectWorker, only

API = txn_offset_commit.API


@pytest.mark.parametrize(
    ("version", "expected"),
    [(3, ErrorCode.INVALID_TXN_STATE), (4, ErrorCode.TRANSACTION_ABORTABLE), (5, ErrorCode.NONE)],
)
async def test_an_unknown_partition_keeps_its_error(worker: DirectWorker, version: int, expected: ErrorCode) -> None:
    """Before v5, the group must have been added with AddOffsetsToTxn."""
    await worker.topic("orders", 1)
    producer = TransactionalProducer(worker.engine)
    await producer.begin()
    topic = API.request.struct("topics")
    partition = API.request.struct("topics.partitions")
    response = await worker.send(
        API,
        version,
        transactional_id="shop",
        group_id="billing",
        producer_id=producer.producer.id,
        producer_epoch=producer.producer.epoch,
        topics=[topic("orders", partitions=[partition(0, 5), partition(9, 5)])],
    )
    found = [each.error_code for each in only(response, "topics").partitions]
    assert found == [expected, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION]
