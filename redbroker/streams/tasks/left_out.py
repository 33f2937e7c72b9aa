"""Leaves out single results, where a failure is not simply that of the record that the task processes.

    what is due by time       has no record to skip
    a pair of a join          may fail because of the partner that was stored
    a change of a group       is in its table already, in another task

After a failure, the work is undone and repeated: results go on one by one, without those that have failed. If a change
of a row is left out, later operations still have the value before. It is stored, and the next change replaces that one.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.engine.streams.stored_task import StateError
from redbroker.streams.functions import cancelled_as_failure, own_copy

if TYPE_CHECKING:
    from redbroker.streams.failures import Failures
    from redbroker.streams.joins import Joiner
    from redbroker.streams.operator import Operator
    from redbroker.streams.records import Records
    from redbroker.streams.tasks.left_rows import LeftRows
    from redbroker.streams.topology import Node


class Pair(NamedTuple):
    """What a joiner returns while the work is repeated: its two values, and its result or its error."""

    values: tuple[Any, Any]
    result: Any
    error: Exception | None


class Failed(NamedTuple):
    """A result that is left out. `side`: of a pair, the place of the value that is wrong, unless that just came."""

    node: Node
    key: Any
    value: Any
    error: Exception
    side: int | None = None


class LeftOut:
    """The results of one task that are left out.

    failed    by their numbers; None unless the work is repeated
    source    of the record that is processed; None for what is due
    """

    def __init__(self, failures: Failures, rows: LeftRows) -> None:
        self.failures = failures
        self.rows = rows
        self.failed: dict[tuple[int, ...], Failed] | None = None
        self.source: Node | None = None
        self.nodes: dict[Operator, Node] = {}
        self.guarded: set[Operator] = set()
        self.joiners: dict[str, tuple[Joiner, list[Any]]] = {}  # with the last values that each has joined
        self.begin()

    def begin(self) -> None:
        """Count the results from the first one. Those that a result causes have its number before their own."""
        self.results: list[Failed] = []
        self.is_complete = True
        self.is_removal = False
        self.number: tuple[int, ...] = ()
        self.counts: Counter[tuple[int, ...]] = Counter()

    def joiner(self, name: str, function: Joiner) -> Joiner:
        """The function of a join, which returns a `Pair` while the work is repeated."""
        if not self.failures.continues:
            return function
        good: list[Any] = []
        self.joiners[name] = function, good

        def join(key: Any, left: Any, right: Any) -> Any:
            values = (left, right) if self.failed is None else (own_copy(left), own_copy(right))
            try:
                result = function(key, left, right)
            except Exception as error:
                if self.failed is None:
                    raise
                return Pair(values, None, error)
            if left is not None and right is not None:
                good[:] = values
            return result if self.failed is None else Pair(values, result, None)

        return join

    def watch(self, operators: Mapping[Node, Operator]) -> None:
        """Begin to take the results of joins and groups. That costs nothing in an app that stops at failures."""
        self.nodes = {operator: node for node, operator in operators.items()}
        for node, operator in operators.items():
            if (node.rows and self.rows.are_possible) or node.name in self.joiners:
                operator.next[:] = [Guard(self, node, list(operator.next)).process]
                self.guarded.add(operator)

    @contextmanager
    def of(self, operator: Operator) -> Iterator[None]:
        """Take what is due at an operator."""
        before = operator.next
        if operator not in self.guarded:
            operator.next = [Guard(self, self.nodes[operator], before).process]
        try:
            yield
        finally:
            operator.next = before


class Guard:
    """Passes on the results of one operation."""

    def __init__(self, left_out: LeftOut, node: Node, following: Sequence[Callable[[Records], Any]]) -> None:
        self._all = left_out
        self._node = node
        self._following = following
        self._sides = [left_out.failures.before(each) for each in node.parents]

    async def process(self, records: Records) -> None:
        """Pass on results. Raises if the record that the task processes is known to be wrong."""
        run = self._all
        node = self._node
        is_stored = node.rows is not None and await run.rows.has_some(node, records)
        if run.failed is None and not is_stored:
            for each in self._following:
                await each(records)
            return
        outer = run.number
        failed = []
        has_passed = False
        for one in records.one_by_one():
            pairs = [each[0] if each and isinstance(each[0], Pair) else None for each in (one.values, one.old)]
            pair, before = pairs
            one = one._replace(values=[pair.result] if pair else one.values, old=[before.result] if before else one.old)
            if is_stored and (earlier := run.rows.take(node, one)):
                one = earlier
                before = None
            run.counts[outer] += 1
            run.number = number = (*outer, run.counts[outer])
            run.is_removal |= node.operation == "source" and one.values[0].new is None
            try:
                if run.failed and (found := run.failed.get(number)):
                    run.results.append(found._replace(value=one.values[0]) if pair is None else found)
                    if node.rows is not None:
                        await run.rows.keep(node, one)
                    continue
                with cancelled_as_failure():
                    if cause := (pair and pair.error) or (before and before.error):
                        raise cause
                    for each in self._following:
                        await each(one)
                has_passed = True
            except Exception as error:
                # If the partner was joined with the row before, the new row is wrong.
                was_joined = before is not None and None not in before.values
                if run.failed is None or isinstance(error, StateError) or (was_joined and run.source):
                    raise
                failed.append((number, one.keys[0], pair, error))
            finally:
                run.number = outer
        for number, key, pair, cause in failed:
            assert run.failed is not None
            run.failed[number] = self._judge(key, pair, cause, has_passed)
            run.is_complete = False

    def _judge(self, key: Any, pair: Pair | None, error: Exception, has_passed: bool) -> Failed:
        """Decide which value is wrong. `has_passed`: the record that has come has other results."""
        run = self._all
        node = self._node
        if pair is None:
            if run.source and node.parents and not (run.is_removal and node.operation != "join"):
                raise error  # behind a total: its new row is wrong. But one that goes must be subtracted
            return Failed(node, key, None, error)
        has_come = [run.source in self._sides[0], run.source in self._sides[-1]]
        come = has_come.index(True) if has_come.count(True) == 1 else None
        is_fine = [self._works(key, pair, side) or (has_passed and side == come) for side in (0, 1)]
        if None in pair.values:
            is_fine = [each is None for each in pair.values]
        wrong = is_fine.index(False) if is_fine.count(False) == 1 else None
        if node.operation != "join":  # the row of a table cannot be replaced, so the record has no result
            if wrong == 1:
                error.add_note("The row that it is joined with is wrong. Fix: correct the row, then resend the record.")
            if run.source:
                raise error
            wrong = 0
        elif wrong is not None and wrong == come:
            raise error
        elif wrong is None:
            error.add_note(f"It or its partner is wrong, so {node.name} keeps both: {pair.values!r:.500}")
        if wrong is None and run.source:
            return Failed(node, key, None, error)
        return Failed(node, key, pair.values[wrong or 0], error, wrong or 0)

    def _works(self, key: Any, pair: Pair, side: int) -> bool:
        """Whether the joiner that has failed accepts a value with another: the last good one, or itself."""
        function, good = self._all.joiners[self._node.name]
        own = pair.values[side]
        for other in (*good[1 - side : 2 - side], own) if pair.error and None not in pair.values else ():
            with suppress(Exception):
                function(key, *map(own_copy, (other, own) if side else (own, other)))
                return True
        return False
