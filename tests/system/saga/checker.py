"""Judges a run by the records in the topics, the customers' own history, and the states in the database.

| anomaly | what it is |
|---|---|
| undecided | an order is neither paid nor cancelled |
| cancelled-in-time | an order is cancelled, although its payment was acknowledged before its deadline's time |
| wrong-state | the state of an order is not that of its first event in the log |
| wrong-refund | a payment after the deadline has no refund, or another one has; or there are two |
| lost-payment | an acknowledged payment is not in the log |
| lost-deadline | an order has no deadline in the log |
| doubled-deadline | it has more than one, plus one for each kill that has found its row in the outbox |
| wrong-partition | the deadline is in another partition than the payment |
| early-deadline | the watcher has seen a deadline before its time, or its timestamp is earlier |
| late-deadline | with `late_s`: a deadline took longer than that, without the times in which no service ran |

The time of a deadline lies between the two lines of `place` in the history, plus `pay_within_s`. Each rule takes the
end of that span which cannot blame correct code.
"""

from collections import Counter
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from tests.system.faults.verdict import Verdict

EXACT_S = 0.002
"""Times are cut to milliseconds."""


class Event(NamedTuple):
    """A record of the saga's topic. `seen_at` is the time at which the watcher has first read it."""

    order: int
    type: str
    partition: int
    offset: int
    timestamp_ms: int
    seen_at: float


@dataclass
class Ending:
    """What a run has left. `refunds` has the order of each refund."""

    pay_within_s: float
    history: list[dict[str, Any]]
    events: list[Event]
    states: dict[int, str]
    refunds: list[int]

    def select(self, f: str, type_: str) -> list[dict[str, Any]]:
        return [op for op in self.history if (op["f"], op["type"]) == (f, type_)]


@dataclass
class Order:
    """All that is known about one order."""

    number: int
    earliest_due_at: float
    earliest_timestamp_ms: int
    latest_due_at: float = float("inf")
    paid_at: float | None = None
    sends_max: int = 1
    """An outbox sends a row again if its relay is killed, or loses Redis, before it has deleted the row."""
    payments: list[Event] = field(default_factory=list)
    deadlines: list[Event] = field(default_factory=list)

    @property
    def is_paid_in_time(self) -> bool:
        return self.paid_at is not None and self.paid_at < self.earliest_due_at - EXACT_S


def collect_orders(ending: Ending) -> list[Order]:
    orders = {}
    for op in ending.select("place", "invoke"):
        orders[op["order"]] = Order(op["order"], op["at"] + ending.pay_within_s, op["earliest_timestamp_ms"])
    for op in ending.select("place", "ok"):
        orders[op["order"]].latest_due_at = op["at"] + ending.pay_within_s
    for op in ending.select("pay", "ok"):
        orders[op["order"]].paid_at = op["at"]
    for op in ending.select("kill", "ok"):
        for number in op["orders_in_outbox"]:
            orders[number].sends_max += 1
    for event in ending.events:
        order = orders[event.order]
        events = order.payments if event.type == "paid" else order.deadlines
        events.append(event)
    return list(orders.values())


def check(ending: Ending, late_s: float | None = None) -> Verdict:
    """Return the anomalies, and count how the orders have ended."""
    verdict = Verdict()
    refund_counts = Counter(ending.refunds)
    longest_s = 0.0
    for order in collect_orders(ending):
        state = ending.states.get(order.number, "missing")
        anomalies = [*_check_state(order, state), *_check_log(order)]
        if order.deadlines:
            anomalies += _check_outcome(order, state, refund_counts[order.number])
            lateness_s = _measure_lateness(order, ending)
            longest_s = max(longest_s, lateness_s)
            if late_s is not None and lateness_s > late_s:
                anomalies.append("late-deadline")
        for name in anomalies:
            verdict.add(name, True, f"{state}, {refund_counts[order.number]} refunds: {order}")
        verdict.counts[state] += 1
        verdict.counts["sent again"] += len(order.deadlines) > 1
        verdict.counts["paid in time"] += order.is_paid_in_time
    verdict.counts["refunded"] = len(ending.refunds)
    verdict.notes.append(f"the latest deadline came {longest_s:.1f} s after its time")
    return verdict


def _check_state(order: Order, state: str) -> list[str]:
    if state not in ("paid", "cancelled"):
        return ["undecided"]
    if state == "cancelled" and order.is_paid_in_time:
        return ["cancelled-in-time"]
    return []


def _check_log(order: Order) -> list[str]:
    anomalies = []
    if order.paid_at is not None and not order.payments:
        anomalies.append("lost-payment")
    if not order.deadlines:
        anomalies.append("lost-deadline")
    if len(order.deadlines) > order.sends_max:
        anomalies.append("doubled-deadline")
    if len({event.partition for event in (*order.payments, *order.deadlines)}) > 1:
        anomalies.append("wrong-partition")
    for deadline in order.deadlines:
        is_seen_early = deadline.seen_at < order.earliest_due_at - EXACT_S
        if is_seen_early or deadline.timestamp_ms < order.earliest_timestamp_ms:
            anomalies.append("early-deadline")
    return anomalies


def _check_outcome(order: Order, state: str, refund_count: int) -> list[str]:
    """Compare the state and the refunds with the order of the events in the log."""
    deadline = order.deadlines[0]
    is_paid = any(payment.offset < deadline.offset for payment in order.payments)
    anomalies = []
    if state == ("cancelled" if is_paid else "paid"):
        anomalies.append("wrong-state")
    if refund_count != int(bool(order.payments) and not is_paid):
        anomalies.append("wrong-refund")
    return anomalies


def _measure_lateness(order: Order, ending: Ending) -> float:
    """Return for how long a deadline was due but not in the log, while a service ran."""
    deadline = order.deadlines[0]
    lateness_s = deadline.seen_at - order.latest_due_at
    for stop, start in zip(ending.select("downtime", "invoke"), ending.select("downtime", "ok"), strict=True):
        overlap_s = min(start["at"], deadline.seen_at) - max(stop["at"], order.latest_due_at)
        lateness_s -= max(0.0, overlap_s)
    return lateness_s
