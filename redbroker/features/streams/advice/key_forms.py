"""Notices keys that are meant to be equal, but are not.

Keys are compared as encoded bytes. So `1` is not `{"id":1}`, and the order of the fields of a dict matters.
"""

from collections.abc import Iterable, Sequence
from datetime import datetime
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Literal

from redbroker.base.advice import Advice

if TYPE_CHECKING:
    from redbroker.client.values.serdes import Serde


AMBIGUOUS_TYPES = frozenset((float, Decimal, datetime))
"""Equal keys of these types can have different encodings. They can also equal an `int`."""
KEYS_MAX = 1_000
"""So many keys of one internal topic are compared with later ones."""

EQUAL_KEYS_DIFFER = Advice(
    __name__,
    "Keys in {topic} are equal in Python, but encoded differently, like 10 and 10.0, or one moment in two"
    " time zones. They are separate keys in groups and joins.",
    fix="return one form, with int(), Decimal.normalize() or astimezone(UTC), and reset the app.",
    needs_reset=True,
)
KEY_FORMS_DIFFER = Advice(
    __name__,
    "on= of {join} returns {on_form}, but a key of the other table is {table_form}. Such keys are never"
    " equal, so the join misses rows.",
    fix="return the table's type from on=, and the fields of a dict in the table's order, and reset the app.",
    needs_reset=True,
)


class EqualKeysCheck:
    """Warns once if a task sends keys to an internal topic that are equal in Python, but have different encodings."""

    def __init__(self, topic: str) -> None:
        self._topic = topic
        self._encodings: dict[Any, bytes | None] = {}  # by key
        self._sample_count = 0
        self._has_warned = False

    def note(self, keys: Sequence[Any], encodings: Sequence[bytes | None]) -> None:
        """Compare the keys of a batch with earlier ones. After the first batches, only if some are ambiguous."""
        if self._has_warned or (self._sample_count >= KEYS_MAX and AMBIGUOUS_TYPES.isdisjoint(map(type, keys))):
            return
        self._sample_count += len(keys)
        for key, encoding in zip(keys, encodings, strict=True):
            if type(key) is not int and type(key) not in AMBIGUOUS_TYPES:
                continue
            if isinstance(key, Decimal) and key.is_snan():  # it has no hash
                continue
            if self._encodings.get(key, encoding) != encoding:
                self._has_warned = True
                EQUAL_KEYS_DIFFER.about(topic=self._topic).remind()
                return
            if len(self._encodings) < KEYS_MAX:
                self._encodings[key] = encoding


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
            KEY_FORMS_DIFFER.about(join=self._join, on_form=self._forms["on"], table_form=self._forms["table"]).remind()


def _describe_form(key: Any) -> str:
    """Return the type of a key, and for a dict its fields in their order. Values are left out: they may be secret."""
    if isinstance(key, dict):
        return f"dict({', '.join(map(str, key))})"
    return type(key).__name__
