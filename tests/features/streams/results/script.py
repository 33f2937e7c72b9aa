"""Writes a program as Python code. The runs execute this very code, so a printed program is the one that has failed."""

import re
from collections.abc import Callable, Iterable
from itertools import groupby
from operator import attrgetter
from typing import Any

from tests.features.streams.results import functions
from tests.features.streams.results.model import compute_results, count_late_rows, evaluate
from tests.features.streams.results.program import END_MS, TWO_CLOCKS_AGE_MS, Program, Record

IMPORTS = """\
from redbroker import RedBroker, hopping, session, sliding, tumbling
from tests.features.streams.results.functions import {functions}
from tests.features.streams.results.reading import START, START_MS, Reader, run_on_virtual_time
"""
BURST_MS = 1_000
"""Live records that are closer than this are sent without waiting for the app."""


def write_declarations(program: Program) -> str:
    """Return the code of `declare(app)`, which adds the program's steps to an app."""
    lines = [f"{name} = {relation.code}" for name, relation in evaluate(program).items()]
    lines += [f'{name}.to("{name}")' for name in program.outputs]
    return write_function("def declare(app):", lines)


def write_send(program: Program, record: Record, *, is_live: bool) -> str:
    time = f"START_MS + {record.ms}".replace("+ -", "- ")
    value = f'{{"value": {record.value}, "ms": {time}}}' if program.has_time_in_value(record.topic) else record.value
    arguments = f'"{record.topic}", {value}, key="{record.key}"'
    if not program.is_stamped_when_written(record.topic, is_live=is_live):
        arguments += f", timestamp_ms={time}"
    sender = "app" if is_live else "t"  # `t.send` waits for the app
    return f"await {sender}.send({arguments})"


def write_aging(program: Program) -> str:
    """Return the line that moves the clock past all records."""
    age_ms = TWO_CLOCKS_AGE_MS if program.has_two_clocks else END_MS * 2
    return f"await t.advance({age_ms // 1000})"


def feed_one_by_one(program: Program) -> list[str]:
    """Old records. The app has processed each one before the next is written."""
    sends = [write_send(program, record, is_live=False) for record in program.list_all_records()]
    return [write_aging(program), *sends]


def feed_as_backlog(program: Program) -> list[str]:
    """Old records. Each part is written while the app is stopped."""
    lines = [write_aging(program)]
    for _, part in groupby(program.list_all_records(), key=attrgetter("part")):
        lines.append("async with t.backlog():")
        lines += [f"    {write_send(program, record, is_live=False)}" for record in part]
    return lines


def feed_live(program: Program) -> list[str]:
    """Each record is written when the clock shows its time, unless it is out of order."""
    lines = []
    clock_ms = 0
    for record in program.list_all_records():
        gap_ms = record.ms - clock_ms
        if gap_ms >= BURST_MS:
            lines.append(f"await t.advance({gap_ms / 1000})")
        elif gap_ms > 0:
            lines.append(f"t.clock.advance({gap_ms / 1000})")
        clock_ms = max(clock_ms, record.ms)
        lines.append(write_send(program, record, is_live=True))
    return [*lines, "await t.settle()"]


FEEDS: dict[str, Callable[[Program], list[str]]] = {
    "single": feed_one_by_one,
    "backlog": feed_as_backlog,
    "live": feed_live,
}


def write_feed(program: Program, mode: str) -> str:
    """Return the code of `feed(app, t)`, which sends the records in a test, and waits for all results."""
    lines = FEEDS[mode](program)
    if program.has_idle:
        lines.append(f"await t.advance({END_MS // 1000})")
    return write_function("async def feed(app, t):", lines)


def write_script(program: Program, mode: str) -> str:
    """Return a file that runs the program in `app.test()`, and asserts the promised results."""
    settings = "".join(f", {name}={value}" for name, value in program.settings.items())
    lines = [
        f'app = RedBroker(application_id="drawn"{settings})',
        "declare(app)",
        "async with app.test(start=START) as t:",
        "    await feed(app, t)",
        "    reader = Reader(app, START_MS)",
    ]
    for result, rows in compute_results(program).items():
        pairs = sorted(rows.elements(), key=repr)
        lines.append(f'    assert (rows := await reader.{result.reader}("{result.name}")) == {pairs}, rows')
    lines.append(f"    assert await reader.count_late() == {count_late_rows(program)}")
    declarations = write_declarations(program)
    parts = [
        write_imports(declarations),
        declarations,
        write_feed(program, mode),
        write_function("async def main():", lines),
        "run_on_virtual_time(main())\n",
    ]
    return "\n".join(parts)


def write_imports(code: str) -> str:
    """Return the imports of a script, with those functions of the programs that its code uses."""
    names = set(re.findall(r"(?<![.\w])[a-z]\w+", code)) & vars(functions).keys()
    return IMPORTS.format(functions=", ".join(sorted(names | {"combine"})))


def write_function(head: str, lines: Iterable[str]) -> str:
    return head + "\n" + "".join(f"    {line}\n" for line in lines)


def load_function(code: str, name: str) -> Callable[..., Any]:
    """Execute the code of a function, and return this function."""
    namespace: dict[str, Any] = {}
    exec(write_imports(code) + code, namespace)
    return namespace[name]
