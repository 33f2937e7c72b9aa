"""No record is behind the overdue time while pauses are below the wait, and after a whole wait all is overdue."""

from random import Random

import pytest

from redbroker.features.streams.state.silence import Overdue, Reading, Silence
from tests.support.repetitions import seeds

WAIT_MS = 10_000
LOOK_MS = 500
DAY_MS = 86_400_000


class Topic:
    """Partitions whose records are read at once, and a look at them twice a second."""

    def __init__(self, partition_count: int) -> None:
        self.silence = Silence(WAIT_MS)
        self.readings = {("sales", number): Reading() for number in range(partition_count)}
        self.ends = dict.fromkeys(self.readings, 0)
        self.clock_ms = 0
        self.overdue = Overdue()

    def write(self, number: int, *times_ms: int, is_read: bool = True) -> None:
        partition = ("sales", number)
        self.ends[partition] += len(times_ms)
        if is_read:
            latest_ms = max(self.readings[partition].time_ms, *times_ms)
            self.readings[partition] = Reading(self.ends[partition], latest_ms, resumed_ms=times_ms[0])

    def pause(self, duration_ms: int) -> int:
        """Let time pass, and return the latest time that was overdue meanwhile."""
        overdue_ms = -1
        for _ in range(duration_ms // LOOK_MS):
            self.clock_ms += LOOK_MS
            self.silence.observe(self.readings, self.ends, self.clock_ms)
            self.overdue = self.silence.find_overdue(self.ends)
            overdue_ms = max(overdue_ms, self.overdue.time_ms)
        return overdue_ms


@pytest.mark.parametrize("seed", seeds(quick=20, total=200))
def test_a_loader_is_awaited_while_each_pause_is_below_the_wait(seed: int) -> None:
    dice = Random(seed)
    numbers = range(dice.randint(2, 8))
    topic = Topic(len(numbers) + 1)
    for day_ms in range(0, 3 * DAY_MS, DAY_MS):
        for number in dice.sample(numbers, len(numbers)):
            topic.write(number, day_ms + dice.randrange(1_000), day_ms + 5_000)
            assert topic.pause(dice.randrange(LOOK_MS, WAIT_MS)) < day_ms
        assert topic.pause(WAIT_MS) == day_ms + 5_000
        assert topic.overdue.is_all_silent


@pytest.mark.parametrize("seed", seeds(quick=5, total=50))
def test_rare_live_records_are_overdue_after_exactly_one_wait(seed: int) -> None:
    dice = Random(seed)
    topic = Topic(50)
    times_ms = [-1]
    for _ in range(100):
        if dice.random() < 0.3:
            topic.write(dice.randrange(50), topic.clock_ms)
            times_ms.append(topic.clock_ms)
        expected_ms = max(time_ms for time_ms in times_ms if time_ms <= max(-1, topic.clock_ms - WAIT_MS))
        assert topic.pause(LOOK_MS) == expected_ms


def test_a_producer_that_is_behind_holds_the_time_until_it_stops() -> None:
    topic = Topic(2)
    topic.write(0, DAY_MS)
    for time_ms in range(20):
        topic.write(1, time_ms)
        assert topic.pause(WAIT_MS - LOOK_MS) < time_ms
    assert topic.pause(WAIT_MS) == DAY_MS


def test_a_partition_with_unread_records_is_not_silent() -> None:
    topic = Topic(2)
    topic.write(0, DAY_MS)
    topic.write(1, 5)
    topic.write(1, 6, is_read=False)
    assert topic.pause(5 * WAIT_MS) == 5
    assert not topic.overdue.is_all_silent


def test_a_backlog_waits_only_once_although_new_records_are_written() -> None:
    topic = Topic(2)
    topic.write(0, *range(100), is_read=False)
    topic.pause(WAIT_MS)
    for offset in range(1, 100):
        topic.write(0, DAY_MS, is_read=False)
        topic.readings["sales", 0] = Reading(offset, time_ms=offset - 1)
        assert topic.pause(LOOK_MS) == offset - 1


def test_the_wait_begins_again_after_an_outage() -> None:
    topic = Topic(2)
    topic.write(0, DAY_MS)
    topic.pause(WAIT_MS)
    topic.silence.restart()
    assert topic.pause(WAIT_MS) == -1
    assert topic.pause(LOOK_MS) == DAY_MS
