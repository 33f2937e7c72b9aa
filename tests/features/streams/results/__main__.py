"""Draws stream applications, runs them, and compares their results with the relational query.

    python -m tests.features.streams.results --seeds 0-99
    python -m tests.features.streams.results --seeds 0-99 --modes backlog --with foreign_key --without ttl,idle
    python -m tests.features.streams.results --seeds 17 --modes live --shrink > failure.py

It exits with 1 if a result is wrong. `--shrink` prints the smallest such program as a file that you can run. A
program is excused if it differs only in results of which its app has warned at the start.

A program for which `strict_order` matters runs with it. In `app.test()` it also runs without it: then each result is
right, or the app has warned that its records were out of order.
"""

import argparse
import logging
import os
import sys
from collections.abc import Iterator
from dataclasses import replace
from itertools import islice

from tests.features.streams.results.drawing import FEATURES, SHAPES, Limits, draw_program
from tests.features.streams.results.memory import is_changed_by_strict_order
from tests.features.streams.results.model import evaluate
from tests.features.streams.results.modes import MODES, is_repeatable, run_programs, write_reproduction
from tests.features.streams.results.program import Program
from tests.features.streams.results.script import FEEDS
from tests.features.streams.results.shrinking import shrink
from tests.features.streams.results.verdict import Verdict

PROGRAMS_PER_SERVER = 6


def parse_seeds(text: str) -> list[int]:
    """Return the seeds of a string such as `0-9,17`."""
    seeds: list[int] = []
    for seed_range in text.split(","):
        first, _, last = seed_range.partition("-")
        seeds += range(int(first), int(last or first) + 1)
    return seeds


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog="modes:\n" + "\n".join(f"  {mode:18} {description}" for mode, description in MODES.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )

    def add_names(flag: str, destination: str, known: tuple[str, ...], default: list[str], purpose: str) -> None:
        def parse_names(text: str) -> list[str]:
            if unknown := set(text.split(",")).difference(known):
                raise argparse.ArgumentTypeError(f"{', '.join(unknown)} is unknown; choose from {', '.join(known)}")
            return text.split(",")

        help_text = f"{purpose}: {', '.join(known)}"
        parser.add_argument(flag, dest=destination, type=parse_names, default=default, metavar="A,B", help=help_text)

    parser.add_argument("--seeds", type=parse_seeds, default="0-19", help="such as 0-99 or 3,17")
    add_names("--modes", "modes", tuple(MODES), list(FEEDS), "how to run each program")
    add_names("--with", "required", SHAPES, [], "skip the programs that lack one of these")
    add_names("--without", "without", SHAPES + FEATURES, [], "draw other programs, which have none of these")
    parser.add_argument("--steps", type=int, default=Limits.steps, help="the most steps of a program")
    parser.add_argument("--records", type=int, default=Limits.records, help="records for all topics together")
    parser.add_argument("--shrink", action="store_true", help="print the smallest form of each program that fails")
    parser.add_argument("--show", action="store_true", help="print each program as it is drawn, and the app's log")
    return parser.parse_args()


def list_shapes(program: Program) -> list[str]:
    return [relation.shape for relation in evaluate(program).values()]


def draw_programs(arguments: argparse.Namespace) -> Iterator[Program]:
    """Yield the programs of the seeds that have all required shapes."""
    limits = Limits(arguments.steps, arguments.records, arguments.without)
    for seed in arguments.seeds:
        program = draw_program(seed, limits)
        if set(arguments.required) <= set(list_shapes(program)):
            yield program


def set_strict_order(program: Program) -> Program:
    return replace(program, settings={**program.settings, "strict_order": True})


def check_programs(programs: list[Program], arguments: argparse.Namespace) -> dict[int, str]:
    """Run each program in each mode until it fails, and print how. Return `right`, `excused` or `wrong` by seed."""
    outcomes = {program.seed: "right" for program in programs}
    affected = list(filter(is_changed_by_strict_order, programs))
    strict_programs = [set_strict_order(program) if program in affected else program for program in programs]
    runs = [(mode, strict_programs) for mode in arguments.modes]
    runs += [(mode, affected) for mode in arguments.modes if mode.removeprefix("broken-") in FEEDS]
    for mode, mode_programs in runs:
        remaining = [program for program in mode_programs if outcomes[program.seed] != "wrong"]
        if not remaining:
            break
        for program in remaining if arguments.show else ():
            print(write_reproduction(program, mode))
        for program, verdict in zip(remaining, run_programs(remaining, mode), strict=True):
            if verdict.wrong:
                outcomes[program.seed] = "wrong"
                report_failure(program, mode, verdict, shrinks=arguments.shrink)
            elif verdict.excused and mode_programs is strict_programs:
                outcomes[program.seed] = "excused"
    return outcomes


def report_failure(program: Program, mode: str, verdict: Verdict, *, shrinks: bool) -> None:
    """Print what is wrong. With `shrinks`, also print the smallest program that fails."""
    print(
        f"# seed {program.seed}, {mode}, {program.settings}: {' '.join(list_shapes(program))}",
        *verdict.wrong,
        sep="\n#   ",
    )
    if not shrinks:
        return
    if is_repeatable(mode):
        program = shrink(program, lambda smaller: bool(run_programs([smaller], mode)[0].wrong))
        [verdict] = run_programs([program], mode)
        print("# the smallest program:", *verdict.wrong, sep="\n#   ")
    print(write_reproduction(program, mode))


def main() -> int:
    arguments = parse_arguments()
    if os.environ.get("PYTHONHASHSEED") != "0":  # the order of sets must not change a run
        os.execve(sys.executable, sys.orig_argv, {**os.environ, "PYTHONHASHSEED": "0"})
    sys.stdout.reconfigure(line_buffering=True)
    logging.basicConfig(handlers=[logging.StreamHandler() if arguments.show else logging.NullHandler()])
    group_size = 1 if all(map(is_repeatable, arguments.modes)) else PROGRAMS_PER_SERVER
    programs = draw_programs(arguments)
    outcomes = {}
    while group := list(islice(programs, group_size)):
        outcomes |= check_programs(group, arguments)
    for outcome in ("right", "excused", "wrong"):
        seeds = [str(seed) for seed in outcomes if outcomes[seed] == outcome]
        listed = f": {','.join(seeds)}" if seeds and outcome != "right" else ""
        print(f"# {len(seeds)} {outcome}{listed}")
    return 1 if "wrong" in outcomes.values() else 0


if __name__ == "__main__":
    sys.exit(main())
