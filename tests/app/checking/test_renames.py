"""A class of events that is renamed together with its tag, and the changes that only look like it."""

from typing import Any, Union

import msgspec
import pytest

from redbroker import RedBroker
from redbroker.app.checking.backlog import Backlog
from redbroker.app.checking.backlog_verdict import judge_backlog
from redbroker.app.checking.disclosure import Disclosure
from redbroker.app.checking.pairs import check_pairs
from redbroker.client.types import ConsumerRecord
from tests.app.checking.deploys import build_cluster, build_sample, get_verdict

CLASSES: dict[str, Any] = {
    name: msgspec.defstruct(name, [("order", int)], tag=True) for name in ("Paid", "OrderPaid", "Refunded", "Placed")
}
PAID = {"type": "Paid", "order": 1}


def build_app(names: str, handled: str = "") -> RedBroker:
    app = RedBroker("redis://127.0.0.1:1")
    topic = app.topic("orders", value=Union[tuple(CLASSES[name] for name in names.split())])  # noqa: UP007
    if handled:
        group = topic.group("shipping")
        for name in handled.split():
            group.on(CLASSES[name])(lambda event: None)
    return app


@pytest.mark.parametrize(
    ("sent", "handled", "verdict"),
    [
        ("OrderPaid Refunded Placed", "Paid", "breaks"),
        ("OrderPaid Refunded Placed", "Paid OrderPaid", "safe"),
        ("OrderPaid Refunded Placed", "Placed", "safe"),
        ("Paid OrderPaid Refunded Placed", "Paid", "safe"),
        ("Refunded Placed", "Paid", "safe"),
    ],
)
def test_a_sender_changes_its_types(sent: str, handled: str, verdict: str) -> None:
    deployed = {"shop": build_app("Paid Refunded Placed"), "shipping": build_app(" ".join(CLASSES), handled)}
    assert get_verdict(check_pairs(build_cluster("shop", build_app(sent), deployed))) == verdict


@pytest.mark.parametrize(
    ("handled", "verdict"),
    [("OrderPaid Placed", "breaks"), ("Paid OrderPaid Placed", "safe"), ("Placed", "safe")],
)
def test_a_reader_changes_its_types(handled: str, verdict: str) -> None:
    deployed = {"shop": build_app("Paid Placed"), "shipping": build_app("Paid Placed", "Paid Placed")}
    parties = build_cluster("shipping", build_app(f"Refunded {handled}", handled), deployed)
    [result] = check_pairs(parties)
    assert (result.verdict, "shop first" in result.order) == (verdict, False)

    backlog = Backlog("orders", "shipping", 10, decoder=lambda record: None)
    backlog.decode([ConsumerRecord("orders", 0, 0, 0, None, msgspec.json.encode(PAID))])
    assert judge_backlog(backlog, parties, Disclosure([], shows_values=False)).verdict == verdict


@pytest.mark.parametrize(("sent", "verdict"), [("OrderPaid Placed", "unknown"), ("Paid Placed", "safe")])
def test_the_newest_records_stand_for_a_script(sent: str, verdict: str) -> None:
    parties = build_cluster("cron", build_app(sent), {"shipping": build_app("Paid Placed", "Paid")})
    parties.sample = build_sample([PAID], "")
    assert get_verdict(check_pairs(parties)) == verdict
