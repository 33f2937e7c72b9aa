"""Draws the transactions of the writers and the faults of each part from a seed."""

import itertools
import random
from collections.abc import Iterator
from dataclasses import dataclass

from tests.support.outbox_chain.checker import Row

KEYS = [f"customer-{number:02}" for number in range(12)]
TRANSACTIONS_PER_WRITER = 18
NUMBERS_PER_WRITER = 10_000
DEPTH_MAX = 2
LAST_WRITER = 0
"""It runs after all others, and commits one order for each key. When these have arrived, nothing else can follow."""

RELAY_STEPS = ("read", "sent", "deleted")
HANDLER_STEPS = ("stored", "handled")
STEPS_BY_PART = {
    "writer": ("added", "committed"),
    "relay": RELAY_STEPS,
    "billing": (*HANDLER_STEPS, *RELAY_STEPS),
    "mailing": HANDLER_STEPS,
}


@dataclass(frozen=True)
class Block:
    """A transaction, or a savepoint within one. It stays open for `open_s` after its content."""

    content: tuple[Row | Block, ...]
    rolls_back: bool = False
    open_s: float = 0.0


@dataclass(frozen=True)
class Fault:
    """Happens `delay_s` after a process of a part has reached `step` for `count` times since the part's last fault.

    kill     the process ends with SIGKILL
    freeze   the thread stands still until the relay's lock and the session in the group have expired
    cut      PostgreSQL ends all connections to the part's database
    raise    the step fails with an exception
    """

    action: str
    step: str
    count: int = 1
    delay_s: float = 0.0


def draw_transactions(seed: int, writer: int) -> list[Block]:
    """Return the transactions of one writer process. No other writer has their numbers."""
    numbers = itertools.count(writer * NUMBERS_PER_WRITER)
    if writer == LAST_WRITER:
        return [Block(tuple(Row(key, next(numbers)) for key in KEYS))]
    chance = random.Random(f"{seed} {writer}")
    transactions = []
    for _ in range(TRANSACTIONS_PER_WRITER):
        keys = chance.sample(KEYS, chance.randint(1, 2))
        # All transactions lock their keys in the same order, so there is no deadlock.
        rows = [Row(key, next(numbers)) for key in sorted(chance.choices(keys, k=chance.randint(1, 5)))]
        open_s = chance.uniform(0.1, 0.5) if chance.random() < 0.15 else 0.0
        content = _draw_savepoints(chance, rows, DEPTH_MAX)
        transactions.append(Block(content, rolls_back=chance.random() < 0.25, open_s=open_s))
    return transactions


def _draw_savepoints(chance: random.Random, rows: list[Row], depth: int) -> tuple[Row | Block, ...]:
    """Put some of the rows into savepoints, which are nested up to `depth`. The order of the rows stays."""
    content: list[Row | Block] = []
    while rows:
        if depth and chance.random() < 0.35:
            count = chance.randint(1, len(rows))
            nested = _draw_savepoints(chance, rows[:count], depth - 1)
            content.append(Block(nested, rolls_back=chance.random() < 0.35))
        else:
            count = 1
            content.append(rows[0])
        rows = rows[count:]
    return tuple(content)


def find_rolled_back(block: Block, *, is_within_rollback: bool = False) -> Iterator[int]:
    """Yield the numbers of the orders that a block rolls back, by itself or in one of its savepoints."""
    is_rolled_back = is_within_rollback or block.rolls_back
    for item in block.content:
        if isinstance(item, Block):
            yield from find_rolled_back(item, is_within_rollback=is_rolled_back)
        elif is_rolled_back:
            yield item.number


def draw_faults(seed: int, *, can_cut: bool) -> dict[str, list[Fault]]:
    """Return the faults of each part, in their order: several kills, and each other action once."""
    chance = random.Random(seed)
    faults_by_part = {}
    for part, steps in STEPS_BY_PART.items():
        # An event that is sent but not deleted, or handled but not committed to the group, arrives again.
        repeating_steps = [step for step in steps if step in ("sent", "handled")]
        faults = [Fault("kill", step, count=chance.randint(1, 3)) for step in repeating_steps or steps]
        faults.append(Fault("kill", chance.choice(steps), count=chance.randint(1, 3), delay_s=chance.uniform(0, 0.02)))
        actions = ["freeze", "raise", "cut"] if can_cut else ["freeze", "raise"]
        faults.extend(Fault(action, chance.choice(steps), count=chance.randint(1, 3)) for action in actions)
        chance.shuffle(faults)
        faults_by_part[part] = faults
    return faults_by_part
