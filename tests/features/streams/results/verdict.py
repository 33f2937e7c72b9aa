"""Compares what an app shows with the model, and finds the results that a warning at its start excuses."""

import contextlib
import logging
import re
from collections import Counter
from collections.abc import Collection, Iterator
from typing import NamedTuple

from redbroker import RedBroker
from tests.features.streams.results.model import Rows, compute_results, count_late_rows
from tests.features.streams.results.program import Program
from tests.features.streams.results.reading import Reader
from tests.features.streams.results.script import load_function, write_declarations

SHOWN_ROWS_MAX = 4
ERROR_LENGTH_MAX = 300


class Verdict(NamedTuple):
    """How a run differs from the model: in results that must be right, and in those that a warning has named."""

    wrong: list[str]
    excused: list[str]


async def judge(program: Program, reader: Reader, warned_steps: Collection[str]) -> Verdict:
    """Compare all results of an app that has processed its input. `warned_steps` may have other results."""
    verdict = Verdict(wrong=[], excused=[])
    for result, expected in compute_results(program).items():
        actual = Counter(await getattr(reader, result.reader)(result.name))
        if actual != expected:
            differences = verdict.excused if result.step in warned_steps else verdict.wrong
            differences.append(f'{result.reader}("{result.name}") {describe_difference(expected, actual)}')
    expected_count = count_late_rows(program)
    late_count = await reader.count_late()
    if late_count != expected_count:
        differences = verdict.excused if warned_steps and late_count > expected_count else verdict.wrong
        differences.append(f"{late_count} records are counted as late, instead of {expected_count}")
    return verdict


def describe_difference(expected: Rows, actual: Rows) -> str:
    missing = list((expected - actual).elements())
    extra = list((actual - expected).elements())
    return (
        f"lacks {len(missing)} of {expected.total()} rows {missing[:SHOWN_ROWS_MAX]},"
        f" and has {len(extra)} others {extra[:SHOWN_ROWS_MAX]}"
    )


def describe_error(error: Exception) -> str:
    return f"{type(error).__name__}: {error}"[:ERROR_LENGTH_MAX]


@contextlib.contextmanager
def collect_warnings() -> Iterator[list[str]]:
    """Yield a list that gets what RedBroker logs during the block, from warnings up."""
    messages: list[str] = []
    handler = logging.Handler(logging.WARNING)
    handler.emit = lambda record: messages.append(record.getMessage())
    logger = logging.getLogger("redbroker")
    logger.addHandler(handler)
    try:
        yield messages
    finally:
        logger.removeHandler(handler)


def find_warned_steps(program: Program, warnings: list[str]) -> set[str]:
    """Return the steps whose operations or internal topics these warnings name, and all that use their results."""
    # Drawn programs have no results that depend on the order of equal times, so that warning excuses nothing.
    warnings = [warning for warning in warnings if "of a key have the same time" not in warning]
    words = {word.rstrip(".") for warning in warnings for word in re.findall(r"[\w.-]+", warning)}
    if not words:
        return set()
    warned_steps = []
    known_names = set(program.topics)
    for count, step in enumerate(program.steps, start=1):
        names = list_names(program, count)
        if words & (names - known_names):
            warned_steps.append(step.name)
        known_names |= names
    return program.find_dependents(warned_steps)


def list_names(program: Program, step_count: int) -> set[str]:
    """Return the names of the operations and topics that the first steps of a program declare."""
    lines = write_declarations(program).splitlines(keepends=True)
    app = RedBroker(application_id="drawn")
    load_function("".join(lines[: 1 + step_count]), "declare")(app)
    return {name for node in app.topology.nodes for name in (node.name, node.topic) if name}
