"""Runs a program in `app.test()`."""

from __future__ import annotations

import random

from redbroker import RedBroker
from tests.streams.results.program import Program
from tests.streams.results.reading import START, START_MS, Reader, run_on_virtual_time
from tests.streams.results.script import load_function, write_declarations, write_feed
from tests.streams.results.verdict import Verdict, collect_warnings, find_warned_steps, judge

ERROR_LENGTH_MAX = 300


def run_in_memory(program: Program, mode: str) -> Verdict:
    """Run a program with one of `script.FEEDS`. An app that raises or does not finish is wrong, too."""
    random.seed(program.seed)  # for the delays of retries
    try:
        return run_on_virtual_time(run_test(program, mode))
    except Exception as error:
        return Verdict(wrong=[f"{type(error).__name__}: {error}"[:ERROR_LENGTH_MAX]], excused=[])


async def run_test(program: Program, mode: str) -> Verdict:
    app = RedBroker(application_id="drawn", **program.settings)
    load_function(write_declarations(program), "declare")(app)
    feed = load_function(write_feed(program, mode), "feed")
    with collect_warnings() as warnings:
        async with app.test(start=START) as t:
            warned_steps = find_warned_steps(program, warnings)
            await feed(app, t)
            return await judge(program, Reader(app, START_MS), warned_steps)
