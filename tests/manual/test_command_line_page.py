"""A shell runs the examples of the guide to the command line."""

import json
import re
import shlex
import subprocess
from pathlib import Path

import pytest

from tests.support.command import REDBROKER, command
from tests.support.servers import Server

pytestmark = pytest.mark.slow


PAGE = Path(__file__).parents[2] / "docs" / "guides" / "command-line.md"
ROWS = [{"faa": "ZRH", "name": "Zürich, Kloten; CH"}, {"faa": "JFK", "name": 'New\nYork "1"'}]
TABLE = 'faa|name\r\nZRH|"Zürich, Kloten; CH"\r\n|\r\nJFK|"New\nYork ""1"""\r\n'


def test_the_first_example_prints_what_the_page_shows(tmp_path: Path) -> None:
    [example] = re.findall(r"^```console\n(.*?)^```", PAGE.read_text("utf-8"), re.M | re.S)
    lines = example.splitlines()
    script = "\n".join(line.removeprefix("$ ") for line in lines if line.startswith("$ "))
    script = script.replace("redbroker ", f"{shlex.join(REDBROKER)} ")
    done = subprocess.run(["sh", "-ec", script], cwd=tmp_path, capture_output=True, text=True, check=True)
    assert done.stdout.splitlines() == [line for line in lines if not line.startswith("$ ")]


def test_the_events_of_a_file_keep_their_ids(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("REDBROKER_STORAGE_URL", "embedded:./data")
    monkeypatch.chdir(tmp_path)
    [example] = re.findall(r"^redbroker (produce .*\.jsonl)", PAGE.read_text("utf-8"), re.M)
    event = '{"id": 1790000000000000001, "cents": 1.10}'
    (tmp_path / "orders.jsonl").write_bytes(f"{event}\r\n\r\n".encode("utf-16"))
    assert command(*shlex.split(example)).code == 0
    assert command("consume", "orders", "-k").lines == [f"1790000000000000001\t{event}"]


def test_the_rows_of_a_file_from_excel_become_records(
    tmp_path: Path, valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("REDBROKER_STORAGE_URL", valkey.unix_url)
    assert command("topic", "create", "airports", "--partitions", "1").code == 0
    [example] = re.findall(r"^redbroker (produce .* --csv .*)", PAGE.read_text("utf-8"), re.M)
    (tmp_path / "airports.csv").write_bytes(TABLE.replace("|", ";").encode("utf-8-sig"))
    monkeypatch.chdir(tmp_path)
    assert command(*shlex.split(example)).err == "rows begin below the header in line 1: 'faa', 'name'\n"
    output = command("consume", "airports", "--offset", "start", "--until", "end", "--format", "json").out
    records = [json.loads(line) for line in output.splitlines()]
    assert [(record["key"], json.loads(record["value"])) for record in records] == [(row["faa"], row) for row in ROWS]
