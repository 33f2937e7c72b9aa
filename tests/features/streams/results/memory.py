"""Runs a program in `app.test()`."""

import random
import re

from redbroker import RedBroker
from redbroker.app.testing.app_test import AppTest
from redbroker.base.types import TopicPartition
from redbroker.features.streams.declare.topology import find_plan
from redbroker.features.streams.plan.deadlines import find_deadlines
from redbroker.features.streams.plan.timing import Timing
from redbroker.features.streams.run.holds import DELAY_S_MAX
from tests.features.streams.results.breakage import Breakage, Broken, declare_program
from tests.features.streams.results.program import END_MS, Program
from tests.features.streams.results.reading import START, START_MS, Reader, run_on_virtual_time
from tests.features.streams.results.script import load_function, write_feed
from tests.features.streams.results.verdict import Verdict, collect_warnings, describe_error, find_warned_steps, judge
from tests.support.apps import instance_of

ORDER_WARNING = re.compile(r"reached \S+ out of order|table changes? came too late")
"""Without `strict_order`, an operation that has logged this may have other results."""


def run_in_memory(program: Program, mode: str, breakage: Breakage | None = None) -> Verdict:
    """Run a program with one of `script.FEEDS`. An app that raises or does not finish is wrong, too."""
    random.seed(program.seed)  # for the delays of retries
    try:
        return run_on_virtual_time(run_test(program, mode, breakage))
    except Exception as error:
        return Verdict(wrong=[describe_error(error)], excused=[])


async def run_test(program: Program, mode: str, breakage: Breakage | None) -> Verdict:
    app = create_app(program, breakage)
    feed = load_function(write_feed(program, mode), "feed")
    with collect_warnings() as warnings:
        async with app.test(start=START) as t:
            warned_steps = find_warned_steps(program, warnings)
            await feed(app, t)
            if breakage is not None:
                await repair_in_steps(app, t, breakage)
            if not program.settings.get("strict_order"):
                warned_steps |= find_warned_steps(program, list(filter(ORDER_WARNING.search, warnings)))
            return await judge(program, Reader(app, START_MS), warned_steps)


async def repair_in_steps(app: RedBroker, t: AppTest, breakage: Breakage) -> None:
    """Let other calls fail, and then none. Raises AssertionError if a failure holds more than it must."""
    for step in breakage.change, breakage.repair:
        await check_free_tasks(app)
        step()
        await t.advance(DELAY_S_MAX)
    await t.advance(END_MS // 1000)  # for `idle`
    assert all(isinstance(error, Broken) for _, error in t.failures), t.failures
    assert app.health()["streams"]["held_tasks"] == 0, "a task is still held"


async def check_free_tasks(app: RedBroker) -> None:
    """Assert that each task has committed all its records, unless it is held, or reads an internal topic."""
    assert app.health()["healthy"], app.health()
    streams = instance_of(app).streams
    for task in streams.tasks.values():
        if task.holds.is_held or any(source.internal for source in task.subtopology.sources):
            continue
        for topic, position in task.commits.positions.items():
            [end] = (await streams.consumer.end_offsets(TopicPartition(topic, task.partition))).values()
            assert position.offset == end, f"{task} has not finished {topic}"


def find_excused_steps(program: Program) -> set[str]:
    """Start the app of a program, and return the steps whose results a warning excuses."""

    async def start_app() -> None:
        async with create_app(program).test(start=START):
            pass

    with collect_warnings() as warnings:
        run_on_virtual_time(start_app())
    return find_warned_steps(program, warnings)


def is_changed_by_strict_order(program: Program) -> bool:
    """Return whether `strict_order` makes a quiet partition of this program follow the others earlier."""
    timing = Timing(find_plan(create_app(program).topology).subtopologies)
    strict_deadlines = find_deadlines(timing, strict_order=True)
    for topic, default in find_deadlines(timing).items():
        strict = strict_deadlines[topic]
        differs = strict.leaders != default.leaders or strict.compute_ms(0) != default.compute_ms(0)
        if differs and timing.get_peers(timing.sender_by_topic[topic]):
            return True
    return False


def create_app(program: Program, breakage: Breakage | None = None) -> RedBroker:
    app = RedBroker(application_id="drawn", **program.settings)
    declare_program(app, program, breakage)
    return app
