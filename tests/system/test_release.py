"""`make release` passes only if each part has run whole, and has passed, on one commit."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.kafka_clients.suites.catalogue import SUITES
from tests.runs import parts, release
from tests.support.checkouts import Checkout
from tests.support.children import runs
from tests.support.programs import ROOT
from tests.support.servers import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def checkout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Checkout:
    checkout = Checkout(tmp_path, monkeypatch)
    for program in release.PROGRAMS:
        checkout.install(program, "")
    for suite in SUITES:
        Path(f"build/the trees/{suite.prefix}1.0").mkdir(parents=True, exist_ok=True)
    monkeypatch.setenv("FOLDER", "build/the trees")
    return checkout


def read_table(capsys: pytest.CaptureFixture[str]) -> dict[str, str]:
    rows = re.findall(r"^(\w+) +\d+:\d\d  ([\w-]+)", capsys.readouterr().out.rpartition("\n\n")[2], re.MULTILINE)
    return {name: outcome for outcome, name in rows}


def test_all_parts_run_and_their_samples_change_with_the_commit(checkout: Checkout) -> None:
    assert release.main([]) is None
    assert len(checkout.list_calls()) == len(release.list_parts(0))
    release.main(["kafka-clients"])
    checkout.commit()
    release.main(["kafka-clients"])
    first, repeated, later = [call for call in checkout.list_calls() if call.startswith("test-kafka-clients")]
    assert first == repeated != later


def test_a_failed_part_fails_the_release_and_later_parts_run(checkout: Checkout, capsys) -> None:
    checkout.install("make", '[ "$1" != test-sdk-install ]')
    assert 'make release PARTS="sdk-install"' in release.main([])
    assert read_table(capsys) == dict.fromkeys(release.list_parts(0), "passed") | {"sdk-install": "FAILED"}


def test_a_timeout_on_an_overloaded_machine_is_named_and_is_no_pass(checkout: Checkout, capsys) -> None:
    checkout.install("make", "echo 'OVERLOADED: the run timed out'; exit 2")
    assert "has not passed" in release.main(["voters"])
    assert read_table(capsys) == {"voters": "OVERLOADED"}


def test_a_part_that_hangs_fails_and_its_programs_end(checkout: Checkout, monkeypatch, capsys) -> None:
    checkout.install("make", "sleep 100 & echo $! >build/pid; wait")
    monkeypatch.setattr(parts, "PART_S_MAX", 2)
    assert "has not passed" in release.main(["sdk-install"])
    assert "run timed out, and the machine was" in capsys.readouterr().out
    wait_until(lambda: not runs(int(Path("build/pid").read_text())))


def test_a_release_that_is_killed_stops_its_part(checkout: Checkout) -> None:
    checkout.install("make", "sleep 100 & echo $! >build/pid; wait")
    words = [sys.executable, "-m", "tests.runs.release", "sdk-install"]
    with subprocess.Popen(words, env=os.environ | {"PYTHONPATH": str(ROOT)}) as process:
        wait_until(Path("build/pid").read_text)
        process.terminate()
    assert process.returncode == 1
    wait_until(lambda: not runs(int(Path("build/pid").read_text())))


def test_a_single_part_runs_whole_and_requires_its_tools(checkout: Checkout, monkeypatch) -> None:
    checkout.install("make", 'echo "REQUIRE_TOOLS=$REQUIRE_TOOLS ARGS=$ARGS"')
    monkeypatch.setenv("ARGS", "-k few")
    assert release.main(["kafka-clients"]) is None
    assert Path("build/release/kafka-clients.log").read_text() == "REQUIRE_TOOLS=1 ARGS=\n"


def test_a_run_that_cannot_pass_does_not_begin(checkout: Checkout, monkeypatch) -> None:
    assert "no part fault; fix: choose from " in release.main(["kafka-clients", "fault"])
    monkeypatch.setattr(release, "PROGRAMS", (*release.PROGRAMS, "python9"))
    assert "needs python9; fix: " in release.main([])
    Path("new.py").touch()
    assert "fix: commit them" in release.main([])
    assert checkout.list_calls() == []


def test_a_run_without_the_tree_of_a_suite_does_not_begin(checkout: Checkout, monkeypatch) -> None:
    Path("build/the trees/sarama@v1.0").rmdir()
    assert "needs the trees sarama@vVERSION; fix: " in release.main([])
    monkeypatch.delenv("FOLDER")
    assert "needs the trees aiokafka-VERSION, " in release.main([])
    assert checkout.list_calls() == []


def test_suites_and_benchmarks_run_beside_the_last_release(checkout: Checkout, monkeypatch) -> None:
    monkeypatch.setattr(release, "LAST_RELEASE", "0123abcd")
    assert release.main(["aiokafka", "speed", "speed-sdk"]) is None
    assert checkout.list_calls() == [
        "suites FOLDER=build/the trees ARGS=--only aiokafka --earlier 0123abcd",
        "bench ARGS=--contender dev --earlier 0123abcd --compared --rounds 1",
        "bench ARGS=--contender valkey --earlier 0123abcd --compared --rounds 1",
    ]


def test_a_change_during_the_run_is_no_pass(checkout: Checkout) -> None:
    checkout.install("make", 'if [ "$1" = test-sdk-install ]; then touch new.py; else rm new.py; fi')
    assert "files have changed during the run" in release.main(["sdk-install", "redis-versions"])


def test_the_targets_and_files_that_the_parts_name_exist() -> None:
    makefile = (ROOT / "Makefile").read_text()
    for command in release.list_parts(0).values():
        assert f"\n{command.split()[1]}:" in makefile
        assert [path for path in re.findall(r"tests/[\w/.]+", command) if not (ROOT / path).exists()] == []


def test_the_tests_that_the_part_redis_versions_names_exist() -> None:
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
