"""WriteTxnMarkers ends a transaction in some partitions, whatever its coordinator knows."""

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.broker.api import write_txn_markers
from redbroker.broker.authorizer import Authorizer
from redbroker.broker.session import Session
from redbroker.security.permissions import Permission
from tests.support.requests import error_codes
from tests.support.transactions import TransactionalProducer
from tests.support.worker import DirectWorker

pytestmark = pytest.mark.slow

API = write_txn_markers.API
UNKNOWN = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION


async def ask(worker: DirectWorker, producer_id: int, epoch: int, *partitions: int) -> list[int]:
    """Abort in some partitions, and in an unknown topic. Return the errors."""
    marker = API.request.struct("markers")
    topic = API.request.struct("markers.topics")
    topics = [topic("orders", list(partitions)), topic("nothing", [0])]
    response = await worker.send(API, 1, markers=[marker(producer_id, epoch, transaction_result=False, topics=topics)])
    return list(error_codes(response))


async def test_a_transaction_is_ended_only_in_the_named_partitions(worker: DirectWorker) -> None:
    topic = await worker.topic("orders", 2)
    writer = TransactionalProducer(worker.engine)
    await writer.begin()
    await writer.begin()
    for partition in range(2):
        await writer.write(topic, partition)
    id_, epoch = writer.producer
    assert await ask(worker, id_, epoch - 1, 0, 7) == [ErrorCode.INVALID_PRODUCER_EPOCH, UNKNOWN, UNKNOWN]
    assert await ask(worker, id_, epoch, 0) == [UNKNOWN]
    found = [await worker.engine.abandoned_transactions.find_open(topic, partition, id_) for partition in range(2)]
    assert [each is None for each in found] == [True, False]


async def test_either_of_two_permissions_is_enough(worker: DirectWorker) -> None:
    class Allowing(Authorizer):
        def __init__(self, allowed: Permission | None) -> None:
            self.allowed = allowed

        def allows(self, session: Session, right: Permission, name: str) -> bool:
            return right is self.allowed

    for right, code in (
        (Permission.ALTER_CLUSTER, UNKNOWN),
        (Permission.CLUSTER_ACTION_CLUSTER, UNKNOWN),
        (None, ErrorCode.CLUSTER_AUTHORIZATION_FAILED),
    ):
        worker.broker.authorizer = Allowing(right)
        assert (await ask(worker, 7, 0))[0] == code
