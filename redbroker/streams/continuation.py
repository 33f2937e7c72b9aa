"""Whether an application can continue with its stored state after a change of its topology.

What older processes know stays in the description. So during a rolling deployment, and after a return to the version
before, they find their stores again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TypeVar

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.streams.changes import broken_rule
from redbroker.streams.description import PRIVATE, Application, Described, Holder, StoredState, SubtopologyDescription
from redbroker.streams.holders import ends_of, holders_of, is_other, match, may_be

D = TypeVar("D", bound=Described)


def adopt_topics(before: Application, now: Application) -> tuple[dict[str, str], dict[str, bool]]:
    """Find the internal topics of a topology among the stored ones. Returns them by their names in the topology.

    Also returns those that are removed or get other records, so that they must be empty. For each of them: whether
    results would be wrong if a process of the version before sent more to it.
    """
    used, unused, new = (
        [each for each in some if each.kind == "topic"]
        for some in (holders_of(before, now), before.unused, holders_of(now, before))
    )
    for each in new:
        each.stored_as = each.arguments["topic"]
    pairs = match(used, unused, new)
    ends = {*ends_of(now.operations())} - {""}
    _check_rivals(now.id, new)
    changed = {}
    for old in used:
        same = next((each for was, each in pairs if was is old), None)
        is_left_out = not ends.isdisjoint({*old.ends} - {*(same.ends if same else ())})
        if same is None or is_left_out or _is_misread(old, same):
            changed[old.stored_as] = same is not None or is_left_out
    return {each.name: each.stored_as for each in new}, changed


def _is_misread(old: Holder, new: Holder) -> bool:
    """Whether waiting records would have another form, miss an operation, or pass it twice."""
    moved = ({*old.after} - {*new.after}) & ({*new.before} - {*old.before})
    moved |= ({*old.before} - {*new.before}) & ({*new.after} - {*old.after})
    encodings = new.arguments["encodings"]
    return bool(moved) or is_other(old, new) or old.arguments.get("encodings", encodings) != encodings


def adopt(
    before: Application | None, now: Application, warn: Callable[[str], None] = lambda text: None
) -> tuple[dict[str, str], Application]:
    """Compare a topology with the stored one, after `adopt_topics`.

    Returns the names that its subtopologies have in Redis, and the new stored description. Raises
    STREAMS_INVALID_TOPOLOGY if stored state would be lost or misread.
    """
    if before is None:
        return {}, now
    names = _names(before, now)
    known = {part.name: part for part in before.parts}
    for part in now.parts:
        part.name = names[part.name]
        if part.name in known:
            _check_partitions(now.id, known[part.name], part)
    _check_orders(before, now)
    unused = _adopt_stores(before, now, warn)
    for part in now.parts:
        for name, store in part.stores.items():
            _check_store(now.id, before, part, name, store)
    parts = {name: part.model_copy(update={"operations": []}) for name, part in known.items()}
    for part in now.parts:
        old = known.get(part.name, part)
        stores = {name: _kept(store, old.stores.get(name)) for name, store in part.stores.items()}
        parts[part.name] = _kept(part, old).model_copy(
            update={
                "topics": sorted({*old.topics, *part.topics}),
                "internal": sorted({*old.internal, *part.internal}),
                "stores": old.stores | stores,
            }
        )
    ordered = sorted(parts.values(), key=lambda part: part.name)
    orders = before.orders | now.orders
    return names, before.model_copy(update={"parts": ordered, "unused": unused, "orders": orders})


def _adopt_stores(before: Application, now: Application, warn: Callable[[str], None]) -> list[Holder]:
    """Give the stores of `now` the names that they have in Redis. Returns what it does not use."""
    used = holders_of(before, now)
    new = holders_of(now, before)
    pairs = match(used, before.unused, [each for each in new if each.kind != "topic"])
    _check_rivals(now.id, new)
    read = {topic for part in before.parts for topic in part.topics}
    left = [each for each in used if not any(each is old for old, _ in pairs)]
    for old, each in pairs:
        if old is not None and (rule := broken_rule(old, each)):
            by = "store" if "ttl" in each.arguments or "final" in each.arguments else "name"
            anew = "" if each.is_whole or each.kind == "rows" else f"let it begin anew with another {by}=…, or "
            raise refused(now.id, f"{each.name!r} has {rule.change.replace('`', '')}", f"undo this, or {anew}")
        if old is None and (lost := next((one for one in left if may_be(one, each)), None)):
            problem = f"it is unclear whether {each.name!r} is {lost.name!r}, because more than its name has changed"
            raise refused(now.id, problem, f"first deploy a version that only names {lost.name!r}, or ")
        if old not in used and any(was in used and one.name in each.rows for was, one in pairs):
            problem = f"{each.name!r} is new, and would subtract rows of {_listed(each.rows)} that it has never added"
            raise refused(now.id, problem, "group a copy that begins empty, .to_stream().to_table(store=…), or ")
        if each.has_state and (old not in used or not old.has_state) and not read.isdisjoint(each.origins):
            warn(
                f"The store {each.name!r} goes on with the next record, and lacks those that were processed without it."
            )
        elif each.has_state and old is not None and old.keys != each.keys:
            fix = " If it puts rows into other groups than before, totals are wrong. Fix: reset the app." * bool(
                each.rows
            )
            warn(
                f"The store {each.name!r} has another function for its keys, times or values. What it has stored"
                f" stays.{fix}"
            )
        elif each.has_state and old is not None and old.name != each.name:
            warn(f"The store {each.name!r} continues with the state of {old.name!r}.")
    bases = {each.name: each.stored_as for each in new if each.kind == "store"}
    for part in now.parts:
        stores: dict[str, StoredState] = {}
        for one in part.operations:
            names = [bases[one.named] + name.removeprefix(one.named) for name in one.stores]
            stores |= {stored: part.stores[name] for name, stored in zip(one.stores, names, strict=True)}
            one.stores = names
            one.table = one.table and bases[one.table]
        part.stores = stores
    taken = {(each.kind, each.stored_as) for each in new}
    known = {(each.kind, each.stored_as): each for each in (*before.unused, *used)}
    unused = [each for key, each in known.items() if key not in taken and (each.has_state or each.kind == "topic")]
    for each in unused:
        if each.has_state and each in used:
            warn(f"The store {each.name!r} is not used any more. Results that wait in it do not come out.")
    return unused


def _check_rivals(application_id: str, now: list[Holder]) -> None:
    """Raise if a new store may have shifted the numbers of others, or if one of several was removed."""
    unclear = [each for each in now if each.rivals]
    if new := [each for each in unclear if each.name not in each.rivals]:
        by = "name" if new[0].operation in ("sink", "group_by", "refer", "answer", "join", "table_lookup") else "store"
        problem = f"{new[0].name!r} is new, and it is unclear whether {new[0].rivals[0]!r} is the same as before"
        raise refused(application_id, problem, f"name the new one with {by}=…, or ")
    if unclear:
        problem = f"it is unclear which of {_listed(unclear[0].rivals)} is left"
        raise refused(application_id, problem, "first deploy a version that only gives them names, or ")


def _check_orders(before: Application, now: Application) -> None:
    """Raise if the values of a class that is stored as a list would get into other fields."""
    for name, fields in now.orders.items() if any(part.stores or part.internal for part in before.parts) else ():
        old = before.orders.get(name, [])
        if moved := [each for each in fields if each in old and old.index(each) != fields.index(each)]:
            problem = f"{name} is stored as a list, and its field {moved[0]!r} has another place"
            raise refused(now.id, problem, "keep the order of its fields, and add new ones at the end, or ")


def check_partition(stored: Application, name: str, partition: int) -> None:
    """Raise if a partition of a subtopology was added while the app runs, and there is state."""
    part = next(part for part in stored.parts if part.name == name)
    if partition >= part.partitions:
        _check_partitions(stored.id, part, part.model_copy(update={"partitions": partition + 1}))


def _kept(now: D, before: D | None) -> D:
    """A part of the description with the fields that a later version has added to the one before."""
    return now if before is None else now.model_copy(update=before.model_extra)


def _names(before: Application, now: Application) -> dict[str, str]:
    """The stored name of each subtopology: that of the one which read one of its topics."""
    names: dict[str, str] = {}
    for part in now.parts:
        old = [each.name for each in before.parts if not set(each.topics).isdisjoint(part.topics)]
        if len(old) > 1:
            raise refused(now.id, f"it joins {_listed(part.topics)}, which it processed separately before")
        name = old[0] if old else part.name
        if name in names.values():
            topics = next(each.topics for each in before.parts if each.name == name)
            raise refused(now.id, f"it processes {_listed(topics)} separately, and joined them before")
        names[part.name] = name
    return names


def _check_partitions(application_id: str, old: SubtopologyDescription, new: SubtopologyDescription) -> None:
    if old.stores and old.partitions != new.partitions:
        raise refused(
            application_id,
            f"{_listed(new.topics)} had {old.partitions} partitions and now {new.partitions}, so keys are in other"
            f" partitions than their state in {_listed(old.stores)}",
        )


def _check_store(
    application_id: str, before: Application, part: SubtopologyDescription, name: str, new: StoredState
) -> None:
    """Raise if the stored state of a store means something else. It may get further origins, or lose some."""
    old_part = before.part_of(name)
    if old_part is None:
        return
    old = old_part.stores[name]
    if set(old.origins).isdisjoint(new.origins):
        change = f"is made of {_listed(new.origins)}, and was made of {_listed(old.origins)}"
    elif old_part.name != part.name:
        change = f"gets its records from {_listed(part.topics)}, and got them from {_listed(old_part.topics)}"
    elif (old.operation, old.kind) != (new.operation, new.kind):
        change = f"belongs to {new.operation}, and belonged to {old.operation}"
    elif old.window != new.window:
        change = "has other windows than before"
    elif (old.key, old.value) != (new.key, new.value):
        change = f"has keys and values as {new.key} and {new.value}, and had {old.key} and {old.value}"
    else:
        return
    raise refused(
        application_id, f"the store {name!r} {change}", f"give the store another name with {_named_by(new)}=…, or "
    )


def _named_by(store: StoredState) -> str:
    """The argument with which the application names a store: that of a join has the name of the operation."""
    return "name" if store.kind == PRIVATE else "store"


def refused(application_id: str, problem: str, instead: str = "") -> KafkaError:
    """The error of a start. `instead` is a way out that deletes less than a reset."""
    return KafkaError(
        ErrorCode.STREAMS_INVALID_TOPOLOGY,
        f"The application {application_id} cannot continue with its stored state: {problem}. Fix: {instead}delete the"
        f" state with `redbroker streams reset {application_id}`.",
    )


def _listed(names: Iterable[str]) -> str:
    *others, last = sorted(names)
    return f"{', '.join(others)} and {last}" if others else last
