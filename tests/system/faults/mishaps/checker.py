"""What must be true after the mishaps. It reads the databases, the dead letters, and what the handlers have noted.

effect-missing, effect-doubled   each effect of a stored order is in the databases once
effect-unexpected                and there is no other
order-lost                       an order that the web server has confirmed is stored
out-of-order                     the effects for one customer are in the order of the orders
good-dead-letter                 only the orders on which a service always fails are dead letters,
dead-letter-missing, -doubled    and each of them is one
attempt-used                     a good event is always in its first attempt
partition-taken, job-taken       work moves only when a process of its service starts, stops or is killed
slow-takeover                    the work of a killed process continues within 5 s
held-up                          good work starts within 5 s while only that of another customer fails
limited-job-repeated, -lost      a job with a limit runs again only after a kill, and then it does
needs-person                     no process ends by itself, fails to get ready or to stop; the repair succeeds
unlisted, false-warning          the list of problems keeps the rules of `list_checker.py`
"""

import math
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

from tests.system.faults.list_checker import Listing, Work, build_listing, check_listings
from tests.system.faults.mishaps.shop import (
    UNREACHABLE_ORDERS,
    is_declined,
    is_unbillable,
    is_unmailable,
    name_customer,
)

TAKEOVER_S = 5.0
START_S = 5.0
REBALANCE_S = 20.0
"""For so long after a process has come or gone, the partitions of its service may move."""
ORDERED_EFFECTS = ("billed", "noted", "shipped", "mailed")
STEPS = {
    "billed": ("placed", "orders", "billing"),
    "noted": ("billed", "billing", "orders"),
    "mailed": ("billed", "billing", "mails"),
    "shipped": ("billed", "billing", "shipping"),
    "labelled": ("shipped", "shipping", "labels"),
}
"""For an effect: its cause, the service whose outbox has the event, and the group or queue that gets it."""

Op = dict[str, Any]


class Anomaly(NamedTuple):
    """Something that must not happen."""

    kind: str
    detail: str


@dataclass(frozen=True)
class Ending:
    """What a run has left: its history, the orders that have had each effect, and those in each dead-letter topic."""

    history: list[Op]
    effects: dict[str, list[int]]
    dead_letters: dict[str, list[int]]

    def select(self, f: str, *types: str) -> list[Op]:
        return [op for op in self.history if op["f"] == f and op["type"] in types]


def check(ending: Ending) -> list[Anomaly]:
    """Return all anomalies of a run."""
    checks = (
        check_effects,
        check_order,
        check_dead_letters,
        check_attempts,
        check_partitions,
        check_jobs,
        check_takeovers,
        check_flow,
        check_limited_jobs,
        check_processes,
        check_list,
    )
    return [anomaly for find_anomalies in checks for anomaly in find_anomalies(ending)]


def expect_effects(effects: dict[str, list[int]]) -> dict[str, set[int]]:
    """Return the orders that must have each effect, given those that the web server has stored."""
    placed = set(effects.get("placed", ()))
    charged = set(effects.get("charged", ()))
    billed = {order for order in placed if not is_unbillable(order)}
    paid = {order for order in billed if not is_declined(order)}
    return {
        "placed": placed,
        "charged": charged,
        "booked": charged,
        "billed": billed,
        "noted": billed,
        "mailed": {order for order in billed if not is_unmailable(order)},
        "shipped": paid,
        "labelled": {order for order in paid if order not in UNREACHABLE_ORDERS},
    }


def check_effects(ending: Ending) -> Iterator[Anomaly]:
    expected = expect_effects(ending.effects)
    for name, orders in expected.items():
        counts = Counter(ending.effects.get(name, ()))
        for order in sorted(orders - counts.keys()):
            yield Anomaly("effect-missing", f"order {order} is not {name}")
        for order, count in counts.items():
            if order not in orders:
                yield Anomaly("effect-unexpected", f"order {order} is {name}")
            elif count > 1:
                yield Anomaly("effect-doubled", f"order {order} is {name} {count} times")
    for op in ending.select("order", "ok"):
        if op["order"] not in expected["placed"]:
            yield Anomaly("order-lost", f"order {op['order']} was confirmed")


def check_order(ending: Ending) -> Iterator[Anomaly]:
    for name in ORDERED_EFFECTS:
        latest_by_customer: dict[str, int] = {}
        for order in ending.effects.get(name, ()):
            latest = latest_by_customer.get(name_customer(order), 0)
            if order < latest:
                yield Anomaly("out-of-order", f"order {order} is {name} after order {latest}")
            latest_by_customer[name_customer(order)] = max(order, latest)


def check_dead_letters(ending: Ending) -> Iterator[Anomaly]:
    placed = set(ending.effects.get("placed", ()))
    for name, orders in ending.dead_letters.items():
        bad_orders = {order for order in placed if is_bad(name, order)}
        counts = Counter(orders)
        for order in sorted(bad_orders - counts.keys()):
            yield Anomaly("dead-letter-missing", f"order {order} is not in {name}.dlq")
        for order, count in counts.items():
            if order not in bad_orders:
                yield Anomaly("good-dead-letter", f"order {order} is in {name}.dlq")
            elif count > 1 and not was_killed(ending, name):  # it can die between the dead letter and the commit
                yield Anomaly("dead-letter-doubled", f"order {order} is in {name}.dlq {count} times")


def check_attempts(ending: Ending) -> Iterator[Anomaly]:
    bugs = {(get_service(op["by"]), op["order"]) for op in ending.select("bug", "fail")}
    for op in ending.select("call", "invoke"):
        service = get_service(op["by"])
        if op["attempt"] > 1 and not is_bad(service, op["order"]) and (service, op["order"]) not in bugs:
            yield Anomaly("attempt-used", f"{op['by']} has order {op['order']} in attempt {op['attempt']}")


def check_partitions(ending: Ending) -> Iterator[Anomaly]:
    changes = ending.select("process", "begin", "stop", "kill", "exit")
    last_calls: dict[tuple[str, str], Op] = {}
    for call in list_first_attempts(ending):
        service = get_service(call["by"])
        last_call = last_calls.get((service, call["log"]), call)
        last_calls[service, call["log"]] = call
        if last_call["by"] == call["by"]:
            continue
        change_times = [op["at"] for op in changes if get_service(op["process"]) == service]
        if not any(last_call["at"] - REBALANCE_S < at < call["at"] for at in change_times):
            detail = f"{call['log']} went from {last_call['by']} to {call['by']} at {call['at']}"
            yield Anomaly("partition-taken", detail)


def check_jobs(ending: Ending) -> Iterator[Anomaly]:
    ends = {op["process"]: op["at"] for op in ending.select("process", "stop", "kill", "exit")}
    holders: dict[int, str] = {}
    for op in ending.select("job", "invoke", "fail"):
        holder = holders.pop(op["order"], None)
        if op["type"] == "fail":
            continue
        holders[op["order"]] = op["by"]
        if holder not in (None, op["by"]) and op["at"] < ends.get(holder, math.inf):
            yield Anomaly("job-taken", f"the job of order {op['order']} went from {holder} to {op['by']} at {op['at']}")


def check_takeovers(ending: Ending) -> Iterator[Anomaly]:
    for work, seconds in measure_takeovers(ending).items():
        if seconds > TAKEOVER_S:
            yield Anomaly("slow-takeover", f"{work} waited for {seconds:.1f} s")


def check_flow(ending: Ending) -> Iterator[Anomaly]:
    first_calls: dict[tuple[str, int], Op] = {}
    for op in ending.select("call", "invoke") + ending.select("job", "invoke"):
        service = "labels" if op["f"] == "job" else get_service(op["by"])
        first_calls.setdefault((service, op["order"]), op)
    bugs = {(get_service(op["by"]), name_customer(op["order"])) for op in ending.select("bug", "fail")}
    for begin, end in zip(ending.select("flow", "invoke"), ending.select("flow", "ok"), strict=True):
        for (service, order), op in first_calls.items():
            if order >= UNREACHABLE_ORDERS.start or (service, name_customer(order)) in bugs:
                continue
            wait_s = min(op["at"], end["at"]) - max(op["at"] - op.get("age_s", 0), begin["at"])
            if wait_s > START_S:
                yield Anomaly("held-up", f"order {order} has waited for {wait_s:.1f} s in {service}")


def check_limited_jobs(ending: Ending) -> Iterator[Anomaly]:
    kills = {op["process"]: op["at"] for op in ending.select("process", "kill")}
    holders: dict[int, str] = {}
    for op in ending.select("stock", "invoke"):
        holder = holders.get(op["number"])
        if holder and op["at"] < kills.get(holder, math.inf):
            yield Anomaly("limited-job-repeated", f"{op['by']} has started the job of {holder} at {op['at']}")
        holders[op["number"]] = op["by"]
    for number in holders.keys() - {op["number"] for op in ending.select("stock", "ok")}:
        yield Anomaly("limited-job-lost", f"the job of {holders[number]} has not ended")


def check_processes(ending: Ending) -> Iterator[Anomaly]:
    for op in ending.select("process", "exit", "unready", "hang"):
        yield Anomaly("needs-person", f"{op['process']}: {op['type']} at {op['at']}")
    for op in ending.select("repair", "fail"):
        yield Anomaly("needs-person", f"the repair has failed: {op['output'].strip()}")


def check_list(ending: Ending) -> Iterator[Anomaly]:
    listings = []
    for op in ending.select("problems", "ok"):
        listing = build_listing(op["at"], op["problems"])
        # A group that was renamed still begins with the name of its service.
        names_by_id = {key: frozenset(map(get_service, names)) for key, names in listing.names_by_id.items()}
        listings.append(Listing(listing.at_s, names_by_id))
    starts_s = defaultdict(list)
    for op in ending.select("process", "begin"):
        starts_s[get_service(op["process"])].append(op["at"])
    starts_s["labels"] = starts_s["shipping"]
    for kind, detail in check_listings(list(describe_work(ending)), listings, starts_s):
        yield Anomaly(kind, detail)


def describe_work(ending: Ending) -> Iterator[Work]:
    """Yield the work from each effect to the next one. Until its first call, it may still be in an outbox."""
    stored_s = {(op["name"], order): op["at"] for op in ending.select("effects", "ok") for order in op["orders"]}
    calls_s = defaultdict(list)
    for op in ending.select("call", "invoke") + ending.select("job", "invoke"):
        calls_s["labels" if op["f"] == "job" else get_service(op["by"]), op["order"]].append(op["at"])
    expected = expect_effects(ending.effects)
    for effect, (cause, sender, owner) in STEPS.items():
        dead_letters = set(ending.dead_letters.get(owner, ()))
        for order in sorted(expected[effect] | dead_letters):
            name = f"order {order} in {owner}"
            due_s = stored_s.get((cause, order), math.inf)
            begun_s = min(calls_s[owner, order], default=math.inf)
            ended_s = stored_s.get((effect, order), math.inf)
            if order in dead_letters:
                ended_s = max(calls_s[owner, order], default=math.inf)
            yield Work(name, (sender, owner), due_s, ended_s=begun_s)
            yield Work(name, (owner,), begun_s, begun_s, ended_s, is_dropped=order in dead_letters)


def measure_takeovers(ending: Ending) -> dict[str, float]:
    """Return how long each partition and each running job of a killed process has waited for a living one."""
    calls = list_first_attempts(ending)
    jobs = ending.select("job", "invoke", "ok", "fail")
    waits_s = {}
    for kill in ending.select("process", "kill"):
        if not kill["is_timed"]:
            continue
        victim = kill["process"]
        since_s = find_successor_time(ending, kill)
        own_calls = [call for call in calls if get_service(call["by"]) == get_service(victim)]
        for ops, field, noun in ((own_calls, "log", "partition"), (jobs, "order", "the job of order")):
            last_ops = {op[field]: op for op in ops if op["at"] <= kill["at"]}
            for work, last_op in last_ops.items():
                if last_op["by"] == victim and last_op["type"] == "invoke":
                    later_ops = (op for op in ops if op["at"] > kill["at"] and op[field] == work)
                    waits_s[f"{noun} {work} of {victim}"] = measure_wait(next(later_ops, None), since_s)
    return waits_s


def measure_wait(op: Op | None, since_s: float) -> float:
    """Return how long a call was waited for. A record waits only from when it was stored: `age_s` before its call."""
    if op is None:
        return math.inf
    return min(op["at"] - since_s, op.get("age_s", math.inf))


def find_successor_time(ending: Ending, kill: Op) -> float:
    """Return from when on a process could take the work of a killed one: at once, or when the next one has begun."""
    ends = {op["process"]: op["at"] for op in ending.select("process", "stop", "kill", "exit")}
    for begin in ending.select("process", "begin"):
        survives = ends.get(begin["process"], math.inf) > kill["at"] + TAKEOVER_S
        if survives and get_service(begin["process"]) == get_service(kill["process"]):
            return max(begin["at"], kill["at"])
    return kill["at"]


def list_first_attempts(ending: Ending) -> list[Op]:
    """Return the calls of handlers without retries, whose topics can belong to another process."""
    return [op for op in ending.select("call", "invoke") if op["attempt"] == 1]


def is_bad(service: str, order: int) -> bool:
    """Whether a service, or the queue of labels, always fails on an order that reaches it."""
    if is_unbillable(order):
        return service == "billing"
    if service == "labels":
        return order in UNREACHABLE_ORDERS and not is_declined(order)
    return service == "mails" and is_unmailable(order)


def was_killed(ending: Ending, name: str) -> bool:
    service = "shipping" if name == "labels" else name
    return any(get_service(op["process"]) == service for op in ending.select("process", "kill"))


def get_service(process: str) -> str:
    return process.partition("-")[0]
