"""What all commands share: exit codes, one sentence on failure, quick help."""

import os
import re
import subprocess
import sys

import pytest
from typer.main import get_command

from redbroker.cli.application import COMMANDS, build_application
from tests.support.command import command
from tests.support.programs import ROOT
from tests.support.repetitions import in_long
from tests.support.servers import Server


def test_help_lists_every_command_with_its_own_sentence(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "400")
    result = command("--help")
    assert result.code == 0
    listed = re.findall(r"^  ([a-z]+) +(.*)", result.out, re.M)
    own = {
        name: " ".join(found.help.partition("\n\n")[0].split())
        for name, found in get_command(build_application([])).commands.items()
    }
    assert sorted(listed) == sorted(own.items()), "correct COMMANDS or HELP_SECTIONS in redbroker/cli/application.py"


def test_help_begins_with_commands_that_the_first_three_pages_use() -> None:
    _, _, first_section, *_ = command("--help").out.split("\n\n")
    names = re.findall(r"^  ([a-z]+) ", first_section, re.M)
    pages = ("start.md", "guides/production.md", "guides/deadlines-and-requests.md")
    text = "".join((ROOT / "docs" / page).read_text() for page in pages)
    assert "run" in names
    assert not [name for name in names if f"redbroker {name}" not in text]


def test_the_list_of_commands_cuts_off_no_sentence(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "60")
    assert "..." not in command("topic", "--help").out.partition("Commands:")[2]


@pytest.mark.parametrize("name", COMMANDS)
def test_every_command_explains_itself(name: str) -> None:
    result = command(name, "--help")
    assert result.code == 0
    assert "--help" in result.out


SLOW = {
    "rich",
    "redis",
    "structlog",
    "confluent_kafka",
    "redbroker.engine.assembly",
    "redbroker.engine.rules.streams_groups",
    "redbroker.cli.bench",
}
"""Modules whose import needs a large part of the time of a call. The last stands for all other commands."""
IMPORTS = """
import atexit, sys
atexit.register(lambda: print(*sys.modules))
from redbroker.cli import main
main()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "code", "needed"),
    [
        ("--help", 0, set()),
        ("topic cr<Tab>", 0, set()),
        ("topic list --format json", 0, {"redbroker.engine.assembly"}),
        *in_long(
            ("version", 0, set()),
            ("topic create --help", 0, set()),
            ("topic create", 2, set()),
            ("nonsense", 2, set()),
            ("size --per-day 5GB --keep 7d -p 3", 0, {"rich"}),
            ("lag --format json", 0, {"redbroker.engine.assembly", "redbroker.engine.rules.streams_groups"}),
            ("consume missing", 1, {"redbroker.engine.assembly"}),
        ),
    ],
)
def test_a_call_imports_only_what_it_needs(valkey: Server, line: str, code: int, needed: set[str]) -> None:
    env = os.environ | {"REDBROKER_STORAGE_URL": valkey.unix_url}
    if (typed := line.removesuffix("<Tab>")) != line:
        line = ""
        env |= {"_REDBROKER_COMPLETE": "complete_bash", "COMP_WORDS": f"redbroker {typed}", "COMP_CWORD": "2"}
    done = subprocess.run([sys.executable, "-c", IMPORTS, *line.split()], env=env, capture_output=True, text=True)
    assert done.returncode == code, done.stderr
    imported = set(done.stdout.splitlines()[-1].split())
    assert "redbroker.cli.application" in imported
    assert SLOW & imported <= needed


@pytest.mark.parametrize(
    ("line", "instead"),
    [
        ("topic --list --bootstrap-server 127.0.0.1:1", "of --list, use list"),
        ("topic list --user alice", "of --user, use no flag; or for a login, the same option before the command"),
        ("group reset-offsets billing", "of reset-offsets, use seek"),
        ("topic rm orders", "of rm, use delete"),
        ("consume orders -C -e", "of -C, use no flag"),
    ],
)
def test_words_of_other_tools_are_translated(line: str, instead: str) -> None:
    result = command(*line.split())
    assert result.code == 2
    assert f"redbroker: instead {instead}" in result.err


def test_a_wrong_setting_is_named_in_one_line() -> None:
    result = command("topic", "list", "--storage", "foo://x")
    assert result.code == 1
    assert result.err.count("\n") == 1
    assert "storage_url must be one of" in result.err


def test_a_name_that_is_not_utf_8_is_reported_in_one_line(valkey: Server) -> None:
    result = command("group", "delete", "caf\udce9", "--yes", "--storage", valkey.unix_url)
    assert (result.code, result.err.count("\n")) == (2, 1)
    assert r"caf\udce9 is not UTF-8" in result.err


def test_unreachable_storage_is_reported_in_one_line() -> None:
    result = command("topic", "list", "--storage", "redis://127.0.0.1:1")
    assert (result.code, result.out) == (1, "")
    assert result.err.count("\n") == 1
    assert "storage_url" in result.err


@pytest.mark.slow
def test_a_command_works_without_open_files() -> None:
    """Some schedulers close standard input and output. A connection would get their numbers."""
    words = [sys.executable, "-m", "redbroker", "topic", "list", "--storage", "redis://127.0.0.1:1"]
    result = subprocess.run(["sh", "-c", 'exec "$@" <&- >&-', "sh", *words], capture_output=True, timeout=60)
    assert (result.returncode, b"storage_url" in result.stderr) == (1, True)


def test_a_command_line_that_makes_no_sense_leaves_with_2() -> None:
    assert command("topic", "create").code == 2
    assert command("nonsense").code == 2
    assert command("worker", "--listener", "a=plaintext://127.0.0.1:0", "--port", "0").code == 2
    result = command("produce", "orders", "--codec", "rar")
    assert result.code == 2
    assert "gzip" in result.err
