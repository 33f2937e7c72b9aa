"""Draws a program: a function, its traffic, which part of it fails and for how long, and restarts and cuts."""

from dataclasses import dataclass, replace
from random import Random

KINDS = (
    "jobs",
    "plain",
    "parallel_by_key",
    "keep_order",
    "attempts=None",
    "to",
    "exactly_once",
    "batch",
    "events",
    "exactly_once attempts=None",
    "parallel_by_key keep_order to",
)
SHARES = ("all", "one key", "burst", "fifth", "none")
KEYS = ("few", "unique", "none")
COMBINATIONS = len(KINDS) * len(SHARES) * len(KEYS)
"""The three lengths have no common divisor, so this many seeds in a row draw each combination once."""
FEW_KEYS = 10
BURST = 100
BACKLOG = 1_000
ITEMS_PER_S = 4
BEGIN_S = 5.0
BUSY_S = 240.0
"""In a failure that lasts longer, the traffic then gets thin."""
THIN_INTERVAL_S = 60.0
HOURS_S = 7_500.0


@dataclass(frozen=True)
class Item:
    """A record or a job. If it `is_affected`, each of its calls fails while the failure lasts."""

    at_s: float
    key: str | None
    is_affected: bool


@dataclass(frozen=True)
class Disturbance:
    """Something that happens besides the failure. Its `kind` is one of these:

    restart, join  a process stops cleanly and is replaced; another one starts
    cut, redis     a process loses its connections to Redis; all do
    outage         the work that is not affected fails, too
    """

    at_s: float
    kind: str
    duration_s: float


@dataclass(frozen=True)
class Program:
    """All that a seed decides.

    share      which part of the work fails, from `BEGIN_S` on and for `failure_s`
    is_listed  whether the error is in `outage_on`. If not, it is a bug that a later deploy fixes
    padding    the bytes of each affected record, so that a burst does not fit into the buffers
    jobs       the items, also those of a handler. The number of an item is its index
    """

    kind: str
    share: str
    keys: str
    failure_s: float
    is_listed: bool
    partitions: int
    processes: int
    call_s: float
    padding: int = 0
    jobs: tuple[Item, ...] = ()
    faults: tuple[Disturbance, ...] = ()

    def has(self, *options: str) -> bool:
        """Return whether the function has one of these options."""
        return any(option in self.kind.split() for option in options)

    @property
    def keeps_order(self) -> bool:
        return self.has("keep_order", "attempts=None")

    @property
    def orders_all_keys(self) -> bool:
        return self.has("events") and self.partitions == 1 and self.keys != "none"

    @property
    def has_results(self) -> bool:
        return self.has("to", "exactly_once")

    @property
    def is_whole_outage(self) -> bool:
        return self.share == "all" and self.is_listed


def draw_failing_program(seed: int, *, lasts_hours: bool = False) -> Program:
    dice = Random(f"failing {seed}")
    kind = KINDS[seed % len(KINDS)]
    bug_chance = 0.6 if "attempts=None" in kind else 0.15
    program = Program(
        kind=kind,
        share=SHARES[seed % len(SHARES)],
        keys=KEYS[seed % len(KEYS)],
        failure_s=HOURS_S if lasts_hours else dice.choice([8, 40, 40, BUSY_S]),
        is_listed=dice.random() > bug_chance,
        partitions=dice.choice([1, 1, 3]),
        processes=dice.choice([1, 1, 2]),
        call_s=dice.choice([0, 0.002, 0.02]),
    )
    return replace(
        program,
        jobs=draw_items(dice, program),
        faults=draw_disturbances(dice, program),
        padding=dice.choice([0, 120_000]) if program.share == "burst" else 0,
    )


def draw_items(dice: Random, program: Program) -> tuple[Item, ...]:
    """Return steady traffic that goes on after the failure, and what is sent at once when the failure has begun."""
    end_s = BEGIN_S + program.failure_s
    items = []
    at_s = 0.0
    while at_s < end_s + 10:
        customer = dice.randrange(FEW_KEYS)
        is_affected = {
            "all": True,
            "fifth": customer < FEW_KEYS / 5,
            "one key": customer == 0 and program.keys == "few",
        }.get(program.share, False)
        items.append(Item(at_s, name_key(program, customer, len(items)), is_affected))
        is_thin = BEGIN_S + BUSY_S < at_s < end_s - THIN_INTERVAL_S
        at_s += THIN_INTERVAL_S if is_thin else dice.expovariate(ITEMS_PER_S)
    backlog_keys = FEW_KEYS
    if program.share == "all" and program.keys == "few":
        backlog_keys = dice.choice([FEW_KEYS, BACKLOG // 3])
    # Waiting jobs are offered again every few seconds, which takes too long to simulate for hours.
    backlog = 0 if program.has("jobs") and program.failure_s == HOURS_S else BACKLOG
    customers = {
        "all": [dice.randrange(backlog_keys) for _ in range(dice.choice([0, backlog]))],
        "burst": [FEW_KEYS + dice.randrange(3) for _ in range(BURST)],
        "one key": [0] * (dice.choice([1, BURST]) if program.keys == "few" else 1),
    }.get(program.share, [])
    for customer in customers:
        items.append(Item(BEGIN_S + 1, name_key(program, customer, len(items)), is_affected=True))
    return tuple(sorted(items, key=lambda item: item.at_s))


def name_key(program: Program, customer: int, order: int) -> str | None:
    return {"few": f"customer-{customer}", "unique": f"order-{order}", "none": None}[program.keys]


def draw_disturbances(dice: Random, program: Program) -> tuple[Disturbance, ...]:
    disturbances = []
    for _ in range(dice.choice([0, 1, 2, 3])):
        latest_s = dice.choice([min(program.failure_s, 40), program.failure_s + 5])
        kind = dice.choice(["restart", "restart", "restart", "join", "cut", "redis"])
        disturbances.append(Disturbance(BEGIN_S + dice.uniform(0, latest_s), kind, dice.choice([0.1, 2, 5])))
    if program.is_listed and program.share != "all" and dice.random() < 0.3:
        disturbances.append(Disturbance(BEGIN_S + dice.uniform(0, program.failure_s), "outage", dice.choice([3, 25])))
    return tuple(sorted(disturbances, key=lambda disturbance: disturbance.at_s))
