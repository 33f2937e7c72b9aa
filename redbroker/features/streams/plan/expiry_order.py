"""Which stores with `ttl` must delete each row at the time of its expiry, before any later record is processed.

Other stores delete their expired rows after a batch, which is faster. That is enough if nothing behind them depends on
time, or if a lookup reads the store itself: it does not see expired rows.

    table(ttl) ─► lookup                          after a batch
    table(ttl) ─► group_by ─► count ─► lookup     at its time: the count does not show which of its rows have expired
    table(ttl) ─► to_stream ─► merge ─► to_table  at its time: the last record of a key counts
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from redbroker.features.streams.plan.delays import list_senders

if TYPE_CHECKING:
    from redbroker.features.streams.plan.nodes import Node
    from redbroker.features.streams.plan.plan import Plan


def mark_timed_expiries(plan: Plan) -> Plan:
    """Set `is_timed` for the stores with `ttl` that must delete each row at its time."""
    stores = _find_timed_expiries(plan.nodes, plan.sinks_by_source)
    return plan.with_changes(nodes=[replace(store, is_timed=True) for store in stores])


def _find_timed_expiries(nodes: Sequence[Node], sinks: Mapping[Node, Node]) -> set[Node]:
    """Return the stores with `ttl` whose deletions reach an operation that depends on when they come."""
    timed = _find_stored_in_order(nodes, sinks)
    reaching: dict[Node, set[Node]] = {}  # the stores with `ttl` whose deletions change the results of each node
    passed_on: dict[Node, set[Node]] = {}  # those of them whose rows have passed another store, or an internal topic
    for node in nodes:
        senders = list_senders(node, sinks)
        if node.operation == "table_lookup" and len(senders) > 1:
            stream, table = senders
            timed |= passed_on[table]
            senders = [stream]  # changes of the table cause no results
        expiring = {store for sender in senders for store in reaching[sender]}
        if node.depends_on_time:
            timed |= expiring
        if node.stores or node in sinks:
            passed_on[node] = expiring
        else:
            passed_on[node] = {store for sender in senders for store in passed_on[sender]}
        reaching[node] = (expiring | {node}) if node.arguments.get("ttl") else expiring
    return timed


def _find_stored_in_order(nodes: Iterable[Node], sinks: Mapping[Node, Node]) -> set[Node]:
    """Return the stores with `ttl` whose deletions reach another store as a stream, among other records of their key.

    A store with `ttl` always keeps the order of each of its own keys. That is not enough once the deletions have met
    the records of another input, or have passed an internal topic, which can give several rows the same key.
    """
    stored: set[Node] = set()
    # By node: the stores with `ttl` whose deletions change its results, and two subsets of them.
    reaching: dict[Node, set[Node]] = {}
    streamed: dict[Node, set[Node]] = {}
    mixed: dict[Node, set[Node]] = {}
    for node in nodes:
        senders = list_senders(node, sinks)
        if node.operation == "table_lookup":  # changes of the table cause no results
            senders = senders[:1]
        expiring = {store for sender in senders for store in reaching[sender]}
        if node.operation == "to_stream":
            streamed[node] = expiring
        else:
            streamed[node] = {store for sender in senders for store in streamed[sender]}
        if len(senders) > 1 or node in sinks:
            mixed[node] = expiring
        else:
            mixed[node] = {store for sender in senders for store in mixed[sender]}
        if node.stores:
            stored |= streamed[node] & mixed[node]
        reaching[node] = (expiring | {node}) if node.arguments.get("ttl") else expiring
    return stored
