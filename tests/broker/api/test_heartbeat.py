"""Heartbeat works at every worker, and returns the errors of Kafka."""

import pytest

from redbroker.base.errors import ErrorCode
from tests.broker.api.calls import quick_at_both_ends
from tests.support.memberships import joined
from tests.support.worker import DirectWorker


@pytest.mark.parametrize("version", quick_at_both_ends(range(5)))
async def test_every_worker_accepts_the_heartbeats_of_a_member(workers: list[DirectWorker], version: int) -> None:
    member = await joined(workers[0])
    for member.worker in workers:
        assert await member.beat(version=version) == ErrorCode.NONE


async def test_a_worker_that_stops_still_accepts_heartbeats(workers: list[DirectWorker]) -> None:
    """After an error, librdkafka sends the next one three seconds later. A session of six seconds has ended then."""
    member = await joined(workers[0])
    workers[0].broker.leaving = True
    assert await member.beat() == ErrorCode.NONE


@pytest.mark.parametrize("version", quick_at_both_ends(range(5)))
@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"group_id": ""}, ErrorCode.INVALID_GROUP_ID),
        ({"group_id": "unknown"}, ErrorCode.UNKNOWN_MEMBER_ID),
        ({"member_id": "unknown"}, ErrorCode.UNKNOWN_MEMBER_ID),
        ({"member_id": ""}, ErrorCode.UNKNOWN_MEMBER_ID),
        ({"generation_id": 3}, ErrorCode.ILLEGAL_GENERATION),
        ({"generation_id": -1}, ErrorCode.ILLEGAL_GENERATION),
    ],
)
async def test_a_request_of_an_unknown_or_old_member_is_rejected(
    worker: DirectWorker, version: int, fields: dict[str, object], error: ErrorCode
) -> None:
    member = await joined(worker)
    assert await member.beat(version=version, **fields) == error


async def test_a_static_member_that_was_replaced_is_fenced(workers: list[DirectWorker]) -> None:
    old = await joined(workers[0], instance="pod-1")
    new = await joined(workers[1], instance="pod-1")
    assert await old.beat() == ErrorCode.FENCED_INSTANCE_ID
    assert await new.beat() == ErrorCode.NONE
