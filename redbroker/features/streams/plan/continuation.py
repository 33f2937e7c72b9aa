"""Whether an application can continue with its stored state after a change of its topology.

What older processes know stays in the description. So during a rolling deployment, and after a return to the version
before, they find their stores again.
"""

from collections.abc import Callable, Iterable
from itertools import count

from redbroker.base.advice import Finding
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.features.streams.plan import change_notices as notices
from redbroker.features.streams.plan.changes import find_broken_rule
from redbroker.features.streams.plan.matches import has_other_records, match_nodes, may_be_renamed
from redbroker.features.streams.plan.stateful_nodes import (
    has_other_key_function,
    is_copy,
    is_numbered,
    list_destinations,
    list_stateful_nodes,
)
from redbroker.features.streams.state.description import (
    PRIVATE,
    Application,
    Described,
    StatefulNode,
    StoredState,
    SubtopologyDescription,
)


def adopt_topics(previous: Application, current: Application) -> tuple[dict[str, str], dict[str, bool]]:
    """Find the internal topics of the `current` topology among those of the `previous`, stored one.

    Return two dicts:

    - For the name of each internal topic in the topology, the actual topic to use.
    - The old topics that must be empty before the start, because they are removed or get other records. The value is
      True if results would also be wrong if a process of the previous version sent more records to the topic later.

    Raises STREAMS_INVALID_TOPOLOGY if it is unclear which topic is which.
    """
    previous_topics = _select_topics(list_stateful_nodes(previous, current))
    pairs = match_topics(previous, current)
    current_topics = [topic for _, topic in pairs]
    _replace_stranded_topics(previous, current, current_topics)
    # Destinations are the topics and stores that records reach. "" stands for all those with generated names.
    named_destinations = set(list_destinations(current.operations())) - {""}
    _check_rivals(current.id, current_topics)
    must_be_empty = {}
    for old in previous_topics:
        successor = next((new for matched, new in pairs if matched == old), None)
        lost_destinations = set(old.ends).difference(successor.ends if successor else ())
        # A destination of the old topic still exists, but no longer gets its records through this topic.
        is_bypassed = not named_destinations.isdisjoint(lost_destinations)
        if successor is None or is_bypassed or _is_misread(old, successor):
            must_be_empty[old.stored_as] = successor is not None or is_bypassed
    return {topic.name: topic.stored_as for topic in current_topics}, must_be_empty


def match_topics(previous: Application, current: Application) -> list[tuple[StatefulNode | None, StatefulNode]]:
    """Return (old topic or None, topic) for each internal topic of the `current` topology, with its `stored_as`."""
    previous_topics = _select_topics(list_stateful_nodes(previous, current))
    unused_topics = _select_topics(previous.unused)  # only still earlier topologies had these
    current_topics = _select_topics(list_stateful_nodes(current, previous))
    for topic in current_topics:
        topic.stored_as = topic.arguments["topic"]
    return match_nodes(previous_topics, unused_topics, current_topics)


def _replace_stranded_topics(previous: Application, current: Application, topics: list[StatefulNode]) -> None:
    """Give another `stored_as` to each internal topic that comes back in another subtopology, without its former copy.

    The positions in the former topic belong to the tasks of its former subtopology. It was empty when it was removed.
    """
    unused_topics = _select_topics(previous.unused)
    unused_names = {topic.stored_as for topic in unused_topics}
    unused_copies = {topic.stored_as for topic in unused_topics if is_copy(topic)}
    old_parts = {name: part for part in previous.parts for name in part.topics}
    stored_names = {f"{topic.name}-source": topic.stored_as for topic in topics}
    for part in current.parts:
        sources = [operation for operation in part.operations if not operation.parents]
        names = {stored_names.get(source.name, str(source.topic)) for source in sources}
        for topic in topics:
            if topic.stored_as not in names & unused_names:
                continue
            former_names = old_parts[topic.stored_as].topics
            has_moved = any(name in old_parts and name not in former_names for name in names)
            if has_moved and not unused_copies.isdisjoint(former_names):
                taken = {*old_parts, *(other.stored_as for other in topics)}
                candidates = (f"{topic.arguments['topic']}-{suffix}" for suffix in count(2))
                topic.stored_as = next(name for name in candidates if name not in taken)


def _select_topics(nodes: list[StatefulNode]) -> list[StatefulNode]:
    return [node for node in nodes if node.kind == "topic"]


def _is_misread(old: StatefulNode, new: StatefulNode) -> bool:
    """Return whether records waiting in an internal topic would be misread, miss an operation, or pass it twice.

    `old` and `new` describe the topic in two versions of the topology. Their `before` lists the operations upstream of
    the topic, and `after` those downstream.
    """
    moved_before_topic = (set(old.after) - set(new.after)) & (set(new.before) - set(old.before))
    moved_behind_topic = (set(old.before) - set(new.before)) & (set(new.after) - set(old.after))
    encodings = new.arguments["encodings"]
    has_other_encodings = old.arguments.get("encodings", encodings) != encodings
    return bool(moved_before_topic or moved_behind_topic) or has_other_records(old, new) or has_other_encodings


def adopt(
    previous: Application | None, current: Application, warn: Callable[[Finding], None] = lambda finding: None
) -> tuple[dict[str, str], Application]:
    """Let the `current` topology take over the state of the `previous`, stored one. Call `adopt_topics` first.

    This changes `current`: its subtopologies (`parts`) and stores get the names that they have in Redis. Return the
    name in Redis of each subtopology, by its name in the topology, and the description to store. That description keeps
    the subtopologies that only earlier versions had, without their operations.

    Raises STREAMS_INVALID_TOPOLOGY if stored state would be lost or misread. `warn` is called for changes that are
    allowed, but affect results.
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
    _keep_first_graces(previous, current)
    copies = {name for operation in current.operations() if is_copy(operation) for name in operation.stores}
    for part in current.parts:
        for name, store in part.stores.items():
            _check_store(current.id, previous, part, name, store, can_be_named=name not in copies)
    parts = {name: part.model_copy(update={"operations": []}) for name, part in previous_parts.items()}
    for part in current.parts:
        parts[part.name] = _merge_parts(previous_parts.get(part.name, part), part)
    sorted_parts = sorted(parts.values(), key=lambda part: part.name)
    field_orders = previous.orders | current.orders
    merged = previous.model_copy(update={"parts": sorted_parts, "unused": unused, "orders": field_orders})
    return stored_names, merged


def _keep_first_graces(previous: Application, current: Application) -> None:
    """Carry over to the operations of `current` what a new `grace` must not change. Their stores are renamed already.

    That is `first_grace`, and the size of the windows in which a join stores its records: the last item of `within`.
    """
    old_by_store = {operation.stores[0]: operation for operation in previous.operations() if operation.stores}
    for operation in current.operations():
        if not operation.stores or "grace" not in operation.arguments:
            continue
        old = old_by_store.get(operation.stores[0], operation)
        operation.first_grace = old.arguments.get("grace") if old.first_grace is None else old.first_grace
        if "within" in old.arguments:
            operation.arguments = operation.arguments | {"within": old.arguments["within"]}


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


def _adopt_stores(previous: Application, current: Application, warn: Callable[[Finding], None]) -> list[StatefulNode]:
    """Give the stores of `current` the names that they have in Redis.

    Return the stores and internal topics of earlier topologies that `current` does not use any more. Raises
    STREAMS_INVALID_TOPOLOGY if a store cannot continue, and calls `warn` for other changes.
    """
    previous_nodes = list_stateful_nodes(previous, current)
    current_nodes = list_stateful_nodes(current, previous)
    pairs = match_nodes(previous_nodes, previous.unused, [node for node in current_nodes if node.kind != "topic"])
    _check_rivals(current.id, current_nodes)
    already_read_topics = {topic for part in previous.parts for topic in part.topics}
    matched_ids = {id(old) for old, _ in pairs}
    unmatched = [node for node in previous_nodes if id(node) not in matched_ids]
    continued_names = {new.name for old, new in pairs if old in previous_nodes}
    messages: dict[str, Finding] = {}  # by the name of a store. A generated name can mean another store in each version

    for old, new in pairs:  # `old` is None, or a node of the previous topology or of a still earlier one
        if is_copy(new):
            _check_copy(current.id, old, new, pairs)
            if "is_partial" in new.arguments:
                messages[new.name] = _describe_partial_copy(current.id, new)
            continue
        _check_change(current.id, old, new, unmatched)
        was_in_previous = old in previous_nodes
        # For an aggregate of a grouped table, `rows` names the stores that have the rows of this table.
        groups_existing_rows = not continued_names.isdisjoint(new.rows)
        if groups_existing_rows and not was_in_previous:
            rows = _join_names(new.rows)
            problem = f"{new.name!r} is new, and would subtract rows of {rows} that it has never added"
            alternative = "group a copy that begins empty, .to_stream().to_table(store=…), or "
            raise build_refusal(current.id, problem, alternative)
        if new.has_state:
            had_state = old is not None and was_in_previous and old.has_state
            has_processed_input = not already_read_topics.isdisjoint(new.origins)
            lacks_records = has_processed_input and not had_state
            if lacks_records and new.join and is_numbered(new):
                messages[new.name] = _describe_missing_results(current.id, new, current_nodes)
            elif message := _describe_change(old, new, lacks_records=lacks_records):
                messages[new.name] = message
    _rename_stores(current, {node.name: node.stored_as for node in current_nodes if node.kind == "store"})

    taken = {(node.kind, node.stored_as) for node in current_nodes}
    old_nodes = {(node.kind, node.stored_as): node for node in (*previous.unused, *previous_nodes)}
    unused = [node for key, node in old_nodes.items() if key not in taken and (node.has_state or node.kind == "topic")]
    for node in unused:
        if node.has_state and node in previous_nodes and not is_copy(node):
            first_warning = messages.get(node.name)
            advice = notices.UNUSED_NAMESAKE if first_warning else notices.UNUSED_STORE
            messages[node.name] = advice.about(store=node.name, first_warning=first_warning)
    for message in messages.values():
        warn(message)
    return _mark_outdated_copies(unused, continued=[old for old, _ in pairs if old is not None])


def _check_copy(
    application_id: str,
    old: StatefulNode | None,
    new: StatefulNode,
    pairs: list[tuple[StatefulNode | None, StatefulNode]],
) -> None:
    """Raise STREAMS_INVALID_TOPOLOGY unless the store of a copy has the rows that its readers need.

    `copy_of` names the stores and joins that make these rows. A stored copy has them, or `stored_layout.py` would not
    have chosen it. A new one has them if these stores are empty, or if it is for a `join` by foreign key that is new.
    A partial copy fetches them.
    """
    origins = new.arguments["copy_of"]
    fetches_rows = "is_partial" in new.arguments
    if old is None:
        names_with_state = {node.name for before, node in pairs if before is not None and before.has_state}
        join = new.arguments["join"]
        is_for_new_join = join is not None and join not in names_with_state
        has_rows = is_for_new_join or fetches_rows or names_with_state.isdisjoint(origins)
    else:
        is_complete = "is_partial" not in old.arguments
        has_rows = (is_complete or fetches_rows) and find_broken_rule(old, new) is None
    if not has_rows:
        problem = f"a join needs a copy of {_join_names(map(repr, origins))}, which would not have the same rows"
        raise build_refusal(application_id, problem, "undo this, or ")


def _describe_partial_copy(application_id: str, copy: StatefulNode) -> Finding:
    """Return the warning for a copy that fetches the rows from before it was added."""
    tables = _join_names(map(repr, copy.arguments["copy_of"]))
    return notices.PARTIAL_COPY.about(copy=copy.name, tables=tables, application=application_id)


def _describe_missing_results(application_id: str, store: StatefulNode, nodes: list[StatefulNode]) -> Finding:
    """Return the warning for the store that `Table.readable` adds to a join by foreign key, if it lacks rows."""
    joins = [node for node in nodes if node.operation in ("join", "table_lookup")]
    reader_names = [repr(join.name) for join in joins if store.name in (join.inputs or ())]
    readers = _join_names(reader_names) if reader_names else "the operations after it"
    return notices.MISSING_JOIN_RESULTS.about(join=store.join, readers=readers, application=application_id)


def _mark_outdated_copies(unused: list[StatefulNode], continued: list[StatefulNode]) -> list[StatefulNode]:
    """Return the `unused` nodes, with the argument `is_outdated` for each copy whose table goes on without it."""
    continued_names = {node.name for node in continued}
    marked = []
    for node in unused:
        if continued_names.isdisjoint(node.arguments.get("copy_of", ())):
            marked.append(node)
        else:
            marked.append(node.model_copy(update={"arguments": node.arguments | {"is_outdated": True}}))
    return marked


def _check_change(
    application_id: str, old: StatefulNode | None, new: StatefulNode, unmatched: list[StatefulNode]
) -> None:
    """Raise STREAMS_INVALID_TOPOLOGY if a rule refuses the change of a stateful node from `old` to `new`.

    `old` is None if no stored node was matched with `new`. Then `new` is refused if it may be a renamed version of one
    of the `unmatched` stored nodes, whose state would be lost. It is also refused if it has no given name, and takes
    the place of the store of another join: the application may expect it to have those rows, or the rows of its own.
    """
    if old is None and new.lost_inputs:
        if is_numbered(new):
            subject = f"the join {new.join!r}, which has no store=," if new.join else repr(new.name)
            problem = f"{subject} would take over what was stored for {_join_names(map(repr, new.lost_inputs))}"
            alternative = f"undo this, or let it begin empty with {_choose_naming_argument(new)}=…, or "
            raise build_refusal(application_id, problem, alternative)
    elif old is None:
        for candidate in unmatched:
            if may_be_renamed(candidate, new):
                problem = (
                    f"it is unclear whether {new.name!r} is {candidate.name!r}, because more than its name has changed"
                )
                alternative = f"first deploy a version that only names {candidate.name!r}, or "
                raise build_refusal(application_id, problem, alternative)
    elif rule := find_broken_rule(old, new):
        alternative = "undo this, or "
        # A node cannot start empty if it needs all records of its topics, or is a join of tables (the kind "rows").
        if not new.is_whole and new.kind != "rows":
            # Only tables and aggregates have "ttl" or "final". They are named with store=, other nodes with name=.
            argument = "store" if "ttl" in new.arguments or "final" in new.arguments else "name"
            alternative += f"let it begin anew with another {argument}=…, or "
        raise build_refusal(application_id, f"{new.name!r} has {rule.problem}", alternative)


def _describe_change(old: StatefulNode | None, new: StatefulNode, *, lacks_records: bool) -> Finding | None:
    """Return a warning if a store lacks records that were processed before, or has other functions or another name."""
    if lacks_records:
        advice = notices.RETURNED_STORE if old is not None and old.has_state else notices.NEW_STORE
        return advice.about(store=new.name)
    if old is None:
        return None
    if new.lost_inputs:
        return notices.OTHER_INPUT.about(store=new.name, inputs=_join_names(map(repr, new.lost_inputs)))
    if has_other_key_function(old, new):
        aggregates_rows = bool(new.rows)  # those of a grouped table
        advice = notices.OTHER_GROUPS if aggregates_rows else notices.OTHER_FUNCTION
        return advice.about(store=new.name)
    if old.name != new.name:
        return notices.RENAMED_STORE.about(store=new.name, old_name=old.name)
    return None


def _rename_stores(application: Application, stored_names: dict[str, str]) -> None:
    """Replace the names of all stores in a description by their names in Redis.

    `stored_names` maps the name of each operation's first store in the topology (`operation.named`) to its name in
    Redis. The names of an operation's further stores are that name with a suffix, such as "-left", which they keep.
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
            if operation.table:  # the store that a join with a global table reads
                operation.table = stored_names[operation.table]
        part.stores = stores


def _check_rivals(application_id: str, nodes: list[StatefulNode]) -> None:
    """Raise STREAMS_INVALID_TOPOLOGY if generated names such as `count-1` may now belong to other state.

    The numbers can shift if an unnamed node is added among similar ones, or if one of several is removed. The `rivals`
    of a node are then the names of all old nodes that it may have been.
    """
    unclear = [node for node in nodes if node.rivals]
    for node in unclear:
        if node.name not in node.rivals:
            argument = _choose_naming_argument(node)
            problem = f"{node.name!r} is new, and it is unclear whether {node.rivals[0]!r} is the same as before"
            raise build_refusal(application_id, problem, f"name the new one with {argument}=…, or ")
    if unclear:  # none of the names is new, so a node was removed
        problem = f"it is unclear which of {_join_names(unclear[0].rivals)} is left"
        raise build_refusal(application_id, problem, "first deploy a version that only gives them names, or ")


def _choose_naming_argument(node: StatefulNode) -> str:
    """Return the argument with which the application names a node: "name" or "store"."""
    has_no_store_argument = node.operation in ("sink", "group_by", "refer", "answer", "join", "table_lookup")
    return "name" if has_no_store_argument else "store"


def _check_field_orders(previous: Application, current: Application) -> None:
    """Raise STREAMS_INVALID_TOPOLOGY if a field has moved in a class that is stored as a list, like a named tuple.

    Stored values would then be read into the wrong fields. `orders` has the field names of each such class.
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
    """Raise STREAMS_INVALID_TOPOLOGY if `partition` was added at run time, and the subtopology `name` has state.

    With more partitions, keys move to other tasks, which do not have their state.
    """
    part = next(part for part in stored.parts if part.name == name)
    if partition >= part.partitions:
        _check_partitions(stored.id, part, part.model_copy(update={"partitions": partition + 1}))


def _keep_later_fields[D: Described](new: D, old: D | None) -> D:
    """Return `new` with the unknown fields of `old`, which a later version of RedBroker has added."""
    return new if old is None else new.model_copy(update=old.model_extra)


def _find_stored_part_names(previous: Application, current: Application) -> dict[str, str]:
    """Return the name in Redis of each current subtopology, by its name in the topology.

    A subtopology takes the name of the previous subtopology that read one of its topics. If there is none, it keeps its
    own name. Raises STREAMS_INVALID_TOPOLOGY if subtopologies were joined or separated.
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
            "old records stay where they are, so call .repartition() on these streams, and ",
        )


def _check_store(
    application_id: str,
    previous: Application,
    part: SubtopologyDescription,
    name: str,
    new: StoredState,
    *,
    can_be_named: bool,
) -> None:
    """Raise STREAMS_INVALID_TOPOLOGY if the data of the store `name` in Redis would mean something else now.

    `new` describes the store in the current topology, and `part` is its subtopology. The `origins` of a store are the
    topics that its records come from. These may change, as long as at least one of them stays.
    """
    old_part = previous.part_of(name)
    if old_part is None:
        return
    old = old_part.stores[name]
    if set(old.origins).isdisjoint(new.origins):
        change = f"is made of {_join_names(new.origins)}, and was made of {_join_names(old.origins)}"
    elif old_part.name != part.name:
        change = f"gets its records from {_join_names(part.topics)}, and got them from {_join_names(old_part.topics)}"
    elif old.operation != new.operation:
        change = f"belongs to {new.operation}, and belonged to {old.operation}"
    elif old.window != new.window:
        change = "has other windows than before"
    elif old.kind != new.kind:
        change = f"stores its rows as {new.kind}, and stored them as {old.kind}"
    elif (old.key, old.value) != (new.key, new.value):
        change = f"has keys and values as {new.key} and {new.value}, and had {old.key} and {old.value}"
    else:
        return
    alternative = "undo this, or "
    if can_be_named:
        alternative = f"give the store another name with {_get_naming_argument(new)}=…, or "
    raise build_refusal(application_id, f"the store {name!r} {change}", alternative)


def _get_naming_argument(store: StoredState) -> str:
    """Return the argument with which the application names a store: "store", or "name" for that of a join."""
    return "name" if store.kind == PRIVATE else "store"


def build_refusal(application_id: str, problem: str, alternative: str = "") -> KafkaError:
    """Return the error that refuses a start with the stored state.

    `alternative` is a fix that deletes less than a reset, and ends with "or ". If it ends with "and ", both are needed.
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
