"""The option `--fold` of lists that have retry topics."""

import sys
from typing import Annotated

import typer

from redbroker.base.errors import UsageError
from redbroker.base.units import format_count

FoldOption = Annotated[
    bool | None,
    typer.Option(
        "--fold/--no-fold",
        help="Show retry topics in the row of their original topic. Default: only on a terminal.",
        show_default=False,
    ),
]


def should_fold(fold: bool | None, unfolding_flags: dict[str, bool]) -> bool:
    """Return whether to fold retry topics. Without the option, a pipe gets every row, because scripts read it.

    `unfolding_flags` has the flags that need a row for each topic, and whether they were passed. Raises `UsageError`
    if one of them is combined with `--fold`.
    """
    passed_flags = [flag for flag, is_passed in unfolding_flags.items() if is_passed]
    if fold is None:
        return sys.stdout.isatty() and not passed_flags
    if fold and passed_flags:
        raise UsageError(f"{passed_flags[0]} needs a row for each topic; fix: leave out --fold")
    return fold


def describe_folded(topic_count: int) -> str:
    """Return the line below a list that says how many topics it leaves out, and how to see them."""
    return f"{format_count(topic_count, 'retry topic')} folded; --no-fold shows all topics"
