"""Pauses grow up to their limit. The tests of the producer and of queues cover `retry`."""

import doctest

from redbroker.base import backoff


def test_the_example() -> None:
    assert doctest.testmod(backoff) == (0, 2)


def test_a_long_outage_keeps_the_longest_pause() -> None:
    pauses = backoff.Backoff(0.05, 1.0, jitter=(0.5, 1.0))
    last = [pauses.next_delay_s() for _ in range(2_000)][10:]
    assert 0.5 <= min(last) < max(last) <= 1.0
