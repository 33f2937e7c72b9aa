"""Runs programs on real flights, and compares their results with SQL. It prints a table of programs by feeds.

    python -m tests.features.streams.flights
    python -m tests.features.streams.flights --programs inner_join,left_join --feeds live-year,backlog-after

A feed is chosen if it has all words of one item of `--feeds`. It exits with 1 if a run has a fault.
"""

import argparse
import logging
import sys
from collections import Counter

from tests.features.streams.flights.feeds import FEEDS, Feed
from tests.features.streams.flights.programs import PROGRAMS, Program
from tests.features.streams.flights.running import Outcome, run_in_memory, run_on_server

LEGEND = """\
ok: the result of the query. =N: the same, but N records were late or came before their row, and are counted.
Faults: Results, Kept too briefly, Timestamps, Late count, Unmatched count, Warning, Error."""
FAULT_LETTERS = {
    "results": "R",
    "retention": "K",
    "time": "T",
    "late": "L",
    "unmatched": "U",
    "warning": "W",
    "error": "E",
}
NAME_WIDTH = 20
CELL_WIDTH = 8


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, epilog=Feed.__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--programs", type=parse_programs, default=list(PROGRAMS.values()), help=", ".join(PROGRAMS))
    parser.add_argument("--feeds", type=parse_feeds, default=FEEDS, help="such as live, or backlog-year,live-today")
    parser.add_argument("--server", action="store_true", help="run the backlogs on a real server, not in memory")
    return parser.parse_args()


def parse_programs(text: str) -> list[Program]:
    if unknown := set(text.split(",")).difference(PROGRAMS):
        raise argparse.ArgumentTypeError(f"{', '.join(unknown)} is unknown")
    return [PROGRAMS[name] for name in text.split(",")]


def parse_feeds(text: str) -> list[Feed]:
    word_sets = [set(item.split("-")) for item in text.split(",")]
    feeds = [feed for feed in FEEDS if any(words.issubset(feed) for words in word_sets)]
    if not feeds:
        raise argparse.ArgumentTypeError("no feed has these words")
    return feeds


def format_outcome(outcome: Outcome | None) -> str:
    if outcome is None:
        return ""
    if outcome.faults:
        return "".join(FAULT_LETTERS[kind] for kind in outcome.faults)
    missed_count = outcome.expected.late + outcome.expected.too_early
    return f"={missed_count}" if missed_count else "ok"


def print_line(name: str, cells: list[str]) -> None:
    print(name.ljust(NAME_WIDTH) + "".join(cell.ljust(CELL_WIDTH) for cell in cells).rstrip(), flush=True)


def main() -> int:
    arguments = parse_arguments()
    logging.basicConfig(handlers=[logging.NullHandler()])
    feeds = [feed for feed in arguments.feeds if feed.pace == "backlog" or not arguments.server]
    for field in Feed._fields:
        print_line(field, [getattr(feed, field) for feed in feeds])
    run = run_on_server if arguments.server else run_in_memory
    outcomes = {}
    for program in arguments.programs:
        for feed in feeds:
            if feed.applies_to(program.topics):
                outcomes[program.name, feed] = run(program, feed)
        print_line(program.name, [format_outcome(outcomes.get((program.name, feed))) for feed in feeds])
    print(LEGEND)
    fault_counts = Counter()
    for (name, feed), outcome in outcomes.items():
        for kind, description in outcome.faults.items():
            print(f"{name}, {feed}, {kind}: {description}")
            fault_counts[kind] += 1
    right_count = sum(not outcome.faults for outcome in outcomes.values())
    print(
        f"{right_count} of {len(outcomes)} runs are right",
        *(f"{kind}: {n}" for kind, n in fault_counts.items()),
        sep="; ",
    )
    return 1 if fault_counts else 0


if __name__ == "__main__":
    sys.exit(main())
