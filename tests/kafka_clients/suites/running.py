"""Runs the parts of a suite, and reads their results."""

import asyncio
import contextlib
import os
import re
import signal
from collections.abc import Container
from pathlib import Path

from tests.kafka_clients.suites.suite import NotReady, Place, Suite

PASSED = "passed"
FAILED = "failed"
SKIPPED = "skipped"
UNSTEADY = "unsteady"
"""`UNSTEADY`: the test passed in one of two runs."""
INHERITED = ("PATH", "HOME", "LANG", "TMPDIR", "LD_LIBRARY_PATH")
"""Other variables could point a suite at another broker."""
COLOUR = re.compile(r"\x1b\[[\d;]*m")

Results = dict[str, str]


async def run(suite: Suite, place: Place, known: Container[str]) -> Results:
    """Return the result of each test. Parts with a failure that is not `known` run once more, after the others."""
    parts = sorted(set(suite.parts(place)))
    if not parts:
        raise NotReady(f"{place.tree} has no tests; fix: unpack the whole source package")
    results = {part: SKIPPED for part in parts if re.fullmatch(suite.left_out, part)}
    first = await run_parts(suite, place, [part for part in parts if part not in results], "log")
    doubtful = [part for part, tests in first.items() if unknown_failures(tests, known)]
    second = await run_parts(suite, place, doubtful, "again.log")
    for part, tests in first.items():
        results |= merged(part, tests, second[part]) if part in second else tests
    return results


def merged(part: str, first: Results, second: Results) -> Results:
    """Return the results of two runs of a part."""
    if part in first and part not in second:  # only the first process has ended early: the rest of its tests failed
        rest = [test for test, result in second.items() if result == PASSED and test not in first] or [part]
        first = {test: result for test, result in first.items() if test != part} | dict.fromkeys(rest, FAILED)
        second = second | dict.fromkeys(rest, PASSED)
    unsteady = [test for test in first if {first[test], second.get(test)} == {PASSED, FAILED}]
    return second | first | dict.fromkeys(unsteady, UNSTEADY)


def unknown_failures(results: Results, known: Container[str]) -> list[str]:
    return [test for test, result in results.items() if result == FAILED and test not in known]


def find_regressions(results: Results, earlier: Results) -> list[str]:
    """Return the tests that have passed with an earlier version, and now fail or are skipped."""
    return [test for test, result in results.items() if result in (FAILED, SKIPPED) and earlier.get(test) == PASSED]


async def run_parts(suite: Suite, place: Place, parts: list[str], suffix: str) -> dict[str, Results]:
    """Return the results of each part."""
    turns = asyncio.Semaphore(suite.parallel)
    results = dict[str, Results]()

    async def in_turn(part: str) -> None:
        async with turns:
            results[part] = await run_part(suite, place, part, place.scratch / f"{Path(part).name}.{suffix}")

    async with asyncio.TaskGroup() as group:
        for part in sorted(parts, key=lambda part: part not in suite.alone):
            task = group.create_task(in_turn(part))
            if part in suite.alone:
                await task
    return results


async def run_part(suite: Suite, place: Place, part: str, log: Path) -> Results:
    """If the process hangs, crashes or reports nothing, the part itself is a failed test."""
    environment = {name: os.environ[name] for name in INHERITED if name in os.environ}
    with log.open("wb") as output:
        process = await asyncio.create_subprocess_exec(
            *suite.command(place, part),
            cwd=place.tree / suite.directory,
            env=environment | {name: str(value) for name, value in suite.environment(place).items()},
            stdin=asyncio.subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(process.wait(), suite.part_s)
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)  # also what it has started
        code = await process.wait()
    results = results_in(await asyncio.to_thread(log.read_text, errors="replace"), suite.result)
    if not results or code not in (0, suite.failure_code if FAILED in results.values() else 0):
        results[part] = FAILED
    return results


def results_in(output: str, pattern: str) -> Results:
    """A test `A` with subtests `A/b` counts only if it has failed although they have not."""
    results: Results = {}
    for line in re.finditer(pattern, COLOUR.sub("", output), re.MULTILINE):
        if results.get(line["test"]) != FAILED:  # pytest reports the clean-up of a test on its own
            results[line["test"]] = next(result for result in (PASSED, FAILED, SKIPPED) if line[result])

    def counts(test: str) -> bool:
        inner = {result for name, result in results.items() if name.startswith(f"{test}/")}
        return not inner or (results[test] == FAILED and FAILED not in inner)

    return {test: result for test, result in results.items() if counts(test)}
