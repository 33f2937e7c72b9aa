"""The limits of a queue and of its functions, as commands, the console and the metrics show them."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Literal, NotRequired, TypedDict

from redbroker.base.logs import escape_controls
from redbroker.base.units import format_count
from redbroker.features.jobs.storage.parts import JobParts

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.features.jobs.storage.limits import Limit, LimitState

Argument = Literal["rate", "max_running", "max_running_per_key"]
LIMITS_MAX = 1_000
"""More than one process can have. Processes with different functions must not make a report arbitrarily long."""


class LimitRow(TypedDict):
    """A limit that a live process of a queue has, and how much of it is used."""

    function: str | None
    """None for the limit of the whole queue."""
    rate: str | None
    started: int
    """The attempts that have started within the span of the rate; 0 without a rate."""
    max_running: int | None
    max_running_per_key: NotRequired[int]
    running: int
    waiting: int
    waits_for: Argument | None
    """The argument that lets none of the waiting jobs start. None if no job waits, or if there is room."""
    differing_processes: int
    """How many processes of the queue lack this limit, or have another one in its place."""


async def load_limits(engine: Engine, queue: str) -> list[LimitRow]:
    """Return the limits of a queue, beginning with that of the whole queue. Raises `KafkaError`.

    They are those of the current members of its group. If these differ, the row has the most common limit.
    """
    from redbroker.features.jobs.storage.activity import load_member_limits

    group = await engine.groups.get(queue)
    member_ids = [] if group is None else list(group.members)
    member_limits = await load_member_limits(engine, queue, member_ids)
    if not member_limits:
        return []
    common_limits = _choose_common_limits(member_limits)
    names = (queue, f"{queue}.high", f"{queue}.low")
    topics = [topic for topic in map(engine.topics.get, names) if topic is not None]
    states = await engine.part(JobParts).limits.load_states(queue, topics, common_limits)
    differing_counts = {}
    for function, limit in common_limits.items():
        agreeing_count = sum(limits.get(function) == limit for limits in member_limits)
        differing_counts[function or None] = len(member_ids) - agreeing_count
    rows = []
    for state in states:
        row: LimitRow = {
            "function": state.function,
            "rate": state.rate,
            "started": state.started,
            "max_running": state.max_running,
            "running": state.running,
            "waiting": state.waiting,
            "waits_for": _find_awaited_argument(state),
            "differing_processes": differing_counts[state.function],
        }
        if state.max_running_per_key is not None:
            row["max_running_per_key"] = state.max_running_per_key
        rows.append(row)
    return rows


def _choose_common_limits(member_limits: Iterable[Mapping[str, Limit]]) -> dict[str, Limit]:
    """Return the limit that most members have for each function, sorted by name, so the whole queue comes first."""
    counts_by_function = defaultdict[str, Counter["Limit"]](Counter)
    for limits in member_limits:
        for function, limit in limits.items():
            counts_by_function[function][limit] += 1
    common_limits = {}
    for function in sorted(counts_by_function)[:LIMITS_MAX]:
        [(common_limits[function], _)] = counts_by_function[function].most_common(1)
    return common_limits


def count_running(locked_count: int, limits: list[LimitRow]) -> int:
    """Return how many of the locked jobs of a queue run. The others are about to be returned, for lack of room.

    That is only known if all processes have the limit of the whole queue: then each job that runs has a permit.
    """
    for limit in limits:
        if limit["function"] is None and not limit["differing_processes"]:
            return min(locked_count, limit["running"])
    return locked_count


def _find_awaited_argument(state: LimitState) -> Argument | None:
    if state.waits_for_keys:
        return "max_running_per_key"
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
        jobs = format_count(limit["waiting"], "job")
        sentences.append(f"{argument}={limit[argument]} of {_describe_owner(limit)} holds {jobs} back")
    return sentences


def describe_differences(limits: list[LimitRow]) -> list[str]:
    """Return a sentence for each limit that some processes of the queue do not have."""
    sentences = []
    for limit in limits:
        if differing_count := limit["differing_processes"]:
            owner = _describe_owner(limit)
            sentences.append(f"the limit of {owner} is missing or different in {differing_count:,} of the processes")
    return sentences


def _describe_owner(limit: LimitRow) -> str:
    return "the queue" if limit["function"] is None else f"function {escape_controls(limit['function'])}"
