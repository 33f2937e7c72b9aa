"""Runs and checks the programs of some seeds: `PYTHONHASHSEED=0 python -m tests.simulation.limits FIRST COUNT`."""

import argparse
import logging
import multiprocessing
import os
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path

from redbroker.cli.wiring import load_apis
from tests.simulation.failing.checker import FailingChecker
from tests.simulation.failing.program import draw_failing_program
from tests.simulation.failing.run import FailingRun
from tests.simulation.limits.checker import LimitChecker
from tests.simulation.limits.program import draw_program, draw_program_with_keys
from tests.simulation.limits.run import Run
from tests.simulation.positions.checker import PositionChecker
from tests.simulation.positions.program import draw_position_program
from tests.simulation.positions.run import PositionRun
from tests.simulation.repeatable import make_repeatable
from tests.simulation.sets.checker import SetChecker
from tests.simulation.sets.program import draw_program_with_sets
from tests.simulation.sets.run import SetRun
from tests.simulation.standstill.checker import StandstillChecker
from tests.simulation.standstill.program import draw_standstill_program
from tests.simulation.standstill.run import StandstillRun

KINDS = {
    "totals": (draw_program, Run, LimitChecker),
    "keys": (draw_program_with_keys, Run, LimitChecker),
    "sets": (draw_program_with_sets, SetRun, SetChecker),
    "failing": (draw_failing_program, FailingRun, FailingChecker),
    "failing-for-hours": (partial(draw_failing_program, lasts_hours=True), FailingRun, FailingChecker),
    "positions": (draw_position_program, PositionRun, PositionChecker),
    "standstill": (draw_standstill_program, StandstillRun, StandstillChecker),
}


def check_seed(seed: int, trace_path: Path | None, kind: str) -> None:
    """Print the anomalies of a seed, and end the process without cleaning up, with 1 if there are any."""
    make_repeatable(seed)
    logging.disable()
    draw, run_class, checker_class = KINDS[kind]
    program = draw(seed)
    run = run_class(program, seed)
    if trace_path:
        run.network.trace = []
    history = run.run()
    verdict = checker_class(program, history).check()
    outcome = "ok" if verdict.valid else "FAILED"
    print(f"{outcome} seed {seed}: {len(history.calls)} attempts, {run.network.commands:,} commands")
    for finding in verdict.findings.values():
        print(f"    {finding.count} x {finding.name}: {finding.examples[0]:.700}")
    if not verdict.valid:
        print(f"    {replace(program, jobs=(), faults=())}\n    {history.faults}")
    if trace_path:
        call_lines = [f"{call.began_s:.5f} {call}\n" for call in history.calls]
        trace_path.write_text("".join(sorted([*run.network.trace, *call_lines])))
    sys.stdout.flush()
    os._exit(0 if verdict.valid else 1)


def main() -> int:
    """Return 1 if a seed has failed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("first", type=int)
    parser.add_argument("count", type=int)
    parser.add_argument("--kind", choices=KINDS, default="totals", help="what the programs are about")
    parser.add_argument("--all", action="store_true", help="continue after a seed has failed")
    parser.add_argument("--trace", type=Path, help="a file for the attempts and Redis commands of the last seed")
    options = parser.parse_args()
    load_apis()
    has_failed = False
    for seed in range(options.first, options.first + options.count):
        child = multiprocessing.get_context("fork").Process(target=check_seed, args=(seed, options.trace, options.kind))
        child.start()
        child.join()
        has_failed = has_failed or child.exitcode != 0
        if has_failed and not options.all:
            break
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
