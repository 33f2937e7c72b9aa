"""What the model computes for each step: a stream is a list of rows, and a table is a dict for each time.

Neither has partitions, tasks, fetches or a stream time.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

from tests.features.streams.results.operations import Row
from tests.features.streams.results.program import REFERENCE_TOPIC


class Undefined(Exception):
    """The promise allows several results of this program, for example because they depend on the order of arrival."""


@dataclass(kw_only=True)
class Relation:
    """The result of one step.

    code         the expression that declares the step in an app
    key_type     `str`, `int` or `window`
    shape        a name by which a run can choose or leave out such steps. Default: the kind of the step
    is_delayed   results come out after their time, as those of windows do. Later steps inherit it
    late_rows    the rows that the step must count as late, and send to `late_topic` if it has one
    name         that of the step
    origins      the topics that its rows come from
    """

    code: str
    key_type: str
    shape: str = ""
    is_delayed: bool = False
    late_rows: list[Row] = field(default_factory=list)
    late_topic: str | None = None
    name: str = ""
    origins: frozenset[str] = field(default_factory=frozenset)

    @property
    def is_reference(self) -> bool:
        """Whether it is made of reference data alone."""
        return self.origins == {REFERENCE_TOPIC}


@dataclass(kw_only=True)
class Stream(Relation):
    """A stream. With `keeps_order`, the rows of each key arrive in the order of `rows`."""

    rows: list[Row]
    keeps_order: bool = False


@dataclass(kw_only=True)
class Table(Relation):
    """A table.

    get_rows      returns the values by key after all changes up to a time
    is_timed      `get_rows` is promised for each time. Otherwise only for the end
    has_history   it keeps earlier rows, so a join with `grace` finds them even if changes are out of order
    updates       all changes that are no deletions, if they are promised
    store         its name for `app.query`, if it has one
    """

    get_rows: Callable[[int], dict[Any, int]]
    is_timed: bool
    has_history: bool = False
    updates: list[Row] | None = None
    store: str | None = None


@dataclass(kw_only=True)
class GlobalTable(Relation):
    """A global table. It is complete before the first record of another topic is written."""

    rows: dict[Any, int]


def require(condition: object) -> None:
    """Raise Undefined unless the condition holds."""
    if not condition:
        raise Undefined


def has_ties(rows: Iterable[Row]) -> bool:
    """Return whether a key has different values at the same time."""
    distinct_rows = {row for row in rows if row.key is not None}
    return len(distinct_rows) > len({(row.key, row.ms) for row in distinct_rows})
