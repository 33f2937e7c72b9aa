"""Decides when the timeouts of a caller need a person: not a few in a deploy, but a share that lasts."""

from dataclasses import dataclass

WINDOW_S = 120.0
PERIOD_S = 10.0
SHARE_MIN = 0.1
TIMEOUTS_MIN = 5
LASTING_S = 30.0


@dataclass(slots=True)
class _Period:
    """The timeouts from `first_s` on, for up to `PERIOD_S`. `earlier_reply_count` is that at its beginning."""

    first_s: float
    earlier_reply_count: int
    timeout_count: int = 0


class TimeoutShare:
    """Counts the replies and the timeouts of one queue. The caller adds to `reply_count`."""

    def __init__(self) -> None:
        self.reply_count = 0
        self._periods: list[_Period] = []

    def add_timeout(self, now_s: float) -> tuple[int, int] | None:
        """Count a timeout. If they need a person, return how many there were lately, and of how many requests."""
        periods = [period for period in self._periods if now_s - period.first_s <= WINDOW_S]
        if not periods or now_s - periods[-1].first_s >= PERIOD_S:
            periods.append(_Period(now_s, self.reply_count))
        periods[-1].timeout_count += 1
        self._periods = periods
        timeout_count = sum(period.timeout_count for period in periods)
        request_count = timeout_count + self.reply_count - periods[0].earlier_reply_count
        is_lasting = now_s - periods[0].first_s >= LASTING_S
        if is_lasting and timeout_count >= max(TIMEOUTS_MIN, SHARE_MIN * request_count):
            return timeout_count, request_count
        return None
