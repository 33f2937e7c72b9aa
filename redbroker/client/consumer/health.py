"""The state of a consumer for `Consumer.health()`. It is computed in memory, without a request to Redis."""

import time
from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.errors import KafkaError
from redbroker.base.types import TopicPartition

if TYPE_CHECKING:
    from redbroker.client.consumer.fetch_buffer import FetchBuffer
    from redbroker.client.consumer.membership import Membership
    from redbroker.client.consumer.partition_state import PartitionState
    from redbroker.client.types import ConsumerRecord


FIRST_TIMESTAMP = slice(27, 35)
"""The bytes of a batch that hold the timestamp of its first record."""


class Health(NamedTuple):
    """The state and lag of a consumer, as `Consumer.health()` returns them.

    `lag_records` counts the records that are readable and not polled, also in paused partitions. It can be a few
    seconds old. `lag_s` is the age of the oldest record that is fetched and not polled.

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


def compute_health(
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
        status = "unassigned"
    elif any(state.lag and state.fetchable and state.progress_s < stuck_before_s for state in partitions):
        status = "stuck"
    elif membership is not None and membership.rebalancing:
        status = "rebalancing"
    elif partitions:
        status = "joined"
    else:
        status = "standby"
    group_error = (membership.fatal or membership.last_error) if membership else None
    # Partitions that are paused or have buffered records may not be read for long, so their errors can be outdated.
    read_errors = (state.read_error for state in partitions if state.waits_for_read)
    read_error = next(filter(None, read_errors), None)
    return Health(
        state=status,
        lag_records=sum(state.latest_lag for state in partitions),
        lag_s=compute_lag_s(partitions, buffer, now_ms=int(time.time() * 1000)),
        assignment=frozenset(state.partition for state in partitions),
        last_error=group_error or fetch_error or read_error,
    )


def measure_oldest_s(records: Iterable[ConsumerRecord], now_ms: int) -> float:
    """Return the age in seconds of the oldest of these records; 0 if none has a timestamp."""
    timestamps_ms = [record.timestamp_ms for record in records if record.timestamp_ms >= 0]
    return max(0, now_ms - min(timestamps_ms, default=now_ms)) / 1000


def compute_lag_s(partitions: Collection[PartitionState], buffer: FetchBuffer, now_ms: int) -> float:
    """Return the age in seconds of the oldest record that is fetched and not polled; 0 if there is none."""
    timestamps_ms = []
    for state in partitions:
        if state.batches:
            timestamps_ms.append(int.from_bytes(state.batches[0].batch[FIRST_TIMESTAMP], "big", signed=True))
        if state.set_aside:
            timestamps_ms.append(state.set_aside.records[state.set_aside.next_index].timestamp_ms)
    if buffer.index < len(buffer.records):
        timestamps_ms.append(buffer.records[buffer.index].timestamp_ms)
    if not timestamps_ms:
        return 0.0
    return max(0.0, (now_ms - min(timestamps_ms)) / 1000)
