"""Writes events with pauses between partitions, and compares the live results and a replay with SQL.

    python -m tests.features.streams.pauses                                     # all programs, with a plain feed
    python -m tests.features.streams.pauses join-left,timer --modes short,long --seeds 1-5
    python -m tests.features.streams.pauses timer-key --seeds 3 --set processes=1 idle=False --verbose

Seeds from 1000 on also rest for an hour, and use up the wait of 15 minutes. They are slow.
A program is chosen if its name has all words of one item. It exits with 1 if a run has a fault:

    live, replay   wrong results or counts, before and after the reset
    prompt         results that are not final did not come at once
    slow           the last results were right, but came too late
    warning        a needless warning, or none about late records
"""

import argparse
import logging
import os
import sys
from collections import Counter
from itertools import product
from typing import Any

from tests.features.streams.pauses.feeds import MODES, Feed, Write, draw_feed
from tests.features.streams.pauses.programs import PROGRAMS, Program
from tests.features.streams.pauses.simulated import run_simulated


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, epilog=Feed.__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    programs = list(PROGRAMS.values())
    parser.add_argument("programs", nargs="?", type=parse_programs, default=programs, help=", ".join(PROGRAMS))
    parser.add_argument("--modes", type=parse_modes, default=["short"], help=",".join(MODES))
    parser.add_argument("--seeds", type=parse_seeds, default=[0], help="such as 7, or 1-20")
    parser.add_argument("--set", type=parse_field, nargs="+", default=[], help="replace fields of the drawn feeds")
    parser.add_argument("--verbose", action="store_true", help="also print right runs, the writes, and warnings")
    return parser.parse_args()


def parse_programs(text: str) -> list[Program]:
    word_sets = [set(item.split("-")) for item in text.split(",")]
    names = [name for name in PROGRAMS if any(words.issubset(name.split("-")) for words in word_sets)]
    if not names:
        raise argparse.ArgumentTypeError("no program has these words")
    return [PROGRAMS[name] for name in names]


def parse_modes(text: str) -> list[str]:
    return sorted(text.split(","), key=MODES.index)


def parse_seeds(text: str) -> range:
    first, _, last = text.partition("-")
    return range(int(first), int(last or first) + 1)


def parse_field(text: str) -> tuple[str, Any]:
    name, value = text.split("=")
    if value.isdigit():
        return name, int(value)
    return name, {"true": True, "false": False}.get(value.lower(), value)


def format_write(write: Write) -> str:
    inputs = sorted({f"{event.topic}:{event.part}" for event in write.events})
    return f"{write.at_s:10.1f} s  {write.events[0].id} to {write.events[-1].id}  {' '.join(inputs)}"


def main() -> int:
    arguments = parse_arguments()
    if os.environ.get("PYTHONHASHSEED") != "0":  # the order of sets must not change a run
        os.execve(sys.executable, sys.orig_argv, {**os.environ, "PYTHONHASHSEED": "0"})
    logging.basicConfig(handlers=[logging.StreamHandler() if arguments.verbose else logging.NullHandler()])
    wrong_counts = Counter()
    for seed, program, mode in product(arguments.seeds, arguments.programs, arguments.modes):
        feed = draw_feed(program, mode, seed)._replace(**dict(arguments.set))
        outcome = run_simulated(program, feed, seed)
        if outcome.faults or arguments.verbose:
            print(f"{program.name} --modes {mode} --seeds {seed}  ({feed}; {outcome.late_count} late)", flush=True)
        if arguments.verbose:
            print(*map(format_write, outcome.writes), sep="\n", flush=True)
        for kind, description in outcome.faults.items():
            print(f"    {kind}: {description}", flush=True)
        if outcome.faults:
            wrong_counts[mode] += 1
    run_count = len(arguments.seeds) * len(arguments.programs)
    for mode in arguments.modes:
        print(f"{mode}: {run_count - wrong_counts[mode]} of {run_count} runs are right")
    return 1 if wrong_counts else 0


if __name__ == "__main__":
    sys.exit(main())
