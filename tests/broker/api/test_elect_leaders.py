"""ElectLeaders reports that no election is needed."""

from typing import Any

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.broker.api.elect_leaders import API
from tests.support.worker import DirectWorker

WANTED = API.request.struct("topic_partitions")


def result(response: Any) -> list[tuple[str, int, str]]:
    return [
        (topic.topic, each.partition_id, ErrorCode(each.error_code).name)
        for topic in response.replica_election_results
        for each in topic.partition_result
    ]


@pytest.mark.parametrize("version", range(API.low, API.high + 1))
async def test_no_partition_needs_an_election_and_unknown_ones_have_an_error(
    worker: DirectWorker, version: int
) -> None:
    await worker.topic("orders", 2)
    wanted = [WANTED("orders", [0, 1, 2, -1]), WANTED("unknown", [0])]
    response = await worker.send(API, version, topic_partitions=wanted)
    unknown = "UNKNOWN_TOPIC_OR_PARTITION"
    assert response.error_code == 0
    assert result(response) == [
        ("orders", 0, "ELECTION_NOT_NEEDED"),
        ("orders", 1, "ELECTION_NOT_NEEDED"),
        ("orders", 2, unknown),
        ("orders", -1, unknown),
        ("unknown", 0, unknown),
    ]


async def test_the_response_for_all_partitions_is_empty(worker: DirectWorker) -> None:
    await worker.topic("orders", 2)
    response = await worker.send(API, 2, topic_partitions=None)
    assert (response.error_code, result(response)) == (0, [])


async def test_an_unknown_election_type_is_rejected(worker: DirectWorker) -> None:
    response = await worker.send(API, 2, election_type=7, topic_partitions=[WANTED("orders", [0])])
    assert response.error_code == ErrorCode.INVALID_REQUEST
    assert result(response) == [("orders", 0, "INVALID_REQUEST")]
