"""What happens to stored state if an argument of an operation changes. The manual has this table."""

from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from redbroker.features.streams.state.description import StatefulNode

ChangeTest = Callable[[StatefulNode, StatefulNode], bool]
CONTINUES = "The application continues."
REFUSED = "The start is refused."


class Rule(NamedTuple):
    """One kind of change to a topology, and whether an app can continue with its stored state after it.

    arguments   the arguments whose changes this rule covers, as `operations: arguments`. The operation `*` means all
    change      describes the change, for the manual
    result      what happens after such a change, for the manual
    refuses     gets the stored node and the one that is declared now, and returns True to refuse the start. It is None
                if the change is allowed, or if other code checks it, as continuation.py does
    problem     completes the error message "'count-1' has …" if `refuses` returns True
    """

    arguments: str
    change: str
    result: str
    refuses: ChangeTest | None = None
    problem: str = ""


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
        "*: function predicate predicates joiner initial update add subtract merge on_timer; join: on; top: n distinct",
        "You change a function that you pass to an operation, or the `n` of `top`.",
        "The application continues: the changed function gets the next records, and stored results stay. If the"
        " function makes keys or timestamps, the application logs a warning.",
    ),
    Rule(
        "",
        "You change a `group_by`, the `on=` of a join of tables, or a `filter` or `map` of a table before these.",
        "The start is refused if a record or row that the application has kept as an example gets another key, or if"
        " such a row adds another amount to a `sum` or `mean`.",
    ),
    Rule(
        "to: topic; merge: others",
        "You add or remove operations without state, or send results to other topics.",
        CONTINUES,
    ),
    Rule(
        "map_async: concurrency; *: idle on_failure dlq; windowed_by: late",
        "You change `idle`, `late`, `on_failure`, `dlq` or `concurrency`.",
        CONTINUES,
    ),
    Rule(
        "*: name store",
        "You name a store, group or join that had only a number, or its number changes.",
        "The application continues, and the operation keeps its state.",
    ),
    Rule(
        "*: store",
        "You add or remove a store or a join of streams, or you change the name that you gave it.",
        "The application continues with a warning. A store with a new name begins empty, with the next record.",
    ),
    Rule(
        "",
        "You remove a store, and add it again under the same name in a later version.",
        "The application continues with a warning. The store has its old contents, and lacks the records that were"
        " processed without it.",
    ),
    Rule(
        "",
        "A store without a name of yours gets its records from another store or named operation than before.",
        "The application continues with a warning, and stored results stay.",
    ),
    Rule(
        "",
        "You begin to join, filter, map or group the results of a join that has `on=` and no `store=`.",
        "The application continues with a warning, and lacks the earlier results. If another such join loses its last"
        " use in the same version, the start can be refused.",
    ),
    Rule(
        "",
        "You rename the store of a table that you read from a topic.",
        "The application continues, and the table keeps its rows.",
    ),
    Rule(
        "",
        "You group a table that the application already has, and aggregate the groups in a new store.",
        "The start is refused, because the store would subtract rows that it has never added.",
    ),
    Rule(
        "",
        "You reorder the statements of your code, or remove a join that has a copy.",
        CONTINUES,
    ),
    Rule(
        "",
        "You add a join that needs a copy of a table with rows. The task of the join already has that copy.",
        "The application continues, and the join uses the existing copy.",
    ),
    Rule(
        "",
        "You add a join that needs a copy of a table with rows. The task of the join lacks that copy.",
        "The application continues, and the join runs in the task of the table. If that can change results, the"
        " application logs a warning.",
    ),
    Rule(
        "",
        "You add a join that needs a copy of a table with rows, and that copy does not exist. The other side of the"
        " join is a table with rows in another task.",
        "The application continues with a partial copy, and logs a warning.",
    ),
    Rule(
        "",
        "You add a join that needs a partial copy. Its tables both have `history` or windows, or you insert it before a"
        " `filter`, `group_by` or join of tables that leads to an existing store.",
        REFUSED,
    ),
    Rule(
        "",
        "You remove a join that has a copy, and add the join again in a later version.",
        "The join continues with its old copy if you removed the copied table together with the join. So does"
        " `left.join(right, on=…)` with its copy of `left`. If it had a copy of `right`, and you kept that table, the"
        " start is refused until you give the join another `name=`. Any other join counts as one that you add.",
    ),
    Rule(
        "",
        "A table begins again with an empty store, and you keep a join by foreign key that has a copy of the table.",
        "The application continues, and the copy begins empty, too.",
    ),
    Rule(
        "",
        "You join topics that different tasks have processed so far.",
        "The start is refused, unless the application already uses copies and can copy one side of the join.",
    ),
    Rule(
        "",
        "You separate topics that one task has processed together, for example by removing their only join.",
        "The start is refused, unless the application uses copies or has used them before.",
    ),
    Rule(
        "stream table global_table: topic; join: other",
        "You replace all the topics from which a store gets its records.",
        REFUSED,
    ),
    Rule(
        "stream table global_table: key value",
        "You use a store for another operation, or change the format of its keys or values, for example from JSON to"
        " text.",
        REFUSED,
    ),
    Rule(
        "join: other",
        "You change the key type or value type on one side of a join that stores records.",
        "The start is refused if the join would encode its records in another way.",
        _has_other_stored_types,
        problem="other types on a side of a join",
    ),
    Rule(
        "stream table global_table repartition: partitions",
        "You add partitions to a topic.",
        "The start is refused if the tasks that read the topic have state. Changing `partitions=` adds no partitions,"
        " because the argument applies only when a topic is created.",
    ),
    Rule(
        "stream table global_table: timestamp",
        "You add or remove `timestamp=`.",
        "The start is refused if the records of the topic reach windows or a join of two streams.",
        _has_other_timestamp,
        problem="timestamp= added or removed",
    ),
    Rule(
        "windowed_by: windows; tumbling: size tz; hopping: size advance; sliding: difference; session: gap",
        "You change the kind, size, advance, gap or time zone of windows.",
        REFUSED,
    ),
    Rule(
        "join: within before after",
        "You change `within`, `before` or `after` of a join.",
        REFUSED,
        lambda old, new: old.arguments["within"][:2] != new.arguments["within"][:2],  # before and after
        problem="another within, before or after",
    ),
    Rule(
        "join: how",
        "You change `how` of a join.",
        "The start is refused if you join two streams or two tables.",
        _make_difference_test("how"),
        problem="another how",
    ),
    Rule(
        "join: other",
        "You swap the two sides of a join.",
        "The start is refused, unless the join is an inner or outer join of two tables by key.",
        _is_swapped,
        problem="swapped sides",
    ),
    Rule(
        "tumbling hopping sliding session join: grace",
        "You make `grace` longer.",
        "The application continues. Open windows, and records that wait in a join, get the longer `grace`. Closed"
        " windows stay closed, so records for them are still late.",
    ),
    Rule(
        "tumbling hopping sliding session join: grace",
        "You make `grace` shorter.",
        "The start is refused if results wait for the end of `grace` and then go to other windows. Results wait in"
        " windows with `final()`, and in left and outer joins.",
        lambda old, new: _is_longer("grace", old, new) and _has_waiting_results(old) and new.arguments["feeds_windows"],
        problem="a shorter grace",
    ),
    Rule(
        "join: grace",
        "You remove `grace` from a join of a stream with a table.",
        REFUSED,
        lambda old, new: old.operation == "table_lookup" and old.has_state and not new.has_state,
        problem="no grace any more in a join with a table",
    ),
    Rule(
        "final:",
        "You remove `final()`, or replace `retention` with `final()`.",
        REFUSED,
        _has_refused_change_of_final,
        problem="no final() any more, or final() instead of retention",
    ),
    Rule(
        "table to_table count sum mean min max top reduce aggregate: ttl",
        "You add a `ttl`, or make a `ttl` shorter.",
        REFUSED,
        lambda old, new: _is_longer("ttl", old, new),
        problem="a new or shorter ttl",
    ),
    Rule(
        "table: history",
        "You add `history` to a table.",
        REFUSED,
        lambda old, new: old.arguments["history"] is None and new.arguments["history"] is not None,
        problem="a new history",
    ),
    Rule(
        "windowed_by: retention",
        "You change `ttl`, `history`, `retention` or `final()` in any other way.",
        "The application continues. State that is already deleted does not come back.",
    ),
    Rule(
        "",
        "You remove an internal topic, or change which records it gets. Or you move an operation from before an"
        " internal topic to after it, or the other way.",
        "The start is refused while records wait in the topic. If you keep the results that the topic feeds, the"
        " start is also refused while processes of the old version run.",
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
        # A rule does not apply if its argument is missing: the operation has none, or the description lacks it.
        with suppress(KeyError):
            if rule.refuses is not None and rule.refuses(old, new):
                return rule
    return None
