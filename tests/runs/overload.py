"""Says whether the machine was overloaded when a run timed out. Also a plugin of pytest.

A timeout on an overloaded machine says nothing about RedBroker, but it is no pass. A wrong result is a fault under any
load, so only timeouts are ever put down to the machine.
"""

import os
import re
import sys
import time
import traceback
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.runs.processor_time import TICKS_PER_S, read_family_cpu_s

OVERLOADED = "OVERLOADED: "
"""Begins the line with which a run says that all its failures are timeouts on an overloaded machine."""
LOAD_PER_CORE_MAX = 10
"""`make test` stays below this on an idle machine."""
FOREIGN_SHARE_MAX = 0.3
IDLE_SHARE_MIN = 0.1
READING_INTERVAL_S = 2.0
TIMEOUT_WORDS = re.compile(
    r"^Timeout\b|\bnot within \d|\bno attempt took less\b|\bdid not (start|begin)\b|_TIMED_OUT\b"
)
"""What pytest-timeout, the waits of `tests/support` and Kafka's errors say."""
CLOCK_ASSERTION = re.compile(r"assert (time\.monotonic|time\.perf_counter|loop\.time)\(\)( - \w+)? <")


@dataclass(frozen=True)
class Reading:
    """Processor seconds until one moment: of all cores, while they were idle, and of this run."""

    time_s: float
    total_s: float
    idle_s: float
    own_s: float


@dataclass(frozen=True)
class Load:
    """How busy the machine was during some time."""

    average: float
    cores: int
    idle_share: float
    foreign_share: float
    """The part of all processor time that other programs, or other virtual machines, have taken."""

    @property
    def is_too_high(self) -> bool:
        is_crowded_out = self.foreign_share > FOREIGN_SHARE_MAX and self.idle_share < IDLE_SHARE_MIN
        return is_crowded_out or self.average > LOAD_PER_CORE_MAX * self.cores

    def __str__(self) -> str:
        state = "overloaded" if self.is_too_high else "not overloaded"
        description = f"the machine was {state}: load {self.average:.1f} on {self.cores} cores"
        if sys.platform == "linux":
            description += f", and other programs took {self.foreign_share:.0%} of them"
        return description


def take_reading() -> Reading:
    """Read the counters of Linux. On other systems they are 0, so that only the load average counts."""
    try:
        words = Path("/proc/stat").read_text().split()
    except OSError:
        return Reading(time.time(), total_s=0, idle_s=0, own_s=0)
    seconds = [int(ticks) / TICKS_PER_S for ticks in words[1:9]]
    _user, _nice, _system, idle_s, iowait_s, *_ = seconds
    return Reading(time.time(), total_s=sum(seconds), idle_s=idle_s + iowait_s, own_s=read_family_cpu_s(os.getpid()))


def measure_load(since: Reading) -> Load:
    """Return the load from a reading of this process until now."""
    now = take_reading()
    last_minute, last_five_minutes, _ = os.getloadavg()
    average = max(last_minute, last_five_minutes) if now.time_s - since.time_s > 120 else last_minute
    cores = os.cpu_count() or 1
    total_s = now.total_s - since.total_s
    if not total_s:
        return Load(average, cores, idle_share=0, foreign_share=0)
    idle_share = (now.idle_s - since.idle_s) / total_s
    own_share = max(0, now.own_s - since.own_s) / total_s
    return Load(average, cores, idle_share, foreign_share=max(0, 1 - idle_share - own_share))


def is_timeout(error: BaseException) -> bool:
    """Return whether an exception says that something has taken too long."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_timeout, error.exceptions))
    if isinstance(error, TimeoutError) or "Timeout" in type(error).__name__:
        return True
    frames = traceback.extract_tb(error.__traceback__)
    line = (frames[-1].line or "") if frames else ""
    if line.startswith("assert "):  # its message can quote any output
        return CLOCK_ASSERTION.match(line) is not None
    return TIMEOUT_WORDS.search(str(error).partition("\n")[0]) is not None


def explain_timeout(load: Load) -> str:
    """Return the last line for a run whose only failures are timeouts."""
    if load.is_too_high:
        return f"{OVERLOADED}the run timed out, and {load}. That is no pass; fix: repeat it on an idle machine"
    return f"The run timed out, and {load}."


class Watcher:
    """Notes the load during each test that times out, and reports it at the end."""

    def __init__(self) -> None:
        self._readings = [take_reading()]
        self._timeouts: dict[str, Load] = {}
        self._has_other_failures = False

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        self._has_other_failures |= report.failed

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed and getattr(report, "has_timed_out", False):
            earlier_readings = [reading for reading in self._readings if reading.time_s <= report.start]
            self._timeouts[report.nodeid] = measure_load(since=(earlier_readings or self._readings)[-1])
        elif report.failed:
            self._has_other_failures = True
        if time.time() - self._readings[-1].time_s > READING_INTERVAL_S:
            self._readings.append(take_reading())

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        for name, load in self._timeouts.items():
            terminalreporter.write_line(f"TIMED OUT {name} - {load}", yellow=True)
        loads = list(self._timeouts.values())
        if loads and all(load.is_too_high for load in loads) and not self._has_other_failures:
            terminalreporter.write_line(explain_timeout(loads[0]), red=True)


def pytest_configure(config: pytest.Config) -> None:
    if not hasattr(config, "workerinput"):  # a process of pytest-xdist sends its reports to the controller
        config.pluginmanager.register(Watcher())


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> Iterator[None]:
    report = yield
    if report.failed and call.excinfo and not item.get_closest_marker("virtual_time"):  # no load delays that clock
        report.has_timed_out = is_timeout(call.excinfo.value)
    return report
