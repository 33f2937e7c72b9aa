"""Consumer groups (KIP-848): what `scenarios/consumer_*.txt` do not show, and invariants for any order of events."""

import json
import time
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any
from uuid import UUID

import pytest
from hypothesis import example, given
from hypothesis import settings as hypothesis_settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule, run_state_machine_as_test

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.rules.assigned_group import HeartbeatResponse
from redbroker.engine.rules.assignors import NO_PARTITIONS, Partitions
from redbroker.engine.rules.consumer_group import ConsumerGroup, ConsumerHeartbeat, from_json, step
from redbroker.engine.rules.group import Expire, GroupContext, Refresh, Tick
from redbroker.engine.rules.member_label import MemberLabel
from redbroker.settings.config import Settings
from redbroker.wire.consumer_protocol import read_assignment, read_subscription, write_assignment
from tests.engine.rules.consumer_scenarios import Play
from tests.engine.rules.topics import Topic, of
from tests.support.errors import code_of
from tests.support.repetitions import quick_and_long, quick_examples

SETTINGS = Settings(group_consumer_max_size=5)


ORDERS = Topic(UUID(int=1), 6)
CLICKS = Topic(UUID(int=2), 2)
TOPICS = {"orders": ORDERS, "clicks": CLICKS}


def with_topics(topics: Mapping[str, Any]) -> GroupContext:
    return GroupContext(topics, read_subscription, read_assignment, write_assignment)


class Story:
    """A group, and a method for each event that returns the response."""

    def __init__(self, topics: Mapping[str, Any] = TOPICS) -> None:
        self.group: ConsumerGroup | None = None
        self.topics = dict(topics)
        self.now_ms = 0
        self.touched: frozenset[str] = frozenset()

    @property
    def now(self) -> ConsumerGroup:
        """The group, which must exist."""
        assert self.group is not None
        return self.group

    def apply(self, event: Any) -> Any:
        result = step(self.group, event, self.now_ms, SETTINGS, with_topics(self.topics))
        self.group = result.group
        self.touched = result.touched
        if self.group is not None:
            assert from_json(json.loads(json.dumps(self.group.to_json()))) == self.group
        return result.response

    def set_topics(self, topics: Mapping[str, Any]) -> None:
        self.topics = dict(topics)
        self.apply(Refresh())

    def heartbeat(self, member: str, epoch: int, **fields: Any) -> Any:
        return self.apply(ConsumerHeartbeat(member, epoch, client_host="10.0.0.1", **fields))

    def join(self, member: str, *names: str, **fields: Any) -> Any:
        given = {"rebalance_timeout_ms": 1_000, "topics": names or ("orders",), "owned": NO_PARTITIONS}
        return self.heartbeat(member, 0, **{**given, **fields})

    def settle(self) -> None:
        """Members send heartbeats and apply their assignments until nothing changes."""
        for _ in range(20):
            before = self.group
            assert self.group is not None
            for each in list(self.group.members.values()):
                if not each.is_away:
                    self.heartbeat(
                        each.id, self.group.members[each.id].epoch, owned=self.group.members[each.id].assigned
                    )
            if self.group == before:
                return
        raise AssertionError("the group does not settle")

    def has(self, member: str) -> Partitions:
        assert self.group is not None
        return self.group.members[member].assigned


@pytest.fixture
def story() -> Story:
    return Story()


# --- members and partitions ----------------------------------------------------------------------------------


def test_a_heartbeat_with_nothing_new_changes_nothing(story: Story) -> None:
    story.join("a")
    assert story.touched == {"a"}
    before = story.group
    assert story.heartbeat("a", 1) == HeartbeatResponse("a", 1)
    assert story.heartbeat("a", 1, owned=of(ORDERS, *range(6))) == HeartbeatResponse("a", 1)
    assert story.group is before
    assert story.touched == frozenset()


def test_a_heartbeat_with_all_fields_or_epoch_0_returns_the_assignment_again(story: Story) -> None:
    story.join("a")
    everything = of(ORDERS, *range(6))
    response = story.heartbeat("a", 1, rebalance_timeout_ms=1_000, topics=("orders",), owned=everything)
    assert response == HeartbeatResponse("a", 1, everything)
    assert story.heartbeat("a", 0) == response


@quick_examples(20)
@given(st.sampled_from(["ba", "bac", "dcab", "cabed"]), st.integers(0, 4), st.integers(1, 15), st.booleans())
@example("bac", 2, 10, False)
def test_only_the_partitions_of_a_replaced_member_move(
    names: str, leaver: int, partitions: int, taken_over: bool
) -> None:
    story = Story({"orders": Topic(UUID(int=1), partitions)})
    for name in names:
        story.join(name)
        story.settle()
    before = {name: story.has(name) for name in names}
    gone = names[leaver % len(names)]
    story.heartbeat(gone, -1)
    if taken_over:
        story.settle()  # the other members get its partitions in between
    story.join("new")
    story.settle()
    assert all(before[name] <= story.has(name) for name in names if name != gone)


def test_an_empty_group_keeps_its_epoch(story: Story) -> None:
    story.join("a")
    assert story.heartbeat("a", -1) == HeartbeatResponse("a", -1)
    assert not story.now.target
    assert story.join("a").member_epoch == 3


def test_an_expired_member_is_removed(story: Story) -> None:
    story.join("a")
    story.join("b")
    story.settle()
    story.apply(Expire(("a", "unknown")))
    assert code_of(story.heartbeat("a", 2)) == ErrorCode.UNKNOWN_MEMBER_ID
    assert story.heartbeat("b", 2).assigned == of(ORDERS, *range(6))


def test_expiry_of_unknown_members_changes_nothing(story: Story) -> None:
    story.join("a")
    before = story.group
    story.apply(Expire(("unknown",)))
    story.apply(Tick())
    assert story.group is before


def test_only_a_join_creates_a_group(story: Story) -> None:
    for event in (Tick(), Expire(("a",)), Refresh(), ConsumerHeartbeat("a", 1)):
        story.apply(event)
        assert story.group is None
    assert code_of(story.heartbeat("a", -1)) == ErrorCode.UNKNOWN_MEMBER_ID


def test_a_rejected_join_creates_no_group(story: Story) -> None:
    assert code_of(story.join("a", assignor="sticky")) == ErrorCode.UNSUPPORTED_ASSIGNOR
    assert code_of(story.join("a", pattern="(")) == ErrorCode.INVALID_REGULAR_EXPRESSION
    assert story.group is None


def test_a_full_group_rejects_new_members_only(story: Story) -> None:
    for member in "abcd":
        story.join(member)
    story.join("e", instance_id="pod-0")
    assert code_of(story.join("f")) == ErrorCode.GROUP_MAX_SIZE_REACHED
    assert story.join("a").member_id == "a"
    story.heartbeat("e", -2, instance_id="pod-0")
    assert story.join("f", instance_id="pod-0").member_id == "f"


# --- epochs ----------------------------------------------------------------------------------------------------


def test_a_heartbeat_needs_the_last_epoch_or_the_previous_one_without_other_partitions(story: Story) -> None:
    story.join("a")
    story.join("b")
    story.heartbeat("a", 1)
    story.heartbeat("a", 1, owned=of(ORDERS, 0, 1, 2))
    assert code_of(story.heartbeat("a", 3)) == ErrorCode.FENCED_MEMBER_EPOCH
    assert code_of(story.heartbeat("a", 1)) == ErrorCode.FENCED_MEMBER_EPOCH
    assert code_of(story.heartbeat("a", 1, owned=of(ORDERS, 0, 5))) == ErrorCode.FENCED_MEMBER_EPOCH
    assert story.heartbeat("a", 1, owned=of(ORDERS, 0, 1)) == HeartbeatResponse("a", 2)
    assert story.touched == {"a"}


def test_an_unknown_member_is_rejected(story: Story) -> None:
    story.join("a")
    assert code_of(story.heartbeat("b", 1)) == ErrorCode.UNKNOWN_MEMBER_ID
    assert code_of(story.heartbeat("b", -1)) == ErrorCode.UNKNOWN_MEMBER_ID
    assert code_of(story.heartbeat("a", 1, instance_id="i")) == ErrorCode.UNKNOWN_MEMBER_ID


def test_a_deadline_that_no_worker_checked_begins_again(story: Story) -> None:
    story.join("a")
    story.join("b")
    story.heartbeat("a", 1)
    assert story.now.next_deadline_ms == 1_000
    story.now_ms = 60_000
    story.apply(Tick())
    assert story.now.members.keys() == {"a", "b"}
    assert story.now.next_deadline_ms == 61_000


# --- subscriptions and topics ------------------------------------------------------------------------------------


def test_another_subscription_increases_the_epoch(story: Story) -> None:
    story.join("a")
    response = story.heartbeat("a", 1, topics=("clicks", "orders"), owned=of(ORDERS, *range(6)))
    assert response == HeartbeatResponse("a", 2, of(ORDERS, *range(6)) | of(CLICKS, 0, 1))
    assert story.heartbeat("a", 2, topics=("orders", "clicks")) == HeartbeatResponse("a", 2)


def test_partitions_of_unsubscribed_topics_are_revoked_first(story: Story) -> None:
    story.join("a", "orders", "clicks")
    everything = of(ORDERS, *range(6)) | of(CLICKS, 0, 1)
    assert story.heartbeat("a", 1, topics=("clicks",), owned=everything) == HeartbeatResponse(
        "a", 1, of(CLICKS, 0, 1), reconciled=False
    )
    assert story.heartbeat("a", 1, owned=of(CLICKS, 0, 1)) == HeartbeatResponse("a", 2)


def test_a_topic_that_is_unsubscribed_during_a_revocation_is_also_revoked(story: Story) -> None:
    story.join("a", "orders", "clicks")
    story.join("b", "orders")
    story.heartbeat("a", 1)
    held = story.has("a") | story.now.members["a"].revoking  # type: ignore[union-attr]
    assert held > story.has("a") > of(CLICKS, 0, 1)
    response = story.heartbeat("a", 1, topics=("orders",))
    assert response.assigned is not None
    assert not response.assigned & of(CLICKS, 0, 1)
    assert story.now.members["a"].held == held


def test_new_partitions_are_assigned_and_other_topics_are_ignored(story: Story) -> None:
    story.join("a")
    before = story.group
    story.set_topics({**TOPICS, "clicks": Topic(CLICKS.id, 9)})
    assert story.group is before
    story.set_topics({**TOPICS, "orders": Topic(ORDERS.id, 8)})
    assert story.heartbeat("a", 1) == HeartbeatResponse("a", 2, of(ORDERS, *range(8)))


def test_a_deleted_topic_is_revoked_and_a_new_one_with_its_name_is_assigned(story: Story) -> None:
    story.join("a", "clicks")
    story.set_topics({"clicks": Topic(UUID(int=3), 2)})
    assert story.heartbeat("a", 1) == HeartbeatResponse("a", 1, NO_PARTITIONS, reconciled=False)
    assert story.heartbeat("a", 1, owned=NO_PARTITIONS) == HeartbeatResponse("a", 2, of(Topic(UUID(int=3), 2), 0, 1))
    story.set_topics({})
    assert story.heartbeat("a", 2, owned=NO_PARTITIONS) == HeartbeatResponse("a", 3, NO_PARTITIONS)


def test_an_empty_pattern_removes_the_pattern(story: Story) -> None:
    story.join("a", pattern="")
    assert story.has("a") == of(ORDERS, *range(6))
    story.heartbeat("a", 1, pattern="clicks")
    assert story.has("a") == of(ORDERS, *range(6)) | of(CLICKS, 0, 1)
    story.heartbeat("a", 2, pattern="")
    assert story.has("a") == of(ORDERS, *range(6))


def test_a_member_needs_no_topic(story: Story) -> None:
    assert story.join("a", topics=()) == HeartbeatResponse("a", 1, NO_PARTITIONS)
    assert story.now.state == "Stable"


def test_the_assignor_that_most_members_request_is_used(story: Story) -> None:
    story.join("b", "orders", "clicks", assignor="range")
    story.join("a", "orders", "clicks")
    story.settle()
    assert story.now.assignor == "range"
    assert story.has("a") == of(ORDERS, 0, 1, 2) | of(CLICKS, 0)
    assert code_of(story.heartbeat("a", 2, assignor="sticky")) == ErrorCode.UNSUPPORTED_ASSIGNOR


# --- static members ------------------------------------------------------------------------------------------------


def test_a_static_member_can_keep_its_member_id(story: Story) -> None:
    story.join("a", instance_id="pod-0")
    story.heartbeat("a", -2, instance_id="pod-0")
    assert code_of(story.heartbeat("a", 1, instance_id="pod-0")) == ErrorCode.FENCED_MEMBER_EPOCH
    assert story.join("a", instance_id="pod-0") == HeartbeatResponse("a", 1, of(ORDERS, *range(6)))


def test_a_static_member_that_leaves_temporarily_completes_its_revocation(story: Story) -> None:
    story.join("a", instance_id="pod-0")
    story.join("b")
    story.heartbeat("a", 1, instance_id="pod-0")
    story.heartbeat("a", -2, instance_id="pod-0")
    assert story.heartbeat("b", 2).assigned == of(ORDERS, 3, 4, 5)
    assert story.now.next_deadline_ms is None


# --- sessions and owners ---------------------------------------------------------------------------------------------


def test_sessions_contain_what_heartbeats_need(story: Story) -> None:
    story.join("a", instance_id="pod-0")
    story.join("b")
    sessions = story.now.build_sessions()
    timeout_ms = SETTINGS.group_consumer_session_timeout_ms
    assert sessions["a"][:3] == (timeout_ms, 1, "pod-0")
    assert sessions["b"][:3] == (timeout_ms, 2, None)
    assert not sessions["a"].reconciled
    assert not sessions["b"].reconciled
    assert not sessions["a"].classic
    story.settle()
    assert all(each.reconciled for each in story.now.build_sessions().values())


def test_a_member_can_have_its_own_session_timeout(story: Story) -> None:
    story.join("a", session_timeout_ms=900)
    story.join("b")
    story.settle()
    timeouts = {name: each.timeout_ms for name, each in from_json(story.now.to_json()).build_sessions().items()}
    assert timeouts == {"a": 900, "b": SETTINGS.group_consumer_session_timeout_ms}
    story.join("a")
    assert story.now.build_sessions()["a"].timeout_ms == timeouts["b"]


def test_owners_contain_topic_member_epoch_and_host(story: Story) -> None:
    story.join("a", "clicks", client_id="app")
    assert story.now.describe_owners() == {"clicks:0": "a 1 app 10.0.0.1", "clicks:1": "a 1 app 10.0.0.1"}


def test_a_group_is_subscribed_to_the_names_and_matches_of_its_members(story: Story) -> None:
    story.join("a", "orders", "later")
    story.join("b", topics=None, pattern="cli.*")
    assert [story.now.is_subscribed(topic) for topic in ("orders", "later", "clicks", "other")] == [True] * 3 + [False]
    story.heartbeat("b", -1)
    assert not story.now.is_subscribed("clicks")


# --- the fields of a heartbeat ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("subscription", [{"topics": ("orders",)}, {"pattern": "ord.*"}])
def test_each_field_is_applied_and_only_all_of_them_repeat_the_assignment(story: Story, subscription: Any) -> None:
    fields = {"rebalance_timeout_ms": 1_000, "owned": of(ORDERS, *range(6)), **subscription}
    story.heartbeat("a", 0, **subscription)
    assert story.heartbeat("a", 1, **fields).assigned == fields["owned"]
    for name, value in fields.items():
        other_fields = {key: fields[key] for key in fields.keys() - {name}}
        assert story.heartbeat("a", 1, **other_fields).assigned is None
        heartbeat = ConsumerHeartbeat("a", 1, **{name: value})
        assert not heartbeat.only_renews_session
        assert heartbeat.subscribes == (name in subscription)


def test_a_member_keeps_the_fields_that_a_heartbeat_leaves_out(story: Story) -> None:
    story.join("a", instance_id="pod-0", rack_id="east", assignor="range")
    story.heartbeat("a", 1)
    member = story.now.members["a"]
    assert (member.instance_id, member.rack_id, member.assignor) == ("pod-0", "east", "range")


def test_an_epoch_before_the_previous_one_is_fenced_even_without_partitions(story: Story) -> None:
    for member in "abc":
        story.join(member)
        story.settle()
    assert story.heartbeat("a", 2, owned=NO_PARTITIONS).member_epoch == 3
    for epoch in (1, 4):
        assert code_of(story.heartbeat("a", epoch, owned=NO_PARTITIONS)) == ErrorCode.FENCED_MEMBER_EPOCH


def test_a_static_member_can_repeat_its_join_but_sends_no_heartbeat_after_it_has_left(story: Story) -> None:
    assert story.join("a", instance_id="pod-0") == story.join("a", instance_id="pod-0")
    story.join("b")
    story.settle()
    story.heartbeat("a", -2)
    assert code_of(story.heartbeat("a", 1, owned=NO_PARTITIONS)) == ErrorCode.FENCED_MEMBER_EPOCH


@pytest.mark.parametrize(("instance_id", "epoch", "stays"), [("i", -2, True), ("i", -1, False), (None, -2, False)])
def test_only_a_static_member_can_leave_temporarily(story: Story, instance_id: Any, epoch: int, stays: bool) -> None:
    story.join("a", instance_id=instance_id)
    story.heartbeat("a", epoch)
    assert bool(story.now.members) == stays


def test_a_static_member_without_partitions_can_restart(story: Story) -> None:
    story.join("a", "later", instance_id="pod-0")
    story.heartbeat("a", -2)
    assert story.join("b", "later", instance_id="pod-0") == HeartbeatResponse("b", 1, NO_PARTITIONS)


def test_an_added_topic_does_not_extend_a_revocation_and_a_second_revocation_has_a_new_epoch(story: Story) -> None:
    story.join("a")
    story.join("b")
    kept = story.heartbeat("a", 1).assigned
    story.now_ms = 500
    story.heartbeat("a", 1, topics=("orders", "later"))
    assert story.now.next_deadline_ms == 1_000
    story.join("c")
    assert story.heartbeat("a", 1, owned=kept).member_epoch == 2


def test_the_time_of_a_postponed_assignment_is_a_deadline() -> None:
    play = Play()
    for line in ("topics orders=2", "interval 1000", "join a orders", "join b orders"):
        play.do(line)
    assert play.group.next_deadline_ms == 1_000


@pytest.mark.parametrize(
    ("topics", "pattern", "handlers"),
    [
        (("orders",), "retry.*", {"orders": ("shop", "bill")}),
        (("orders",), None, {}),
        (("orders", "clicks"), "retry.*", {}),
        (None, "retry.*", {}),
    ],
)
def test_a_group_remembers_only_the_handler_of_a_subscription(
    story: Story, topics: Any, pattern: Any, handlers: Any
) -> None:
    story.join("a", topics=topics, pattern=pattern, label=MemberLabel("shop", "web-1", 7, "bill"))
    story.heartbeat("a", -1)
    assert story.now.handlers == handlers


# --- any order of events ------------------------------------------------------------------------------------------


@dataclass
class Client:
    """A consumer. It reads the partitions `reads`; `target` is the last assignment that it received."""

    id: str
    instance_id: str | None
    topics: tuple[str, ...]
    epoch: int = 0
    reads: Partitions = NO_PARTITIONS
    target: Partitions = NO_PARTITIONS
    acknowledged: bool = True
    responses_lost: int = field(default=0)


class AnyOrder(RuleBasedStateMachine):
    """Consumers, some of which lose responses. Two consumers never read the same partition."""

    def __init__(self) -> None:
        super().__init__()
        self.story = Story()
        self.clients: dict[str, Client] = {}
        self.made = 0
        self.epoch = 0

    names = st.sampled_from([("orders",), ("clicks",), ("clicks", "orders"), ("orders", "later")])

    def send(self, client: Client, *, lost: bool = False, **fields: Any) -> None:
        response = self.story.heartbeat(client.id, client.epoch, instance_id=client.instance_id, **fields)
        if lost:
            client.responses_lost += 1
            return
        if isinstance(response, KafkaError):
            # revokes all partitions
            client.reads = NO_PARTITIONS
            client.target = NO_PARTITIONS
            if response.code == ErrorCode.FENCED_MEMBER_EPOCH:
                client.epoch = 0
                self.send(client, rebalance_timeout_ms=1_000, topics=client.topics, owned=NO_PARTITIONS)
                return
            assert response.code == ErrorCode.UNKNOWN_MEMBER_ID
            del self.clients[client.id]
            return
        client.epoch = response.member_epoch
        if response.assigned is not None:
            client.target = response.assigned
            client.acknowledged = False
            if not client.reads - client.target:
                client.reads = client.target

    def any_client(self, data: st.DataObject) -> Client:
        return self.clients[data.draw(st.sampled_from(sorted(self.clients)))]

    @precondition(lambda self: len(self.clients) < 4)
    @rule(topics=names, static=st.booleans())
    def join(self, topics: tuple[str, ...], static: bool) -> None:
        self.made += 1
        client = Client(f"m{self.made}", f"i{self.made}" if static else None, topics)
        assert self.story.group is None or len(self.story.group.members) <= 5
        if self.story.group is not None and len(self.story.group.members) == 5:
            return
        self.clients[client.id] = client
        self.send(client, rebalance_timeout_ms=1_000, topics=topics, owned=NO_PARTITIONS)

    @precondition(lambda self: self.clients)
    @rule(data=st.data(), lost=st.booleans())
    def heartbeat(self, data: st.DataObject, lost: bool) -> None:
        client = self.any_client(data)
        if client.responses_lost:  # after a lost response, a client sends all fields
            client.responses_lost = 0
            self.send(client, rebalance_timeout_ms=1_000, topics=client.topics, owned=client.reads)
        else:
            self.send(client, lost=lost)

    @precondition(lambda self: self.clients)
    @rule(data=st.data(), lost=st.booleans())
    def apply_assignment(self, data: st.DataObject, lost: bool) -> None:
        """Apply the assignment and report it."""
        client = self.any_client(data)
        client.reads = client.target
        if lost:
            client.responses_lost += 1
        self.send(client, lost=lost, owned=client.reads)

    @precondition(lambda self: self.clients)
    @rule(data=st.data(), topics=names)
    def read_others(self, data: st.DataObject, topics: tuple[str, ...]) -> None:
        client = self.any_client(data)
        client.topics = topics
        self.send(client, topics=topics)

    @precondition(lambda self: self.clients)
    @rule(data=st.data())
    def leave(self, data: st.DataObject) -> None:
        client = self.any_client(data)
        del self.clients[client.id]
        self.story.heartbeat(client.id, -1)

    @precondition(lambda self: any(each.instance_id for each in self.clients.values()))
    @rule(data=st.data())
    def restart(self, data: st.DataObject) -> None:
        """A static member restarts with another member id."""
        client = self.clients[data.draw(st.sampled_from(sorted(c.id for c in self.clients.values() if c.instance_id)))]
        del self.clients[client.id]
        if isinstance(self.story.heartbeat(client.id, -2, instance_id=client.instance_id), KafkaError):
            return
        self.made += 1
        heir = Client(f"m{self.made}", client.instance_id, client.topics)
        self.clients[heir.id] = heir
        self.send(heir, rebalance_timeout_ms=1_000, topics=heir.topics, owned=NO_PARTITIONS)

    @precondition(lambda self: self.clients)
    @rule(data=st.data())
    def expire(self, data: st.DataObject) -> None:
        client = self.any_client(data)
        del self.clients[client.id]
        self.story.apply(Expire((client.id,)))

    @rule(ms=st.integers(1, 1_500))
    def time_passes(self, ms: int) -> None:
        self.story.now_ms += ms
        self.story.apply(Tick())
        members = self.story.group.members if self.story.group else {}
        self.clients = {each.id: each for each in self.clients.values() if each.id in members}

    @rule(orders=st.integers(1, 7), later=st.integers(0, 3), anew=st.booleans())
    def topics_change(self, orders: int, later: int, anew: bool) -> None:
        topics = self.story.topics
        old = topics["orders"]
        topics["orders"] = replace(old, partitions=max(orders, old.partitions))
        if anew:
            topics["orders"] = Topic(UUID(int=old.id.int + 100), orders)
        if later:
            topics["later"] = Topic(UUID(int=9), max(later, getattr(topics.get("later"), "partitions", 0)))
        self.story.set_topics(topics)

    @rule()
    def all_members_settle(self) -> None:
        for _ in range(12):
            for client in list(self.clients.values()):
                client.reads = client.target
                self.send(client, rebalance_timeout_ms=1_000, topics=client.topics, owned=client.reads)
        group = self.story.group
        if group is None:
            return
        assert all(each.id in self.clients for each in group.members.values())
        assert group.state == ("Stable" if self.clients else "Empty")
        assert {each.id: each.reads for each in self.clients.values()} == {
            each: group.target.get(each, NO_PARTITIONS) for each in group.members
        }
        read = [name for each in self.clients.values() for name in each.topics]
        assert sum(len(each.reads) for each in self.clients.values()) == sum(
            known.partitions for name, known in group.topics.items() if name in read
        )

    @invariant()
    def no_partition_has_two_readers(self) -> None:
        members = self.story.group.members if self.story.group else {}
        reading = [each.reads for each in self.clients.values() if each.id in members]
        assert sum(map(len, reading)) == len(NO_PARTITIONS.union(*reading))
        held = [each.held for each in members.values()]
        assert sum(map(len, held)) == len(NO_PARTITIONS.union(*held))

    @invariant()
    def who_reads_something_holds_it(self) -> None:
        members = self.story.group.members if self.story.group else {}
        assert all(each.reads <= members[each.id].held for each in self.clients.values() if each.id in members)

    @invariant()
    def epochs_never_go_back(self) -> None:
        if self.story.group is not None:
            assert self.story.group.epoch >= self.epoch
            self.epoch = self.story.group.epoch
            assert all(each.epoch <= self.epoch for each in self.story.group.members.values())


@pytest.mark.parametrize("examples", quick_and_long(15, 60))
def test_the_invariants_hold_for_any_order_of_events(examples: int) -> None:
    run_state_machine_as_test(AnyOrder, settings=hypothesis_settings(max_examples=examples, stateful_step_count=40))


def test_two_hundred_members_join_quickly() -> None:
    group = None
    settings = Settings()
    context = with_topics({"orders": Topic(UUID(int=1), 400)})
    began_s = time.process_time()
    for number in range(200):
        event = ConsumerHeartbeat(f"m{number}", 0, topics=("orders",), owned=NO_PARTITIONS, rebalance_timeout_ms=1)
        group = step(group, event, 0, settings, context).group
    assert time.process_time() - began_s < 2
