"""The JSON of `check` has only the kinds that users' scripts know."""

import json

import pytest

from redbroker.app.checking.results import Result
from redbroker.app.checking.view import format_json
from redbroker.app.shapes.compare import Finding, Verdict
from redbroker.app.shapes.rules import FindingKind


@pytest.mark.parametrize(
    ("kind", "shown_kind", "verdict"),
    [
        ("may_be_missing", "missing", "breaks"),
        ("may_take_default", "unknown", "unknown"),
        ("takes_default", "takes_default", "breaks"),
    ],
)
def test_a_kind_of_the_rules_is_shown_as_the_wider_one(kind: FindingKind, shown_kind: str, verdict: Verdict) -> None:
    result = Result(verdict, "reader", "orders", "billing", "shop", "", (Finding("Placed.cents", kind, "words"),))
    document = json.loads(format_json([result], "billing", "redis://127.0.0.1"))
    assert document["verdict"] == verdict
    [finding] = document["results"][0]["findings"]
    assert finding == {"path": "Placed.cents", "kind": shown_kind, "sentence": "words", "example": None}
