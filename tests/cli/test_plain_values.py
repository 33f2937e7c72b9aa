"""With and without the conversion of usual values, a command gets the same arguments, or the user the same error."""

from pathlib import Path
from typing import Annotated, Any

import pytest
import typer
from typer.main import get_command

from redbroker.cli.plain_values import convert_without_pydantic
from redbroker.cli.shared import Format

WORDS = [
    "", " ", "a", "é", "caf\udce9", "a\n", "json", "JSON", "0", "-0", "1", "007", "9", "10", "-1", "+1", " 1", "1_0",
    "٣", "0.1", "0.09", "1.0", "1.", ".5", "1e3", "nan", "inf", "9" * 30, "True",
]  # fmt: skip


def given(
    names: Annotated[list[str] | None, typer.Argument()] = None,
    text: str | None = None,
    count: Annotated[int, typer.Option(min=1, max=9)] = 4,
    counts: Annotated[list[int] | None, typer.Option(min=0)] = None,
    every: Annotated[float, typer.Option(min=0.1)] = 1,
    output: Format = Format.TEXT,
    path: Path | None = None,
    parsed: Annotated[str, typer.Option(parser=str.upper)] = "a",
    flag: bool = False,
) -> str:
    return repr(locals())


def outcome(command: Any, words: list[str]) -> str:
    try:
        return command(words, standalone_mode=False)
    except typer.BadParameter as error:
        return error.format_message()


@pytest.mark.parametrize("flag", ["--", "--text", "--count", "--counts", "--every", "--output", "--path", "--parsed"])
def test_typer_finds_the_same_values_and_errors(flag: str) -> None:
    app = typer.Typer()
    app.command()(given)
    theirs, ours = get_command(app), get_command(app)
    convert_without_pydantic(ours.params)
    for word in WORDS:
        assert outcome(ours, [flag, word]) == outcome(theirs, [flag, word])
