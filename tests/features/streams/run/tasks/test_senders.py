"""The rule of time, without I/O: no result reaches a task after its time has passed it, and none waits for ever.

The world is a few senders and one reader. A sender turns each record into a result that is due after a delay. Records
are written in the order of time, so none is late. Writing, processing, delivering and reading happen in any order, also
between the two requests of a survey.
"""

import math
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from redbroker import RedBroker
from redbroker.features.streams.declare.topology import find_plan
from redbroker.features.streams.plan.deadlines import find_deadlines
from redbroker.features.streams.plan.nodes import Subtopology
from redbroker.features.streams.plan.timing import Timing
from redbroker.features.streams.run.tasks.senders import CatchUpTracker, DelayedResults, Survey, TaskSnapshot
from redbroker.features.streams.state.stream_time import Limit, StreamTime

TOPIC = "app-all"


@dataclass
class Sender:
    """A task with its partition. All lists have times."""

    delay_ms: int
    log: list[int] = field(default_factory=list)
    offset: int = 0
    now_ms: int = -1
    sent_ms: int = -1
    held: list[int] = field(default_factory=list)
    outbox: list[int] = field(default_factory=list)

    def process(self) -> None:
        if self.offset < len(self.log):
            self.held.append(self.log[self.offset])
            self.move_to(self.log[self.offset])
            self.offset += 1

    def move_to(self, now_ms: int) -> None:
        self.now_ms = max(self.now_ms, now_ms)
        while self.held and self.held[0] + self.delay_ms <= self.now_ms:
            self.outbox.append(self.held.pop(0))

    def deliver(self, internal_log: list[int]) -> None:
        internal_log += self.outbox
        self.outbox = []
        self.sent_ms = max(-1, self.now_ms - self.delay_ms)

    def take_snapshot(self) -> TaskSnapshot:
        due_ms = self.held[0] + self.delay_ms if self.held else math.inf
        return TaskSnapshot(
            sent_ms={TOPIC: self.sent_ms},
            delayed={TOPIC: DelayedResults(due_ms, self.delay_ms)},
            causes={},
            commit=0,
            delivered_commit=-1,
            offsets=[self.offset],
            now_ms=self.now_ms,
            latest_ms=self.now_ms,
            due_ms=-1,
            outbox_size=len(self.outbox),
        )


class World:
    """The senders, their internal topic, and the stream time of its reader."""

    def __init__(self, dice: Random) -> None:
        app = RedBroker(application_id="app")
        results = app.stream("sales").process(lambda value, ctx: None)
        results.repartition(name="all").process(lambda value, ctx: None)
        subtopologies = find_plan(app.topology).subtopologies
        self.reading, self.sending = subtopologies
        self.timing = Timing(subtopologies)
        self.dice = dice
        self.delay_ms = dice.choice([0, 3, 10])
        self.senders = [Sender(self.delay_ms) for _ in range(dice.randint(1, 3))]
        self.clock_ms = 20
        self.internal_log: list[int] = []
        self.read_to = 0
        self.time = StreamTime({}, internal=True)
        self.latest_ms = -1
        self.snapshots: dict[Subtopology, list[TaskSnapshot]] | None = None

    def write(self) -> None:
        self.clock_ms += self.dice.randint(1, 6)
        self.dice.choice(self.senders).log.append(self.clock_ms)

    def list_steps(self) -> list[Callable[[], None]]:
        steps: list[Callable[[], None]] = [self.survey, self.read]
        for sender in self.senders:
            steps += sender.process, partial(sender.deliver, self.internal_log)
        return steps

    def survey(self) -> None:
        """Make the next of the two requests."""
        if self.snapshots is None:
            self.latest_ms = max([self.time.seen_ms, *self.internal_log[: self.read_to]])
            reader = Sender(0).take_snapshot()._replace(latest_ms=max(self.time.seen_ms, self.time.wanted_ms))
            self.snapshots = {self.sending: [sender.take_snapshot() for sender in self.senders], self.reading: [reader]}
            return
        ends = {("sales", partition): len(sender.log) for partition, sender in enumerate(self.senders)}
        survey = Survey(
            self.timing,
            find_deadlines(self.timing, strict_order=True),
            self.snapshots,
            ends,
            defaultdict(CatchUpTracker),
            began_s=0,
        )
        self.snapshots = None
        for partition, sender in enumerate(self.senders):
            if sender.offset == len(sender.log):
                sender.move_to(survey.compute_follow_ms(self.sending, partition))
        progress = survey.compute_progress(TOPIC)
        internal_ends = {TOPIC: len(self.internal_log)}
        self.time.set_limit(
            Limit(progress.get_slowest_ms(), progress.fastest_ms, internal_ends, self.latest_ms, progress.held)
        )

    def read(self) -> None:
        if self.read_to < len(self.internal_log):
            assert self.internal_log[self.read_to] >= self.time.now_ms, "the time has passed a result"
            self.read_to += 1
        self.time.apply_pending_limit(lambda topic: self.read_to)
        self.time.held_ms = self.time.held_upstream.time_ms
        self.time.advance()


@pytest.mark.slow
@given(st.integers(0, 1 << 32))
def test_the_time_passes_no_result_and_all_that_are_due_arrive(seed: int) -> None:
    dice = Random(seed)
    world = World(dice)
    for _ in range(150):
        dice.choice([world.write, *world.list_steps(), *world.list_steps()])()
    for _ in range(100):
        for step in world.list_steps():
            step()
    written = [time_ms for sender in world.senders for time_ms in sender.log]
    due = [time_ms for time_ms in written if time_ms + world.delay_ms <= world.clock_ms]
    assert sorted(world.internal_log) == sorted(due)
    assert world.time.now_ms >= max(written, default=-1) - world.delay_ms


def test_a_result_is_held_until_the_task_in_between_has_passed_it_on() -> None:
    app = RedBroker(application_id="app")
    results = app.stream("sales").process(lambda value, ctx: None)
    results.repartition(name="first").repartition(name="all").process(lambda value, ctx: None)
    subtopologies = find_plan(app.topology).subtopologies
    last, between, first = subtopologies
    timing = Timing(subtopologies)
    idle = Sender(0, now_ms=50).take_snapshot()._replace(delayed={})

    def compute_held_ms(offset: int, outbox_size: int) -> float:
        snapshots = {
            first: [idle._replace(sent_ms={"app-first": 50})],
            between: [idle._replace(sent_ms={TOPIC: 40}, offsets=[offset], outbox_size=outbox_size)],
            last: [idle],
        }
        ends = {("sales", 0): 0, ("app-first", 0): 1}
        deadlines = find_deadlines(timing, strict_order=True)
        survey = Survey(timing, deadlines, snapshots, ends, defaultdict(CatchUpTracker), began_s=0)
        return survey.compute_held(last).time_ms

    assert compute_held_ms(offset=0, outbox_size=0) == 40
    assert compute_held_ms(offset=1, outbox_size=1) == 40
    assert compute_held_ms(offset=1, outbox_size=0) == math.inf
