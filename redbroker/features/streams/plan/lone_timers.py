"""Finds each `process` whose timers need not wait for the held results of its task, because they never meet them.

clicks ─┬─► process ─► alerts          its timers wait for nothing that the other branch holds
        └────────────┬─► join
expiring rows ─► [internal topic]
"""

from typing import TYPE_CHECKING

from redbroker.features.streams.plan.delays import list_senders
from redbroker.features.streams.plan.timing import has_timers

if TYPE_CHECKING:
    from redbroker.features.streams.plan.nodes import Node, Source, Subtopology


def find_lone_source(process: Node, subtopology: Subtopology) -> Source | None:
    """Return the only source of a `process`, if its branch is alone. Otherwise return None.

    It is alone if records reach it on one way, no task upstream holds them back, and its results meet no others.
    """
    first = process
    while len(first.causing_parents) == 1:
        [first] = first.causing_parents
    source = next((source for source in subtopology.sources if source.node is first), None)
    if source is None or _meets_others(process, subtopology):
        return None
    if source.internal and (not source.is_awaited or _has_held_results(first, subtopology)):
        return None
    return source


def _meets_others(process: Node, subtopology: Subtopology) -> bool:
    """Return whether the results of a node reach an operation that also gets other records."""
    reached = {process}
    for node in subtopology.nodes:  # parents come first
        if reached.isdisjoint(node.parents):
            continue
        if not reached.issuperset(node.causing_parents):
            return True
        reached.add(node)
    return False


def _has_held_results(source: Node, subtopology: Subtopology) -> bool:
    """Return whether an operation before an internal topic has results that come when they are due."""
    seen = set()
    pending = [source]
    while pending:
        node = pending.pop()
        if node.delay is not None or has_timers(node):
            return True
        if node not in seen:
            seen.add(node)
            pending += list_senders(node, subtopology.plan.sinks_by_source)
    return False
