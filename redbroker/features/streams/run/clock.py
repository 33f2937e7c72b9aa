"""What a task needs of a clock."""

from typing import Protocol


class Clock(Protocol):
    """The system's clock, or one that a test moves."""

    def now_ms(self) -> int:
        """Return the time in ms since 1970."""

    async def sleep_until(self, due_ms: int) -> None:
        """Wait until `now_ms` is `due_ms`."""
