"""Notices that the keys which `on=` returns cannot equal those of the other table.

Keys are compared as encoded bytes. So `1` is not `{"id":1}`, and the order of the fields of a dict matters.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Literal

from redbroker.streams.values.stored_fields import reminders

if TYPE_CHECKING:
    from redbroker.streams.values.serdes import Serde


class KeyFormCheck:
    """Compares the first key of each side of a join with `on=` that a task gets, and warns if their forms differ."""

    def __init__(self, join: str, key: Serde) -> None:
        self._join = join
        self._key = key
        self._forms: dict[str, str] = {}  # by side

    def note(self, side: Literal["on", "table"], keys: Iterable[Any]) -> None:
        """Remember the form of a side's first key. Once both are known, log a warning if they differ."""
        if side in self._forms:
            return
        first_key = next((key for key in keys if key is not None), None)
        if first_key is None:
            return
        stored_key = self._key.decode(self._key.encode(first_key))
        self._forms[side] = _describe_form(stored_key)
        if len(set(self._forms.values())) > 1:
            reminders.warn(
                "on= of %s returns %s, but a key of the other table is %s. Such keys are never equal, so the join"
                " misses rows. Fix: return the table's type from on=, and the fields of a dict in the table's order.",
                self._join,
                self._forms["on"],
                self._forms["table"],
            )


def _describe_form(key: Any) -> str:
    """Return the type of a key, and for a dict its fields in their order. Values are left out: they may be secret."""
    if isinstance(key, dict):
        return f"dict({', '.join(map(str, key))})"
    return type(key).__name__
