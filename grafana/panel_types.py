"""What a dashboard is made of: large numbers, tables, charts, and rows of them.

A large number must never look fine while it is not. So it cannot be declared without its `Colours` and its `Source`.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

GOOD = "green"
WARNING = "orange"
BAD = "red"
PLAIN = "text"
"""Grafana's name for the colour of ordinary text in the current theme."""
COMPLETE = "all processes"
INCOMPLETE = "incomplete, at least"


class Chart(NamedTuple):
    """Values over time. `unit` is Grafana's name. `queries` are by legend, in which `{{topic}}` is a label.

    Of a query with a label in its legend, only the `top` series with the highest peaks in the time range are drawn, or
    those with the lowest values if `lowest_first`. `empty` is shown if there is no series.
    """

    title: str
    unit: str
    queries: dict[str, str]
    description: str = ""
    top: int = 6
    lowest_first: bool = False
    empty: str = "Nothing reported in this time range"


class Events(NamedTuple):
    """Rare events as bars of whole numbers, with their totals in the legend. It is limited like a `Chart`.

    Each query counts the events within `$__interval`, as `events_per_step` does.
    """

    title: str
    queries: dict[str, str]
    description: str = ""
    top: int = 6
    empty: str = "None reported in this time range"


class Colours(NamedTuple):
    """What the values of a number mean: the colour of the lowest ones, and the values from which others apply."""

    lowest: str
    steps: dict[float, str]


NEUTRAL = Colours(PLAIN, {})
"""For a number that is neither good nor bad."""
BAD_IF_ZERO = Colours(BAD, {1: PLAIN})
"""For a count of things that run. It is never green, because it does not show whether all of them do."""
GOOD_IF_ONE = Colours(BAD, {1: GOOD})
"""For the state of one thing, 0 or 1."""


def bad_from(limit: float) -> Colours:
    """Return the colours of a number that is good below the limit."""
    return Colours(GOOD, {limit: BAD})


def warning_from(limit: float) -> Colours:
    """Return the colours of a number whose problem is a warning from the limit on."""
    return Colours(GOOD, {limit: WARNING})


class Source(NamedTuple):
    """Where a number comes from. The query `down` has a result while that is missing, incomplete or out of date.

    `unknown_while` says the same to the reader. While `remaining` has a result too, a `Number` shows what the others
    still report, as incomplete. Only a sum or a maximum may have it, because the true value cannot be lower.
    """

    down: str
    unknown_while: str
    remaining: str = ""


def ever_seen(selector: str, what: str) -> Source:
    """Return the source of a count of things that run. Its 0 is bad only in a system that has such things."""
    return Source(f"absent_over_time({selector}[1d])", f"Prometheus has seen no {what} for a day")


class Number(NamedTuple):
    """A large number that shows the present: 0 if `query` has no result, and "unknown" while its source is down.

    If `legend` has a label, there is one number for each of its values.
    """

    title: str
    unit: str
    query: str
    colours: Colours
    source: Source
    legend: str = ""

    @property
    def queries(self) -> dict[str, str]:
        """The complete query, by its legend."""
        value = f"(({self.query}) or on () vector(0))"
        query = f"{value} unless on () ({self.source.down})"
        if not self.source.remaining:
            return {self.legend or self.title: query}
        complete = f'label_replace({query}, "coverage", "{COMPLETE}", "", "")'
        rest = f'label_replace({value} and on () ({self.source.remaining}), "coverage", "{INCOMPLETE}", "", "")'
        return {"{{coverage}}": f"{complete} or on () {rest}"}

    @property
    def description(self) -> str:
        """What Grafana shows behind the title."""
        state = "Incomplete or unknown" if self.source.remaining else "Unknown"
        return f"{state} while {self.source.unknown_while}."


class Word(NamedTuple):
    """What a cell shows in place of a value that stands for a state."""

    text: str
    colour: str = PLAIN


class Column(NamedTuple):
    """A value for each row of a `Ranking`. `query` has the labels of the rows. A cell without a value shows a dash."""

    title: str
    unit: str
    query: str
    colours: Colours = NEUTRAL
    words: Mapping[int, Word] = {}


class Link(NamedTuple):
    """Where a click on a row leads: a dashboard, and for each of its variables the label that sets it."""

    dashboard: str
    variables: Mapping[str, str]


class Ranking(NamedTuple):
    """A table of the present, with a row for each series of the first column, the highest first.

    `labels` identify a row, and have the titles of their columns. While `source` is down, the only row says so. It is
    None only if a column shows what is down. `empty` is shown if there is no row.
    """

    title: str
    labels: Mapping[str, str]
    columns: Sequence[Column]
    source: Source | None
    empty: str
    link: Link | None = None
    description: str = ""
    lowest_first: bool = False
    height: int = 10

    @property
    def queries(self) -> dict[str, str]:
        """The complete query of each column, by its title."""
        by = ", ".join(self.labels)
        first, *others = self.columns
        rows = f"max by ({by}) ({first.query})"
        unknown_row = ""
        if self.source is not None:
            rows = f"({rows} unless on () ({self.source.down}))"
            sentence = f"Unknown while {self.source.unknown_while}"
            first_label = next(iter(self.labels))
            unknown_row = f' or label_replace(group({self.source.down}) * NaN, "{first_label}", "{sentence}", "", "")'
        sort = "sort" if self.lowest_first else "sort_desc"
        queries = {first.title: f"{sort}({rows}{unknown_row})"}
        for column in others:
            queries[column.title] = f"max by ({by}) ({column.query}) and {rows}"
        return queries


class ProblemTable(NamedTuple):
    """A row for each series of `query`, in the colour of its label `severity`."""

    title: str
    query: str
    description: str

    @property
    def queries(self) -> dict[str, str]:
        """The query, by its legend."""
        return {self.title: self.query}


Panel = Chart | Events | Number | ProblemTable | Ranking


class Row(NamedTuple):
    """Panels under a heading. Fold those of a part that not every installation uses."""

    title: str
    panels: Sequence[Panel]
    is_folded: bool = False


class Dashboard(NamedTuple):
    """A question, the panels that answer it in the first screen, and rows of details.

    Neighbours of one kind share the width: up to six numbers or three charts to a line. A table has a line of its own.
    """

    question: str
    answer: Sequence[Panel]
    rows: Sequence[Row] = ()

    @property
    def panels(self) -> list[Panel]:
        """All panels, also those of folded rows."""
        return [*self.answer, *(panel for row in self.rows for panel in row.panels)]
