"""A shell runs the examples of the guide to the command line. The CSV recipe gets files that spreadsheets save."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.command import REDBROKER, command
from tests.support.servers import Server

pytestmark = pytest.mark.slow


PAGE = Path(__file__).parents[2] / "docs" / "guides" / "command-line.md"
ROWS = [{"faa": "ZRH", "name": "Zürich, Kloten; CH"}, {"faa": "JFK", "name": 'New\nYork "1"'}]
RECORDS = [{"key": row["faa"], "value": row} for row in ROWS]
TABLE = 'faa|name\r\nZRH|"Zürich, Kloten; CH"\r\n|\r\nJFK|"New\nYork ""1"""\r\n'


def run_recipe(
    folder: Path, content: bytes, produce: str = "cat", encoding: str = "utf-8-sig"
) -> subprocess.CompletedProcess[str]:
    """Run the recipe on a file, with the command `produce` at the end of its pipe."""
    [recipe] = re.findall(r"^```sh\n(python3 -c 'import csv.*?)^```", PAGE.read_text("utf-8"), re.M | re.S)
    recipe = recipe.replace("python3", shlex.quote(sys.executable))
    recipe = recipe.replace("redbroker produce airports --json", produce)
    recipe = recipe.replace("utf-8-sig", encoding)
    (folder / "airports.csv").write_bytes(content)
    return subprocess.run(["sh", "-c", recipe], cwd=folder, capture_output=True, text=True, check=True)


def test_the_first_example_prints_what_the_page_shows(tmp_path: Path) -> None:
    [example] = re.findall(r"^```console\n(.*?)^```", PAGE.read_text("utf-8"), re.M | re.S)
    lines = example.splitlines()
    script = "\n".join(line.removeprefix("$ ") for line in lines if line.startswith("$ "))
    script = script.replace("redbroker ", f"{shlex.join(REDBROKER)} ")
    done = subprocess.run(["sh", "-ec", script], cwd=tmp_path, capture_output=True, text=True, check=True)
    assert done.stdout.splitlines() == [line for line in lines if not line.startswith("$ ")]


def test_the_rows_of_a_file_from_excel_become_records(
    tmp_path: Path, valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("REDBROKER_STORAGE_URL", valkey.unix_url)
    assert command("topic", "create", "airports", "--partitions", "1").code == 0
    produce = shlex.join([*REDBROKER, "produce", "airports", "--json"])
    run_recipe(tmp_path, TABLE.replace("|", ";").encode("utf-8-sig"), produce)
    output = command("consume", "airports", "--offset", "start", "--until", "end", "--format", "json").out
    records = [json.loads(line) for line in output.splitlines()]
    assert [(record["key"], json.loads(record["value"])) for record in records] == [(row["faa"], row) for row in ROWS]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("delimiter", [",", ";", "\t"])
def test_encodings_and_delimiters_give_the_same_records(tmp_path: Path, encoding: str, delimiter: str) -> None:
    output = run_recipe(tmp_path, TABLE.replace("|", delimiter).encode(encoding)).stdout
    assert [json.loads(line) for line in output.splitlines()] == RECORDS


def test_a_code_page_is_not_guessed(tmp_path: Path) -> None:
    content = TABLE.replace("|", ";").encode("cp1252")
    refused = run_recipe(tmp_path, content)
    assert (refused.stdout, "Fix: change encoding" in refused.stderr) == ("", True)
    output = run_recipe(tmp_path, content, encoding="cp1252").stdout
    assert [json.loads(line) for line in output.splitlines()] == RECORDS


@pytest.mark.parametrize(
    ("content", "reason"),
    [(b"Airports\nfaa,name\n", "has no column faa"), (b"faa,name\nZRH,Zurich,CH\n", "Line 2 has more columns")],
)
def test_a_wrong_table_is_refused_with_the_reason(tmp_path: Path, content: bytes, reason: str) -> None:
    refused = run_recipe(tmp_path, content)
    assert (refused.stdout, reason in refused.stderr) == ("", True)
