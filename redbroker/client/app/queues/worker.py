"""The arguments of `@queue.worker(…)`, checked when the function is registered."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from redbroker.arguments import check_numbers
from redbroker.client.app.handlers import Handler
from redbroker.client.app.queues.job import Job
from redbroker.client.app.value_types import check_value_type

__all__ = ["Worker"]

CONCURRENCY_MAX = 10_000


@dataclass(frozen=True)
class Worker:
    """A function for jobs, and how it is called; `Queue.worker` describes the fields.

    value_type  the type of the queue's values
    """

    function: Callable[..., Any]
    concurrency: int
    timeout_s: float | None
    drain_s: float
    value_type: Any

    def __post_init__(self) -> None:
        check_numbers(concurrency=self.concurrency, timeout_s=self.timeout_s, drain_s=self.drain_s)
        if not 1 <= self.concurrency <= CONCURRENCY_MAX:
            raise ValueError(f"concurrency = {self.concurrency} is wrong: 1 to {CONCURRENCY_MAX}.")
        if self.timeout_s is not None and self.timeout_s <= 0:
            raise ValueError(f"timeout_s = {self.timeout_s} is wrong: above 0.")
        if self.drain_s < 0:
            raise ValueError(f"drain_s = {self.drain_s} is wrong: 0 or more.")
        self.check_annotation()

    def check_annotation(self) -> str | None:
        """Return the log line for a wrong annotation. Raises TypeError if the function cannot work on these jobs."""
        handler = Handler(self.function, kind=Job)
        return check_value_type(self.function, handler.name, handler.value_type, self.value_type, "queue")
