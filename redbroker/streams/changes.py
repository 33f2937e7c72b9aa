"""What happens to stored state if an argument of an operation changes. The manual has this table."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from redbroker.streams.description import StatefulNode

ChangeTest = Callable[[StatefulNode, StatefulNode], bool]
CONTINUES = "continues"
REFUSED = "refused"


class Rule(NamedTuple):
    """One kind of change to a topology, and whether an app can continue with its stored state after it.

    arguments   the arguments whose changes this rule covers, as `operations: arguments`. The operation `*` means all
    change      describes the change, for the manual and for error messages
    result      what happens after such a change, for the manual
    refuses     gets the stored node and the one that is declared now, and returns True to refuse the start. It is None
                if the change is allowed, or if other code checks it, as continuation.py does
    """

    arguments: str
    change: str
    result: str
    refuses: ChangeTest | None = None


def _make_difference_test(name: str) -> ChangeTest:
    """Return a test that is true if the argument `name` differs between the stored and the new node."""
    return lambda old, new: old.arguments[name] != new.arguments[name]


def _is_longer(name: str, node: StatefulNode, other: StatefulNode) -> bool:
    """Return whether the duration in the argument `name` is longer in `node` than in `other`. None means forever."""
    duration = node.arguments[name]
    other_duration = other.arguments[name]
    return other_duration is not None and (duration is None or duration > other_duration)


def _has_waiting_results(node: StatefulNode) -> bool:
    """Return whether a node holds results back until a window ends.

    Windows with `final()` do so. So do left and outer joins, for records that have found no partner.
    """
    is_left_or_outer_join = node.arguments.get("how", "inner") != "inner"
    return bool(node.arguments.get("final") or is_left_or_outer_join)


def _reopens_windows(old: StatefulNode, new: StatefulNode) -> bool:
    """Return whether a longer `grace` would open windows again whose state is deleted already."""
    is_inner_join = old.arguments.get("how") == "inner"
    # "open" is how long a window accepts records. Joins have neither argument, and the defaults make this false.
    is_retained = old.arguments.get("retention", 0) >= new.arguments.get("open", 1)
    can_reopen_safely = is_inner_join or is_retained
    return _is_longer("grace", new, old) and not can_reopen_safely


def _has_other_stored_types(old: StatefulNode, new: StatefulNode) -> bool:
    """Return whether a join stores records in both versions, and encodes them in another way now."""
    have_other_types = _make_difference_test("types")
    return old.has_state and new.has_state and have_other_types(old, new)


def _has_refused_change_of_final(old: StatefulNode, new: StatefulNode) -> bool:
    """Return whether `final()` was removed, or was added to windows that had a `retention`."""
    differ_in_final = _make_difference_test("final")
    return differ_in_final(old, new) and bool(old.arguments["final"] or old.arguments["retention"])


def _is_swapped(old: StatefulNode, new: StatefulNode) -> bool:
    """Return whether the two sides of a join were swapped, and the order of the sides matters.

    It matters if the join has stored state, or is a left join. Each item of `sides` describes one input: the topics
    that its records come from, and a hash of the operations on their way.
    """
    if len(old.sides) != 2 or len(new.sides) != 2 or old.sides == new.sides:
        return False
    new_left_origins, _ = new.sides[0]
    feeds_new_left = [not set(origins).isdisjoint(new_left_origins) for origins, _ in old.sides]
    only_old_right_feeds_new_left = feeds_new_left == [False, True]
    is_exactly_reversed = old.sides == new.sides[::-1]
    order_matters = old.has_state or new.arguments.get("how") == "left"
    return order_matters and (only_old_right_feeds_new_left or is_exactly_reversed)


def _has_other_timestamp(old: StatefulNode, new: StatefulNode) -> bool:
    """Return whether a topic that feeds the node has gained or lost its `timestamp=` function, where that matters.

    It matters for windows and for joins of streams. These are the nodes that have the argument `grace`.
    """
    had_function = old.arguments["timestamp"]  # a bool by topic; None if the description does not say
    has_function = new.arguments["timestamp"]
    if "grace" not in new.arguments:
        return False
    # A topic counts only if both versions know it, and one says True and the other False.
    return any({had_function[topic], has_function.get(topic)} == {True, False} for topic in had_function)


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
    Rule("", "statements in another order, or a join with a copy is removed", CONTINUES),
    Rule(
        "",
        "a new join needs a copy of a table that has rows",
        "continues with a copy that its task has. Otherwise it continues in the task of the table, with a warning if"
        " results can differ. It is refused if its other side is a table with rows in another task",
    ),
    Rule(
        "",
        "a join that had a copy is removed, and added again later",
        "continues with its copy if it is by foreign key, or if the table was removed with it. Otherwise as a new join",
    ),
    Rule("", "a table begins anew while a join by foreign key goes on with its copy", "continues with an empty copy"),
    Rule("", "topics are joined that had different tasks", "refused, unless an app with copies can copy one side"),
    Rule("", "nothing joins the topics of a task any more", "refused, except in an app that has or had copies"),
    Rule(
        "stream table global_table: topic key value; join: other",
        "a store gets only other topics, another operation, or text instead of JSON",
        REFUSED,
    ),
    Rule(
        "join: other",
        "other types on a side of a join",
        REFUSED,
        _has_other_stored_types,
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
        _has_other_timestamp,
    ),
    Rule(
        "windowed_by: windows; tumbling: size tz; hopping: size advance; sliding: difference; session: gap",
        "other windows, or another time zone",
        REFUSED,
    ),
    Rule(
        "join: within before after", "another `within`, `before` or `after`", REFUSED, _make_difference_test("within")
    ),
    Rule("join: how", "another `how`", "refused for two streams and for two tables", _make_difference_test("how")),
    Rule("join: other", "swapped sides", "refused, except in an inner or outer join of tables by key", _is_swapped),
    Rule(
        "tumbling hopping sliding session join: grace",
        "a longer `grace`",
        "refused, except in inner joins, in joins with a table, and if `retention` has kept the windows",
        _reopens_windows,
    ),
    Rule(
        "tumbling hopping sliding session join: grace",
        "a shorter `grace`",
        "refused if other windows get results that wait for it",
        lambda old, new: _is_longer("grace", old, new) and _has_waiting_results(old) and new.arguments["feeds_windows"],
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
        _has_refused_change_of_final,
    ),
    Rule(
        "table to_table count reduce aggregate: ttl",
        "a new or shorter `ttl`",
        REFUSED,
        lambda old, new: _is_longer("ttl", old, new),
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


def find_broken_rule(old: StatefulNode, new: StatefulNode) -> Rule | None:
    """Return the first rule that refuses the change of a node's arguments from `old` to `new`.

    Return None if no rule refuses it. Also return None for nodes of different operations, whose arguments cannot be
    compared.
    """
    if old.operation != new.operation:
        return None
    for rule in RULES:
        # A rule does not apply if its argument is missing: the operation has none, or version 0.7 did not store it.
        with suppress(KeyError):
            if rule.refuses is not None and rule.refuses(old, new):
                return rule
    return None
