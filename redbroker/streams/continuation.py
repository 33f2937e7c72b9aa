"""Whether an application can continue with its stored state after a change of its topology.

What older processes know stays in the description. So during a rolling deployment, and after a return to the version
before, they find their stores again.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import TypeVar

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.streams.description import PRIVATE, Application, Described, StoredState, SubtopologyDescription

D = TypeVar("D", bound=Described)


def adopt(before: Application | None, now: Application) -> tuple[dict[str, str], Application]:
    """Compare a topology with the stored one.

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
    return names, before.model_copy(update={"parts": sorted(parts.values(), key=lambda part: part.name)})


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
            raise _refused(now.id, f"it joins {_listed(part.topics)}, which it processed separately before")
        name = old[0] if old else part.name
        if name in names.values():
            topics = next(each.topics for each in before.parts if each.name == name)
            raise _refused(now.id, f"it processes {_listed(topics)} separately, and joined them before")
        names[part.name] = name
    return names


def _check_partitions(application_id: str, old: SubtopologyDescription, new: SubtopologyDescription) -> None:
    if old.stores and old.partitions != new.partitions:
        raise _refused(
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
        _check_name(application_id, before, name, new)
        return
    old = old_part.stores[name]
    if old_part.name != part.name or set(old.origins).isdisjoint(new.origins):
        change = f"is made of {_listed(new.origins)}, and was made of {_listed(old.origins)}"
    elif (old.operation, old.kind) != (new.operation, new.kind):
        change = f"belongs to {new.operation}, and belonged to {old.operation}"
    elif old.window != new.window:
        change = "has other windows than before"
    elif (old.key, old.value) != (new.key, new.value):
        change = f"has keys and values as {new.key} and {new.value}, and had {old.key} and {old.value}"
    else:
        return
    raise _refused(
        application_id, f"the store {name!r} {change}", f"give the store another name with {_named_by(new)}=…, or "
    )


def _check_name(application_id: str, before: Application, name: str, new: StoredState) -> None:
    """Raise if a new store may have shifted the automatic names of others.

    `count-2` can be the new one, or the former `count-1` behind a new one. If their origins differ, `_check_store`
    detects it.
    """
    automatic = re.compile(rf"{re.escape(new.operation)}-\d+")
    if not automatic.fullmatch(name):
        return
    for part in before.parts:
        for other, store in part.stores.items():
            if automatic.fullmatch(other) and not set(store.origins).isdisjoint(new.origins):
                problem = f"{name!r} is new, and it is unclear whether {other!r} is the same store as before"
                raise _refused(application_id, problem, f"name the new one with {_named_by(new)}=…, or ")


def _named_by(store: StoredState) -> str:
    """The argument with which the application names a store: that of a join has the name of the operation."""
    return "name" if store.kind == PRIVATE else "store"


def _refused(application_id: str, problem: str, instead: str = "") -> KafkaError:
    return KafkaError(
        ErrorCode.STREAMS_INVALID_TOPOLOGY,
        f"The application {application_id} cannot continue with its stored state: {problem}. Fix: {instead}delete the"
        f" state with `redbroker streams reset {application_id}`.",
    )


def _listed(names: Iterable[str]) -> str:
    *others, last = sorted(names)
    return f"{', '.join(others)} and {last}" if others else last
