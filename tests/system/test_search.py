"""`make search-faults` runs the part that has waited longest, with a new seed, and says how to repeat a failure."""

import re
import subprocess
from pathlib import Path

import pytest

from tests.runs.parts import describe_checkout
from tests.runs.search import Journal, list_parts, search
from tests.support.checkouts import Checkout

pytestmark = pytest.mark.slow


LONG_FILES = [
    "tests/features/jobs/storage/test_a.py",
    "tests/features/jobs/storage/test_b.py",
    "tests/system/test_c.py",
    "tests/system/test_d.py",
]
NAMES = ["tests/features/jobs/storage", "tests/system/test_c.py", "faults/voters", "simulate"]
JOURNAL = Journal(Path("build/state/search.jsonl"))


@pytest.fixture
def checkout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Checkout:
    return Checkout(tmp_path, monkeypatch)


def search_for(minutes: int, checkout: Checkout) -> list[str]:
    """Return the names of the parts that have run. Each takes one minute."""
    results = search(LONG_FILES, NAMES, minutes, JOURNAL, clock=lambda: 60 * len(checkout.list_calls()))
    return [result.name for result in results]


def test_each_long_file_is_in_one_part() -> None:
    assert re.findall(r"tests/\S+\.py", " ".join(list_parts(LONG_FILES, seed=1).values())) == LONG_FILES


def test_a_search_continues_where_the_last_one_has_ended(checkout: Checkout) -> None:
    first = search_for(3, checkout)
    first_commit = describe_checkout()
    checkout.commit()
    second = search_for(3, checkout)

    [left_out] = set(NAMES) - set(first)
    assert second == [left_out, *first[:2]]
    assert len(set(checkout.list_calls())) == 6, "a part has run twice with the same seed"
    commits = {name: entry["commit"] for name, entry in JOURNAL.read_last_runs().items()}
    assert commits == {first[2]: first_commit} | dict.fromkeys(second, describe_checkout())


def test_many_failures_do_not_hide_the_first_one(checkout: Checkout, capsys) -> None:
    checkout.install("make", "echo 'E   KeyError'; echo 'repeat it: pytest one'; seq 100; exit 1")
    search_for(1, checkout)
    assert "E   KeyError\n    repeat it: pytest one\n" in capsys.readouterr().out


def test_a_failure_prints_the_command_that_repeats_it_and_the_others_continue(checkout: Checkout, capsys) -> None:
    checkout.install("make", '[ "$1" != faults ]')
    names = search_for(10, checkout)
    assert len(names) == 10
    [command] = re.findall("repeat it: (.*)", capsys.readouterr().out)
    assert subprocess.run(command, shell=True).returncode == 1
    failed, repeated = [call for call in checkout.list_calls() if call.startswith("faults")]
    assert repeated == failed
