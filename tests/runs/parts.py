"""The parts of which a release and a search consist. Each is one call of `make`, and has the machine alone."""

import contextlib
import os
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Literal

from tests.runs.overload import OVERLOADED, explain_timeout, measure_load, take_reading

PART_S_MAX = 45 * 60
POLL_S = 0.05
STOP_S = 30
LAST_LINES = 30
CALLER_VARIABLES = ("ARGS", "FROM", "MINUTES", "PYTEST_ADDOPTS", "RUNS", "SAMPLE", "SEED")
"""A part does not inherit them, because they could make it smaller."""

FAULT_SETUPS = {
    "cluster": "--rate 10",
    "voters": "--voters --rate 10",
    "sentinel": "--sentinel --rate 10",
    "spare": "--spare --load few",
    "single": "--single --redis --load few",
    "tier": "--tier --load few",
    "cache": "--cache --rate 10",
    "service": "--service --rate 10",
    "services": "--load services",
    "mishaps": "--mishaps",
    "restores": "--restores",
    "elected": "--elected",
}
"""The options of `make faults` for the storages that lose nothing. Two cores can keep up with these rates."""

Outcome = Literal["passed", "FAILED", "OVERLOADED"]


@dataclass(frozen=True)
class Result:
    """How a part has ended."""

    name: str
    outcome: Outcome
    seconds: float
    command: str

    def __str__(self) -> str:
        return f"{self.outcome:10} {format_duration(self.seconds):>6}  {self.name}"


def format_duration(seconds: float) -> str:
    minutes, rest = divmod(round(seconds), 60)
    return f"{minutes}:{rest:02}"


def describe_checkout() -> str:
    """Return the commit of the current folder. A `+` follows it if files differ from the commit."""
    commit = subprocess.check_output(["git", "rev-parse", "--short=8", "HEAD"], text=True).strip()
    changes = subprocess.check_output(["git", "status", "--porcelain"])
    return f"{commit}+" if changes else commit


def run_part(name: str, command: str, logs: Path) -> Result:
    """Run a command with its output in a file, and print its result. After a failure, also print how to repeat it."""
    logs.mkdir(parents=True, exist_ok=True)
    log_path = logs / f"{name.replace('/', '-')}.log"
    print(f"{'running':18} {name}", flush=True)
    start = take_reading()
    with log_path.open("w") as log:
        exit_code = run_command(command, log)
    load = measure_load(since=start)
    lines = log_path.read_text(errors="replace").splitlines()
    if exit_code is None:
        lines.append(explain_timeout(load))

    outcome: Outcome
    if exit_code == 0:
        outcome = "passed"
    elif any(line.startswith(OVERLOADED) for line in lines):
        outcome = "OVERLOADED"
    else:
        outcome = "FAILED"
    result = Result(name, outcome, time.time() - start.time_s, command)

    details = [line for line in lines if line.startswith("RERUN")]
    if outcome != "passed":
        details = [*select_failure_lines(lines), "", f"During this part, {load}. All its output is in {log_path}."]
        details.append(f"repeat it: {command}")
    print(result, *details, sep="\n    ", flush=True)
    return result


def select_failure_lines(lines: list[str]) -> list[str]:
    """Return the end of an output. Begin with the first error and its command, which many failures would hide."""
    earlier_lines = lines[:-LAST_LINES]
    errors = [line for line in earlier_lines if line.startswith("E  ")]
    commands = [line for line in earlier_lines if line.startswith("repeat it: ")]
    return [*errors[:1], *commands[:1], *lines[-LAST_LINES:]]


def run_command(command: str, log: IO[str]) -> int | None:
    """Return the exit code, or None if it has taken too long. Stop what it has started. After Ctrl-C, then exit."""
    variables = {name: value for name, value in os.environ.items() if name not in CALLER_VARIABLES}
    variables |= {"REQUIRE_TOOLS": "1", "MAKEFLAGS": "--no-print-directory"}
    deadline_s = time.monotonic() + PART_S_MAX
    with collect_stop_signals() as stop_signals:
        process = subprocess.Popen(
            shlex.split(command), env=variables, stdin=subprocess.DEVNULL, stdout=log, stderr=log, process_group=0
        )
        while process.poll() is None and not stop_signals and time.monotonic() < deadline_s:
            time.sleep(POLL_S)
        exit_code = process.returncode
        for number in (signal.SIGINT, signal.SIGKILL):  # the first lets tests remove their disks and networks
            with contextlib.suppress(ProcessLookupError, subprocess.TimeoutExpired):
                os.killpg(process.pid, number)
                process.wait(STOP_S)
    if stop_signals:
        sys.exit("interrupted, so the run has not passed")
    return exit_code


@contextlib.contextmanager
def collect_stop_signals() -> Iterator[list[int]]:
    """Only note Ctrl-C, `kill` and a closed terminal in this block. They do not reach the process group of a part."""
    received: list[int] = []
    numbers = [signal.SIGINT, signal.SIGTERM]
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # nohup ignores it
        numbers.append(signal.SIGHUP)
    with contextlib.ExitStack() as handlers:
        for number in numbers:
            previous = signal.signal(number, lambda number, _: received.append(number))
            handlers.callback(signal.signal, number, previous)
        yield received


def print_results(results: list[Result]) -> None:
    """Print a table of the parts, with the command of each one that has not passed."""
    print()
    for result in results:
        print(result if result.outcome == "passed" else f"{result}; repeat it: {result.command}")
