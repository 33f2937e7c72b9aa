"""Draws a program: a function, its thin traffic, and one mishap that lasts for minutes."""

from dataclasses import dataclass, replace
from random import Random

HANDLERS = ("plain", "parallel_by_key", "batch", "exactly_once", "events")
KINDS_BY_MISHAP = {
    "fails for ever": ("jobs", "jobs", *HANDLERS),
    "requests fail": ("requests",),
    "hangs": (*HANDLERS, "stream"),
    "planned pause": ("jobs", "jobs", "plain", "parallel_by_key", "exactly_once"),
    "bad deploy": ("jobs", "stream", *HANDLERS),
    "stopped": ("jobs", "stream", *HANDLERS),
    "outage hangs": ("jobs", *HANDLERS),
    "skipped": ("plain", "batch", "events", "stream", "jobs"),
    "scaled to zero": ("jobs", "stream", *HANDLERS),
    "killed": ("jobs", "stream", *HANDLERS),
    "jobs time out": ("jobs",),
}
"""What happens to the affected items, or to the service, and the functions that can have it.

fails for ever  each call raises, without a limit of attempts
requests fail   each call raises, and the queue has neither retries nor dead letters
hangs           a call does not return. A job is left out, because it looks like a long one
bad deploy      new processes raise, and are rolled back. Meanwhile, the work waits or becomes dead letters
outage hangs    calls raise an error of `outage_on`, and later they do not return
skipped         a record cannot be decoded, has an unknown type, or fails without a dead-letter topic
jobs time out   each call hangs until its `timeout_s`, with `attempts=None`
stopped, killed all processes end, and the traffic goes on

The twins, which need no person:

planned pause   one call fails once, and its retry is planned for much later
scaled to zero  all processes stop, and nothing is sent
"""
BEGIN_S = 30.0
PAUSE_S = 480.0
KEYS = 5


@dataclass(frozen=True)
class Item:
    """A record or a job."""

    at_s: float
    key: str
    is_affected: bool


@dataclass(frozen=True)
class Program:
    """All that a seed decides.

    share   which items the mishap affects: `one`, those of `one key`, or `all`
    jobs    the items. The number of an item is its index
    faults  the times of rolling restarts during the mishap
    """

    mishap: str
    kind: str
    share: str
    mishap_s: float
    through_worker: bool
    partitions: int
    processes: int
    jobs: tuple[Item, ...] = ()
    faults: tuple[float, ...] = ()

    @property
    def has_queue(self) -> bool:
        return self.kind in ("jobs", "requests")

    @property
    def ends_processes(self) -> bool:
        return self.mishap in ("stopped", "killed", "scaled to zero")


def draw_standstill_program(seed: int) -> Program:
    dice = Random(f"standstill {seed}")
    round_number, index = divmod(seed, len(KINDS_BY_MISHAP))
    mishap, kinds = list(KINDS_BY_MISHAP.items())[index]
    kind = kinds[round_number % len(kinds)]
    shares = {"planned pause": ["one"], "requests fail": ["all"], "bad deploy": ["all"]}
    program = Program(
        mishap=mishap,
        kind=kind,
        share=dice.choice(shares.get(mishap, ["one", "one key", "all"])),
        mishap_s=PAUSE_S if mishap in ("planned pause", "scaled to zero") else dice.choice([130, 200, 420]),
        through_worker=kind != "stream" and dice.random() < 0.25,
        partitions=dice.choice([1, 1, 3]),
        processes=dice.choice([1, 1, 2]),
    )
    has_restart = not program.ends_processes and dice.random() < 0.3
    restarts_s = (BEGIN_S + dice.uniform(10, program.mishap_s - 10),) if has_restart else ()
    return replace(program, jobs=draw_items(dice, program), faults=restarts_s)


def draw_items(dice: Random, program: Program) -> tuple[Item, ...]:
    """Return traffic that ends soon after the mishap has begun, or goes on until after its end."""
    end_s = BEGIN_S + program.mishap_s + 20
    if program.mishap == "scaled to zero":
        end_s = BEGIN_S - 10
    elif program.mishap == "planned pause" or (program.mishap != "requests fail" and dice.random() < 0.3):
        end_s = BEGIN_S + 30
    interval_s = dice.choice([1, 4, 8])
    items: list[Item] = []
    at_s = 0.0
    while at_s < end_s:
        key = f"customer-{dice.randrange(KEYS)}"
        first_affected = next((item for item in items if item.is_affected), None)
        is_affected = at_s > BEGIN_S + 5
        if first_affected and program.share != "all":
            is_affected = program.share == "one key" and key == first_affected.key
        items.append(Item(at_s, key, is_affected))
        at_s += dice.uniform(0, 2 * interval_s)
    return tuple(items)
