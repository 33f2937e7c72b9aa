"""The rule for stalls, against a model that keeps the whole history."""

import random

import pytest

from redbroker.base.progress import DueStep, StallDetector

PARTITIONS = ("orders:0", "orders:1", "orders:2")


@pytest.mark.parametrize("seed", range(10))
def test_a_step_is_stalled_if_it_was_always_due_with_the_same_marker(seed: int) -> None:
    dice = random.Random(seed)
    detector = StallDetector()
    limit_s = dice.randint(1, 6)
    markers = dict.fromkeys(PARTITIONS, 0)
    history: list[dict[str, int]] = []  # for each second, the markers of the partitions that were due
    stall_count = 0
    for _ in range(300):
        for partition in PARTITIONS:
            if dice.random() < 0.1:
                markers[partition] += 1
        due = {partition: marker for partition, marker in markers.items() if dice.random() < 0.9}
        history.append(due)
        due_steps = [DueStep("read", partition, marker, limit_s=limit_s) for partition, marker in due.items()]
        stalls = detector.observe(due_steps, elapsed_s=1)

        window = history[-limit_s - 1 :]
        expected = set()
        for partition, marker in due.items():
            if len(window) > limit_s and all(earlier.get(partition) == marker for earlier in window):
                expected.add(partition)
        assert {stall.partition for stall in stalls} == expected
        durations_s = [stall.seconds for stall in stalls]
        assert durations_s == sorted(durations_s, reverse=True)
        stall_count += len(stalls)
    assert stall_count
