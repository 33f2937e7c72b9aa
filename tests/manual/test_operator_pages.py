"""The commands of docs/guides/workers.md print what the page shows."""

import re
import shlex
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.support.command import command
from tests.support.servers import Server, free_port

pytestmark = pytest.mark.slow


PAGE = Path(__file__).parents[2] / "docs" / "guides" / "workers.md"


def find_examples(page: str) -> list[tuple[str, str]]:
    """Return the arguments and the output of each command that a page shows with its output."""
    return re.findall(r"^```console\n\$ redbroker (.*?)\n(.*?)^```", page, re.M | re.S)


def test_a_worker_starts_as_its_page_shows(valkey: Server) -> None:
    kafka_port = str(free_port())
    replacements = {"redis://localhost:6379": valkey.url, "9644": str(free_port()), "9092": kafka_port}
    page = re.sub("|".join(replacements), lambda match: replacements[match[0]], PAGE.read_text())
    (arguments, output), _ = find_examples(page)
    words = [sys.executable, "-m", "redbroker", *shlex.split(arguments), "--port", kafka_port]
    with subprocess.Popen(words, stdout=subprocess.PIPE, text=True) as worker:
        try:
            assert worker.stdout is not None
            ready_line = worker.stdout.readline()
        finally:
            worker.terminate()
    assert re.sub(r"\d+ ms", "", ready_line) == re.sub(r"\d+ ms", "", output)


def test_rules_change_as_their_page_shows(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("REDBROKER_STORAGE_URL", valkey.url)
    monkeypatch.setenv("REDBROKER_KEY_PREFIX", f"page{time.time_ns()}")
    _, (arguments, output) = find_examples(PAGE.read_text().replace("redis://localhost:6379", valkey.url))
    result = command(*shlex.split(arguments))
    assert result.code == 0, result.err
    assert result.out.split() == output.split()

    result = command("cluster", "config", "--unset", "num.partitions")
    assert result.code == 0, result.err
    assert result.lines[-1].split() == ["num.partitions", "12", "4", "(default)"]
