"""A timeout says how busy the machine was. Only timeouts are put down to the machine, and they are no pass."""

import contextlib
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.runs.overload import OVERLOADED, Load, is_timeout
from tests.runs.processor_time import read_family_cpu_s
from tests.support.programs import ROOT
from tests.support.servers import wait_until
from tests.system.faults.run import Outcome, Plan
from tests.system.faults.verdict import Verdict

pytestmark = pytest.mark.slow


TESTS = """
import subprocess

def test_waits():
    subprocess.run(["sleep", "100"], timeout=1)

def test_counts():
    assert 1 + 1 == 3
"""
BURN = "import time\nwhile time.process_time() < 0.2: pass\nprint(flush=True)\ninput()"
on_linux = pytest.mark.skipif(sys.platform != "linux", reason="it needs /proc")


@on_linux
@pytest.mark.long  # it needs all cores of the machine, which a container may not get
@pytest.mark.parametrize(("selected", "blames_the_machine"), [("waits", True), ("waits or counts", False)])
def test_a_run_beside_busy_programs(pytester: pytest.Pytester, monkeypatch, selected, blames_the_machine) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makepyfile(test_busy=TESTS)
    with contextlib.ExitStack() as running:
        for core in os.sched_getaffinity(0):
            busy = running.enter_context(subprocess.Popen(["nice", "-n19", "sh", "-c", "while :; do :; done"]))
            running.callback(busy.kill)
            os.sched_setaffinity(busy.pid, [core])
        plugins = ("-ptests.runs.overload", "-pxdist")
        result = pytester.runpytest_subprocess(*plugins, "-n1", "-k", selected)

    assert result.ret == pytest.ExitCode.TESTS_FAILED
    result.stdout.fnmatch_lines(["TIMED OUT *::test_waits - the machine was overloaded: load *other programs took*"])
    result.stdout.no_fnmatch_line("TIMED OUT *test_counts*")
    assert any(line.startswith(OVERLOADED) for line in result.outlines) == blames_the_machine


@on_linux
def test_the_time_of_a_running_grandchild_is_no_foreign_load() -> None:
    with subprocess.Popen(["sh", "-c", '"$0" -c "$1"; true', sys.executable, BURN], stdin=-1, stdout=-1) as shell:
        shell.stdout.readline()
        assert 0.15 < read_family_cpu_s(shell.pid) < 1
        shell.communicate(b"\n")


def test_a_run_that_only_keeps_the_cores_busy_is_not_overloaded() -> None:
    assert "was not overloaded: load 9.0 on 2 cores" in str(Load(9, cores=2, idle_share=0, foreign_share=0))
    assert not Load(1, cores=2, idle_share=0.5, foreign_share=0.5).is_too_high
    assert Load(35, cores=2, idle_share=0, foreign_share=0).is_too_high


def catch(function) -> AssertionError:
    with pytest.raises(AssertionError) as caught:
        function()
    return caught.value


def miss_a_deadline() -> None:
    assert time.monotonic() < 0, "only 3 of 4 records"


def quote_a_timeout() -> None:
    assert time.monotonic() == 0, "REQUEST_TIMED_OUT"


def test_timeouts_differ_from_wrong_results() -> None:
    assert is_timeout(catch(lambda: wait_until(lambda: False, 0.01)))
    assert is_timeout(catch(miss_a_deadline))
    assert is_timeout(ExceptionGroup("", [TimeoutError()]))
    assert not is_timeout(ExceptionGroup("", [TimeoutError(), KeyError()]))
    assert not is_timeout(catch(quote_a_timeout))


@pytest.mark.parametrize(
    ("anomalies", "exit_code", "has_timed_out"),
    [
        ([], 0, False),
        (["stalled-group"], 0, True),
        (["stuck-job"], None, True),
        (["stuck-job"], 0, False),
        (["stalled-group", "lost-write"], None, False),
        (["unhandled"], None, False),
        ([], 1, False),
    ],
)
def test_a_fault_run_has_timed_out_only_if_nothing_else_is_wrong(anomalies, exit_code, has_timed_out) -> None:
    verdict = Verdict()
    for name in anomalies:
        verdict.add(name, fatal=True, example="")
    outcome = Outcome(
        Plan(), verdict, skipped={}, codes={"sdk-members-1": exit_code}, history=Path(), seconds=1, server=""
    )
    assert outcome.has_timed_out == has_timed_out
