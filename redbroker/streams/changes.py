"""What happens to stored state if an argument of an operation changes. The manual has this table."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from redbroker.streams.description import Holder

Test = Callable[[Holder, Holder], bool]
CONTINUES = "continues"
REFUSED = "refused"


class Rule(NamedTuple):
    """One kind of change.

    arguments   those that it decides, as `operations: arguments`. The operation `*` stands for all
    refuses     gets what was stored, and what is declared now. Other refusals are in continuation.py
    """

    arguments: str
    change: str
    result: str
    refuses: Test | None = None


def _differs(name: str) -> Test:
    return lambda old, new: old.arguments[name] != new.arguments[name]


def _is_more(name: str, one: Holder, other: Holder) -> bool:
    """None is more than each duration."""
    first = one.arguments[name]
    second = other.arguments[name]
    return second is not None and (first is None or first > second)


def _waits(old: Holder) -> bool:
    """Whether results wait for the end of a window."""
    return bool(old.arguments.get("final") or old.arguments.get("how", "inner") != "inner")


def _reopens(old: Holder, new: Holder) -> bool:
    is_kept = old.arguments.get("how") == "inner" or old.arguments.get("retention", 0) >= new.arguments.get("open", 1)
    return _is_more("grace", new, old) and not is_kept


def _is_swapped(old: Holder, new: Holder) -> bool:
    if len(old.sides) != 2 or len(new.sides) != 2 or old.sides == new.sides:
        return False
    is_crossed = [not set(one).isdisjoint(new.sides[0][0]) for one, _ in old.sides] == [False, True]
    return (old.has_state or new.arguments.get("how") == "left") and (is_crossed or old.sides == new.sides[::-1])


def _has_other_time(old: Holder, new: Holder) -> bool:
    before = old.arguments["timestamp"]
    now = new.arguments["timestamp"]
    return "grace" in new.arguments and any({before[each], now.get(each)} == {True, False} for each in before)


RULES = (
    Rule(
        "*: function predicate predicates joiner initial update add subtract merge on_timer; join: on",
        "another function",
        "continues: it gets the next records, and stored results stay. A warning says if it makes keys or times",
    ),
    Rule(
        "to: topic; merge: others; map_async: concurrency; *: idle on_failure dlq; windowed_by: late",
        "operations without state, other topics for results, `idle`, `late`, `on_failure`, `dlq`, `concurrency`",
        CONTINUES,
    ),
    Rule("*: name store", "a store, group or join gets a name, or another number", "continues with its state"),
    Rule(
        "*: store",
        "a store or a join of streams is added, removed, or gets another name than you gave it",
        "continues with a warning: a new one begins with the next record. That of a topic's table keeps its rows",
    ),
    Rule("", "a new store for the groups of a table that exists", "refused: it would subtract rows that it lacks"),
    Rule(
        "stream table global_table: topic key value; join: other",
        "a store gets only other topics, another operation, or text instead of JSON",
        REFUSED,
    ),
    Rule(
        "join: other",
        "other types on a side of a join",
        REFUSED,
        lambda old, new: old.has_state and new.has_state and _differs("types")(old, new),
    ),
    Rule(
        "stream table global_table repartition: partitions",
        "more partitions",
        "refused if there is state. `partitions=` counts only when a topic is created",
    ),
    Rule(
        "stream table global_table: timestamp",
        "`timestamp=` added or removed",
        "refused before windows and joins of streams",
        _has_other_time,
    ),
    Rule(
        "windowed_by: windows; tumbling: size tz; hopping: size advance; sliding: difference; session: gap",
        "other windows, or another time zone",
        REFUSED,
    ),
    Rule("join: within before after", "another `within`, `before` or `after`", REFUSED, _differs("within")),
    Rule("join: how", "another `how`", "refused for two streams and for two tables", _differs("how")),
    Rule("join: other", "swapped sides", "refused, except in an inner or outer join of tables by key", _is_swapped),
    Rule(
        "tumbling hopping sliding session join: grace",
        "a longer `grace`",
        "refused, except in inner joins, in joins with a table, and if `retention` has kept the windows",
        _reopens,
    ),
    Rule(
        "tumbling hopping sliding session join: grace",
        "a shorter `grace`",
        "refused if other windows get results that wait for it",
        lambda old, new: _is_more("grace", old, new) and _waits(old) and new.arguments["feeds_windows"],
    ),
    Rule(
        "join: grace",
        "no `grace` any more in a join with a table",
        REFUSED,
        lambda old, new: old.operation == "table_lookup" and old.has_state and not new.has_state,
    ),
    Rule(
        "final:",
        "no `final()` any more, or `final()` instead of `retention`",
        REFUSED,
        lambda old, new: _differs("final")(old, new) and bool(old.arguments["final"] or old.arguments["retention"]),
    ),
    Rule(
        "table to_table count reduce aggregate: ttl",
        "a new or shorter `ttl`",
        REFUSED,
        lambda old, new: _is_more("ttl", old, new),
    ),
    Rule(
        "table: history",
        "a new `history`",
        REFUSED,
        lambda old, new: old.arguments["history"] is None and new.arguments["history"] is not None,
    ),
    Rule(
        "windowed_by: retention",
        "other changes of `ttl`, `history`, `retention` and `final()`",
        "continues. What is deleted does not come back",
    ),
    Rule(
        "",
        "an internal topic is removed or gets other records, or an operation moves to its other side",
        "refused while records wait in it. If its results go on, also while processes of the old version run",
    ),
)


def broken_rule(old: Holder, new: Holder) -> Rule | None:
    """The first rule that refuses a change."""
    for rule in RULES if old.operation == new.operation else ():
        with suppress(KeyError):  # the operation has no such argument, or version 0.7 has described it
            if rule.refuses is not None and rule.refuses(old, new):
                return rule
    return None
