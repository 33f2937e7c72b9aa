"""ListPartitionReassignments returns an empty list."""

from redbroker.base.errors import ErrorCode
from redbroker.broker.api.list_partition_reassignments import API
from tests.support.worker import DirectWorker


async def test_there_are_no_reassignments(worker: DirectWorker) -> None:
    await worker.topic("orders")
    for wanted in (None, [API.request.struct("topics")("orders", [0])]):
        response = await worker.send(API, 0, topics=wanted)
        assert (response.error_code, response.topics) == (ErrorCode.NONE, [])
