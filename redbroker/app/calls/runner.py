"""What an app and its test know of the runners of subscriptions, queues and streams."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any

from redbroker.client.types import ConsumerRecord

__all__ = ["Runner"]


class Runner(ABC):
    """Runs a subscription, the worker of a queue, or all streams of an app."""

    @property
    @abstractmethod
    def failure_message(self) -> str:
        """The log line if `run` raises. The error follows it."""

    @abstractmethod
    async def run(self) -> None:
        """Work until cancelled; then finish what has begun, and leave the group. Raises what stopped it."""

    @abstractmethod
    def health(self) -> dict[str, Any]:
        """The state for `RedBroker.health`, without a request to Redis."""

    # --- for tests without a server ------------------------------------------------------------------------------

    @abstractmethod
    async def is_settled(self) -> bool:
        """Whether all records that are due are done."""

    async def has_started_all(self) -> bool:
        """Whether no handler that is due can begin now. Only then may the clock move: time limits depend on it."""
        return True

    def activity(self) -> object:
        """A value that changes if a record begins or ends while other runners are checked. Raises what stopped it."""
        return None

    async def next_due_ms(self) -> int | None:
        """When something is due that the clock does not know. It may be in the past."""
        return None

    def report_failures(self, failures: list[tuple[ConsumerRecord, Exception]]) -> None:  # noqa: B027
        """Add each record whose handler fails to this list."""

    async def pause(self, is_paused: bool) -> None:  # noqa: B027
        """Begin no more jobs, or continue. Only queues do that."""
