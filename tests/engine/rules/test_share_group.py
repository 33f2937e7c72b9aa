"""Share groups (KIP-932): each event, and invariants for any order of events."""

import json
from collections.abc import Mapping
from typing import Any
from uuid import UUID

import pytest
from hypothesis import settings as hypothesis_settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule, run_state_machine_as_test

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.rules.assigned_group import HeartbeatResponse
from redbroker.engine.rules.assignors import NO_PARTITIONS
from redbroker.engine.rules.group import Expire, GroupContext, Refresh, Tick
from redbroker.engine.rules.share_group import ShareGroup, ShareHeartbeat, from_json, step
from redbroker.settings.config import Settings
from redbroker.wire.consumer_protocol import read_assignment, read_subscription, write_assignment
from tests.engine.rules.topics import Topic, of
from tests.support.errors import code_of
from tests.support.later_version import LaterVersion
from tests.support.repetitions import quick_and_long

SETTINGS = Settings(group_share_max_size=4)


JOBS = Topic(UUID(int=1), 4)
MAILS = Topic(UUID(int=2), 1)


class Story:
    """A group, and a method for each event that returns the response."""

    def __init__(self, **topics: Topic) -> None:
        self.group: ShareGroup | None = None
        self.topics: Mapping[str, Any] = topics or {"jobs": JOBS, "mails": MAILS}
        self.settings = SETTINGS
        self.now_ms = 0
        self.woken = False
        self.later = LaterVersion()
        self.touched: frozenset[str] = frozenset()

    @property
    def now(self) -> ShareGroup:
        """The group, which must exist."""
        assert self.group is not None
        return self.group

    def apply(self, event: Any) -> Any:
        context = GroupContext(self.topics, read_subscription, read_assignment, write_assignment)
        result = step(self.group, event, self.now_ms, self.settings, context)
        if result.group is not self.group:
            self.group = self.later.follow(result.group, from_json)
        self.woken = result.wake
        self.touched = result.touched
        if self.group is not None:
            assert from_json(json.loads(json.dumps(self.group.to_json()))) == self.group
        return result.response

    def beat(self, member: str, epoch: int, **fields: Any) -> Any:
        return self.apply(ShareHeartbeat(member, epoch, client_host="10.0.0.1", **fields))

    def join(self, member: str, *topics: str, **fields: Any) -> Any:
        return self.beat(member, 0, topics=topics or ("jobs",), **fields)


@pytest.fixture
def story() -> Story:
    return Story()


def test_members_get_their_partitions_with_the_next_heartbeat(story: Story) -> None:
    assert story.join("a") == HeartbeatResponse("a", 1, of(JOBS, 0, 1, 2, 3))
    assert story.join("b") == HeartbeatResponse("b", 2, of(JOBS, 2, 3))
    assert story.woken
    assert story.beat("a", 1) == HeartbeatResponse("a", 2, of(JOBS, 0, 1))
    before = story.group
    assert story.beat("a", 2) == HeartbeatResponse("a", 2)
    assert story.group is before
    assert not story.woken
    assert story.beat("a", 2, topics=("jobs",)) == HeartbeatResponse("a", 2, of(JOBS, 0, 1))


def test_the_partitions_of_a_member_that_leaves_or_expires_are_assigned_again(story: Story) -> None:
    for member in "abc":
        story.join(member)
    assert story.beat("a", -1) == HeartbeatResponse("a", -1)
    assert story.woken
    story.apply(Expire(("b", "unknown")))
    assert story.beat("c", 3).assigned == of(JOBS, 0, 1, 2, 3)
    story.beat("c", -1)
    assert (story.now.state, story.now.epoch, story.now.target_epoch, story.now.target) == ("Empty", 6, 6, {})
    assert story.join("a").member_epoch == 7


def test_a_heartbeat_needs_the_last_epoch_or_the_previous_one(story: Story) -> None:
    for member in "abc":
        story.join(member)
        story.beat("a", story.group.members["a"].epoch)  # type: ignore[union-attr]
    assert story.beat("a", 2) == HeartbeatResponse("a", 3)
    assert story.touched == {"a"}
    assert code_of(story.beat("a", 1)) is ErrorCode.FENCED_MEMBER_EPOCH
    assert code_of(story.beat("a", 4)) is ErrorCode.FENCED_MEMBER_EPOCH
    assert code_of(story.beat("d", 3)) is ErrorCode.UNKNOWN_MEMBER_ID
    assert code_of(story.beat("d", -1)) is ErrorCode.UNKNOWN_MEMBER_ID
    assert not story.touched
    assert story.join("a") == HeartbeatResponse("a", 3, story.group.members["a"].assigned)  # type: ignore[union-attr]
    assert story.touched == {"a"}


def test_only_a_join_creates_a_group() -> None:
    for event in (Tick(), Expire(("a",)), Refresh(), ShareHeartbeat("a", 1), ShareHeartbeat("a", -1)):
        story = Story()
        response = story.apply(event)
        assert story.group is None
        assert response is None or code_of(response) is ErrorCode.UNKNOWN_MEMBER_ID


def test_a_full_group_rejects_new_members_only(story: Story) -> None:
    for member in "abcd":
        story.join(member)
    assert code_of(story.join("e")) is ErrorCode.GROUP_MAX_SIZE_REACHED
    assert story.join("a").member_epoch == 4


def test_another_subscription_and_other_topics_increase_the_epoch(story: Story) -> None:
    story.join("a")
    assert story.beat("a", 1, topics=("mails", "new")) == HeartbeatResponse("a", 2, of(MAILS, 0))
    story.topics = {"new": Topic(UUID(int=3), 1), "mails": Topic(MAILS.id, 2), "jobs": Topic(JOBS.id, 9)}
    story.apply(Refresh())
    assert story.woken
    assert story.beat("a", 2) == HeartbeatResponse("a", 3, of(MAILS, 0, 1) | of(Topic(UUID(int=3), 1), 0))
    story.topics = {"mails": Topic(MAILS.id, 2)}
    story.apply(Refresh())
    assert story.beat("a", 3) == HeartbeatResponse("a", 4, of(MAILS, 0, 1))


def test_a_group_remembers_what_it_has_read_until_the_topic_is_deleted(story: Story) -> None:
    story.join("a", "mails", "new")
    story.beat("a", 1, topics=("jobs",))
    story.beat("a", -1)
    assert story.now.read_topics == {"jobs", "mails"}
    story.topics = {"new": Topic(UUID(int=3), 1), "jobs": JOBS}
    story.join("a", "new")
    assert story.now.read_topics == {"jobs", "new"}


def test_changes_within_the_assignment_interval_are_assigned_together(story: Story) -> None:
    story.settings = SETTINGS.model_copy(update={"group_share_assignment_interval_ms": 1_000})
    story.now_ms = 5_000
    story.join("a")
    story.now_ms = 5_500
    assert story.join("b") == HeartbeatResponse("b", 1, NO_PARTITIONS)
    assert story.beat("a", 1, topics=("mails",)) == HeartbeatResponse("a", 1, NO_PARTITIONS)
    assert story.now.next_deadline_ms == 6_000
    assert not any(each.reconciled for each in story.now.build_sessions().values())
    story.now_ms = 6_000
    story.apply(Tick())
    assert story.woken
    assert story.now.next_deadline_ms is None
    assert story.beat("a", 1) == HeartbeatResponse("a", 3, of(MAILS, 0))
    assert story.beat("b", 1) == HeartbeatResponse("b", 3, of(JOBS, 0, 1, 2, 3))


def test_sessions_have_the_timeout_of_the_group_or_their_own(story: Story) -> None:
    story.join("a", session_timeout_ms=900)
    story.join("b")
    sessions = story.now.build_sessions()
    assert {name: (each.timeout_ms, each.epoch, each.reconciled) for name, each in sessions.items()} == {
        "a": (900, 1, False),
        "b": (SETTINGS.group_share_session_timeout_ms, 2, True),
    }


class AnyOrder(RuleBasedStateMachine):
    """Members that lose responses, and topics that change."""

    names = st.sampled_from("abcd")
    topics = st.sampled_from([("jobs",), ("jobs", "mails"), ("mails",), ("later",)])

    def __init__(self) -> None:
        super().__init__()
        self.story = Story()
        self.epochs: dict[str, int] = {}
        self.epoch = 0

    @rule(name=names, topics=topics)
    def join(self, name: str, topics: tuple[str, ...]) -> None:
        self.epochs[name] = self.story.join(name, *topics).member_epoch

    @precondition(lambda self: self.epochs)
    @rule(data=st.data(), lost=st.booleans(), topics=st.none() | topics)
    def heartbeat(self, data: st.DataObject, lost: bool, topics: tuple[str, ...] | None) -> None:
        name = data.draw(st.sampled_from(sorted(self.epochs)))
        response = self.story.beat(name, self.epochs[name], topics=topics)
        if isinstance(response, KafkaError):  # only after two lost responses
            assert response.code is ErrorCode.FENCED_MEMBER_EPOCH
            response = self.story.join(name)
        if not lost:
            self.epochs[name] = response.member_epoch

    @precondition(lambda self: self.epochs)
    @rule(data=st.data(), expires=st.booleans())
    def go(self, data: st.DataObject, expires: bool) -> None:
        name = data.draw(st.sampled_from(sorted(self.epochs)))
        del self.epochs[name]
        self.story.apply(Expire((name,)) if expires else ShareHeartbeat(name, -1))

    @rule(jobs=st.integers(1, 6), later=st.integers(0, 2))
    def change_topics(self, jobs: int, later: int) -> None:
        self.story.topics = {"jobs": Topic(JOBS.id, jobs), "mails": MAILS, "later": Topic(UUID(int=9), later)}
        self.story.apply(Refresh())

    @invariant()
    def the_next_heartbeats_read_everything(self) -> None:
        group = self.story.group
        if group is None:
            return
        assert group.epoch >= self.epoch
        self.epoch = group.epoch
        assert group.members.keys() == self.epochs.keys()
        assert group.state == ("Stable" if self.epochs else "Empty")
        story = Story()
        story.group = group
        story.topics = self.story.topics
        for member in group.members.values():
            response = story.beat(member.id, member.epoch)
            assert response.member_epoch == group.epoch
            assert (response.assigned is None) == (story.group.members[member.id].assigned == member.assigned)
        read = NO_PARTITIONS.union(*(each.assigned for each in story.group.members.values()))
        wanted = {name for each in group.members.values() for name in each.topics} & story.topics.keys()
        assert read == NO_PARTITIONS.union(
            *(of(story.topics[name], *range(story.topics[name].partitions)) for name in wanted)
        )
        for each in story.group.members.values():
            assert {topic for topic, _ in each.assigned} <= story.group.subscribed_ids(each)


@pytest.mark.slow
@pytest.mark.parametrize("examples", quick_and_long(15, 60))
def test_the_invariants_hold_for_any_order_of_events(examples: int) -> None:
    run_state_machine_as_test(AnyOrder, settings=hypothesis_settings(max_examples=examples, stateful_step_count=30))
