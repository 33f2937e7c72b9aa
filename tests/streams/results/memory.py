"""Runs a program in `app.test()`."""

from __future__ import annotations

import random

from redbroker import RedBroker
from tests.streams.results.program import Program
from tests.streams.results.reading import START, START_MS, Reader, run_on_virtual_time
from tests.streams.results.script import load_function, write_declarations, write_feed
from tests.streams.results.verdict import Verdict, collect_warnings, describe_error, find_warned_steps, judge


def run_in_memory(program: Program, mode: str) -> Verdict:
    """Run a program with one of `script.FEEDS`. An app that raises or does not finish is wrong, too."""
    random.seed(program.seed)  # for the delays of retries
    try:
        return run_on_virtual_time(run_test(program, mode))
    except Exception as error:
        return Verdict(wrong=[describe_error(error)], excused=[])


async def run_test(program: Program, mode: str) -> Verdict:
    app = create_app(program)
    feed = load_function(write_feed(program, mode), "feed")
    with collect_warnings() as warnings:
        async with app.test(start=START) as t:
            warned_steps = find_warned_steps(program, warnings)
            await feed(app, t)
            return await judge(program, Reader(app, START_MS), warned_steps)


def find_excused_steps(program: Program) -> set[str]:
    """Start the app of a program, and return the steps whose results a warning excuses."""

    async def start_app() -> None:
        async with create_app(program).test(start=START):
            pass

    with collect_warnings() as warnings:
        run_on_virtual_time(start_app())
    return find_warned_steps(program, warnings)


def create_app(program: Program) -> RedBroker:
    app = RedBroker(application_id="drawn", **program.settings)
    load_function(write_declarations(program), "declare")(app)
    return app
