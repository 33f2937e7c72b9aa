"""The label of a member is stored with it, is bounded, and never passes to another member."""

import orjson
import pytest

from redbroker.engine.rules.member_label import NAME_CHARACTERS_MAX, MemberLabel, build_label, is_generated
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


@pytest.mark.parametrize(
    "suffix",
    ["20240101", "v20270109", "20240101b", "20240101T1200Z", "202401011200", "3f2a9c1", "b2b2cportal", "web-0", "7"],
)
def test_a_name_that_a_person_may_have_chosen_is_not_generated(suffix: str) -> None:
    assert not is_generated(f"billing-{suffix}", pid=7)


@pytest.mark.parametrize(
    "suffix",
    ["20240101-1234-4678-9012-345678901234", "3F2A9C1B", "4711", "web-7d9f8b6c5-x2k4p", "web-5546648987-zzqxv"],
)
def test_a_name_with_a_uuid_a_token_the_pid_or_the_suffix_of_a_pod_is_generated(suffix: str) -> None:
    assert is_generated(f"cache-{suffix}", pid=4711)
