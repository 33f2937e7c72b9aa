"""Each option of `subscribe` is in all places that must repeat it."""

from __future__ import annotations

import inspect
import re
from typing import Any

from redbroker import RedBroker, Retry
from redbroker.app.declarations.typed_topic import TypedTopic
from redbroker.app.handlers.subscription import SubscribeOptions
from tests.support.apps import host_of

KEYWORDS = {
    name: parameter
    for name, parameter in inspect.signature(TypedTopic.subscribe).parameters.items()
    if parameter.kind is parameter.KEYWORD_ONLY
}
NAMED_BY_THE_OVERLOADS = ("group", "batch", "batch_wait")


def test_the_signature_has_the_declared_options_with_their_types() -> None:
    declared = {name: annotation.__forward_arg__ for name, annotation in SubscribeOptions.__annotations__.items()}
    in_signature = {name: KEYWORDS[name].annotation for name in KEYWORDS if name not in NAMED_BY_THE_OVERLOADS}
    assert in_signature == declared


def test_the_docstring_has_a_row_for_each_option() -> None:
    rows = re.findall(r"^(\w+)  +\S", inspect.getdoc(TypedTopic.subscribe) or "", re.M)
    assert sorted(rows) == sorted(KEYWORDS)


def test_each_option_reaches_the_subscription() -> None:
    options: dict[str, Any] = {
        "parallel_by_key": 2,
        "concurrency": 3,
        "timeout_s": 4,
        "retry": Retry(attempts=5),
        "dlq": "dead",
        "delivery_limit": 6,
        "undecodable": "skip",
        "to": "invoices",
        "drain_s": 7,
        "stuck_after_s": 8,
        "exactly_once": True,
    }
    assert options.keys() == SubscribeOptions.__annotations__.keys(), "add a value for the new option"
    assert not [name for name, value in options.items() if value == KEYWORDS[name].default]
    app = RedBroker()
    orders = app.topic("orders")
    orders.subscribe(group="single", **options)(lambda order: None)
    orders.subscribe(group="batches", batch=9, batch_wait="2s")(lambda orders: None)
    single, batches = host_of(app).declared.subscriptions
    assert dict(single.options) == options
    assert (batches.group, batches.batch, batches.batch_wait_ms) == ("batches", 9, 2_000)
