"""Draws a program: a function, its traffic, which part of it fails and for how long, and restarts and crashes."""

import math
from dataclasses import dataclass, replace
from random import Random
from typing import Any

KINDS = (
    "plain",
    "to",
    "exactly_once",
    "batch",
    "parallel_by_key",
    "events",
    "batch exactly_once",
    "attempts=5",
    "jobs outage_on",
    "outage_on dlq keep_order=False",
    "batch to",
    "attempts=5 batch",
    "outage_on dlq keep_order=False events",
    "parallel_by_key to",
    "outage_on dlq keep_order=True parallel_by_key to",
    "parallel_by_key exactly_once",
    "outage_on dlq keep_order=False batch",
    "outage_on",
    "attempts=5 exactly_once",
    "outage_on dlq keep_order=False exactly_once",
    "dlq",
    "outage_on dlq attempts=None exactly_once",
    "outage_on dlq parallel_by_key",
)
"""The options of a function. It has a `Retry` only if it has one of `RETRY_OPTIONS`."""
RETRY_OPTIONS: dict[str, dict[str, Any]] = {
    "outage_on": {"outage_on": (ConnectionError,)},
    "attempts=5": {"attempts": 5},
    "attempts=None": {"attempts": None},
    "keep_order=True": {"keep_order": True},
    "keep_order=False": {"keep_order": False},
}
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
TWINS_EVERY = 7
"""For one of so many items, a call sends two equal events."""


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
    kill           a process dies and is replaced
    cut, redis     a process loses its connections to Redis; all do
    outage         the work that is not affected fails, too
    """

    at_s: float
    kind: str
    duration_s: float


@dataclass(frozen=True)
class Program:
    """All that a seed decides.

    share         which part of the work fails, from `BEGIN_S` on and for `failure_s`
    is_listed     whether the error is in `outage_on`. If not, it is a bug that a later deploy fixes
    sends         whether each call first sends an invoice, and only then fails
    raises_whole  whether a batch raises, instead of naming the records that fail
    padding       the bytes of each affected record, so that a burst does not fit into the buffers
    jobs          the items, also those of a handler. The number of an item is its index
    """

    kind: str
    share: str
    keys: str
    failure_s: float
    is_listed: bool
    partitions: int
    processes: int
    call_s: float
    sends: bool = False
    raises_whole: bool = False
    padding: int = 0
    jobs: tuple[Item, ...] = ()
    faults: tuple[Disturbance, ...] = ()

    def has(self, *options: str) -> bool:
        """Return whether the function has one of these options."""
        return any(option in self.kind.split() for option in options)

    def count_invoices(self, number: int) -> int:
        """Return how many invoices one call sends for an item."""
        if not self.sends:
            return 0
        return 1 if number % TWINS_EVERY else 2

    @property
    def attempts(self) -> float:
        """After how many failures an item becomes a dead letter, according to the manual."""
        if self.has("attempts=None") or not self.has("attempts=5", "dlq", "jobs"):
            return math.inf
        return 5 if self.has(*RETRY_OPTIONS) else 1

    @property
    def is_unlimited(self) -> bool:
        return self.attempts == math.inf

    @property
    def keeps_order(self) -> bool:
        return not self.has("keep_order=False", "jobs")

    @property
    def has_one_key(self) -> bool:
        """Whether the records have no key, and wait for each other."""
        waits = self.is_unlimited or self.has("keep_order=True")
        return self.keys == "none" and waits and not self.has("parallel_by_key")

    @property
    def orders_all_keys(self) -> bool:
        return self.has("events") and not self.keeps_order and self.partitions == 1 and self.keys != "none"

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
        is_listed=dice.random() > bug_chance and "outage_on" in kind,
        partitions=dice.choice([1, 1, 3]),
        processes=dice.choice([1, 1, 2]),
        call_s=dice.choice([0, 0.002, 0.02]),
    )
    return replace(
        program,
        jobs=draw_items(dice, program),
        faults=draw_disturbances(dice, program),
        padding=dice.choice([0, 120_000]) if program.share == "burst" else 0,
        sends=not program.has("jobs") and dice.random() < 0.8,
        raises_whole=program.has("batch") and (program.share == "all" or dice.random() < 0.5),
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
    # After a cut or another kill, the takeover from a killed process may take longer.
    has_kill = dice.random() < 0.2
    if has_kill:
        disturbances.append(Disturbance(BEGIN_S + dice.uniform(0, program.failure_s), "kill", dice.choice([0.1, 2, 5])))
    for _ in range(dice.choice([0, 1, 2, 3])):
        latest_s = dice.choice([min(program.failure_s, 40), program.failure_s + 5])
        kind = dice.choice(["restart", "restart", "restart", "join", *(() if has_kill else ("cut", "redis"))])
        disturbances.append(Disturbance(BEGIN_S + dice.uniform(0, latest_s), kind, dice.choice([0.1, 2, 5])))
    if program.is_listed and program.share != "all" and dice.random() < 0.3:
        disturbances.append(Disturbance(BEGIN_S + dice.uniform(0, program.failure_s), "outage", dice.choice([3, 25])))
    return tuple(sorted(disturbances, key=lambda disturbance: disturbance.at_s))
