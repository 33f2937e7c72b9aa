"""Requests, and parts of responses, that the tests of several APIs need."""

from collections.abc import Iterable
from typing import Any

from redbroker.base.errors import ErrorCode
from redbroker.broker.api import produce
from tests.support.repetitions import in_long
from tests.support.worker import DirectWorker, only

Data = produce.API.request.struct("topic_data")
Part = produce.API.request.struct("topic_data.partition_data")


def quick_at_both_ends(versions: range) -> list[Any]:
    """Return the versions as parameters. Those between the oldest and the newest are `long`."""
    oldest, *between, newest = versions
    return [oldest, *in_long(*between), newest]


async def put(worker: DirectWorker, batch: bytes, partition: int = 0, topic: str = "orders") -> int:
    """Produce a batch, and return its first offset."""
    wanted = [Data(topic, partition_data=[Part(partition, batch)])]
    response = await worker.send(produce.API, 9, acks=1, timeout_ms=1000, topic_data=wanted)
    result = only(response, "responses", "partition_responses")
    assert result.error_code == ErrorCode.NONE
    return int(result.base_offset)


def codes(results: Iterable[Any]) -> list[str]:
    """Return the name of the error in each result."""
    return [ErrorCode(result.error_code).name for result in results]


def assigned(response: Any) -> list[int]:
    """Return the partitions of the only topic in the response to a heartbeat."""
    assert response.error_code == 0, response.error_message
    return [number for each in response.assignment.topic_partitions for number in each.partitions]
