"""Whether an application can continue with its stored state after a change of its topology.

What older processes know stays in the description. So during a rolling deployment, and after a return to the version
before, they find their stores again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TypeVar

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.streams.changes import find_broken_rule
from redbroker.streams.description import (
    PRIVATE,
    Application,
    Described,
    StatefulNode,
    StoredState,
    SubtopologyDescription,
)
from redbroker.streams.stateful_nodes import (
    has_other_records,
    list_destinations,
    list_stateful_nodes,
    match_nodes,
    may_be_renamed,
)

D = TypeVar("D", bound=Described)


def adopt_topics(previous: Application, current: Application) -> tuple[dict[str, str], dict[str, bool]]:
    """Find the internal topics of the `current` topology among those of the `previous`, stored one.

    Return two dicts. The first has the topic to use for each internal topic's name in the topology. The second has the
    old topics that are removed or get other records, so that they must be empty. Its values say whether results would
    be wrong if a process of the previous version sent more to the topic.

    Raises STREAMS_INVALID_TOPOLOGY if it is unclear which topic is which.
    """
    used = _select_topics(list_stateful_nodes(previous, current))
    unused = _select_topics(previous.unused)
    current_topics = _select_topics(list_stateful_nodes(current, previous))
    for topic in current_topics:
        topic.stored_as = topic.arguments["topic"]
    pairs = match_nodes(used, unused, current_topics)
    named_destinations = set(list_destinations(current.operations())) - {""}
    _check_rivals(current.id, current_topics)
    must_be_empty = {}
    for old in used:
        successor = next((new for matched, new in pairs if matched is old), None)
        lost_destinations = set(old.ends).difference(successor.ends if successor else ())
        is_bypassed = not named_destinations.isdisjoint(lost_destinations)  # they exist, but are not behind it
        if successor is None or is_bypassed or _is_misread(old, successor):
            must_be_empty[old.stored_as] = successor is not None or is_bypassed
    return {topic.name: topic.stored_as for topic in current_topics}, must_be_empty


def _select_topics(nodes: list[StatefulNode]) -> list[StatefulNode]:
    return [node for node in nodes if node.kind == "topic"]


def _is_misread(old: StatefulNode, new: StatefulNode) -> bool:
    """Return whether records waiting in an internal topic would be misread, miss an operation, or pass it twice."""
    moved_before_topic = (set(old.after) - set(new.after)) & (set(new.before) - set(old.before))
    moved_behind_topic = (set(old.before) - set(new.before)) & (set(new.after) - set(old.after))
    encodings = new.arguments["encodings"]
    has_other_encodings = old.arguments.get("encodings", encodings) != encodings
    return bool(moved_before_topic or moved_behind_topic) or has_other_records(old, new) or has_other_encodings


def adopt(
    previous: Application | None, current: Application, warn: Callable[[str], None] = lambda message: None
) -> tuple[dict[str, str], Application]:
    """Let the `current` topology take over the state of the `previous`, stored one. Call `adopt_topics` first.

    The subtopologies and stores of `current` get the names that they have in Redis. Return these names of the
    subtopologies, and the description to store. Raises STREAMS_INVALID_TOPOLOGY if stored state would be lost or
    misread. `warn` is called for changes that are allowed, but affect results.
    """
    if previous is None:
        return {}, current
    stored_names = _find_stored_part_names(previous, current)
    previous_parts = {part.name: part for part in previous.parts}
    for part in current.parts:
        part.name = stored_names[part.name]
        if part.name in previous_parts:
            _check_partitions(current.id, previous_parts[part.name], part)
    _check_field_orders(previous, current)
    unused = _adopt_stores(previous, current, warn)
    for part in current.parts:
        for name, store in part.stores.items():
            _check_store(current.id, previous, part, name, store)
    parts = {name: part.model_copy(update={"operations": []}) for name, part in previous_parts.items()}
    for part in current.parts:
        parts[part.name] = _merge_parts(previous_parts.get(part.name, part), part)
    sorted_parts = sorted(parts.values(), key=lambda part: part.name)
    orders = previous.orders | current.orders
    return stored_names, previous.model_copy(update={"parts": sorted_parts, "unused": unused, "orders": orders})


def _merge_parts(old: SubtopologyDescription, new: SubtopologyDescription) -> SubtopologyDescription:
    """Return the new description of a subtopology, with the topics and stores that only the old one has."""
    stores = {name: _keep_later_fields(store, old.stores.get(name)) for name, store in new.stores.items()}
    return _keep_later_fields(new, old).model_copy(
        update={
            "topics": sorted({*old.topics, *new.topics}),
            "internal": sorted({*old.internal, *new.internal}),
            "stores": old.stores | stores,
        }
    )


def _adopt_stores(previous: Application, current: Application, warn: Callable[[str], None]) -> list[StatefulNode]:
    """Give the stores of `current` the names that they have in Redis. Return the old nodes that it does not use.

    Raises STREAMS_INVALID_TOPOLOGY if a store cannot continue, and calls `warn` for other changes.
    """
    used = list_stateful_nodes(previous, current)
    current_nodes = list_stateful_nodes(current, previous)
    pairs = match_nodes(used, previous.unused, [node for node in current_nodes if node.kind != "topic"])
    _check_rivals(current.id, current_nodes)
    read_topics = {topic for part in previous.parts for topic in part.topics}
    matched_ids = {id(old) for old, _ in pairs}
    unmatched = [node for node in used if id(node) not in matched_ids]
    continued_names = {new.name for old, new in pairs if old in used}
    for old, new in pairs:
        _check_change(current.id, old, new, unmatched)
        if old not in used and not continued_names.isdisjoint(new.rows):
            rows = _join_names(new.rows)
            problem = f"{new.name!r} is new, and would subtract rows of {rows} that it has never added"
            alternative = "group a copy that begins empty, .to_stream().to_table(store=…), or "
            raise build_refusal(current.id, problem, alternative)
        if new.has_state:
            had_state = old in used and old.has_state
            _warn_about_change(old, new, warn, lacks_records=not had_state and not read_topics.isdisjoint(new.origins))
    _rename_stores(current, {node.name: node.stored_as for node in current_nodes if node.kind == "store"})
    taken = {(node.kind, node.stored_as) for node in current_nodes}
    old_nodes = {(node.kind, node.stored_as): node for node in (*previous.unused, *used)}
    unused = [node for key, node in old_nodes.items() if key not in taken and (node.has_state or node.kind == "topic")]
    for node in unused:
        if node.has_state and node in used:
            warn(f"The store {node.name!r} is not used any more. Results that wait in it do not come out.")
    return unused


def _check_change(
    application_id: str, old: StatefulNode | None, new: StatefulNode, unmatched: list[StatefulNode]
) -> None:
    """Raise STREAMS_INVALID_TOPOLOGY if a rule refuses the change from `old` to `new`.

    A node without an old one is refused if it may be one of the `unmatched` old nodes with a new name.
    """
    if old is None:
        for candidate in unmatched:
            if may_be_renamed(candidate, new):
                problem = (
                    f"it is unclear whether {new.name!r} is {candidate.name!r}, because more than its name has changed"
                )
                alternative = f"first deploy a version that only names {candidate.name!r}, or "
                raise build_refusal(application_id, problem, alternative)
    elif rule := find_broken_rule(old, new):
        alternative = "undo this, or "
        if not new.is_whole and new.kind != "rows":
            argument = "store" if "ttl" in new.arguments or "final" in new.arguments else "name"
            alternative += f"let it begin anew with another {argument}=…, or "
        raise build_refusal(application_id, f"{new.name!r} has {rule.change.replace('`', '')}", alternative)


def _warn_about_change(
    old: StatefulNode | None, new: StatefulNode, warn: Callable[[str], None], *, lacks_records: bool
) -> None:
    """Call `warn` if a store lacks records that were processed before, has other functions, or has another name."""
    if lacks_records:
        warn(f"The store {new.name!r} goes on with the next record, and lacks those that were processed without it.")
    elif old is not None and old.keys != new.keys:
        message = (
            f"The store {new.name!r} has another function for its keys, times or values. What it has stored stays."
        )
        if new.rows:
            message += " If it puts rows into other groups than before, totals are wrong. Fix: reset the app."
        warn(message)
    elif old is not None and old.name != new.name:
        warn(f"The store {new.name!r} continues with the state of {old.name!r}.")


def _rename_stores(application: Application, stored_names: dict[str, str]) -> None:
    """Replace the names of all stores in a description by those in Redis.

    `stored_names` has them for the first store of each operation. The others keep their suffix, such as "-left".
    """
    for part in application.parts:
        stores: dict[str, StoredState] = {}
        for operation in part.operations:
            new_names = [
                stored_names[operation.named] + name.removeprefix(operation.named) for name in operation.stores
            ]
            for name, new_name in zip(operation.stores, new_names, strict=True):
                stores[new_name] = part.stores[name]
            operation.stores = new_names
            if operation.table:
                operation.table = stored_names[operation.table]
        part.stores = stores


def _check_rivals(application_id: str, nodes: list[StatefulNode]) -> None:
    """Raise STREAMS_INVALID_TOPOLOGY if generated names such as `count-1` may now belong to other state.

    That is so if a node was added among others of its kind, or if one of several was removed.
    """
    unclear = [node for node in nodes if node.rivals]
    for node in unclear:
        if node.name not in node.rivals:
            has_no_store_argument = node.operation in ("sink", "group_by", "refer", "answer", "join", "table_lookup")
            argument = "name" if has_no_store_argument else "store"
            problem = f"{node.name!r} is new, and it is unclear whether {node.rivals[0]!r} is the same as before"
            raise build_refusal(application_id, problem, f"name the new one with {argument}=…, or ")
    if unclear:
        problem = f"it is unclear which of {_join_names(unclear[0].rivals)} is left"
        raise build_refusal(application_id, problem, "first deploy a version that only gives them names, or ")


def _check_field_orders(previous: Application, current: Application) -> None:
    """Raise STREAMS_INVALID_TOPOLOGY if a field has moved in a class that is stored as a list.

    Stored values would then get into other fields.
    """
    if not any(part.stores or part.internal for part in previous.parts):
        return
    for name, fields in current.orders.items():
        old_fields = previous.orders.get(name, [])
        for position, field in enumerate(fields):
            if field in old_fields and old_fields.index(field) != position:
                problem = f"{name} is stored as a list, and its field {field!r} has another position"
                alternative = "keep the order of its fields, and add new ones at the end, or "
                raise build_refusal(current.id, problem, alternative)


def check_partition(stored: Application, name: str, partition: int) -> None:
    """Raise STREAMS_INVALID_TOPOLOGY if `partition` was added at run time, and the subtopology has state."""
    part = next(part for part in stored.parts if part.name == name)
    if partition >= part.partitions:
        _check_partitions(stored.id, part, part.model_copy(update={"partitions": partition + 1}))


def _keep_later_fields(new: D, old: D | None) -> D:
    """Return `new` with the unknown fields of `old`, which a later version of RedBroker has added."""
    return new if old is None else new.model_copy(update=old.model_extra)


def _find_stored_part_names(previous: Application, current: Application) -> dict[str, str]:
    """Return the name in Redis for each subtopology: that of the previous one which read one of its topics, or its own.

    Raises STREAMS_INVALID_TOPOLOGY if subtopologies were joined or separated.
    """
    names: dict[str, str] = {}
    for part in current.parts:
        old_names = [old_part.name for old_part in previous.parts if not set(old_part.topics).isdisjoint(part.topics)]
        if len(old_names) > 1:
            raise build_refusal(
                current.id, f"it joins {_join_names(part.topics)}, which it processed separately before"
            )
        name = old_names[0] if old_names else part.name
        if name in names.values():
            topics = next(old_part.topics for old_part in previous.parts if old_part.name == name)
            raise build_refusal(current.id, f"it processes {_join_names(topics)} separately, and joined them before")
        names[part.name] = name
    return names


def _check_partitions(application_id: str, old: SubtopologyDescription, new: SubtopologyDescription) -> None:
    """Raise STREAMS_INVALID_TOPOLOGY if a subtopology with stores has another number of partitions than before."""
    if old.stores and old.partitions != new.partitions:
        raise build_refusal(
            application_id,
            f"{_join_names(new.topics)} had {old.partitions} partitions and now {new.partitions}, so keys are in other"
            f" partitions than their state in {_join_names(old.stores)}",
        )


def _check_store(
    application_id: str, previous: Application, part: SubtopologyDescription, name: str, new: StoredState
) -> None:
    """Raise STREAMS_INVALID_TOPOLOGY if what the store `name` has in Redis would mean something else now.

    It may get further origins or lose some, as long as one stays.
    """
    old_part = previous.part_of(name)
    if old_part is None:
        return
    old = old_part.stores[name]
    if set(old.origins).isdisjoint(new.origins):
        change = f"is made of {_join_names(new.origins)}, and was made of {_join_names(old.origins)}"
    elif old_part.name != part.name:
        change = f"gets its records from {_join_names(part.topics)}, and got them from {_join_names(old_part.topics)}"
    elif (old.operation, old.kind) != (new.operation, new.kind):
        change = f"belongs to {new.operation}, and belonged to {old.operation}"
    elif old.window != new.window:
        change = "has other windows than before"
    elif (old.key, old.value) != (new.key, new.value):
        change = f"has keys and values as {new.key} and {new.value}, and had {old.key} and {old.value}"
    else:
        return
    raise build_refusal(
        application_id,
        f"the store {name!r} {change}",
        f"give the store another name with {_get_naming_argument(new)}=…, or ",
    )


def _get_naming_argument(store: StoredState) -> str:
    """Return the argument with which the application names a store: "store", or "name" for that of a join."""
    return "name" if store.kind == PRIVATE else "store"


def build_refusal(application_id: str, problem: str, alternative: str = "") -> KafkaError:
    """Return the error that refuses a start with the stored state.

    `alternative` is a fix that deletes less than a reset, and ends with "or ".
    """
    return KafkaError(
        ErrorCode.STREAMS_INVALID_TOPOLOGY,
        f"The application {application_id} cannot continue with its stored state: {problem}."
        f" Fix: {alternative}delete the state with `redbroker streams reset {application_id}`.",
    )


def _join_names(names: Iterable[str]) -> str:
    """Sort names, and join them as in "a, b and c"."""
    *others, last = sorted(names)
    return f"{', '.join(others)} and {last}" if others else last
