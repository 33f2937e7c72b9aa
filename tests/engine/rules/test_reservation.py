"""A partition belongs to the members of the old name, or to the placeholders of one new name, and never to both."""

from hypothesis import given
from hypothesis import strategies as st

from redbroker.base.errors import KafkaError
from redbroker.engine.rules.consumer_group import ConsumerGroup, ConsumerHeartbeat, from_json, step
from redbroker.engine.rules.group import Expire
from redbroker.engine.rules.reconciliation import JOIN
from redbroker.engine.rules.reservation import PLACEHOLDER_PREFIX, Reserve
from tests.engine.rules.test_consumer_group import ORDERS, SETTINGS, TOPICS, with_topics

PARTITIONS = frozenset((ORDERS.id.hex, index) for index in range(ORDERS.partitions))
NEW_NAMES = {f"{PLACEHOLDER_PREFIX}1": "ledger", f"{PLACEHOLDER_PREFIX}2": "ledger", f"{PLACEHOLDER_PREFIX}3": "books"}
OLD_TOPICS = {"first": "orders", "second": "orders", "other": "clicks"}


def build_request(group: ConsumerGroup, member_id: str) -> Reserve | ConsumerHeartbeat:
    """Return the next request of a member. It has revoked what it must."""
    if member_id in NEW_NAMES:
        return Reserve(member_id, NEW_NAMES[member_id], "host", ("orders",), PARTITIONS, session_timeout_ms=45_000)
    if member := group.members.get(member_id):
        return ConsumerHeartbeat(member_id, member.epoch, owned=member.assigned)
    return ConsumerHeartbeat(member_id, JOIN, rebalance_timeout_ms=1, topics=(OLD_TOPICS[member_id],))


@given(st.lists(st.tuples(st.sampled_from([*NEW_NAMES, *OLD_TOPICS]), st.sampled_from([True, True, False]))))
def test_one_name_has_the_topic_at_a_time(actions: list[tuple[str, bool]]) -> None:
    group = ConsumerGroup()
    for member_id, is_alive in actions:
        names_before = {NEW_NAMES.get(known_id, "old") for known_id in group.members if known_id != "other"}
        event = build_request(group, member_id) if is_alive else Expire((member_id,))
        result = step(group, event, 0, SETTINGS, with_topics(TOPICS))
        group = from_json(result.group.to_json())
        owners = [member.id for member in group.members.values() if member.held & PARTITIONS]
        assert len({NEW_NAMES.get(owner, "old") for owner in owners}) <= 1
        if isinstance(event, Reserve):
            may_reserve = not names_before or event.new_name in names_before
            assert isinstance(result.response, KafkaError) != may_reserve
