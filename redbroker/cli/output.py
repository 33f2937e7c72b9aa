"""Output of commands: tables for people, JSON for scripts, a progress bar for long work."""

from __future__ import annotations

import re
import sys
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from typing import TYPE_CHECKING, Any, NoReturn, Protocol, TypeVar

from redbroker.base.errors import KafkaError
from redbroker.base.logs import json_for, printable, printable_lines
from redbroker.cli.shared import Format, warn
from redbroker.operations.wording import format_duration

if TYPE_CHECKING:
    from rich.console import Console, RenderableType
    from rich.segment import Segment

T = TypeVar("T")


PIPE_WIDTH = 10_000
"""Line width where the output is not a terminal: wider than any row, so that rows are not wrapped."""


def print_json(value: Any) -> None:
    """One JSON value on one line of standard output."""
    import orjson

    sys.stdout.write(json_for(sys.stdout, orjson.dumps(value, default=str).decode()) + "\n")


def print_result(output: Format, sentence: str, value: Any) -> None:
    """Print what a command has done: a sentence, or a JSON value."""
    if output is Format.JSON:
        print_json(value)
    else:
        print(sentence)


def print_page(output: Format, value: T, render: Callable[[T], RenderableType]) -> None:
    """Print a value as JSON, or as `render` shows it to people."""
    if output is Format.JSON:
        print_json(value)
    else:
        console().print(render(value))


CONTROL = re.compile("[\0-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\udc80-\udc9f]|\r(?!\n)")
"""Characters that control a terminal, also as single bytes. Tabs and line ends belong to the text."""


def for_terminal(data: bytes) -> bytes:
    """The data of a record with its control characters escaped (`\\x1b`), because they can hide text."""
    text = CONTROL.sub(lambda found: f"\\x{ord(found[0]) & 0xFF:02x}", bytes(data).decode(errors="surrogateescape"))
    return text.encode(errors="surrogateescape")


def console(*, stderr: bool = False) -> Console:
    """A rich console for free text; no colours when the output is a file or a pipe, or when NO_COLOR is set.

    Text of type `str` is printed as it is: `[red]` and `:tea:` are not markup, and control characters are escaped. Use
    `rich.text.Text` for styles.
    """
    from rich.console import Console
    from rich.segment import Segment
    from rich.text import Text

    class Plain(Console):
        def render_str(self, text: str, **options: Any) -> Text:
            return super().render_str(printable(text), **options)

        def render(self, *renderable: Any) -> Iterator[Segment]:  # also of `Text`, which has no `render_str`
            for text, style, control in super().render(*renderable):
                yield Segment(text if control else printable_lines(text), style, control)

        def on_broken_pipe(self) -> None:
            raise BrokenPipeError  # `main` handles it for every command

    # Scripts that read the text form from a pipe get unwrapped lines.
    width = None if (sys.stderr if stderr else sys.stdout).isatty() else PIPE_WIDTH
    return Plain(stderr=stderr, highlight=False, markup=False, emoji=False, width=width, soft_wrap=width is not None)


def show(rows: Sequence[Mapping[str, Any]], output: Format, *, nothing: str = "nothing to show") -> None:
    """Print rows with the same columns as a table or as a JSON array."""
    if output is Format.JSON:
        print_json(list(rows))
        return
    if rows:
        console().print(table(rows))
    else:
        print(nothing)


def select_columns(row: Mapping[str, object], names: Iterable[str]) -> dict[str, object]:
    """Return these columns of a row, in this order."""
    return {name: row[name] for name in names}


def table(rows: Sequence[Mapping[str, Any]]) -> RenderableType:
    """A table of at least one row; a narrow terminal wraps names, never numbers."""
    from rich import box
    from rich.table import Table

    shown = Table(box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False, header_style="bold")
    for name in rows[0]:
        number = any(isinstance(row[name], int | float) for row in rows)
        heading = AGES.get(name, name.replace("_", " "))
        shown.add_column(heading, justify="right" if number else "left", no_wrap=number)
    for row in rows:
        shown.add_row(*(_cell(name, value) for name, value in row.items()))
    return shown


async def watch(
    read: Callable[[], Awaitable[T]], render: Callable[[T], RenderableType], every_s: float, output: Format
) -> NoReturn:
    """Read and print a value every `every_s` seconds: as a live page on a terminal, else one after another.

    After the first value, a retriable error is only a warning.
    """
    from rich.live import Live

    screen = console()
    live = Live(console=screen, auto_refresh=False) if output is Format.TEXT and screen.is_terminal else None
    with live or nullcontext():
        value = await read()
        while True:
            if output is Format.JSON:
                print_json(value)
                sys.stdout.flush()
            elif live:
                live.update(render(value), refresh=True)
            else:
                screen.print(render(value))
            value = await _next_value(read, every_s)


async def _next_value(read: Callable[[], Awaitable[T]], every_s: float) -> T:
    """Read after `every_s` seconds, and again at this interval until it succeeds."""
    import asyncio

    warned = False
    while True:
        await asyncio.sleep(every_s)
        try:
            value = await read()
        except KafkaError as error:
            if not error.retriable:
                raise
            if not warned:
                warn(f"{printable(error.message).removesuffix('.')}. The watch goes on")
            warned = True
        else:
            if warned:
                print("note: the watch is up to date again", file=sys.stderr)
            return value


COUNTS = frozenset(
    {
        "partitions",
        "records",
        "lag",
        "withheld",
        "waiting",
        "delayed",
        "running",
        "retrying",
        "dead_letters",
    }
)
"""Columns with thousands separators. Offsets and partition numbers have none, so that they can be copied."""

AGES = {
    "lag_s": "behind",
    "open_s": "open for",
    "timeout_s": "time-out",
    "oldest_s": "oldest",
    "next_s": "next in",
    "waiting_s": "waiting for",
    "running_s": "running for",
    "age_s": "age",
}
"""Columns in seconds, with their headings."""


def _cell(name: str, value: Any) -> str:
    if value is None:
        return "-"
    if name in AGES:
        return format_duration(value)
    return f"{value:,}" if name in COUNTS else str(value)


class Progress(Protocol):
    """Called with the amount of work done since the last call."""

    def __call__(self, done: int, /) -> None: ...


@contextmanager
def progress(label: str, *, total: int | None, unit: str = "records") -> Iterator[Progress]:
    """A progress bar on standard error, if that is a terminal. `total` is None if it is not known."""
    if not sys.stderr.isatty():
        yield lambda _done: None
        return
    from rich import progress as bars

    columns = (
        bars.TextColumn("{task.description}", markup=False),
        bars.BarColumn(),
        bars.TextColumn(f"{{task.completed:,.0f}} {unit}"),
        bars.TimeElapsedColumn(),
    )
    with bars.Progress(*columns, console=console(stderr=True), transient=True) as shown:
        task = shown.add_task(label, total=total)
        yield lambda done: shown.advance(task, done)
