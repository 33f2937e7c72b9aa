"""Draws job sets, jobs without a set, commands of operators, and faults."""

from dataclasses import dataclass, field, replace
from random import Random

from tests.simulation.limits.program import DrawnFault

ATTEMPTS = 5
"""The default of a queue."""
SENDING_S = 20
QUEUES = {"read": "pages", "index": "pages", "note": "documents", "refresh": "documents"}
"""The queue of each function. `index` and `refresh` run one job of a key at a time. Only `pages` is ever emptied."""
SCRIPTS = ("close_set", "add_set_members", "delay", "find_set_member", "begin_job", "store_result", "end_set_member")


@dataclass(frozen=True)
class AimedFault(DrawnFault):
    """A fault that waits until a service has run one of the `scripts`. At most other times, nothing is half done."""

    scripts: tuple[str, ...] = ()


@dataclass(frozen=True)
class DrawnJob:
    """A job. Each of its attempts adds its `children` to its set, and the first `failures` attempts raise.

    send_s, has_result   are for a job without a set
    expires_at_time      whether `expires` is passed as a time, and not as a duration
    """

    number: int
    function: str
    key: str
    duration_s: float
    failures: int = 0
    delay_s: float | None = None
    expires_s: float | None = None
    expires_at_time: bool = False
    cancel_after_s: float | None = None
    children: tuple[int, ...] = ()
    set: int | None = None
    send_s: float = 0
    has_result: bool = False


@dataclass(frozen=True)
class DrawnSet:
    """A set. Its `creator` is a job, or a process with a redis:// or a kafka:// URL.

    mishap   in its first attempt, the creator "raises within" the block or "raises after" it. A process can also
             be "killed", so many `callbacks` after it has entered the block
    """

    number: int
    open_s: float
    creator: str
    members: tuple[int, ...]
    unique: str | None
    mishap: str
    callbacks: int
    cancel_after_s: float | None
    final_failures: int


@dataclass(frozen=True)
class Program:
    """All that is drawn. `commands` are "empty" or "redrive", each with the time since the previous one."""

    through_worker: tuple[bool, ...]
    concurrency: int | None
    jobs: tuple[DrawnJob, ...]
    sets: tuple[DrawnSet, ...] = field(repr=False)
    commands: tuple[tuple[float, str], ...]
    faults: tuple[AimedFault, ...]


def draw_program_with_sets(seed: int) -> Program:
    """Return the program of a seed."""
    dice = Random(f"sets {seed}")
    jobs: list[DrawnJob] = []
    sets = tuple(_draw_set(dice, number, jobs) for number in range(dice.randint(3, 6)))
    for _ in range(6):
        job = _draw_job(dice, len(jobs))
        jobs.append(replace(job, send_s=dice.uniform(0, SENDING_S), has_result=dice.random() < 0.5))
    for _ in range(6):
        jobs.append(DrawnJob(len(jobs), "refresh", key="a", duration_s=2, send_s=dice.uniform(0, SENDING_S / 2)))
    commands = dice.choices(["empty", "redrive", "redrive"], k=dice.randint(0, 3))
    return Program(
        through_worker=tuple(dice.random() < 0.4 for _ in range(dice.randint(1, 3))),
        concurrency=dice.choice([None, 4]),
        jobs=tuple(jobs),
        sets=sets,
        commands=tuple((dice.uniform(1, 15), command) for command in commands),
        faults=tuple(_draw_fault(dice) for _ in range(dice.choice([0, 3, 6, 9]))),
    )


def _draw_set(dice: Random, number: int, jobs: list[DrawnJob]) -> DrawnSet:
    """Return a set, and append its members to `jobs`."""
    members = [_draw_member(dice, number, jobs) for _ in range(dice.choice([0, 1, 1, 2, 4, 8]))]
    if dice.random() < 0.02:
        for _ in range(110):  # more than one request takes
            members.append(len(jobs))
            jobs.append(DrawnJob(len(jobs), "read", key="a", duration_s=0, set=number))
    creator = dice.choice(["job", "job", "redis", "kafka"])
    return DrawnSet(
        number=number,
        open_s=dice.uniform(0, SENDING_S),
        creator=creator,
        members=tuple(members),
        unique=None if creator == "job" else dice.choice([None, "report"]),
        mishap=dice.choice(["", "", "raises within", "raises after", "killed", "killed"]),
        callbacks=dice.randint(1, 45),
        cancel_after_s=dice.choice([0, 0.5, 5]) if dice.random() < 0.2 else None,
        final_failures=dice.choice([0, 0, 0, 1, ATTEMPTS]),
    )


def _draw_member(dice: Random, set_number: int, jobs: list[DrawnJob]) -> int:
    """Append a member and all that it adds to `jobs`, and return its number."""
    child_count = dice.randint(1, 2) if dice.random() < 0.2 else 0
    children = tuple(_draw_member(dice, set_number, jobs) for _ in range(child_count))
    job = replace(_draw_job(dice, len(jobs)), set=set_number, children=children)
    jobs.append(job)
    return job.number


def _draw_job(dice: Random, number: int) -> DrawnJob:
    return DrawnJob(
        number=number,
        function=dice.choice(["read", "index", "index", "note"]),
        key=dice.choice("ab"),
        duration_s=dice.choices([0, 0.2, 1.5, 12], weights=[10, 10, 10, 1])[0],
        failures=dice.choice([0, 0, 0, 0, 0, 1, 2, ATTEMPTS - 1, ATTEMPTS]),
        delay_s=dice.choice([None, None, None, 1, 6]),
        expires_s=dice.choice([None, None, None, 0.3, 2, 3600]),
        expires_at_time=dice.random() < 0.5,
        cancel_after_s=dice.choice([0, 0.2, 3]) if dice.random() < 0.12 else None,
    )


def _draw_fault(dice: Random) -> AimedFault:
    return AimedFault(
        scripts=tuple(dice.sample(SCRIPTS, k=3)),
        kind=dice.choice(["kill", "kill", "stop", "restart"]),
        after_s=dice.uniform(0, 2),
        process=0,
        callbacks=dice.choice([1, dice.randint(1, 30)]),
        duration_s=dice.choice([0.2, 2, 8]),
    )
