"""The column that says in a few words what is wrong with each row of a table."""

from collections.abc import Sequence
from typing import NamedTuple

from grafana.panel_types import GOOD, Column, Word


class State(NamedTuple):
    """What a row shows while `query` has a series for it."""

    text: str
    colour: str
    query: str


def build_state_column(by: str, rows: str, states: Sequence[State]) -> Column:
    """Return a column with the first of these states that applies to a row, or "ok". Earlier ones rank higher.

    The query `rows` has a series for each row, and `by` has the labels that identify one.
    """
    words = {0: Word("ok", GOOD)}
    ranks = []
    for index, state in enumerate(states):
        rank = len(states) - index
        words[rank] = Word(state.text, state.colour)
        ranks.append(f"{rank} * group by ({by}) ({state.query})")
    all_rows = f"group by ({by}) ({rows})"
    return Column("State", "none", f"({' or '.join(ranks)}) and {all_rows} or 0 * {all_rows}", words=words)
