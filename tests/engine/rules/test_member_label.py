"""The label of a member is stored with it, is bounded, and never passes to another member."""

import orjson

from redbroker.engine.rules.member_label import NAME_CHARACTERS_MAX, MemberLabel, build_label
from redbroker.engine.rules.reconciliation import Member, member_from_json, member_to_json


def test_a_stored_label_counts_only_for_the_member_that_sent_it() -> None:
    """A stored static member can have the label of the one that it has replaced."""
    member = Member("a", instance_id="one", label=MemberLabel("billing", "web-1", 7, "bill"))
    stored = orjson.loads(orjson.dumps(member_to_json(member)))
    assert member_from_json("a", stored) == member
    assert member_from_json("b", stored) == Member("b", instance_id="one")


def test_any_name_becomes_one_that_can_be_stored() -> None:
    label = build_label("caf\udce9", "web-1", 7, "x" * 10_000)
    assert label == MemberLabel("caf?", "web-1", 7, "x" * (NAME_CHARACTERS_MAX - 1) + "…")
