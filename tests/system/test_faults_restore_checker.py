"""The checker of restores finds each planted anomaly, and accepts what looks alike."""

from typing import Any

import pytest

from tests.system.faults.restores.checker import EFFECTS, Ending, Op, check
from tests.system.faults.restores.orders import name_customer, number_order

FIRST = number_order(1.0)
SECOND = number_order(2.0)
OTHER = number_order(1.5, slot=1)
"""Of another customer."""
GONE = number_order(3.0)
"""Of the first customer. The shop has lost it."""
ORDERS = [FIRST, OTHER, SECOND]


def build_ending(*history: Op, events: dict[str, list[int]] | None = None, **effects: list[int]) -> Ending:
    return Ending(list(history), dict.fromkeys(("placed", *EFFECTS), ORDERS) | effects, events or {"placed": ORDERS})


def restore(store: str, since: float, at: float) -> Op:
    return {"f": "restore", "type": "ok", "store": store, "since": since, "at": at}


def twin(before: list[int], after: list[int]) -> Op:
    events = {"events_before": {"placed": before}, "events_after": {"placed": after}}
    return {"f": "twin", "type": "ok", "name": "trim", "since": 50.0, "at": 60.0, "sent_orders": [FIRST], **events}


def read(at: float) -> Op:
    return {"f": "read", "type": "ok", "at": at, "event": "placed", "order": FIRST}


def empty(*orders: int) -> Op:
    return {"f": "empty", "type": "ok", "first_order": SECOND, "events": {"placed": list(orders)}}


def listing(*ids: str) -> Op:
    return {"f": "problems", "type": "ok", "at": 40.0, "ids": list(ids)}


def note(f: str, type_: str, **words: Any) -> Op:
    return {"f": f, "type": type_, **words}


def test_a_customer_orders_only_for_a_while() -> None:
    assert name_customer(FIRST) == name_customer(SECOND) == name_customer(GONE)
    assert len({name_customer(order) for order in (FIRST, OTHER, number_order(7.0))}) == 3


@pytest.mark.parametrize(
    ("ending", "anomaly"),
    [
        *((build_ending(events=None, **{name: [FIRST, OTHER]}), "effect-missing") for name in EFFECTS),
        *((build_ending(events=None, **{name: [*ORDERS, FIRST]}), "effect-doubled") for name in EFFECTS),
        (build_ending(booked=[*ORDERS, GONE, GONE]), "effect-doubled"),
        (build_ending(restore("shop", 10, 30), confirmed=[FIRST, OTHER]), "effect-missing"),
        (build_ending(invoiced=[SECOND, OTHER, FIRST]), "out-of-order"),
        (build_ending(booked=[SECOND, OTHER, FIRST]), "out-of-order"),
        (build_ending(events={"billed": [FIRST, SECOND, FIRST]}), "wrong-last-value"),
        (build_ending(empty(FIRST, SECOND)), "sent-unconfirmed"),
        (build_ending(twin([FIRST], [FIRST, FIRST])), "twin-resent"),
        (build_ending(read(40), read(55), twin([], [])), "twin-repeated"),
        (build_ending(note("problems", "fail", at=1, expected="shop:resent", ids=[])), "unreported"),
        (build_ending(restore("ledger", 10, 30), listing("dropped:billing:restored")), "false-report"),
        (build_ending(listing("failing:shop:resent"), restore("redis", 10, 50)), "false-report"),
        (build_ending(restore("redis", 10, 30), listing("failing:shop:older loss")), "false-report"),
        (build_ending(restore("redis", 10, 30), listing("dropped:confirmations:lost jobs")), "false-report"),
        (build_ending(note("catch-up", "fail", name="trim", count=1, example=[])), "not-repaired"),
        (build_ending(note("process", "exit", process="shop-1")), "needs-person"),
        (build_ending(note("process", "hang", process="shop-1")), "needs-person"),
        (build_ending(note("outbox", "fail", service="shop")), "needs-person"),
        (build_ending(note("command", "fail", output="")), "needs-person"),
    ],
)
def test_the_checker_finds_each_anomaly_and_no_other(ending: Ending, anomaly: str) -> None:
    assert set(check(ending).fatal()) == {anomaly}


@pytest.mark.parametrize(
    "ending",
    [
        build_ending(),
        build_ending(invoiced=[GONE, *ORDERS]),
        build_ending(booked=[OTHER, FIRST, SECOND]),
        build_ending(events={"billed": [FIRST, SECOND, FIRST, SECOND]}),
        build_ending(events={"placed": [*ORDERS, GONE]}),
        build_ending(empty(FIRST)),
        build_ending(restore("billing", 10, 30), listing("dropped:billing:restored", "redis_down")),
        build_ending(restore("redis", 10, 30), listing("failing:shop:resent")),
        build_ending(twin([FIRST, FIRST], [FIRST, FIRST])),
        build_ending(twin([], [FIRST])),
        build_ending(twin([FIRST, SECOND], [FIRST, SECOND, SECOND])),
        build_ending(read(49), read(55), twin([], [])),
        build_ending(read(40), read(65), twin([], [])),
    ],
)
def test_the_checker_accepts_what_only_looks_wrong(ending: Ending) -> None:
    assert not check(ending).findings
