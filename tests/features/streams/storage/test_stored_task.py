"""How a task reads its state."""

from unittest import mock

import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.features.streams.storage.stored_task import StateError, StateReads


@pytest.mark.virtual_time
async def test_a_read_waits_while_redis_is_away_and_other_errors_blame_no_record() -> None:
    away = KafkaError(ErrorCode.NOT_LEADER_OR_FOLLOWER, "No master.")
    denied = KafkaError(ErrorCode.CLUSTER_AUTHORIZATION_FAILED, "No permission.")
    storage = mock.Mock(call=mock.AsyncMock(side_effect=[away, away, b"value", denied]))
    reads = StateReads(storage, keys=mock.Mock(stem=b"task"), has_too_many=mock.Mock())
    assert await reads.call(b"key", "GET", b"key") == b"value"
    with pytest.raises(StateError, match="No permission"):
        await reads.call(b"key", "GET", b"key")
