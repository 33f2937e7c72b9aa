"""`make release` passes only if each part has run whole, and has passed."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

from tests.support.programs import ROOT

MAKE = """#!/bin/sh
echo "make $* with REQUIRE_TOOLS=$REQUIRE_TOOLS ARGS=$ARGS"
[ "$1" != lowest ]
"""


def release(folder: Path, *parts: str) -> subprocess.CompletedProcess[str]:
    """Run it with a `make` that only prints its call, and fails for `lowest`."""
    (folder / "make").write_text(MAKE)
    (folder / "make").chmod(0o700)
    settings = {"PATH": f"{folder}:{os.defpath}", "ARGS": "-k few"}
    return subprocess.run(["sh", ".ci/release", *parts], cwd=ROOT, env=settings, capture_output=True, text=True)


def results(output: str) -> dict[str, str]:
    return dict(line.split()[:2] for line in output.rpartition("\n\n")[2].splitlines())


def test_a_failed_part_fails_the_release_and_later_parts_run(tmp_path: Path) -> None:
    done = release(tmp_path)
    assert done.returncode == 1
    assert results(done.stdout).items() >= {"long": "passed", "lowest": "FAILED", "faults": "passed"}.items()
    assert 'make release PARTS="lowest"' in done.stderr


def test_a_single_part_runs_whole_and_requires_its_tools(tmp_path: Path) -> None:
    done = release(tmp_path, "clients")
    assert (done.returncode, results(done.stdout)) == (0, {"clients": "passed"})
    assert "make clients with REQUIRE_TOOLS=1 ARGS=\n" in done.stdout


def test_an_unknown_part_is_an_error(tmp_path: Path) -> None:
    done = release(tmp_path, "clients", "fault")
    assert (done.returncode, done.stdout) == (2, "")
    assert "no part fault; fix: choose from long clients" in done.stderr


def test_the_tests_that_the_part_servers_names_exist() -> None:
    named_tests = re.findall(r'"(tests/\S+\.py)::(\w+)', (ROOT / ".ci" / "servers").read_text())
    assert len(named_tests) == 2
    for path, name in named_tests:
        assert f"def {name}(" in (ROOT / path).read_text()


def test_faults_do_not_begin_if_a_tool_for_some_is_missing(tmp_path: Path) -> None:
    words = [sys.executable, "-m", "tests.system.faults", "run", "--minutes", "0", "--out", str(tmp_path)]
    settings = os.environ | {"PATH": str(tmp_path), "REQUIRE_TOOLS": "1"}
    done = subprocess.run(words, cwd=ROOT, env=settings, capture_output=True, text=True)
    assert done.returncode == 1
    assert "fix: run as root on Linux, with nftables" in done.stderr
