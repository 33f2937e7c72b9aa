"""Draws a queue with limits, its jobs, its processes and their faults."""

from dataclasses import dataclass, replace
from random import Random
from typing import Literal

LOCK_S = 4.0
BACKOFF_S = 0.5
SHORT_STALL_S = LOCK_S / 5
"""A process that stalls for at most so long keeps its locks. Longer stalls are drawn above `LOCK_S`."""
SENDING_S = 20.0
FUNCTIONS = ("first", "second", "third")


@dataclass(frozen=True)
class Limit:
    """At most `starts` attempts begin in `span_s`, and at most `max_running` run. None is no limit."""

    starts: int | None = None
    span_s: int = 0
    max_running: int | None = None
    max_running_per_key: int | None = None

    @property
    def rate(self) -> str | None:
        return None if self.starts is None else f"{self.starts}/{self.span_s}s"


@dataclass(frozen=True)
class DrawnJob:
    """A job. Each attempt takes `duration_s`, and the first `failures` of them raise."""

    number: int
    function: str
    send_s: float
    duration_s: float
    failures: int
    priority: str
    cancel_after_s: float | None
    key: str | None = None
    delay_s: float | None = None
    unique: str | None = None


@dataclass(frozen=True)
class DrawnFault:
    """A fault of the process with the index `process`, after it has run `callbacks` more callbacks.

    A stall lasts for `duration_s`. After a kill or a stop, another process starts after this time. A restart is
    one of Redis, which is away for this time, and keeps its data.
    """

    kind: Literal["kill", "stall", "stop", "restart"]
    process: int
    after_s: float
    callbacks: int
    duration_s: float


@dataclass(frozen=True)
class Program:
    """All that a run does. `through_worker` has an entry for each process."""

    queue_limit: Limit
    function_limits: dict[str, Limit]
    functions_with_result: frozenset[str]
    partitions: int
    has_priorities: bool
    concurrency: int
    through_worker: tuple[bool, ...]
    jobs: tuple[DrawnJob, ...]
    faults: tuple[DrawnFault, ...]

    def list_limits(self) -> list[tuple[Limit, tuple[str, ...]]]:
        """Return each limit with the functions that share it."""
        own_limits = [(limit, (function,)) for function, limit in self.function_limits.items()]
        return [(self.queue_limit, FUNCTIONS), *own_limits]


def draw_program(seed: int) -> Program:
    """Return the program of a seed. The seeds take turns with limits of the queue, of functions, and of both."""
    dice = Random(f"limits {seed}")
    queue_limit = Limit() if seed % 3 == 1 else draw_limit(dice, scale=2)
    function_limits = dict.fromkeys(FUNCTIONS, Limit())
    if seed % 3 != 0:
        for function in FUNCTIONS[: dice.choice([1, 2])]:
            function_limits[function] = draw_limit(dice, scale=1)
    functions_with_result = frozenset(dice.sample(FUNCTIONS, dice.randint(1, 2)))
    has_priorities = dice.random() < 0.3
    through_worker = tuple(dice.random() < 0.5 for _ in range(dice.randint(2, 3)))
    fault_count = dice.choice([0, 2, 3])
    return Program(
        queue_limit=queue_limit,
        function_limits=function_limits,
        functions_with_result=functions_with_result,
        partitions=dice.choice([1, 2]),
        has_priorities=has_priorities,
        concurrency=dice.choice([2, 4, 16]),
        through_worker=through_worker,
        jobs=draw_jobs(dice, functions_with_result, has_priorities=has_priorities),
        faults=tuple(draw_fault(dice, len(through_worker)) for _ in range(fault_count)),
    )


def draw_program_with_keys(seed: int) -> Program:
    """Return the program of a seed with limits for each key, with delayed and unique jobs, and restarts of Redis."""
    program = draw_program(seed)
    dice = Random(f"keys {seed}")
    limits = {"queue": program.queue_limit, **program.function_limits}
    if dice.random() < 0.5:  # other limits can hide what the keys do
        limits = dict.fromkeys(limits, Limit())
    for owner in dice.choice([["queue"], ["first"], ["first", "second"], ["queue", "first"]]):
        limits[owner] = replace(limits[owner], max_running_per_key=dice.choice([1, 1, 2, 3]))
    jobs = []
    for job in program.jobs:
        key = dice.choice(["hot", "hot", "hot", "warm", f"cold {job.number}"])
        delay_s = dice.uniform(0.5, 5) if dice.random() < 0.15 else None
        unique = f"job {job.number}" if dice.random() < 0.15 else None
        jobs.append(replace(job, key=key, delay_s=delay_s, unique=unique))
    faults = [replace(fault, kind="restart") if dice.random() < 0.35 else fault for fault in program.faults]
    queue_limit = limits.pop("queue")
    return replace(program, queue_limit=queue_limit, function_limits=limits, jobs=tuple(jobs), faults=tuple(faults))


def draw_limit(dice: Random, scale: int) -> Limit:
    """Return a rate, a largest number of running jobs, or both."""
    span_s = dice.choice([1, 3, 6])
    starts = dice.randint(max(1, span_s // 2), 2 * span_s) * scale
    max_running = dice.randint(1, 2 * scale)
    return dice.choice([Limit(starts, span_s), Limit(max_running=max_running), Limit(starts, span_s, max_running)])


def draw_jobs(dice: Random, functions_with_result: frozenset[str], *, has_priorities: bool) -> tuple[DrawnJob, ...]:
    """Return a burst for the first function, and then bursts and single jobs for all."""
    bursts = [(0.0, FUNCTIONS[0], 15)]
    for _ in range(10):
        send_s = dice.uniform(0, SENDING_S)
        bursts.append((send_s, dice.choice(FUNCTIONS), dice.choice([1, 1, 3, 8])))
    jobs: list[DrawnJob] = []
    for send_s, function, count in sorted(bursts):
        for _ in range(count):
            is_cancelled = function in functions_with_result and dice.random() < 0.1
            job = DrawnJob(
                number=len(jobs),
                function=function,
                send_s=send_s,
                duration_s=dice.choices([0, 0.3, 1.2, 1.5 * LOCK_S], weights=[4, 8, 4, 1])[0],
                failures=dice.choices([0, 1, 2], weights=[12, 2, 1])[0],
                priority=dice.choice(["high", "normal", "low"]) if has_priorities else "normal",
                cancel_after_s=dice.uniform(0, 3) if is_cancelled else None,
            )
            jobs.append(job)
    return tuple(jobs)


def draw_fault(dice: Random, process_count: int) -> DrawnFault:
    """Return a fault. Its `after_s` counts from the end of the fault before it."""
    return DrawnFault(
        kind=dice.choice(["kill", "kill", "stall", "stall", "stall", "stop"]),
        process=dice.randrange(process_count),
        after_s=dice.uniform(LOCK_S / 2, 2 * LOCK_S),
        callbacks=dice.randint(1, 60),
        duration_s=dice.choice([SHORT_STALL_S, 1.3 * LOCK_S, 2 * LOCK_S]),
    )
