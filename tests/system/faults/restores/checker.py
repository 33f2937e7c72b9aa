"""What must be true after the restores. An order is *kept* if the database of the shop has it at the end.

effect-missing     each kept order has its invoice, its row in the ledger, its reminder and the effect of its job
effect-doubled     no order has an effect twice, even if it is not kept
out-of-order       the invoices and the ledger rows of a customer's kept orders are in the order of these
wrong-last-value   a customer's last record in a topic is not older than the last kept order
not-repaired       all that is true soon after each fault, and not only after a later one
sent-unconfirmed   no new event goes to an emptied Redis before the command
twin-resent        a twin sends no event again that had left its outbox
twin-repeated      after a twin, no group reads a record again that it had committed
unreported         the list of problems says what was repaired, and that events wait for an emptied Redis
false-report       it reports no loss of a store that has lost nothing, and no loss beyond the repair of one store
needs-person       no process ends by itself or fails to stop, each outbox gets empty, and the command succeeds

If a restore has undone a finished job, the list of problems must say so. A person then runs `group seek`.
"""

from collections import Counter
from dataclasses import dataclass
from typing import Any

from tests.system.faults.restores.orders import name_customer
from tests.system.faults.verdict import Verdict

EFFECTS = ("invoiced", "booked", "reminded", "confirmed")
ORDERED_EFFECTS = ("invoiced", "booked")
ORDERED_EVENTS = ("placed", "billed")
GROUP_COMMIT_S = 5.0
"""A group commits a record within so long after it has read it."""
RESTORED = "restored"
RESENT = "resent"
OLDER_LOSS = "older loss"
NEW_CLUSTER = "new cluster"
LOST_JOBS = "lost jobs"
"""These five end the ids of problems, after the name of a group, queue or service."""

Op = dict[str, Any]


@dataclass(frozen=True)
class Ending:
    """What a run has left: its history, and the orders of each effect in the databases and of each event in Redis."""

    history: list[Op]
    effects: dict[str, list[int]]
    events: dict[str, list[int]]

    @property
    def kept_orders(self) -> set[int]:
        return set(self.effects.get("placed", ()))

    def select(self, f: str, *types: str) -> list[Op]:
        return [op for op in self.history if op["f"] == f and op["type"] in types]


def check(ending: Ending) -> Verdict:
    """Return all anomalies of a run."""
    verdict = Verdict()
    verdict.counts["orders"] = len(ending.kept_orders)
    verdict.counts["faults"] = len(ending.select("fault", "ok"))
    check_effects(ending, verdict)
    check_order(ending, verdict)
    check_last_values(ending, verdict)
    check_empty_redis(ending, verdict)
    for twin in ending.select("twin", "ok"):
        check_twin_sends(twin, verdict)
        check_twin_reads(twin, ending, verdict)
    check_problems(ending, verdict)
    check_unattended(ending, verdict)
    return verdict


def find_missing(ending: Ending) -> set[tuple[str, int]]:
    """Return the name and the order of each effect that must still come."""
    missing = set()
    for name in EFFECTS:
        orders = ending.kept_orders - set(ending.effects.get(name, ()))
        missing |= {(name, order) for order in orders}
    return missing


def check_effects(ending: Ending, verdict: Verdict) -> None:
    for name, order in sorted(find_missing(ending)):
        verdict.add("effect-missing", True, f"{order} is not {name}")
    for name in EFFECTS:
        for order, count in Counter(ending.effects.get(name, ())).items():
            if count > 1:
                verdict.add("effect-doubled", True, f"{order} is {name} {count} times")


def check_order(ending: Ending, verdict: Verdict) -> None:
    kept_orders = ending.kept_orders
    for name in ORDERED_EFFECTS:
        newest: dict[str, int] = {}
        for order in dict.fromkeys(ending.effects.get(name, ())):
            if order not in kept_orders:
                continue
            customer = name_customer(order)
            if order < newest.get(customer, 0):
                verdict.add("out-of-order", True, f"{order} is {name} after {newest[customer]}")
            else:
                newest[customer] = order


def check_last_values(ending: Ending, verdict: Verdict) -> None:
    """Check what a reader without an inbox ends with, such as a compacted topic. A trim may have left no record."""
    newest = {name_customer(order): order for order in sorted(ending.kept_orders)}
    for event in ORDERED_EVENTS:
        last = {name_customer(order): order for order in ending.events.get(event, ())}
        for customer, order in last.items():
            if order < newest.get(customer, 0):
                verdict.add("wrong-last-value", True, f"{event} ends with {order}, and not with {newest[customer]}")


def check_empty_redis(ending: Ending, verdict: Verdict) -> None:
    for empty in ending.select("empty", "ok"):
        for event, orders in empty["events"].items():
            for order in orders:
                if order >= empty["first_order"]:
                    verdict.add("sent-unconfirmed", True, f"{event} {order}")


def check_twin_sends(twin: Op, verdict: Verdict) -> None:
    """Compare the records before and after a twin. A deadline can come for the first time."""
    sent_orders = set(twin["sent_orders"])
    for event, orders in twin["events_after"].items():
        counts_before = Counter(twin["events_before"].get(event, ()))
        for order, count in Counter(orders).items():
            if order in sent_orders and count > max(counts_before[order], 1):
                verdict.add("twin-resent", True, f"{event} {order} after {twin['name']}")


def check_twin_reads(twin: Op, ending: Ending, verdict: Verdict) -> None:
    reads = ending.select("read", "ok")
    last_read_s = {(read["event"], read["order"]): read["at"] for read in reads if read["at"] < twin["since"]}
    sent_orders = set(twin["sent_orders"])
    for read in reads:
        if twin["since"] < read["at"] < twin["at"] and read["order"] in sent_orders:
            earlier_s = last_read_s.get((read["event"], read["order"]), read["at"])
            if earlier_s < twin["since"] - GROUP_COMMIT_S:
                verdict.add("twin-repeated", True, f"{read['event']} {read['order']} after {twin['name']}")


def check_problems(ending: Ending, verdict: Verdict) -> None:
    for listing in ending.select("problems", "fail"):
        verdict.add("unreported", True, f"{listing['expected']} is not in {listing['ids']}")
    for listing in ending.select("problems", "ok", "fail"):
        restored_stores = {op["store"] for op in ending.select("restore", "ok") if op["at"] < listing["at"]}
        for problem_id in listing["ids"]:
            if not list_needed_restores(problem_id) <= restored_stores:
                verdict.add("false-report", True, problem_id)


def list_needed_restores(problem_id: str) -> set[str]:
    """Return the stores that must have gone back for a problem to be true. Its id is `KIND:NAME:CAUSE`."""
    _, _, subject = problem_id.partition(":")
    name, _, cause = subject.partition(":")
    stores_by_cause = {RESTORED: {name}, RESENT: {"redis"}, NEW_CLUSTER: {"redis"}, OLDER_LOSS: {name, "redis"}}
    stores_by_cause[LOST_JOBS] = {"shop"}
    return stores_by_cause.get(cause, set())


def check_unattended(ending: Ending, verdict: Verdict) -> None:
    for op in ending.select("catch-up", "fail"):
        verdict.add("not-repaired", True, f"{op['count']} effects after {op['name']}, such as {op['example']}")
    for op in ending.select("process", "exit", "hang"):
        verdict.add("needs-person", True, f"{op['process']}: {op['type']}")
    for op in ending.select("outbox", "fail"):
        verdict.add("needs-person", True, f"events stay in the outbox of {op['service']}")
    for op in ending.select("command", "fail"):
        verdict.add("needs-person", True, op["output"])
