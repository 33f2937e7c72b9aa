"""Runs seeds, each in a process of its own, and reports those that fail: `make simulate`."""

import argparse
import faulthandler
import itertools
import math
import multiprocessing
import os
import random
import signal
import sys
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from functools import reduce
from multiprocessing.connection import Connection, wait
from operator import xor
from pathlib import Path

from tests.simulation.run import FAULTS_S, LOADS, Outcome, load_of, preload, simulate

HISTORIES = Path("build/simulate")
PROCESSOR_S = 200
PROCESSOR_S_PER_S = 3
"""The processor time after which a run is in an endless loop: ten times what the slowest load needs."""


def arguments() -> argparse.Namespace:
    """The options. Wrong ones end the program."""
    parser = argparse.ArgumentParser(prog="make simulate ARGS=…", description=__doc__)
    parser.add_argument("--seed", type=int, help="the first seed; default: a random one")
    parser.add_argument("--runs", type=positive, help="how many seeds; default: one for each load")
    parser.add_argument("--minutes", type=duration, help="begin runs for so long")
    parser.add_argument("--load", choices=LOADS, help="only the seeds of this load")
    parser.add_argument("--faults-s", type=duration, default=FAULTS_S, help="virtual seconds with faults in each run")
    parser.add_argument("--processes", type=positive, default=os.cpu_count(), help="runs at the same time")
    parser.add_argument("--all", action="store_true", help="continue after a seed has failed")
    return parser.parse_args()


def positive(text: str) -> int:
    """A number from 1 on."""
    if int(text) < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return int(text)


def duration(text: str) -> float:
    """A time that is long enough for something to run."""
    if not 0.01 <= float(text) < math.inf:
        raise argparse.ArgumentTypeError("must be at least 0.01")
    return float(text)


def in_child(seed: int, options: argparse.Namespace, pipe: Connection) -> None:
    """Run a seed, and end without cleaning up: the simulated processes still have their tasks."""
    faulthandler.register(signal.SIGVTALRM, chain=True)  # shows where it spins, and ends the process
    signal.setitimer(signal.ITIMER_VIRTUAL, PROCESSOR_S + PROCESSOR_S_PER_S * options.faults_s)
    pipe.send(simulate(seed, options.faults_s, traces=options.runs == 1))
    os._exit(0)


def outcomes(seeds: Iterator[int], options: argparse.Namespace) -> Iterator[Outcome]:
    """Run seeds, and return each result when it is there."""
    forking = multiprocessing.get_context("fork")
    running = {}
    try:
        while True:
            for seed in itertools.islice(seeds, options.processes - len(running)):
                ours, theirs = forking.Pipe(duplex=False)
                child = forking.Process(target=in_child, args=(seed, options, theirs), name=f"seed {seed}")
                child.start()
                theirs.close()
                running[ours] = child
            if not running:
                return
            for pipe in wait(list(running)):
                try:
                    yield pipe.recv()
                except EOFError:
                    sys.exit(f"FAILED {running[pipe].name}: its process has died, or was in an endless loop")
                running.pop(pipe).join()
    finally:
        for child in running.values():
            child.kill()


def report(outcome: Outcome, faults_s: float) -> None:
    """Print a line for a run. If it has failed, also its anomalies, and the command that repeats it."""
    valid = outcome.verdict.valid
    counts = outcome.verdict.counts
    print(
        f"{'ok    ' if valid else 'FAILED'} seed {outcome.seed}, {outcome.load}: {outcome.faults.total()} faults in"
        f" {outcome.seconds:.0f} s, {counts['operations']:,} operations, {outcome.commands:,} commands,"
        f" digest {outcome.digest}",
        flush=True,
    )
    for finding in outcome.verdict.findings.values():
        if finding.fatal:
            print(f"       {finding.count} x {finding.name}: {finding.examples[0]:.600}")
    if outcome.trace or not valid:
        path = HISTORIES / f"{outcome.seed}.jsonl"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(outcome.history)
        print(f"       history: {path}")
        if outcome.trace:
            path.with_suffix(".txt").write_text(outcome.trace)
            print(f"       commands and replies: {path.with_suffix('.txt')}")
    if not valid:
        more = "" if faults_s == FAULTS_S else f' ARGS="--faults-s {faults_s:g}"'
        print(f"       repeat it: make simulate SEED={outcome.seed} RUNS=1{more}", flush=True)


def main() -> int:
    """Returns 1 if a seed has failed."""
    options = arguments()
    if os.environ.get("PYTHONHASHSEED") != "0":
        os.execve(sys.executable, sys.orig_argv, {**os.environ, "PYTHONHASHSEED": "0"})
    preload()
    first = random.randrange(1_000_000) if options.seed is None else options.seed
    seeds: Iterable[int] = (each for each in itertools.count(first) if options.load in (None, load_of(each)))
    if options.minutes:
        end_s = time.monotonic() + 60 * options.minutes
        seeds = itertools.takewhile(lambda _: time.monotonic() < end_s, seeds)
    seeds = itertools.islice(seeds, options.runs or (None if options.minutes else len(LOADS)))
    digests = {}
    faults = Counter[str]()
    failed = 0
    for outcome in outcomes(seeds, options):
        report(outcome, options.faults_s)
        digests[outcome.seed] = outcome.digest
        failed = failed + (not outcome.verdict.valid)
        faults += outcome.faults
        if failed and not options.all:
            break
    print(", ".join(f"{count} {name}" for name, count in sorted(faults.items())))
    digest = f"{reduce(xor, (int(each, 16) for each in digests.values()), 0):016x}"  # of one run: its own
    print(f"runs: {len(digests)}, failed: {failed}, faults: {faults.total()}, digest: {digest}")
    return bool(failed or not digests)


if __name__ == "__main__":
    sys.exit(main())
