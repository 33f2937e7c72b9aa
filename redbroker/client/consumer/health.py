"""The state of a consumer for `Consumer.health()`. It is computed in memory, without a request to Redis."""

from __future__ import annotations

import time
from collections.abc import Collection
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.errors import KafkaError
from redbroker.base.types import TopicPartition

if TYPE_CHECKING:
    from redbroker.client.consumer.fetch_buffer import FetchBuffer
    from redbroker.client.consumer.membership import Membership
    from redbroker.client.consumer.partition_state import PartitionState


class Health(NamedTuple):
    """The result of `Consumer.health()`. Lags count the records that could be read at the last read.

    `state`:

    joined        it reads partitions
    standby       it is a member without partitions, which is healthy
    rebalancing   it joins the group, or partitions are being assigned or revoked
    stuck         a partition has lag and no progress for `stuck_after_ms`
    unassigned    it has neither subscribed to topics nor assigned partitions
    """

    state: str
    lag_records: int
    lag_s: float
    assignment: frozenset[TopicPartition]
    last_error: KafkaError | None

    @property
    def healthy(self) -> bool:
        """Whether a liveness probe should succeed."""
        return self.state != "stuck"


def health_of(
    partitions: Collection[PartitionState],
    buffer: FetchBuffer,
    membership: Membership | None,
    stuck_after_ms: int,
    fetch_error: KafkaError | None,
) -> Health:
    """Compute the health of a consumer from its parts."""
    buffer.sync_position()
    stuck_before_s = time.monotonic() - stuck_after_ms / 1000
    if membership is None and not partitions:
        state = "unassigned"
    elif any(each.lag and each.fetchable and each.progress_s < stuck_before_s for each in partitions):
        state = "stuck"
    elif membership is not None and membership.rebalancing:
        state = "rebalancing"
    else:
        state = "joined" if partitions else "standby"
    error = (membership.fatal or membership.last_error) if membership else None
    lag = sum(each.lag for each in partitions)
    assignment = frozenset(each.partition for each in partitions)
    return Health(state, lag, lag_s(partitions, buffer, int(time.time() * 1000)), assignment, error or fetch_error)


def lag_s(partitions: Collection[PartitionState], buffer: FetchBuffer, now_ms: int) -> float:
    """Return the age in seconds of the oldest record that is fetched and not polled; 0 if there is none."""
    oldest_ms = [
        int.from_bytes(each.batches[0].batch[27:35], "big", signed=True) for each in partitions if each.batches
    ]  # firstTimestamp of a batch
    oldest_ms += [each.set_aside[0][each.set_aside[1]].timestamp_ms for each in partitions if each.set_aside]
    if buffer.index < len(buffer.records):
        oldest_ms.append(buffer.records[buffer.index].timestamp_ms)
    return max(0.0, (now_ms - min(oldest_ms)) / 1000) if oldest_ms else 0.0
