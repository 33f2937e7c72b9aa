"""Draws the events of some stores, and when each partition gets them.

Each partition has a busy store, and a rare one that closes for a long time. A region has stores of all partitions.
"""

from collections import defaultdict
from itertools import count, product
from random import Random
from typing import NamedTuple

from redbroker.wire.partitioner import choose_partition
from tests.features.streams.pauses.programs import Program, list_waits_s

MODES = ("none", "short", "long")
PARTITIONS = 3
HOUR_MS = 3_600_000
AGE_MS = 241 * HOUR_MS
"""On virtual time, this puts the end of each round inside a window."""
REST_S = 3_600
DAYS = 3
DAY_UNITS = 24
NIGHT_UNITS = 2
"""With `idle`, the clock rightly moves the time between two rounds. So then each day ends with such a gap."""
CLOSING_UNITS = 30
CLOSING_ID = "end"
"""The id of the last event of each partition. It is so late that all other results are due. Its own are ignored."""
PATIENT_SEED = 1_000
"""From this seed on, rests and waits can be longer than `BRIEF_S`. An hour takes about a minute of CPU."""
BRIEF_S = 40
TICK_S = 2
"""How often live producers write."""


class Feed(NamedTuple):
    """One way to write the events.

    mode        `none`: no pauses. `short`: each is below the wait. `long`: one is above it
    pace        `files`: old events, in a file for each partition, topic and round. `live`: one producer stalls
    sudden      whether the first of several rounds has no pauses, and the others have even ones
    start       `empty`: the app starts before the first write. `loaded`: right after it
    rest        nothing is written for `rest_s`: `never`, `before` the first round, or `between` two rounds
    grace       in units. The events of a file are out of order by less than that
    idle        whether the program has `idle=`
    unused      whether one partition never gets a record
    restart     whether a process is replaced in a pause
    density     multiplies the events of the busy stores, which have 36 each
    """

    mode: str
    pace: str = "files"
    rounds: int = 1
    sudden: bool = False
    start: str = "empty"
    rest: str = "never"
    rest_s: int = BRIEF_S
    grace: int = 0
    idle: bool = False
    unused: bool = False
    processes: int = 1
    restart: bool = False
    density: int = 1

    def __str__(self) -> str:
        defaults = self._field_defaults
        return " ".join(f"{name}={value}" for name, value in self._asdict().items() if value != defaults.get(name))

    @property
    def unit_ms(self) -> int:
        return HOUR_MS if self.pace == "files" else 1_000


class Event(NamedTuple):
    """One record. Its key is its store."""

    id: str
    topic: str
    part: int
    store: str
    region: str
    ms: int


class Write(NamedTuple):
    """Events that are written together, so many seconds after the first write."""

    at_s: float
    events: list[Event]


def draw_feed(program: Program, mode: str, seed: int) -> Feed:
    """Draw a feed. Seed 0 gives a plain one. Below `PATIENT_SEED`, `idle` replaces a long wait that must end."""
    is_patient = seed >= PATIENT_SEED
    feed = Feed(mode, rounds=DAYS, sudden=True)
    if seed:
        feed = draw_fields(program, mode, Random(f"{program.name} {seed}"), is_patient=is_patient)
    waits_s = list_waits_s(program, has_idle=feed.idle)
    has_long_pause = mode == "long" and min(waits_s) > BRIEF_S
    has_long_end = feed.unused and program.waiters and max(waits_s) > BRIEF_S
    if (has_long_pause or has_long_end) and not is_patient:
        return feed._replace(idle=True)
    return feed


def draw_fields(program: Program, mode: str, random: Random, *, is_patient: bool) -> Feed:
    pace = random.choice(("files", "files", "live"))
    rounds = random.choice((1, DAYS, DAYS)) if pace == "files" else 1
    start = random.choice(("empty", "empty", "loaded"))
    rests = ["never"]
    if start == "empty":
        rests.append("before")
    if rounds > 1:
        rests.append("between")
    return Feed(
        mode=mode,
        pace=pace,
        rounds=rounds,
        sudden=rounds > 1 and random.random() < 0.5,
        start=start,
        rest=random.choice(rests),
        rest_s=REST_S if is_patient else BRIEF_S,
        grace=0 if program.kind == "ordered" else random.choice((0, 2)),
        idle=random.random() < 0.35,
        unused=random.random() < 0.25,
        processes=random.choice((1, 1, 2, 3)),
        restart=random.random() < 0.25,
    )


def name_store(region: str, partition: int) -> str:
    names = (f"{region}{partition}.{number}" for number in range(100))
    return next(name for name in names if choose_partition(name.encode(), PARTITIONS) == partition)


STORES = {pair: name_store(*pair) for pair in product(("busy", "rare", CLOSING_ID), range(PARTITIONS))}
"""By region and partition."""


class Planner:
    """Draws the writes of a feed that begins when the clock shows `clock_ms`."""

    def __init__(self, program: Program, feed: Feed, seed: int, clock_ms: int) -> None:
        self._feed = feed
        self._random = Random(f"writes {program.name} {seed}")
        self._wait_s = min(list_waits_s(program, has_idle=feed.idle))
        self._short_limit_s = self._wait_s if seed >= PATIENT_SEED else min(self._wait_s, BRIEF_S)
        self._first_ms = clock_ms - TICK_S * 1_000 if feed.pace == "live" else clock_ms - AGE_MS
        self._inputs = list(product(program.topics, range(PARTITIONS)))
        if feed.unused:
            self._inputs.remove(self._random.choice(self._inputs))

    def draw_writes(self) -> list[Write]:
        events = self._draw_events()
        writes = self._draw_files(events) if self._feed.pace == "files" else self._draw_stall(events)
        closing_s = writes[-1].at_s + TICK_S
        latest_ms = max(events[-1].ms, self._first_ms + int(closing_s * 1_000))
        closing_ms = latest_ms + CLOSING_UNITS * self._feed.unit_ms
        closing_events = [
            Event(CLOSING_ID, topic, part, STORES[CLOSING_ID, part], region=CLOSING_ID, ms=closing_ms)
            for topic, part in self._inputs
        ]
        return [*writes, Write(closing_s, closing_events)]

    def _draw_events(self) -> list[Event]:
        """Return the events in the order of their times, which all differ."""
        random = self._random
        unit_ms = self._feed.unit_ms
        first_closed_unit = random.randrange(5, 40)
        closed_units = range(first_closed_unit, first_closed_unit + 20)
        numbers = count()
        events = []
        for unit in range(DAYS * DAY_UNITS):
            if self._feed.idle and self._feed.rounds > 1 and unit % DAY_UNITS >= DAY_UNITS - NIGHT_UNITS:
                continue
            sellers = [("busy", *source) for source in self._inputs if unit % TICK_S == 0] * self._feed.density
            if unit not in closed_units:
                sellers += [("rare", *source) for source in self._inputs if random.random() < 0.25]
            random.shuffle(sellers)
            offsets_ms = sorted(random.sample(range(unit_ms), len(sellers)))
            for (region, topic, part), offset_ms in zip(sellers, offsets_ms, strict=True):
                ms = self._first_ms + unit * unit_ms + offset_ms
                events.append(Event(f"{topic[0]}{next(numbers)}", topic, part, STORES[region, part], region, ms=ms))
        return events

    def _draw_silence_s(self, *, is_long: bool) -> float:
        if self._feed.mode == "none":
            return 0
        if is_long:
            return self._wait_s + self._random.uniform(8, 20)
        return self._short_limit_s * self._random.uniform(0.5, 0.8)

    def _shuffle_within_grace(self, events: list[Event]) -> list[Event]:
        grace_ms = self._feed.grace * self._feed.unit_ms
        return sorted(events, key=lambda event: event.ms + int(self._random.random() * grace_ms))

    def _draw_files(self, events: list[Event]) -> list[Write]:
        feed = self._feed
        round_ms = DAYS * DAY_UNITS * feed.unit_ms // feed.rounds
        files = defaultdict(list)
        for event in self._shuffle_within_grace(events):
            files[(event.ms - self._first_ms) // round_ms, event.topic, event.part].append(event)
        paused_rounds = range(1 if feed.sudden else 0, feed.rounds) or [0]
        slowest_round = self._random.choice(paused_rounds)
        batches = defaultdict(list)
        at_s = 0.0
        for number in range(feed.rounds):
            weights = [1 if feed.sudden else self._random.random() ** 2 for _ in self._inputs[1:]]
            total_s = self._draw_silence_s(is_long=False) if number in paused_rounds else 0
            pauses_s = [total_s * weight / sum(weights) for weight in weights]
            if number == slowest_round and feed.mode == "short":  # together, these exceed the wait
                pauses_s = [self._draw_silence_s(is_long=False) for _ in pauses_s]
            if number == slowest_round and feed.mode == "long":
                pauses_s[self._random.randrange(len(pauses_s))] = self._draw_silence_s(is_long=True)
            has_rest = feed.rest == "between" and number == 0
            pauses_s.append(feed.rest_s if has_rest else self._random.choice((TICK_S, 15)))
            self._random.shuffle(self._inputs)
            for (topic, part), pause_s in zip(self._inputs, pauses_s, strict=True):
                batches[at_s] += files[number, topic, part]
                at_s += pause_s
        return [Write(*batch) for batch in batches.items()]

    def _draw_stall(self, events: list[Event]) -> list[Write]:
        stalled_input = self._random.choice(self._inputs)
        stall_start_s = self._random.randrange(0, 30, TICK_S)
        stall_s = self._draw_silence_s(is_long=self._feed.mode == "long") // TICK_S * TICK_S
        batches = defaultdict(list)
        for event in self._shuffle_within_grace(events):
            at_s = (event.ms - self._first_ms) // (TICK_S * 1_000) * TICK_S
            if (event.topic, event.part) == stalled_input and at_s >= stall_start_s:
                at_s = max(at_s, stall_start_s + stall_s)
            batches[at_s].append(event)
        return [Write(*batch) for batch in sorted(batches.items())]


def find_overdue(writes: list[Write], wait_s: float) -> list[Event]:
    """Return the events that may be late: a partition got them when another had been ahead for the whole wait."""
    overdue = []
    for write in writes:
        old_writes = [other for other in writes if other.at_s + wait_s <= write.at_s]
        passed_ms = max((event.ms for other in old_writes for event in other.events), default=0)
        inputs = {(event.topic, event.part) for event in write.events if event.ms < passed_ms}
        overdue += [event for event in write.events if (event.topic, event.part) in inputs]
    return overdue
