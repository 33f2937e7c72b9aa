"""Output of commands: tables for people, JSON for scripts, a progress bar for long work."""

import re
import sys
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from typing import TYPE_CHECKING, Any, NoReturn, Protocol

from redbroker.admin.wording import format_duration
from redbroker.base.command_lines import continue_message
from redbroker.base.errors import KafkaError
from redbroker.base.logs import escape_controls, escape_controls_in_lines, escape_json_for_terminal
from redbroker.cli.shared import Format, warn

if TYPE_CHECKING:
    from rich.console import Console, RenderableType
    from rich.segment import Segment


PIPE_WIDTH = 10_000
"""Line width where the output is not a terminal: wider than any row, so that rows are not wrapped."""


def print_json(value: Any) -> None:
    """Print one JSON value on one line of standard output."""
    import orjson

    sys.stdout.write(escape_json_for_terminal(sys.stdout, orjson.dumps(value, default=str).decode()) + "\n")


def print_result(output: Format, sentence: str, value: Any) -> None:
    """Print what a command has done: a sentence, or a JSON value."""
    if output is Format.JSON:
        print_json(value)
    else:
        print(sentence)


def print_page[T](output: Format, value: T, render: Callable[[T], RenderableType]) -> None:
    """Print a value as JSON, or as `render` shows it to people."""
    if output is Format.JSON:
        print_json(value)
    else:
        make_console().print(render(value))


CONTROL_CHARACTER = re.compile("[\0-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\udc80-\udc9f]|\r(?!\n)")
"""Characters that control a terminal, also as single bytes. Tabs and line ends belong to the text."""


def escape_for_terminal(data: bytes) -> bytes:
    """Return the data of a record with its control characters escaped (`\\x1b`), because they can hide text."""
    decoded = bytes(data).decode(errors="surrogateescape")
    # An invalid byte was decoded as the surrogate U+DCxx. `& 0xFF` gives the original byte again.
    escaped = CONTROL_CHARACTER.sub(lambda match: f"\\x{ord(match[0]) & 0xFF:02x}", decoded)
    return escaped.encode(errors="surrogateescape")


def make_console(*, stderr: bool = False) -> Console:
    """Return a rich console. It uses no colours if the output is a file or a pipe, or if NO_COLOR is set.

    A `str` is printed as it is: `[red]` and `:tea:` are not markup, and control characters are escaped. Use
    `rich.text.Text` for styles.
    """
    from rich.console import Console
    from rich.segment import Segment
    from rich.text import Text

    class EscapingConsole(Console):
        def render_str(self, text: str, **options: Any) -> Text:
            return super().render_str(escape_controls(text), **options)

        def render(self, *renderable: Any) -> Iterator[Segment]:
            """Escape control characters in all rendered text: `Text` objects do not pass through `render_str`."""
            for text, style, control in super().render(*renderable):
                yield Segment(text if control else escape_controls_in_lines(text), style, control)

        def on_broken_pipe(self) -> None:
            raise BrokenPipeError  # `main` handles it for every command

    # Scripts that read the text form from a pipe get unwrapped lines.
    stream = sys.stderr if stderr else sys.stdout
    width = None if stream.isatty() else PIPE_WIDTH
    return EscapingConsole(
        stderr=stderr, highlight=False, markup=False, emoji=False, width=width, soft_wrap=width is not None
    )


def print_rows(rows: Sequence[Mapping[str, Any]], output: Format, *, if_empty: str = "nothing to show") -> None:
    """Print rows with the same columns as a JSON array or a table. `if_empty` replaces a table without rows."""
    if output is Format.JSON:
        print_json(list(rows))
        return
    if rows:
        make_console().print(build_table(rows))
    else:
        print(if_empty)


def select_columns(row: Mapping[str, object], names: Iterable[str]) -> dict[str, object]:
    """Return these columns of a row, in this order."""
    return {name: row[name] for name in names}


def drop_empty_columns(rows: Sequence[Mapping[str, object]]) -> list[dict[str, object]]:
    """Return the rows without the columns in which all values are None."""
    if not rows:
        return []

    def is_filled(column: str) -> bool:
        return any(row[column] is not None for row in rows)

    filled_columns = [column for column in rows[0] if is_filled(column)]
    return [select_columns(row, filled_columns) for row in rows]


def build_table(rows: Sequence[Mapping[str, Any]]) -> RenderableType:
    """Return a table of the rows, of which there must be at least one. A narrow terminal wraps names, never numbers."""
    from rich import box
    from rich.table import Table

    rich_table = Table(box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False, header_style="bold")
    for name in rows[0]:
        is_numeric = any(isinstance(row[name], int | float) for row in rows)
        heading = DURATION_HEADINGS.get(name, name.replace("_", " "))
        rich_table.add_column(heading, justify="right" if is_numeric else "left", no_wrap=is_numeric)
    for row in rows:
        rich_table.add_row(*(_format_cell(name, value) for name, value in row.items()))
    return rich_table


async def watch[T](
    read: Callable[[], Awaitable[T]], render: Callable[[T], RenderableType], every_s: float, output: Format
) -> NoReturn:
    """Read and print a value every `every_s` seconds: as a live page on a terminal, else one after another.

    This runs until it is cancelled. A retriable error is raised by the first read, but only a warning for later ones.
    """
    from rich.live import Live

    screen = make_console()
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
            value = await _read_next_value(read, every_s)


async def _read_next_value[T](read: Callable[[], Awaitable[T]], every_s: float) -> T:
    """Wait `every_s` seconds, and return the result of `read`. After retriable errors, warn once and keep trying."""
    import asyncio

    has_warned = False
    while True:
        await asyncio.sleep(every_s)
        try:
            value = await read()
        except KafkaError as error:
            if not error.retriable:
                raise
            if not has_warned:
                warn(continue_message(escape_controls(error.message).removesuffix("."), ". The watch goes on"))
            has_warned = True
        else:
            if has_warned:
                print("note: the watch is up to date again", file=sys.stderr)
            return value


COUNT_COLUMNS = frozenset(
    {
        "partitions",
        "records",
        "records_left",
        "lag",
        "in_retries",
        "withheld",
        "reread",
        "skipped",
        "waiting",
        "delayed",
        "running",
        "retrying",
        "dead_letters",
    }
)
"""Columns with thousands separators. Offsets and partition numbers have none, so that they can be copied."""

DURATION_HEADINGS = {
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


def _format_cell(name: str, value: Any) -> str:
    """Format a value for the table column with this name: as a duration, a count, or as it is. None is `-`."""
    if value is None:
        return "-"
    if name in DURATION_HEADINGS:
        return format_duration(value)
    return f"{value:,}" if name in COUNT_COLUMNS else str(value)


class Progress(Protocol):
    """Called with the amount of work done since the last call."""

    def __call__(self, done: int, /) -> None: ...


@contextmanager
def show_progress(label: str, *, total: int | None, unit: str = "records") -> Iterator[Progress]:
    """Show a progress bar if standard error is a terminal, and yield a function that advances it.

    `total` is None if it is not known.
    """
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
    with bars.Progress(*columns, console=make_console(stderr=True), transient=True) as bar:
        task = bar.add_task(label, total=total)
        yield lambda done: bar.advance(task, done)
