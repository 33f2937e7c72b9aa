"""What all aggregations of a stream share: how its rows are grouped, and how the values of a group become one."""

from collections.abc import Callable
from typing import NamedTuple

from tests.features.streams.results.functions import choose_key, digest
from tests.features.streams.results.operations import Row
from tests.features.streams.results.relations import Stream, require

GROUP_FACTORS = (None, None, None, 3, 11, 40)
"""The factor of `choose_key`. With None, the rows keep their keys."""


class Fold(NamedTuple):
    """An aggregation.

    call      its code, with `{}` for more arguments
    compute   returns its result for the values of a group
    """

    call: str
    compute: Callable[[list[int]], int]


FOLDS = {
    "count": Fold("count({})", len),
    "sum": Fold("reduce(add, {})", sum),
    "list": Fold("aggregate(list, append, {}).map(digest)", digest),
}


def format_fold(fold: str, *arguments: str) -> str:
    """Return the call of an aggregation, with more arguments."""
    return FOLDS[fold].call.format(", ".join(arguments)).replace(", )", ")")


def group_stream(source: Stream, factor: int | None) -> tuple[str, str, list[Row]]:
    """Return the code that groups a stream, the type of the groups' keys, and the rows with these keys."""
    if factor is None:
        require(source.key_type != "window")
        return f"{source.name}.group_by_key()", source.key_type, source.rows
    rows = [row._replace(key=choose_key(factor, "str")(row.value)) for row in source.rows]
    return f'{source.name}.group_by(choose_key({factor}, "str"))', "str", rows
