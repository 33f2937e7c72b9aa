"""The stand-in for a group of a later version."""

import pytest

from redbroker.base.errors import KafkaError
from redbroker.engine.rules.later_group import build_unknown_type_group


def test_a_pause_changes_nothing_and_the_group_is_never_stored() -> None:
    group = build_unknown_type_group("connect")
    assert group.postpone_deadlines(1_000) == group
    with pytest.raises(KafkaError, match="The group has the type connect"):
        group.to_json()
