"""Compares what the services have stored with what the writers have committed. It knows nothing of RedBroker."""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple


class Row(NamedTuple):
    """An order, or its effect in a later service. Each order has its own `number`."""

    key: str
    number: int


def find_violations(
    orders: Sequence[Row], rolled_back: Collection[int], effects_by_table: Mapping[str, Sequence[Row]]
) -> list[str]:
    """Return one line for each broken promise. The rows of a key must be in the order in which they were stored.

    `rolled_back` has the numbers that the writers have meant to roll back. The table of orders does not replace it:
    a driver that commits a savepoint too early stores the order together with its event.
    """
    violations = []
    committed = [order for order in orders if order.number not in rolled_back]
    if not committed:
        violations.append("no order was committed, so the run shows nothing")
    for table, effects in effects_by_table.items():
        table_violations = _check_counts(committed, rolled_back, effects) + _check_order(committed, effects)
        violations.extend(f"{table}: {violation}" for violation in table_violations)
    return violations


def _check_counts(committed: Sequence[Row], rolled_back: Collection[int], effects: Sequence[Row]) -> list[str]:
    """Report each committed order that has not exactly one effect, and each effect without such an order."""
    violations = []
    counts = Counter(effects)
    for order in committed:
        count = counts.pop(order, 0)
        if count == 0:
            violations.append(f"{order.number} of {order.key} is lost")
        elif count > 1:
            violations.append(f"{order.number} of {order.key} is there {count} times")
    for effect in counts:
        reason = "was rolled back" if effect.number in rolled_back else "was never committed"
        violations.append(f"{effect.number} of {effect.key} {reason}")
    return violations


def _check_order(committed: Sequence[Row], effects: Sequence[Row]) -> list[str]:
    """Report each first effect that follows the effect of a later order with the same key."""
    violations = []
    positions = {order: position for position, order in enumerate(committed)}
    latest_by_key: dict[str, Row] = {}
    for effect in dict.fromkeys(effects):
        if effect not in positions:
            continue
        latest = latest_by_key.get(effect.key, effect)
        if positions[effect] < positions[latest]:
            violations.append(f"{effect.number} of {effect.key} comes after {latest.number}")
        else:
            latest_by_key[effect.key] = effect
    return violations
