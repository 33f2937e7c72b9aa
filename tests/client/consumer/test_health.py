"""State, lag and errors of a consumer."""

import time
from dataclasses import dataclass

import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.client.consumer.config import ConsumerConfig
from redbroker.client.consumer.fetch_buffer import FetchBuffer
from redbroker.client.consumer.health import Health, compute_health, compute_lag_s
from redbroker.client.consumer.partition_state import PartitionState
from redbroker.engine.log.log import StoredBatch
from redbroker.wire.records import Record, build_batch

TROUBLE = KafkaError(ErrorCode.NOT_COORDINATOR, "trouble")
STUCK_MS = 60_000


@dataclass
class Member:
    """The attributes of `Membership` that health uses."""

    rebalancing: bool = False
    fatal: KafkaError | None = None
    last_error: KafkaError | None = None


def partition(*, lag: int = 0, idle_s: float = 0.0, number: int = 0) -> PartitionState:
    state = PartitionState(TopicPartition("orders", number), None)
    state.seek(5)
    state.end_offset = 5 + lag
    state.latest_end_offset = state.end_offset
    state.progress_s = time.monotonic() - idle_s
    return state


def health(*states: PartitionState, member: Member | None = None, failed: KafkaError | None = None) -> Health:
    return compute_health(states, FetchBuffer(ConsumerConfig(), {}), member, STUCK_MS, failed)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("lag", "idle_s", "member", "state"),
    [
        (None, 0, None, "unassigned"),
        (None, 0, Member(rebalancing=True), "rebalancing"),
        (None, 0, Member(), "standby"),
        (9, 0, Member(), "joined"),
        (9, 0, None, "joined"),
        (9, 1e6, Member(rebalancing=True), "stuck"),
        (0, 1e6, Member(), "joined"),
    ],
)
def test_the_state(lag: int | None, idle_s: float, member: Member | None, state: str) -> None:
    partitions = [] if lag is None else [partition(lag=lag, idle_s=idle_s)]
    found = health(*partitions, member=member)
    assert found.state == state
    assert found.healthy == (state != "stuck")


def test_a_paused_partition_is_not_stuck() -> None:
    state = partition(lag=9, idle_s=1e6)
    state.paused = True
    assert health(state).state == "joined"


def test_the_lag_is_the_sum_over_all_partitions() -> None:
    found = health(partition(lag=2), partition(lag=3, number=1))
    assert found.lag_records == 5
    assert found.assignment == {TopicPartition("orders", 0), TopicPartition("orders", 1)}


def test_the_most_severe_error_is_reported() -> None:
    fatal = KafkaError(ErrorCode.FENCED_INSTANCE_ID, "fatal")
    assert health(failed=TROUBLE).last_error is TROUBLE
    assert health(member=Member(), failed=TROUBLE).last_error is TROUBLE
    assert health(member=Member(last_error=TROUBLE)).last_error is TROUBLE
    assert health(member=Member(fatal=fatal, last_error=TROUBLE), failed=TROUBLE).last_error is fatal


def test_a_read_error_counts_only_while_its_partition_waits_for_a_read() -> None:
    """No later read would clear the error of another partition."""
    state = partition()
    state.read_error = TROUBLE
    assert health(state).last_error is TROUBLE
    state.paused = True
    assert health(state).last_error is None
    state.paused = False
    batch = build_batch([Record(0, 1_000, None, b"")])
    state.append([StoredBatch(batch, 5, 6, 1)], len(batch))
    assert health(state).last_error is None


def test_lag_s_is_the_age_of_the_oldest_record_that_was_not_polled() -> None:
    first = partition()
    second = partition(number=1)
    buffer = FetchBuffer(ConsumerConfig(), {first.partition: first})
    assert compute_lag_s([first, second], buffer, 10_000) == 0
    for state, time_ms in ((first, 7_000), (second, 8_000)):
        batch = build_batch([Record(0, time_ms, None, b""), Record(1, 9_500, None, b"")])
        state.append([StoredBatch(batch, 5, 7, 1)], len(batch))
    assert compute_lag_s([first, second], buffer, 10_000) == 3
    assert buffer.fill(lambda state, before: None)
    assert compute_lag_s([first, second], buffer, 10_000) == 3  # decoded, but not polled
    buffer.take(1)
    assert compute_lag_s([first, second], buffer, 10_000) == 2
    assert compute_lag_s([first, second], buffer, 1_000) == 0  # this clock is behind the producers'
