"""Finds again what has stored something, in another version of a topology: stores, internal topics, and joins.

A given name shows it. A number does not: `count-1` can be `count-2` now, or `spend`. Then the operations around it do.
What is found keeps its name in Redis. So nothing is moved, and processes of both versions use the same state.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from hashlib import blake2b

from redbroker.streams.changes import broken_rule
from redbroker.streams.description import Application, Holder, Operation

NUMBERED = re.compile(r"(count|reduce|aggregate|process|table|table_lookup|(foreign-)?join|repartition)-\d+(-\w+)?")
MAKE_KEYS = ("source", "select_key", "group_by", "refer")
LIKENESS: tuple[tuple[bool, Callable[[Holder], object]], ...] = (
    (False, lambda each: (each.before, each.ends)),
    (True, lambda each: any(each.ends) and each.ends),
    (False, lambda each: each.before),
    (False, lambda each: [each.keys]),
    (True, lambda each: True),
)
"""What must be equal, the best sign first; and whether it is too weak for a store with a given name."""


def is_numbered(holder: Holder) -> bool:
    """Whether the application has not named it."""
    return NUMBERED.fullmatch(holder.name) is not None


def holders_of(app: Application, other: Application) -> list[Holder]:
    """Those of a topology, in its order. Functions count only if `other` has them from the same version of Python."""
    internal = {topic for part in app.parts for topic in part.internal}
    every = {each.name: each for each in app.operations()}
    sinks = {each.topic: name for name, each in every.items() if each.operation == "sink" and each.topic in internal}
    parents = {name: each.parents or [sinks[at] for at in sinks if at == each.topic] for name, each in every.items()}
    children = {name: [child for child in every if name in parents[child]] for name in every}
    has_code = len({each.code.partition(" ")[0] for each in (*every.values(), *other.operations())}) == 1

    def around(name: str, edges: Mapping[str, list[str]]) -> list[Operation]:
        found = [name]
        for each in found:  # grows
            found += [one for one in edges[each] if one not in found]
        return [every[each] for each in found if every[each].topic not in internal]

    def steps(some: Iterable[Operation]) -> list[str]:
        return sorted(
            f"{each.operation} {each.topic if not each.parents else ''} {each.code if has_code else ''}"
            f" {children[each.parents[0]].index(each.name) if each.operation == 'branch' else ''}"
            for each in some
        )

    def origins(name: str) -> list[str]:
        return sorted(str(each.topic) for each in around(name, parents) if not each.parents)

    def rows(source: Operation) -> list[str]:
        sender = parents[sinks[source.topic]][0] if source.topic in sinks else ""
        if not sender or every[sender].operation != "group_by":
            return []
        until_stores = {name: [] if each.stores else parents[name] for name, each in every.items()}
        return [each.named or each.stores[0] for each in around(sender, until_stores) if each.stores]

    found = []
    for part in app.parts:
        for each in part.operations:
            is_topic = each.name in sinks.values()
            first = every[each.parents[0]] if each.parents else each
            if not (is_topic or each.stores or each.operation in ("join", "table_lookup")):
                continue
            before = around(each.name, parents)
            after = around(each.name, children)
            store = part.stores[each.stores[0]] if each.stores else None
            name = each.name.removesuffix("-sink") if is_topic else (each.named or [*each.stores, each.name][0])
            is_rows = each.operation == "join" and not each.stores
            holder = Holder(
                kind="topic" if is_topic else "rows" if is_rows else "store",
                name=name,
                origins=origins(each.name),
                stored_as=str(each.topic) if is_topic else [*each.stores, name][0],
                has_state=bool(each.stores),
                operation=first.operation
                if is_topic and first.operation in ("group_by", "refer", "answer")
                else each.operation,
                form=[] if is_topic else [part.name, *([store.window, store.key, store.value] if store else [])],
                is_whole=each.operation == "answer" or (each.operation == "table" and len(before) == 2),
                before=steps(before),
                after=steps(after),
                ends=ends_of(after),
                rows=rows(first),
                keys=_digest(steps(one for one in before if one.operation in MAKE_KEYS or one is each)) * has_code,
                sides=[(origins(one), _digest(steps(around(one, parents)))) for one in each.parents],
                arguments=each.arguments
                | {
                    "timestamp": {one.topic: one.arguments.get("timestamp") for one in before if not one.parents},
                    "feeds_windows": any("grace" in one.arguments for one in after if one is not each),
                },
            )
            found.append(((each.place, (len(name), name) if is_topic else ()), holder))
    return [holder for _, holder in sorted(found, key=lambda pair: pair[0])]


def ends_of(operations: Iterable[Operation]) -> list[str]:
    """The topics and stores that get their results. Stores with a number count as one, without a name."""
    names = (each.topic if each.operation == "sink" else each.named or [*each.stores, None][0] for each in operations)
    return sorted({"" if NUMBERED.fullmatch(name) else name for name in names if name})


def is_other(old: Holder, new: Holder) -> bool:
    """Whether an internal topic gets other records, for other results."""
    is_changed = old.keys != new.keys if "" in old.ends else old.before != new.before
    return old.operation != new.operation or (is_changed and set(old.ends).isdisjoint(new.ends))


def match(used: list[Holder], unused: list[Holder], now: list[Holder]) -> list[tuple[Holder | None, Holder]]:
    """Each holder of `now`, after the one that it was. Sets their `stored_as`."""
    was: dict[int, Holder] = {}

    def left(some: list[Holder]) -> list[Holder]:
        taken = {*was, *map(id, was.values())}
        return [each for each in some if id(each) not in taken]

    def by_name(some: list[Holder], fits: Callable[[Holder, Holder], bool]) -> None:
        for new in left(now):
            if same := [old for old in left(some) if (old.kind, old.name) == (new.kind, new.name) and fits(old, new)]:
                was[id(new)] = same[0]

    by_name([*used, *unused], lambda old, new: not is_numbered(new))
    for is_weak, likeness in LIKENESS:
        groups: defaultdict[str, tuple[list[Holder], list[Holder]]] = defaultdict(lambda: ([], []))
        for side, some in enumerate((used, now)):
            for each in left(some):
                if (sign := likeness(each)) and (not is_weak or each.kind != "store" or is_numbered(each)):
                    groups[repr((each.kind, each.operation, each.form, each.origins, sign))][side].append(each)
        for olds, news in groups.values():
            if {each.name for each in olds} == {each.name for each in news}:
                olds, news = (sorted(some, key=lambda each: each.name) for some in (olds, news))
            if len(olds) == len(news):
                was |= {id(new): old for old, new in zip(olds, news, strict=True) if _continues(old, new)}
    for new in left(now):
        new.rivals = _rivals(new, left(used), left(now))
    by_name(used, lambda old, new: not is_other(old, new) if new.kind == "topic" else old.has_state)
    by_name(unused, lambda old, new: old.keys == new.keys or "" in (old.keys, new.keys))
    taken = {(each.kind, each.stored_as) for each in (*used, *unused)}
    for new in now:
        wanted = new.stored_as
        number = 1
        while id(new) not in was and (new.kind, new.stored_as) in taken:
            new.stored_as = f"{wanted}-{(number := number + 1)}"
        new.stored_as = was.get(id(new), new).stored_as
        taken.add((new.kind, new.stored_as))
    return [(was.get(id(new)), new) for new in now]


def may_be(old: Holder, new: Holder) -> bool:
    """Whether a store with a number may have got this name, together with other changes."""
    one, other = (
        (each.operation, each.form[1:], [step for step in each.before if step.startswith(MAKE_KEYS)])
        for each in (old, new)
    )
    return (
        one == other and old.has_state and is_numbered(old) and not is_numbered(new) and broken_rule(old, new) is None
    )


def _continues(old: Holder, new: Holder) -> bool:
    """Whether one continues with what the other has stored. A store that gets another name can begin anew."""
    if new.kind != "store":
        return new.kind == "rows" or not is_other(old, new)
    if is_numbered(old) and is_numbered(new):
        return True
    return (is_numbered(old) or is_numbered(new) or new.is_whole) and broken_rule(old, new) is None


def _rivals(new: Holder, used: list[Holder], now: list[Holder]) -> list[str]:
    """The numbered ones with state that a holder may have been, if there are more or fewer of them now."""
    olds, news = (
        [
            each.name
            for each in some
            if (each.kind, each.operation, each.form[:1]) == (new.kind, new.operation, new.form[:1])
            and is_numbered(each)
            and (each.has_state or (each.kind == "topic" and "" in each.ends))
            and not set(each.origins).isdisjoint(new.origins)
        ]
        for some in (used, now)
    )
    return olds if new.name in news and len(olds) != len(news) else []


def _digest(steps: list[str]) -> str:
    return blake2b(repr(steps).encode(), digest_size=6).hexdigest()
