"""Flushes each `DiamondJoin` when it has all changes that one record causes.

An operator passes a record to one branch after the other. As long as a later branch leads to a join, the join is held.
After the last branch that leads to it, the join is flushed, also if this branch has dropped the record.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING

from redbroker.features.streams.run.operators.diamond_join import DiamondJoin

if TYPE_CHECKING:
    from redbroker.features.streams.plan.nodes import Node
    from redbroker.features.streams.run.operator import Operator
    from redbroker.features.streams.state.records import Records


Process = Callable[["Records"], Awaitable[None]]


def connect_diamonds(operators: Mapping[Node, Operator], children: Mapping[Node, Sequence[Node]]) -> None:
    """Wrap the connections that lead to a `DiamondJoin`, so that they hold or flush it. Others stay as they are.

    `operators` has parents before their children. `children` has the node behind each item of an operator's `next`.
    """
    joins = [operator for operator in operators.values() if isinstance(operator, DiamondJoin)]
    if not joins:
        return
    reached: dict[Node, set[Operator]] = {}  # the operator of each node, and all operators behind it
    for node in reversed(list(operators)):
        operator = operators[node]
        reached_later: set[Operator] = set()  # through the branches after the current one
        for index, child in reversed(list(enumerate(children[node]))):
            if not reached[child].isdisjoint(joins):
                held = [join for join in joins if join in reached_later]
                operator.next[index] = _wrap_branch(operator.next[index], held, joins)
            reached_later |= reached[child]
        reached[node] = {operator, *reached_later}


def _wrap_branch(process: Process, held: Sequence[DiamondJoin], joins: Sequence[DiamondJoin]) -> Process:
    """Return a function that holds some joins, passes records to a branch, and then flushes all that are not held.

    `joins` are in the order of the topology, because a join needs the changes of those before it.
    """

    async def process_branch(records: Records) -> None:
        for join in held:
            join.hold_count += 1
        try:
            await process(records)
            for join in joins:
                await join.flush()
        finally:
            for join in held:
                join.hold_count -= 1

    return process_branch
