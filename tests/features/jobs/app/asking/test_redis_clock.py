"""The clock of Redis, as a process estimates it from replies."""

from redbroker.client.clock import Clock
from redbroker.features.jobs.app.asking.redis_clock import RedisClock


class SetClock(Clock):
    seconds = 0.0

    def now_s(self) -> float:
        return self.seconds


def test_a_late_reply_does_not_spoil_it_but_another_server_moves_it() -> None:
    own = SetClock()
    clock = RedisClock(own)
    clock.set(5_000, sent_s=0.0)
    own.seconds = 3.0
    clock.set(6_000, sent_s=1.0)  # the event loop was blocked for two seconds
    assert clock.now_ms() == 8_000
    clock.set(1_000, sent_s=3.0)
    assert clock.now_ms() == 1_000
