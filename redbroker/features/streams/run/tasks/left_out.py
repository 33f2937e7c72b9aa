"""Leaves out single results, where a failure is not simply that of the record that the task processes.

    what is due by time       has no record to skip
    a pair of a join          may fail because of the partner that was stored
    a change of a group       is in its table already, in another task

After a failure, the work is undone and repeated: results go on one by one, without those that have failed. If a change
of a row is left out, later operations still have the value before. It is stored, and the next change replaces that one.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.features.streams.run.functions import copy_if_mutable, treat_cancel_as_failure
from redbroker.features.streams.storage.stored_task import StateError

if TYPE_CHECKING:
    from redbroker.features.streams.plan.joins import Joiner
    from redbroker.features.streams.plan.nodes import Node
    from redbroker.features.streams.run.failures import Failures
    from redbroker.features.streams.run.operator import Operator
    from redbroker.features.streams.run.tasks.left_rows import LeftOutRows
    from redbroker.features.streams.state.records import Records


class Pair(NamedTuple):
    """The outcome of one call of a join function: its two values, and its result or its error.

    While failed work is repeated to find the cause, the wrapped function returns this instead of raising.
    """

    values: tuple[Any, Any]
    result: Any
    error: Exception | None


class FailedResult(NamedTuple):
    """A result that is left out.

    side   for a pair of a join: 0 or 1, the index of the value that is wrong. None if it is no pair, or if the record
           that is being processed gets the blame
    """

    node: Node
    key: Any
    value: Any
    error: Exception
    side: int | None = None


class LeftOut:
    """Finds the results of one task that fail, so that the work can be repeated without them.

    failed        the failed results by their paths; None unless the work is repeated
    source        the source of the record that is processed; None for what is due
    results       those that this repetition has left out
    is_complete   this repetition has found no further failure
    is_removal    this repetition has passed on a row that leaves its group
    path          the number of the current result, after the numbers of the results that have caused it
    """

    def __init__(self, failures: Failures, rows: LeftOutRows) -> None:
        self.failures = failures
        self.rows = rows
        self.failed: dict[tuple[int, ...], FailedResult] | None = None
        self.source: Node | None = None
        self.nodes: dict[Operator, Node] = {}
        self.guarded: set[Operator] = set()
        self.joiners: dict[str, tuple[Joiner, list[Any]]] = {}  # by name: the function, and its last good values
        self.begin_repetition()

    def begin_repetition(self) -> None:
        """Reset what is collected during one attempt to repeat failed work.

        A result is recognized in the next attempt by its path: its number, after the numbers of the results that have
        caused it. So the numbering must begin again in each attempt.
        """
        self.results: list[FailedResult] = []
        self.is_complete = True
        self.is_removal = False
        self.path: tuple[int, ...] = ()
        self.result_counts: Counter[tuple[int, ...]] = Counter()

    def wrap_joiner(self, name: str, function: Joiner) -> Joiner:
        """Wrap the function of a join, so that the value that makes it fail can be found.

        Normally, the wrapper behaves like `function`. While failed work is repeated (`self.failed` is not None), it
        never raises, and returns a `Pair` with both values and the result or error. It also keeps the last two values
        that were joined successfully, as partners with which to test suspects.

        An app that skips no failures gets `function` itself.
        """
        if not self.failures.continues:
            return function
        last_good_values: list[Any] = []
        self.joiners[name] = function, last_good_values

        def join(key: Any, left: Any, right: Any) -> Any:
            is_repeating = self.failed is not None
            values = (copy_if_mutable(left), copy_if_mutable(right)) if is_repeating else (left, right)
            try:
                result = function(key, left, right)
            except Exception as error:
                if not is_repeating:
                    raise
                return Pair(values, result=None, error=error)
            if left is not None and right is not None:
                last_good_values[:] = values
            return Pair(values, result, error=None) if is_repeating else result

        return join

    def install_guards(self, operators: Mapping[Node, Operator]) -> None:
        """Put a `Guard` behind each join, and behind each operation whose row changes can be left out after a failure.

        A guard passes results on, and can leave out single ones that fail. An app that skips no failures normally needs
        no guards, and so does not pay for them.
        """
        self.nodes = {operator: node for node, operator in operators.items()}
        for node, operator in operators.items():
            if (node.row_serdes and self.rows.are_possible) or node.name in self.joiners:
                operator.next[:] = [Guard(self, node, list(operator.next)).process]
                self.guarded.add(operator)

    @contextmanager
    def guard_temporarily(self, operator: Operator) -> Iterator[None]:
        """Pass an operator's results through a `Guard` within the `with` block, unless it has one already.

        A guard can leave out single results that fail. Any operator needs that for the results of its timers and
        windows, because these have no input record that could be skipped instead.
        """
        original_next = operator.next
        if operator not in self.guarded:
            operator.next = [Guard(self, self.nodes[operator], original_next).process]
        try:
            yield
        finally:
            operator.next = original_next


class Guard:
    """Passes the results of one operation to the next operators.

    While failed work is repeated, it passes them one by one, notes those that fail, and leaves these out the next time.
    """

    def __init__(self, left_out: LeftOut, node: Node, next_operators: Sequence[Callable[[Records], Any]]) -> None:
        self._left_out = left_out
        self._node = node
        self._next = next_operators
        self._upstream_by_side = [left_out.failures.find_upstream(parent) for parent in node.parents]

    async def process(self, records: Records) -> None:
        """Pass results to the next operators, without those that have failed in an earlier attempt.

        Normally, the batch is passed on whole. Results go one by one in two cases. Failed work is being repeated
        (`LeftOut.failed` is not None), to find the results that fail. Or an earlier change of one of their rows was
        left out, so their old values must be corrected.
        """
        left_out = self._left_out
        node = self._node
        has_left_out_row = node.row_serdes is not None and await left_out.rows.has_left_out_row(node, records)
        if left_out.failed is None and not has_left_out_row:
            await self._forward(records)
        else:
            await self._forward_one_by_one(records, has_left_out_row=has_left_out_row)

    async def _forward_one_by_one(self, records: Records, *, has_left_out_row: bool) -> None:
        """Pass on each result alone, skip those that failed in an earlier attempt, and note those that fail now.

        New failures are added to `LeftOut.failed`, so that the work is repeated once more without them. An error is
        raised instead if leaving out a result cannot help.

        `has_left_out_row` says that the next operators have missed a change of one of these rows. The old value of such
        a row is replaced by the value that they saw last.
        """
        left_out = self._left_out
        parent_path = left_out.path
        new_failures = []
        has_passed = False  # whether any of the results was forwarded without an error
        for wrapped in records.split_into_single():
            # After a join, `pair` is the call of the join function that gave the new value, `old_pair` the old value.
            result, pair, old_pair = _unwrap_pairs(wrapped)
            restored = left_out.rows.restore_old_value(self._node, result) if has_left_out_row else None
            if restored is not None:
                result = restored
                old_pair = None
            path = self._begin_result(result, parent_path)
            try:
                if left_out.failed and path in left_out.failed:
                    await self._leave_out(left_out.failed[path], result, pair)
                else:
                    with treat_cancel_as_failure():
                        _raise_join_error(pair, old_pair)
                        await self._forward(result)
                    has_passed = True
            except Exception as error:
                if not self._may_leave_out(error, old_pair):
                    raise
                new_failures.append((path, result.keys[0], pair, error))
            finally:
                left_out.path = parent_path
        # The blame is assigned last, because it depends on whether other results have passed.
        for path, key, pair, cause in new_failures:
            assert left_out.failed is not None
            left_out.failed[path] = self._assign_blame(key, pair, cause, has_passed)
            left_out.is_complete = False

    def _begin_result(self, result: Records, parent_path: tuple[int, ...]) -> tuple[int, ...]:
        """Make a single result the current one, and return its path, by which the next attempt recognizes it.

        The path (2, 1) means the first result that the second result of an earlier operation has caused.

        This also notes if the result removes a row from its group, because `_assign_blame` must know that.
        """
        left_out = self._left_out
        left_out.result_counts[parent_path] += 1
        left_out.path = (*parent_path, left_out.result_counts[parent_path])
        # Here, the values of a source are changes of a grouped table. Without a new value, the row leaves its group.
        if self._node.operation == "source" and result.values[0].new is None:
            left_out.is_removal = True
        return left_out.path

    def _may_leave_out(self, error: Exception, old_pair: Pair | None) -> bool:
        """Return whether a result that has failed with `error` may be left out. If not, the error must be raised.

        `old_pair` has the two values whose join gave the row's previous value, or is None if there was no such join.
        """
        is_repeating = self._left_out.failed is not None
        if not is_repeating or isinstance(error, StateError):
            return False
        # If the row's previous value was joined with the same partner, the input record's new value is the wrong one.
        had_partner = old_pair is not None and None not in old_pair.values
        has_input_record = self._left_out.source is not None  # results of timers and windows have none
        is_input_record_wrong = had_partner and has_input_record
        return not is_input_record_wrong

    async def _forward(self, records: Records) -> None:
        for process_next in self._next:
            await process_next(records)

    async def _leave_out(self, failure: FailedResult, result: Records, pair: Pair | None) -> None:
        """Note a single result for a dead letter instead of passing it on. If it changes a row, keep the old value."""
        if pair is None:
            failure = failure._replace(value=result.values[0])
        self._left_out.results.append(failure)
        if self._node.row_serdes is not None:
            await self._left_out.rows.keep_old_value(self._node, result)

    def _assign_blame(self, key: Any, pair: Pair | None, error: Exception, has_passed: bool) -> FailedResult:
        """Decide which value has made a result fail, and return the result to leave out.

        Raises `error` if the record that the task processes is to blame, so that it fails as a whole. `has_passed` says
        that this record has other results that did not fail. `pair` has the joined values, or is None if the result is
        not from a join. Side 0 is the left one, and 1 the right one. `left_out.source` is the source node of the record
        that the task processes, or None for results of timers and windows.
        """
        left_out = self._left_out
        node = self._node
        if pair is None:
            # If a result fails after an aggregate, the record that has changed the aggregate is to blame. But a row
            # that leaves its group must still be subtracted, so then only the result is left out.
            must_subtract_row = left_out.is_removal and node.operation != "join"
            if left_out.source and node.parents and not must_subtract_row:
                raise error
            return FailedResult(node, key, value=None, error=error)
        is_from_side = [left_out.source in self._upstream_by_side[0], left_out.source in self._upstream_by_side[-1]]
        record_side = _find_only_true(is_from_side)  # None if the record can reach both sides, or there is none
        is_wrong = []
        for side in (0, 1):
            is_fine = self._joins_with_other_value(key, pair, side) or (has_passed and side == record_side)
            is_wrong.append(not is_fine)
        if None in pair.values:  # without a partner, only the value that is there can be wrong
            is_wrong = [value is not None for value in pair.values]
        wrong_side = _find_only_true(is_wrong)
        if node.operation != "join":  # the row of a table cannot be replaced, so the record has no result
            if wrong_side == 1:
                error.add_note("The row that it is joined with is wrong. Fix: correct the row, then resend the record.")
            if left_out.source:
                raise error
            wrong_side = 0
        elif wrong_side is None:  # a join of streams, and either value could be the wrong one
            error.add_note(f"It or its partner is wrong, so {node.name} keeps both: {pair.values!r:.500}")
            if left_out.source:
                return FailedResult(node, key, value=None, error=error)
            wrong_side = 0
        elif wrong_side == record_side:
            raise error
        return FailedResult(node, key, pair.values[wrong_side], error, side=wrong_side)

    def _joins_with_other_value(self, key: Any, pair: Pair, side: int) -> bool:
        """Return whether the joiner that has failed for a pair accepts the value of `side` with another partner.

        It tries the last good value of the other side, and the value itself. False if the joiner has not failed, or if
        the pair lacks a value.
        """
        if pair.error is None or None in pair.values:
            return False
        function, last_good_values = self._left_out.joiners[self._node.name]
        value = pair.values[side]
        partners = [last_good_values[1 - side], value] if last_good_values else [value]
        for partner in partners:
            left, right = (value, partner) if side == 0 else (partner, value)
            with suppress(Exception):
                function(key, copy_if_mutable(left), copy_if_mutable(right))
                return True
        return False


def _unwrap_pairs(record: Records) -> tuple[Records, Pair | None, Pair | None]:
    """Replace the `Pair`s in a single record by their results.

    Return the record, the pair of its value, and the pair of its previous value; None for what was no pair.
    """
    pair = None
    old_pair = None
    if isinstance(record.values[0], Pair):
        pair = record.values[0]
        record = record._replace(values=[pair.result])
    if record.old and isinstance(record.old[0], Pair):
        old_pair = record.old[0]
        record = record._replace(old=[old_pair.result])
    return record, pair, old_pair


def _raise_join_error(*pairs: Pair | None) -> None:
    """Raise the first error that the join function has raised for one of these pairs, if there is any."""
    for pair in pairs:
        if pair is not None and pair.error is not None:
            raise pair.error


def _find_only_true(flags: list[bool]) -> int | None:
    """Return the index of the true flag if there is exactly one, and otherwise None."""
    return flags.index(True) if flags.count(True) == 1 else None
