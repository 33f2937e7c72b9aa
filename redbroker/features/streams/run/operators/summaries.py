"""The aggregates that RedBroker brings along: `sum`, `mean`, `min`, `max` and `top`. Their results are those of SQL.

Each is an ordinary aggregate with a state, of which the application sees only the result. Operators convert the states
that they forward. A stored state has a form that `Types.value` decodes as the result, for views and queries:

    min, max, top, a sum of ints   the result itself
    other sums, mean               @[["float"],"2 0 0 5"]⏎2.5    decoders ignore the `Total` after the type's name

The functions are closures, because `plan/fingerprint.py` finds the application's functions only there.
"""

from collections.abc import Callable
from decimal import Context, Decimal
from itertools import groupby
from numbers import Integral, Real
from operator import itemgetter
from typing import TYPE_CHECKING, Any, NamedTuple

from pydantic_core import from_json

from redbroker.client.values.serdes import NO_RESULT, Serde, encode_json
from redbroker.features.streams.run.operators.aggregate import Aggregate
from redbroker.features.streams.state.records import Records

if TYPE_CHECKING:
    from redbroker.features.streams.run.context import TaskContext

Pick = Callable[[Any, Any], Any]
"""Gets the key and the value of a record, and returns what is summed or compared."""
Step = Callable[[Any, Any, Any], Any]

NOTHING = object()
"""The state of a group whose records have had no number."""
EXACT = Context(prec=2_000)
"""Adds any floats without rounding: their digits range from 1e308 to 1e-1074."""
DECIMAL_MEAN = Context(prec=28)
"""Python's default precision, whatever the application has set."""
PLAIN_TYPES = frozenset((int, float, str, Decimal))


class Total(NamedTuple):
    """The exact sum of some numbers. So it does not depend on their order, and a subtracted one leaves no trace.

    The counts of floats and Decimals among the numbers decide the type of the result.
    """

    number_count: int
    float_count: int
    decimal_count: int
    amount: Decimal


class Summary(NamedTuple):
    """One of the aggregates.

    name       the name of the operation
    pick       returns None for a record that is left out
    update     `update(key, value, state)` returns the state with a record
    merge      `merge(key, one, other)` returns the state of two sessions
    subtract   `subtract(key, value, state)` returns the state without a row. None if that cannot be computed
    finish     returns the result of a state other than `NOTHING`
    serde      stores a state other than `NOTHING`
    """

    name: str
    pick: Pick
    update: Step
    merge: Step
    subtract: Step | None
    finish: Callable[[Any], Any]
    serde: Serde

    def initial(self) -> Any:
        """Return the first state."""
        return NOTHING

    def make_serde(self, *, keeps_nothing: bool = False) -> Serde:
        """Return the serde of all states. `NOTHING` deletes its row, unless `keeps_nothing`.

        Sessions and sliding windows keep it, because a record without a number also decides where they begin and end.
        """
        encode_state, decode_state = self.serde
        stored_nothing = NO_RESULT if keeps_nothing else None

        def encode(state: Any) -> bytes | None:
            return stored_nothing if state is NOTHING or state is None else encode_state(state)

        def decode(data: bytes | None) -> Any:
            return NOTHING if data is None or data == NO_RESULT else decode_state(data)

        return Serde(encode, decode)

    def convert_to_results(self, records: Records) -> Records:
        """Replace the states in some records with their results."""
        finish = self.finish

        def convert(states: Any) -> list[Any]:
            return [None if state is None or state is NOTHING else finish(state) for state in states]

        old_results = None if records.old is None else convert(records.old)
        return records._replace(values=convert(records.values), old=old_results)

    def convert_to_window_results(self, records: Records) -> Records:
        """Replace the states of windows with their results, and leave out the windows that have never had one."""
        results = self.convert_to_results(records)
        old_results = results.old or [None] * len(results.keys)
        pairs = zip(results.values, old_results, strict=True)
        return results.select_where([new is not None or old is not None for new, old in pairs])


class SummaryAggregate(Aggregate):
    """Keeps one summary per key, without windows. A record without a number changes nothing, and has no result."""

    def __init__(self, task: TaskContext, store: str, key: Serde, summary: Summary) -> None:
        super().__init__(task, store, key, summary.make_serde(), summary.initial, summary.update)
        self.convert_results = summary.convert_to_results
        self._pick = summary.pick

    async def process(self, records: Records) -> None:
        """Add the records that have a number to the summaries of their keys, and forward the changes."""
        records = self._counts.skip_incomplete(self._name, records, needs_value=True)
        pick = self._pick
        has_number = [pick(key, value) is not None for key, value in zip(records.keys, records.values, strict=True)]
        await super().process(records if all(has_number) else records.select_where(has_number))


def _leave_out_missing(function: Pick) -> Pick:
    """Return a version of a function that returns None in place of NaN, and Python's numbers in place of numpy's."""

    def pick(key: Any, value: Any) -> Any:
        picked = function(key, value)
        if picked is None or picked != picked:  # only NaN differs from itself
            return None
        if type(picked) in PLAIN_TYPES or type(picked) is bool or not isinstance(picked, Real):
            return picked
        return int(picked) if isinstance(picked, Integral) else float(picked)

    return pick


def _make_summary(
    name: str,
    pick: Pick,
    make_state: Callable[[Any, Any], Any],
    combine: Step,
    serde: Serde,
    finish: Callable[[Any], Any] = lambda state: state,
) -> Summary:
    """Build a summary. `make_state(picked, value)` is the state of a record, `combine(key, one, other)` of two."""

    def merge(key: Any, one: Any, other: Any) -> Any:
        if one is NOTHING:
            return other
        return one if other is NOTHING else combine(key, one, other)

    def update(key: Any, value: Any, state: Any) -> Any:
        picked = pick(key, value)
        if picked is None:
            return state
        added = make_state(picked, value)
        return added if state is NOTHING else combine(key, state, added)

    return Summary(name, pick, update, merge, subtract=None, finish=finish, serde=serde)


# --- sum and mean ----------------------------------------------------------------------------------------------------


def make_sum(function: Pick, serde: Serde) -> Summary:
    """Return the summary `sum` for streams. While all numbers are ints, the state is their sum, which is faster."""
    total_serde = _make_total_serde(_compute_sum)

    def make_state(number: Any, value: Any) -> int | Total:
        return number if type(number) is int else _make_total(number)

    def combine(key: Any, one: Any, other: Any) -> Any:
        if type(one) is int and type(other) is int:
            return one + other
        return _add_totals(_make_total(one), _make_total(other))

    def finish(state: Any) -> Any:
        return state if type(state) is int else _compute_sum(state)

    def encode(state: Any) -> bytes | None:
        return serde.encode(state) if type(state) is int else total_serde.encode(state)

    def decode(data: Any) -> Any:
        return total_serde.decode(data) if data.startswith(b"@") else int(data)

    return _make_summary("sum", _leave_out_missing(function), make_state, combine, Serde(encode, decode), finish)


def make_table_sum(function: Pick) -> Summary:
    """Return the summary `sum` for tables. It counts its numbers, to notice when the last one has left."""
    return _make_total_summary("sum", function, _compute_sum)


def make_mean(function: Pick) -> Summary:
    """Return the summary `mean`."""
    return _make_total_summary("mean", function, _compute_mean)


def _make_total_summary(name: str, function: Pick, finish: Callable[[Total], Any]) -> Summary:
    """Return a summary whose state is a `Total`."""
    pick = _leave_out_missing(function)

    def subtract(key: Any, value: Any, total: Any) -> Any:
        number = pick(key, value)
        if number is None:
            return total
        if total.number_count == 1:
            return NOTHING
        _, float_count, decimal_count, amount = _make_total(number)
        return _add_totals(total, Total(-1, -float_count, -decimal_count, amount.copy_negate()))

    summary = _make_summary(
        name,
        pick,
        make_state=lambda number, value: _make_total(number),
        combine=lambda key, one, other: _add_totals(one, other),
        serde=_make_total_serde(finish),
        finish=finish,
    )
    return summary._replace(subtract=subtract)


def _make_total(number: Any) -> Total:
    """Return the total of one number; a `Total` is returned itself. Raises TypeError or ValueError otherwise."""
    if type(number) is Total:
        return number
    if not isinstance(number, int | float | Decimal):
        raise TypeError(
            f"sum and mean need a number, not {type(number).__name__}. Fix: pass a function that returns an int, a"
            " float or a Decimal"
        )
    amount = Decimal(number)
    if not amount.is_finite():
        raise ValueError("an infinite number cannot be summed. Fix: return None for it")
    return Total(1, int(isinstance(number, float)), int(isinstance(number, Decimal)), amount)


def _add_totals(one: Total, other: Total) -> Total:
    return Total(
        one.number_count + other.number_count,
        one.float_count + other.float_count,
        one.decimal_count + other.decimal_count,
        EXACT.add(one.amount, other.amount),
    )


def _compute_sum(total: Total) -> int | float | Decimal:
    """Return a float if one of the numbers is a float, else a Decimal if one is a Decimal, and else an int."""
    if total.float_count > 0:
        return float(total.amount)
    if total.decimal_count > 0:
        return total.amount
    whole = int(total.amount)
    return whole if whole == total.amount else float(total.amount)  # a changed function can leave a fraction


def _compute_mean(total: Total) -> float | Decimal:
    """Return a Decimal if the sum is one, and else a float."""
    if total.decimal_count > 0 and total.float_count <= 0:
        return DECIMAL_MEAN.divide(total.amount, total.number_count)
    numerator, denominator = total.amount.as_integer_ratio()
    return numerator / (denominator * total.number_count)


def _make_total_serde(finish: Callable[[Total], Any]) -> Serde:
    """Return the serde that stores a `Total` together with its result."""

    def encode(total: Total) -> bytes:
        result = finish(total)
        result_json = encode_json(str(result) if isinstance(result, Decimal) else result) or b""
        type_line = '@[["{}"],"{} {} {} {}"]\n'.format(type(result).__name__, *total)
        return type_line.encode() + result_json

    def decode(data: Any) -> Total:
        type_line, _, _ = data.partition(b"\n")
        _, fields = from_json(type_line[1:])
        number_count, float_count, decimal_count, amount = fields.split()
        return Total(int(number_count), int(float_count), int(decimal_count), Decimal(amount))

    return Serde(encode, decode)


# --- min, max and top ------------------------------------------------------------------------------------------------


def make_extreme(choose: Callable[[Any, Any], Any], function: Pick, serde: Serde) -> Summary:
    """Return the summary `min` or `max`. `choose` is Python's function of that name."""
    return _make_summary(
        choose.__name__,
        _leave_out_missing(function),
        make_state=lambda picked, value: picked,
        combine=lambda key, one, other: choose(one, other),
        serde=serde,
    )


def make_top(n: int, function: Pick, distinct: Pick | None, serde: Serde) -> Summary:
    """Return the summary `top`. Its state is the list of the `n` highest values.

    Of the values for which `distinct` returns the same, only the highest is listed.
    """
    pick = _leave_out_missing(function)
    take_first = itemgetter(slice(n))  # in this form, `n` is part of the fingerprint

    def combine(key: Any, one: list[Any], other: list[Any]) -> Any:
        ranked = _rank([(pick(key, value), value) for value in (*one, *other)], serde)
        if distinct is not None:
            ranked = _keep_first_of_each(ranked, [distinct(key, value) for value in ranked])
        return take_first(ranked)

    return _make_summary("top", pick, make_state=lambda picked, value: [value], combine=combine, serde=serde)


def _rank(pairs: list[tuple[Any, Any]], serde: Serde) -> list[Any]:
    """Return the values of (number, value) pairs, by descending number. Ties are in ascending order of the values."""
    encode = serde.adapt_for_other_apps().encode

    def compute_tie_order(value: Any) -> Any:
        return _make_comparable(from_json(encode([value]) or b""))

    pairs = [pair for pair in pairs if pair[0] is not None]  # a changed function may leave out a stored value
    pairs.sort(key=itemgetter(0), reverse=True)
    ranked = []
    for _, tied_pairs in groupby(pairs, key=itemgetter(0)):
        tied_values = [value for _, value in tied_pairs]
        if len(tied_values) > 1:
            tied_values.sort(key=compute_tie_order)
        ranked += tied_values
    return ranked


def _make_comparable(value: Any) -> tuple[int, Any]:
    """Return a sort key for parsed JSON: null, then numbers, strings, arrays, and objects field by field."""
    if value is None or value != value:
        return 0, 0
    if isinstance(value, str):
        return 2, value
    if isinstance(value, list):
        return 3, [_make_comparable(item) for item in value]
    if isinstance(value, dict):
        return 4, [(name, _make_comparable(item)) for name, item in value.items()]
    return 1, value


def _keep_first_of_each(values: list[Any], identities: list[Any]) -> list[Any]:
    """Return the values whose identity no earlier value has. Identities need not be hashable."""
    return [value for index, value in enumerate(values) if identities.index(identities[index]) == index]
