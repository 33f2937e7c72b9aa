"""Output of commands, on a terminal and in a pipe."""

import io
from collections.abc import Iterator
from typing import Any

import pytest
import typer
from rich.text import Text

from redbroker.admin.wording import format_duration
from redbroker.cli.application import build_application
from redbroker.cli.output import make_console, print_json, print_rows, show_progress
from redbroker.cli.shared import Format
from tests.support.command import command
from tests.support.servers import Server

NAMES = ["billing[blue]", "reports[/eu]", "[bold]loud", "a\\[b]", "ops:tea:1", "[link=file:///]x[/link]"]


def a_terminal(monkeypatch: pytest.MonkeyPatch) -> io.StringIO:
    """Standard output and standard error as a terminal of 80 columns with colours."""
    stream = io.StringIO()
    stream.isatty = lambda: True  # type: ignore[method-assign]
    monkeypatch.setattr("sys.stdout", stream)
    monkeypatch.setattr("sys.stderr", stream)
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setenv("TERM", "xterm-256color")
    monkeypatch.delenv("NO_COLOR", raising=False)
    return stream


@pytest.mark.parametrize("name", NAMES)
def test_brackets_and_colons_in_a_name_are_not_markup(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    terminal = a_terminal(monkeypatch)
    make_console().print(name)
    print_rows([{name: name}], Format.TEXT)
    with show_progress(name, total=1):
        pass
    assert terminal.getvalue().count(name) >= 4


def test_escape_sequences_in_a_name_do_not_reach_the_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    terminal = a_terminal(monkeypatch)
    print_rows([{"group": "a\x1b[2J\x9b31mb\nc\u202ed"}], Format.TEXT)
    make_console().print(Text("styled\x1b[2J", style="red"))
    print_json({"user": "\x9b31m"})
    text = terminal.getvalue()
    assert r"a\x1b[2J\x9b31mb\nc\u202ed" in text
    assert "\x1b[31mstyled\\x1b[2J" in text
    assert r"\u009b31m" in text
    assert not [each for each in ("\x1b[2J", "\x9b", "\u202e") if each in text]


def test_a_row_in_a_pipe_is_one_line(capsys: pytest.CaptureFixture[str]) -> None:
    print_rows([{"group": "g" * 300, "member": "m" * 300}], Format.TEXT)
    assert capsys.readouterr().out.splitlines()[-1].split() == ["g" * 300, "m" * 300]


def test_an_error_shows_the_name_it_is_about(valkey: Server) -> None:
    result = command("topic", "describe", "no[/red]\x1b[31m", "--storage", valkey.unix_url)
    assert r"there is no topic no[/red]\x1b[31m;" in result.err


@pytest.mark.slow
def test_help_shows_every_text_whole(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "400")
    for words, found in commands(typer.main.get_command(build_application([])), []):
        shown = command(*words, "--help").out
        texts = [found.help, *(getattr(each, "help", None) for each in found.params)]
        assert not [text for text in texts if text and text.splitlines()[0] not in shown], words


def commands(found: Any, words: list[str]) -> Iterator[tuple[list[str], Any]]:
    """Every command with the words that call it."""
    yield words, found
    for name, each in getattr(found, "commands", {}).items():
        yield from commands(each, [*words, name])


def test_ages_are_short() -> None:
    ages = [
        format_duration(0),
        format_duration(0.44),
        format_duration(200),
        format_duration(7_500),
        format_duration(270_000),
    ]
    assert ages == ["0 s", "0.4 s", "3 m 20 s", "2 h 5 m", "3 d 3 h"]
