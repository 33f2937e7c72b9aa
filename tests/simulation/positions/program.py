"""Draws a program: a handler, which of its records fail or hang, and what an operator does meanwhile."""

from dataclasses import dataclass, replace
from random import Random

KINDS = (
    "plain",
    "parallel_by_key",
    "exactly_once",
    "parallel_by_key to",
    "events",
    "batch exactly_once keep_order=False",
    "parallel_by_key exactly_once",
    "parallel_by_key keep_order=False",
    "batch keep_order=False",
)
"""The options of a handler. With `keep_order=False`, it has `dlq`, too. In two of three rounds, a batch has neither."""
THEMES = ("seek", "expire", "add partitions", "disturb", "fix")
SIZES = ("small", "scattered")
COMBINATIONS = len(KINDS) * len(THEMES) * len(SIZES)
"""The three lengths have no common divisor, so this many seeds in a row draw each combination once."""
DISTURBANCES = ("restart", "join", "kill", "cut", "redis")
CUSTOMERS = 30
HANGING_MAX = 4
LAST_FIX = 2
VAST_INTERVAL = 7
VAST_ITEMS = 50_000


@dataclass(frozen=True)
class Item:
    """A record. Its `flaw` is `fails`, `hangs`, `slow` or none. The first two end with the fix numbered `fix`."""

    key: str
    flaw: str = ""
    fix: int = 0


@dataclass(frozen=True)
class Step:
    """What happens next. Its `kind` is one of these:

    send            the next `amount` items begin to be sent
    wait            `amount` seconds pass
    settle          time passes until all is sent, and the service has nothing left that it can do
    look            all views are read
    start, stop     of all processes
    restart, join   a process stops cleanly and is replaced; another one starts
    kill            a process dies after `amount` callbacks, and is replaced
    cut, redis      for `amount` seconds, a process has no connection to Redis; none has
    seek forward    by the share `amount` of what follows the commit, and at least by one record
    seek backward   by the share `amount` of what precedes the commit. With 0, it is to the same offset
    expire          retention deletes about the share `amount` of the items that are sent
    add partitions  `amount` more
    fix             the flaws with the next number end
    """

    kind: str
    amount: float = 0


@dataclass(frozen=True)
class Program:
    """All that a seed decides.

    size       `scattered` leaves thousands of waiting records among done ones, and `vast` more than the metadata of
               a commit can name. In `refused`, all rows of batches fail
    is_listed  whether the error is in `outage_on`
    jobs       the items. The number of an item is its index
    faults     the steps
    """

    kind: str
    size: str
    is_latest: bool
    is_listed: bool
    through_worker: bool
    partitions: int
    processes: int
    jobs: tuple[Item, ...] = ()
    faults: tuple[Step, ...] = ()

    def has(self, *options: str) -> bool:
        """Return whether the handler has one of these options."""
        return any(option in self.kind.split() for option in options)

    @property
    def has_retry_topics(self) -> bool:
        """Whether a record that fails leaves its partition, instead of waiting in it."""
        return self.has("keep_order=False")

    @property
    def has_results(self) -> bool:
        return self.has("to", "exactly_once")


def draw_position_program(seed: int) -> Program:
    dice = Random(f"positions {seed}")
    kind = KINDS[seed % len(KINDS)]
    if "batch" in kind and seed // len(KINDS) % 3:
        kind = kind.removesuffix(" keep_order=False")
    waits_in_place = "keep_order=False" not in kind
    theme = THEMES[seed % len(THEMES)]
    size = SIZES[seed % len(SIZES)]
    if kind == "batch" and size == "scattered" and dice.random() < 0.5:
        size = "refused"
    # The search for so many bad records in batches takes too long to simulate.
    if waits_in_place and "batch" not in kind and size == "scattered" and seed % VAST_INTERVAL == 2:
        size = "vast"
    program = Program(
        kind=kind,
        size=size,
        is_latest=dice.random() < (0.7 if theme in ("expire", "add partitions") else 0.2),
        is_listed=waits_in_place and dice.random() < 0.2,
        through_worker=size == "small" and dice.random() < 0.25,
        partitions=dice.choice([1, 1, 2]),
        processes=dice.choice([1, 1, 2]),
    )
    script = Script(dice, program)
    script.begin()
    episodes = [theme, theme, dice.choice(THEMES), "disturb"]
    dice.shuffle(episodes)
    for episode in episodes:
        script.add_episode(episode)
    script.end()
    return replace(program, jobs=tuple(script.items), faults=tuple(script.steps))


class Script:
    """Collects items and steps. Between two episodes, the service runs and has settled."""

    def __init__(self, dice: Random, program: Program) -> None:
        self.items: list[Item] = []
        self.steps: list[Step] = []
        self._dice = dice
        self._program = program

    def begin(self) -> None:
        self._send(20)
        self._add("start")
        self._add("settle")
        if self._program.size == "small":
            self._send(self._dice.choice([30, 300]))
        elif self._program.size == "vast":
            self._send(VAST_ITEMS)
        else:
            self._send(self._dice.choice([2_600, 4_000]) * self._program.partitions)
        if self._dice.random() < 0.4:
            self._disturb()
        self._settle_and_look()

    def add_episode(self, theme: str) -> None:
        dice = self._dice
        is_stopped = theme == "seek" or (theme != "disturb" and dice.random() < 0.5)
        if is_stopped:
            self._add("stop")
        match theme:
            case "seek":
                self._add(dice.choice(["seek forward", "seek forward", "seek backward"]), dice.choice([0, 0, 0.3, 0.9]))
            case "expire":
                self._add("expire", dice.random())
            case "add partitions":
                self._add("add partitions", dice.choice([1, 2]))
            case "fix":
                self._add("fix")
        self._send(dice.choice([5, 60, 400]))
        if theme == "disturb":
            self._disturb()
        else:
            self._add("wait", dice.choice([3, 70] if is_stopped else [0.05, 1, 8]))
            self._add("look")
        if is_stopped:
            self._add("start")
        self._settle_and_look()

    def end(self) -> None:
        """Deploy the last fix. Then a new process takes over, which must find nothing to do."""
        self._add("stop")
        self._add("wait", 70)
        self._add("look")
        for _ in range(LAST_FIX):
            self._add("fix")
        self._add("start")
        if self._dice.random() < 0.3:
            self._disturb()
        self._settle_and_look()
        self._add("restart")
        self._settle_and_look()

    def _add(self, kind: str, amount: float = 0) -> None:
        self.steps.append(Step(kind, amount))

    def _settle_and_look(self) -> None:
        self._add("settle")
        self._add("look")

    def _disturb(self) -> None:
        dice = self._dice
        kind = dice.choice(DISTURBANCES)
        # After five crashes, a record would be blamed for them.
        if kind == "kill" and sum(step.kind == "kill" for step in self.steps) == 3:
            kind = "restart"
        self._add("wait", dice.choice([0, 0.3, 2, 9]) * dice.random())
        self._add(kind, dice.randrange(1, 200) if kind == "kill" else dice.choice([0.1, 2, 5]))

    def _send(self, count: int) -> None:
        dice = self._dice
        items = [self._draw_item(len(self.items) + index) for index in range(count)]
        hanging_count = sum(item.flaw == "hangs" for item in self.items)
        hanging_chance = 0.6 if self._program.has("parallel_by_key") else 0.08
        if self._program.size != "refused":
            if hanging_count < HANGING_MAX and dice.random() < hanging_chance:
                index = dice.randrange(count)
                items[index] = Item(items[index].key, "hangs", dice.randint(1, LAST_FIX))
            if dice.random() < 0.3:
                index = dice.randrange(count)
                items[index] = Item(items[index].key, "slow")
        self.items += items
        self._add("send", count)

    def _draw_item(self, number: int) -> Item:
        dice = self._dice
        program = self._program
        key = f"order-{number}"
        if program.size == "refused":
            return Item(key, "fails", LAST_FIX)
        if program.size == "scattered" and not program.has_retry_topics:
            failing_chance = 0.45
        else:
            failing_chance = {"small": 0.04, "scattered": 0.004, "vast": 0.08}[program.size]
        if dice.random() < 0.1:
            key = f"customer-{dice.randrange(CUSTOMERS)}"
        if dice.random() < failing_chance:
            return Item(key, "fails", dice.randint(1, LAST_FIX))
        return Item(key)
