"""The limits of a queue and of its functions, as commands, the console and the metrics show them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal, TypedDict

from redbroker.base.logs import escape_controls
from redbroker.base.units import format_count

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.shares.limits import LimitState

Argument = Literal["rate", "max_running"]


class LimitRow(TypedDict):
    """A limit that the processes of a queue have declared, and how much of it is used."""

    function: str | None
    """None for the limit of the whole queue."""
    rate: str | None
    started: int
    """The attempts that have started within the span of the rate; 0 without a rate."""
    max_running: int | None
    running: int
    waiting: int
    waits_for: Argument | None
    """The argument that lets none of the waiting jobs start. None if no job waits, or if there is room."""


async def load_limits(engine: Engine, queue: str) -> list[LimitRow]:
    """Return the limits of a queue, beginning with that of the whole queue. Raises `KafkaError`."""
    names = (queue, f"{queue}.high", f"{queue}.low")
    topics = [topic for topic in map(engine.topics.get, names) if topic is not None]
    states = await engine.limits.load_states(queue, topics)
    return [
        {
            "function": state.function,
            "rate": state.rate,
            "started": state.started,
            "max_running": state.max_running,
            "running": state.running,
            "waiting": state.waiting,
            "waits_for": _find_awaited_argument(state),
        }
        for state in states
    ]


def _find_awaited_argument(state: LimitState) -> Argument | None:
    if not state.is_waited_for:
        return None
    if state.max_running is not None and state.running >= state.max_running:
        return "max_running"
    return "rate"


def describe_waits(limits: list[LimitRow]) -> list[str]:
    """Return a sentence for each limit that jobs wait for: `rate=5/s of function charge holds 25 jobs back`."""
    sentences = []
    for limit in limits:
        argument = limit["waits_for"]
        if argument is None:
            continue
        owner = "the queue" if limit["function"] is None else f"function {escape_controls(limit['function'])}"
        jobs = format_count(limit["waiting"], "job")
        sentences.append(f"{argument}={limit[argument]} of {owner} holds {jobs} back")
    return sentences
