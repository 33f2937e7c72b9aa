"""The ways in which a program is run. Each must give the same results."""

from collections.abc import Sequence
from dataclasses import replace

from tests.features.streams.results.breakage import Breakage
from tests.features.streams.results.faults import Trial
from tests.features.streams.results.memory import find_excused_steps, run_in_memory
from tests.features.streams.results.program import Program
from tests.features.streams.results.real_processes import run_on_redis
from tests.features.streams.results.script import FEEDS, write_declarations, write_script
from tests.features.streams.results.simulated_processes import run_simulated
from tests.features.streams.results.verdict import Verdict

MODES = {
    "single": "in app.test(), old records, one after another",
    "backlog": "in app.test(), old records that pile up during stops",
    "live": "in app.test(), each record at its time",
    "faults": "simulated processes with faults, old records",
    "faults-live": "simulated processes with faults, each record at its time",
    "broken-single": "as single, with functions that fail for a while",
    "broken-backlog": "as backlog, with functions that fail for a while",
    "broken-live": "as live, with functions that fail for a while",
    "broken-faults": "as faults, with functions that fail for a while",
    "broken-faults-live": "as faults-live, with functions that fail for a while",
    "redis": "real processes with faults, old records",
    "redis-live": "real processes with faults, each record at its time",
}
REPEATING_SCRIPT = """\
from tests.features.streams.results.modes import run_programs
from tests.features.streams.results.operations import Windows
from tests.features.streams.results.program import Program, Record, Step

{declarations}
program = {program!r}
[verdict] = run_programs([program], "{mode}")
assert not verdict.wrong, verdict.wrong
"""


def is_repeatable(mode: str) -> bool:
    """Return whether a program that has failed in this mode fails again, so that it can be made smaller."""
    return not mode.startswith("redis")


def run_programs(programs: Sequence[Program], mode: str) -> list[Verdict]:
    """Run programs in one of the `MODES`, and return the verdict of each."""
    is_broken = mode.startswith("broken-")
    mode = mode.removeprefix("broken-")

    def draw_breakage(program: Program) -> Breakage | None:
        return Breakage(program.seed) if is_broken else None

    if mode in FEEDS:
        return [run_in_memory(program, mode, draw_breakage(program)) for program in programs]
    is_live = mode.endswith("live")
    if is_live:  # a record reaches Redis a moment after its time, so `idle` could rightly make it late
        programs = [replace(program, has_idle=False) for program in programs]
    trials = [Trial(program, find_excused_steps(program)) for program in programs]
    if mode.startswith("redis"):
        return run_on_redis(trials, is_live=is_live)
    return [run_simulated(trial, is_live=is_live, breakage=draw_breakage(trial.program)) for trial in trials]


def write_reproduction(program: Program, mode: str) -> str:
    """Return a file that runs a program in this mode, and fails if a result is wrong."""
    if mode in FEEDS:
        return write_script(program, mode)
    declarations = "".join(f"# {line.strip()}\n" for line in write_declarations(program).splitlines()[1:])
    return REPEATING_SCRIPT.format(declarations=declarations, program=program, mode=mode)
