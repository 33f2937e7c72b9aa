"""`make suites`, with a tiny tree."""

import datetime
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from tests.kafka_clients.suites.__main__ import HEAD, PAGE, main
from tests.kafka_clients.suites.catalogue import AIOKAFKA, GO_RESULT, KAFKA_PYTHON, LIBRDKAFKA, RUST_RDKAFKA, SUITES
from tests.kafka_clients.suites.running import merged, results_in
from tests.kafka_clients.suites.suite import Suite
from tests.support.children import runs
from tests.support.servers import wait_until
from tests.system.faults.versions import ROOT, Version

pytestmark = pytest.mark.slow


PROGRAM = """
import os, socket, struct, subprocess, sys, time
from pathlib import Path

part, broker = sys.argv[1:]
if part == "versions":
    host, port = broker.split(":")
    with socket.create_connection((host, int(port))) as client:
        client.sendall(struct.pack(">ihhih", 10, 18, 0, 7, -1))
        assert client.makefile("rb").read(10)[4:] == struct.pack(">ih", 7, 0)
    assert "KAFKA_URI" not in os.environ
    print("--- PASS: versions/first\\n--- SKIP: versions/second\\n--- PASS: versions")
elif part == "unsteady":
    print("--- PASS: unsteady" if Path("ran").exists() else "--- FAIL: unsteady")
    Path("ran").touch()
elif part == "fails":
    sys.exit("--- FAIL: fails")
elif part.startswith("later-"):
    print(f"--- {part.removeprefix('later-')}: fails" if Path("ran").exists() else "--- PASS: fails")
    Path("ran").touch()
elif part == "crashes":
    print("--- FAIL: fails")
    sys.exit(2)
elif part == "exits":
    sys.exit("--- PASS: before")
elif part == "hangs":
    time.sleep(600)
elif part == "leaves":
    Path("child").write_text(str(subprocess.Popen(["sleep", "600"]).pid))
    print("--- PASS: leaves")
"""
TINY = Suite(
    name="tiny",
    prefix="tiny-",
    parts=lambda at: (at.tree / "parts").read_text().split(),
    command=lambda at, part: [sys.executable, "-S", "program.py", part, at.broker],
    result=GO_RESULT,
    left_out="docker",
    alone=("versions",),
)
ABSENT = replace(TINY, name="absent", prefix="absent-")
ABSENT_ROW = "| absent | 1 | 2 | 0 | 0 | 2020-01-01 |\n"
TEXT = f"before\n\n{HEAD}{ABSENT_ROW}| tiny | 0 | 0 | 0 | 0 | 2020-01-01 |\n\nafter\n| other | table |\n"
GIVEN = ("--broker", "127.0.0.1:0")  # only the part `versions` would connect


def make_suites(folder: Path, parts: str, *options: str, suite: Suite = TINY) -> int:
    for tree in ("tiny-1.9", "tiny-1.10"):
        (folder / tree).mkdir()
    (folder / "tiny-1.10" / "program.py").write_text(PROGRAM)
    (folder / "tiny-1.10" / "parts").write_text(parts)
    (folder / "known").write_text('[tiny]\n"needs luck" = ["fails"]\n')
    (folder / "page").write_text(TEXT)
    return main([str(folder), *options], [ABSENT, suite], folder / "known", folder / "page")


def children() -> set[str]:
    return set(Path("/proc/thread-self/children").read_text().split())


def test_a_run_replaces_its_row_and_stops_everything(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KAFKA_URI", "of the user")
    days = {datetime.date.today()}
    before = children()
    assert make_suites(tmp_path, "versions unsteady fails leaves docker") == 0
    rows = [
        f"| tiny | 1.10 | 3 (1 in one of two runs) | 1: needs luck | 2 | {day} |\n"
        for day in days | {datetime.date.today()}
    ]
    assert (tmp_path / "page").read_text() in [
        f"before\n\n{HEAD}{ABSENT_ROW}{row}\nafter\n| other | table |\n" for row in rows
    ]
    assert f"absent: skipped, because there is no {tmp_path}/absent-VERSION" in capsys.readouterr().out
    wait_until(lambda: not runs(int((tmp_path / "tiny-1.10" / "child").read_text())))
    assert children() <= before


@pytest.mark.parametrize("part", ["crashes", "exits", "silent", "hangs"])
def test_a_part_that_does_not_end_normally_fails(tmp_path: Path, capsys: pytest.CaptureFixture[str], part: str) -> None:
    suite = replace(TINY, part_s=0.1) if part == "hangs" else TINY
    assert make_suites(tmp_path, part, *GIVEN, suite=suite) == 1
    assert f"failed: {part} (NOT KNOWN)" in capsys.readouterr().out
    assert (tmp_path / "page").read_text() == TEXT


@pytest.mark.parametrize(
    ("parts", "suite", "fix"),
    [("", TINY, "fix: unpack the whole"), ("fails", replace(TINY, port=9), "localhost:9; fix: start the broker there")],
)
def test_a_tree_that_cannot_run_fails(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], parts: str, suite: Suite, fix: str
) -> None:
    assert make_suites(tmp_path, parts, *GIVEN, suite=suite) == 1
    assert fix in capsys.readouterr().out


def use_as_earlier(root: Path, monkeypatch: pytest.MonkeyPatch) -> tuple[str, str]:
    """Let the package in `root` be that of an earlier commit, and return the option for this commit."""
    version = Version("old", root)
    monkeypatch.setattr("tests.kafka_clients.suites.__main__.released", lambda _: version)
    return "--earlier", version.name


@pytest.mark.parametrize(("part", "exit_code"), [("fails", 0), ("later-FAIL", 1), ("later-SKIP", 1)])
def test_a_known_failure_is_no_excuse_if_the_earlier_commit_passes(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, part: str, exit_code: int
) -> None:
    assert make_suites(tmp_path, part, *use_as_earlier(ROOT, monkeypatch)) == exit_code
    assert capsys.readouterr().out.count("passed with old, but not now: fails") == exit_code
    assert (tmp_path / "page").read_text() == TEXT


def test_an_earlier_worker_that_does_not_start_fails(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "redbroker.py").write_text("raise SystemExit('the old package')")
    assert make_suites(tmp_path, "fails", *use_as_earlier(tmp_path, monkeypatch)) == 1
    assert "did not become ready:\nthe old package" in capsys.readouterr().out


def test_a_folder_without_trees_fails(tmp_path: Path) -> None:
    assert make_suites(tmp_path, "fails", "--only", "absent") == 1


@pytest.mark.parametrize(
    ("suite", "output"),
    [
        (KAFKA_PYTHON, "t.py::0001_a PASSED [1%]\nt.py::0002_b ERROR\nt.py::0002_b PASSED\nt.py::0003_c SKIPPED (x)\n"),
        (RUST_RDKAFKA, "test 0001_a ... ok\ntest 0002_b ... FAILED\ntest 0003_c ... ignored\ntest result: FAILED.\n"),
        (
            LIBRDKAFKA,
            "|\x1b[32m <MAIN> | PASSED |\n|\x1b[32m 0001_a | PASSED | 2.6s \x1b[0m|\n| 0002_b |  FAILED | 1s | why\n"
            "| 0003_c | SKIPPED | 0s | why\n| 0003_local | SKIPPED | 0s | Filtered due to negative test flags\n",
        ),
    ],
)
def test_results_are_read(suite: Suite, output: str) -> None:
    assert results_in(output, suite.result) == {"0001_a": "passed", "0002_b": "failed", "0003_c": "skipped"}


def test_aiokafkas_tests_of_the_same_name_count_singly() -> None:
    output = "tests/a.py::T::x FAILED [1%]\ntests/b.py::T::x PASSED [2%]\nFAILED tests/a.py::T::x - TimeoutError\n"
    assert results_in(output, AIOKAFKA.result) == {"a.py::T::x": "failed", "b.py::T::x": "passed"}


def test_a_test_with_subtests_counts_only_for_a_failure_of_its_own() -> None:
    output = "--- FAIL: A (1s)\n    --- FAIL: A/x (1s)\n--- FAIL: B (1s)\n    --- PASS: B/x (1s)\n"
    assert results_in(output, GO_RESULT) == {"A/x": "failed", "B": "failed", "B/x": "passed"}


def test_a_crash_in_one_of_two_runs_counts_once() -> None:
    crashed = {"a": "passed", "part": "failed"}
    assert merged("part", crashed, {"a": "passed", "b": "passed"}) == {"a": "passed", "b": "unsteady"}
    assert merged("part", crashed, {"a": "passed", "b": "failed"})["b"] == "failed"
    assert merged("part", crashed, crashed) == crashed


def test_the_page_has_a_row_for_each_suite() -> None:
    table = PAGE.read_text().partition(HEAD)[2]
    assert not [suite.name for suite in SUITES if f"| {suite.name} |" not in table]
