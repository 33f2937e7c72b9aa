"""Draws stream applications, runs them, and compares their results with the relational query.

    python -m tests.streams.results --seeds 0-99
    python -m tests.streams.results --seeds 0-99 --modes backlog --with foreign_key --without ttl,idle
    python -m tests.streams.results --seeds 17 --modes live --shrink > failure.py

It exits with 1 if a result is wrong. `--shrink` prints the smallest such program as a file that you can run.
"""

from __future__ import annotations

import argparse
import logging
import sys
from collections import Counter

from tests.streams.results.drawing import FEATURES, SHAPES, Limits, draw_program
from tests.streams.results.memory import run_in_memory
from tests.streams.results.model import evaluate
from tests.streams.results.program import Program
from tests.streams.results.script import FEEDS, write_script
from tests.streams.results.shrinking import shrink


def parse_seeds(text: str) -> list[int]:
    """Return the seeds of a string such as `0-9,17`."""
    seeds: list[int] = []
    for seed_range in text.split(","):
        first, _, last = seed_range.partition("-")
        seeds += range(int(first), int(last or first) + 1)
    return seeds


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)

    def add_names(flag: str, destination: str, known: tuple[str, ...], default: list[str], purpose: str) -> None:
        def parse_names(text: str) -> list[str]:
            if unknown := set(text.split(",")).difference(known):
                raise argparse.ArgumentTypeError(f"{', '.join(unknown)} is unknown; choose from {', '.join(known)}")
            return text.split(",")

        help_text = f"{purpose}: {', '.join(known)}"
        parser.add_argument(flag, dest=destination, type=parse_names, default=default, metavar="A,B", help=help_text)

    parser.add_argument("--seeds", type=parse_seeds, default="0-19", help="such as 0-99 or 3,17")
    add_names("--modes", "modes", tuple(FEEDS), list(FEEDS), "how to run each program")
    add_names("--with", "required", SHAPES, [], "skip the programs that lack one of these")
    add_names("--without", "without", SHAPES + FEATURES, [], "draw other programs, which have none of these")
    parser.add_argument("--steps", type=int, default=Limits.steps, help="the most steps of a program")
    parser.add_argument("--records", type=int, default=Limits.records, help="records for all topics together")
    parser.add_argument("--shrink", action="store_true", help="print the smallest form of each program that fails")
    parser.add_argument("--show", action="store_true", help="print each program as it is drawn, and the app's log")
    return parser.parse_args()


def list_shapes(program: Program) -> list[str]:
    return [relation.shape for relation in evaluate(program).values()]


def check_program(program: Program, arguments: argparse.Namespace) -> str:
    """Run a program in each mode until it fails, and print how. Return `right`, `excused` or `wrong`."""
    outcome = "right"
    for mode in arguments.modes:
        if arguments.show:
            print(write_script(program, mode))
        verdict = run_in_memory(program, mode)
        if verdict.excused:
            outcome = "excused"
        if verdict.wrong:
            if arguments.shrink:
                program = shrink(program, lambda smaller, mode=mode: bool(run_in_memory(smaller, mode).wrong))
                verdict = run_in_memory(program, mode)
            print(f"# seed {program.seed}, {mode}: {' '.join(list_shapes(program))}", *verdict.wrong, sep="\n#   ")
            if arguments.shrink:
                print(write_script(program, mode))
            return "wrong"
    return outcome


def main() -> int:
    arguments = parse_arguments()
    sys.stdout.reconfigure(line_buffering=True)
    logging.basicConfig(handlers=[logging.StreamHandler() if arguments.show else logging.NullHandler()])
    limits = Limits(arguments.steps, arguments.records, arguments.without)
    outcomes = {}
    for seed in arguments.seeds:
        program = draw_program(seed, limits)
        if set(arguments.required) <= set(list_shapes(program)):
            outcomes[seed] = check_program(program, arguments)
    counts = Counter(outcomes.values())
    wrong_seeds = ",".join(str(seed) for seed, outcome in outcomes.items() if outcome == "wrong")
    print(f"# {counts['right']} right, {counts['excused']} excused by a warning, {counts['wrong']} wrong {wrong_seeds}")
    return 1 if counts["wrong"] else 0


if __name__ == "__main__":
    sys.exit(main())
