"""The state machine of streams groups: what depends on time, and invariants for any order of events.

`tests/kafka_clients/streams_groups` compares the responses to single requests with those of Apache Kafka.
"""

import json
from collections import Counter
from dataclasses import dataclass
from typing import Any
from uuid import UUID

import pytest
from hypothesis import settings as hypothesis_settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule, run_state_machine_as_test

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.groups.group_types import unpack
from redbroker.engine.rules.group import Expire, GroupContext, Tick
from redbroker.engine.rules.later_group import LaterGroup
from redbroker.engine.rules.streams_groups.assignor import Tasks
from redbroker.engine.rules.streams_groups.group import from_json
from redbroker.engine.rules.streams_groups.heartbeat import StreamsHeartbeat, step
from redbroker.engine.rules.streams_groups.internal_topics import Status
from redbroker.engine.rules.streams_groups.topology import InternalTopic, Subtopology, Topology
from redbroker.settings.config import Settings
from redbroker.wire.consumer_protocol import read_assignment, read_subscription, write_assignment
from tests.engine.rules.topics import Topic
from tests.support.errors import code_of
from tests.support.later_version import LaterVersion
from tests.support.repetitions import quick_and_long

TOPOLOGY = Topology(
    0,
    (
        Subtopology("0", source_topics=("clicks",), repartition_sinks=("by-user",)),
        Subtopology("1", repartition_sources=(InternalTopic("by-user", 3),), changelogs=(InternalTopic("counts"),)),
    ),
)
SETTINGS = Settings()
NONE = Tasks()
REBALANCE_MS = 60_000


class Story:
    """A group, its topics and its clock."""

    def __init__(self, **rules: int) -> None:
        self.group: Any = None
        self.topics = {"clicks": Topic(UUID(int=1), 2)} | dict.fromkeys(("by-user", "counts"), Topic(UUID(int=2), 3))
        self.rules = {"initial_rebalance_delay_ms": 0, "assignment_interval_ms": 0, **rules}
        self.now_ms = 1_000_000
        self.later = LaterVersion()

    def apply(self, event: Any) -> Any:
        settings = SETTINGS.model_copy(update={f"group_streams_{name}": each for name, each in self.rules.items()})
        context = GroupContext(self.topics, read_subscription, read_assignment, write_assignment)
        result = step(self.group, event, self.now_ms, settings, context)
        self.group = result.group
        return result.response

    def store(self) -> None:
        """Store and load the group, beside a later version."""
        if self.group is not None:
            assert from_json(json.loads(json.dumps(self.group.to_json()))) == self.group
            self.group = self.later.follow(self.group, from_json)

    def beat(self, member: str, epoch: int | None = None, **fields: Any) -> Any:
        epoch = self.group.members[member].epoch if epoch is None else epoch
        return self.apply(StreamsHeartbeat(member, epoch, **fields))

    def join(self, member: str, **fields: Any) -> Any:
        fields = {"process_id": member, "topology": TOPOLOGY, **fields}
        return self.beat(member, 0, rebalance_timeout_ms=REBALANCE_MS, owned=NONE, **fields)


def test_the_first_assignment_waits_for_more_members() -> None:
    story = Story(initial_rebalance_delay_ms=3_000)
    first = story.join("a")
    assert (first.assigned, first.wait_ms, list(first.statuses)) == (NONE, 3_000, [Status.ASSIGNMENT_DELAYED])
    story.now_ms += 2_999
    assert story.join("b").wait_ms == 1
    assert story.group.next_deadline_ms == story.now_ms + 1
    story.now_ms += 1
    story.apply(Tick())
    assert story.group.next_deadline_ms is None
    assert sorted(len(story.beat(member).assigned.active) for member in "ab") == [2, 3]
    assert story.group.state == "Stable"


def test_changes_within_the_interval_are_assigned_together() -> None:
    story = Story(assignment_interval_ms=1_000)
    story.join("a")
    story.now_ms += 400
    assert [story.join(member).wait_ms for member in "bc"] == [600, 600]
    assert story.group.state == "Assigning"
    story.now_ms += 600
    assert len(story.beat("a").assigned.active) == 2


def test_a_heartbeat_without_news_writes_nothing() -> None:
    story = Story()
    story.join("a", endpoint=("a", 80), tags={"zone": "1"}, offsets={("1", 0): 7}, end_offsets={("1", 0): 9})
    story.store()
    before = story.group
    assert story.beat("a").wait_ms is None
    assert story.group is before


def test_a_member_that_waits_for_a_source_topic_keeps_the_usual_interval() -> None:
    """Kafka Streams gives up after two intervals."""
    story = Story(initial_rebalance_delay_ms=3_000)
    del story.topics["clicks"]
    assert story.join("a").wait_ms is None


@pytest.mark.parametrize(("late_ms", "stays"), [(-1, True), (0, False), (5_000, False), (5_001, True)])
def test_a_member_that_does_not_revoke_is_removed_unless_no_worker_checked_it(late_ms: int, stays: bool) -> None:
    story = Story()
    story.join("a")
    story.join("b")
    story.beat("a")
    story.now_ms += REBALANCE_MS + late_ms
    story.apply(Tick())
    assert ("a" in story.group.members) == stays


def test_a_member_revokes_the_tasks_of_partitions_that_are_gone() -> None:
    story = Story()
    had = story.join("a").assigned
    story.topics["clicks"] = Topic(UUID(int=9), 1)
    for _ in range(2):
        assert story.beat("a", owned=had).assigned.active == had.active - {("0", 1)}
    assert code_of(story.beat("a", owned=Tasks(frozenset({("0", 2)})))) == ErrorCode.INVALID_REQUEST


def test_a_pause_extends_the_time_to_revoke() -> None:
    story = Story()
    story.join("a")
    story.join("b")
    story.beat("a")
    assert story.group.postpone_deadlines(story.now_ms) is story.group
    assert story.group.postpone_deadlines(story.now_ms + 90_000).next_deadline_ms == story.now_ms + 90_000


def test_a_full_group_accepts_only_its_own_members(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(globals(), "SETTINGS", Settings(group_consumer_max_size=1))
    story = Story()
    story.join("a", instance_id="pod")
    assert code_of(story.join("b")) == ErrorCode.GROUP_MAX_SIZE_REACHED
    story.beat("a", -2, instance_id="pod")
    assert len(story.join("c", instance_id="pod", process_id="a").assigned.active) == 5


@pytest.mark.parametrize("change", [{"state": "paused"}, {"assigned": {"warmup": {"1": [0]}}}])
def test_a_group_with_rules_of_a_later_version_is_left_alone(change: dict[str, Any]) -> None:
    story = Story()
    story.join("a")
    stored = story.group.to_json()
    stored["members"]["a"] |= change
    assert isinstance(unpack(json.dumps(stored).encode()), LaterGroup)


@dataclass
class Thread:
    """A member as Kafka Streams runs it. It reports its tasks only if they have changed, or after a failure."""

    process: str
    instance_id: str | None
    epoch: int = 0
    running: Tasks = NONE
    wanted: Tasks = NONE
    reported: Tasks | None = None


TURNS = st.tuples(st.integers(0, 4), st.sampled_from(["quick", "quick", "slow", "lost"]))


class AnyOrder(RuleBasedStateMachine):
    """Threads come and go, are slow and lose responses, while topics and configs change."""

    def __init__(self) -> None:
        super().__init__()
        self.story = Story(initial_rebalance_delay_ms=1_000, assignment_interval_ms=500, num_standby_replicas=1)
        self.threads: dict[str, Thread] = {}
        self.count = 0

    def send(self, name: str, *, lost: bool = False) -> None:
        thread = self.threads[name]
        if thread.epoch == 0:
            response = self.story.join(name, process_id=thread.process, instance_id=thread.instance_id)
        else:
            owned = None if thread.reported == thread.running else thread.running
            response = self.story.beat(name, thread.epoch, instance_id=thread.instance_id, owned=owned)
        thread.reported = None if lost else thread.running
        if isinstance(response, KafkaError):
            assert response.code in (ErrorCode.FENCED_MEMBER_EPOCH, ErrorCode.UNKNOWN_MEMBER_ID), response
            self.threads[name] = Thread(thread.process, thread.instance_id)
        elif not lost:
            if response.assigned == thread.running != thread.wanted:
                thread.reported = None  # Kafka Streams finishes the change that it has begun, and reports it
            thread.epoch = response.member_epoch
            thread.wanted = response.assigned or thread.wanted

    def pick(self, number: int) -> str:
        return list(self.threads)[number % len(self.threads)]

    @precondition(lambda self: len(self.threads) < 5)
    @rule(process=st.sampled_from("pqr"), static=st.booleans())
    def start(self, process: str, static: bool) -> None:
        self.count += 1
        self.threads[f"m{self.count}"] = Thread(process, f"i{self.count}" if static else None)
        self.send(f"m{self.count}")

    @precondition(lambda self: self.threads)
    @rule(turns=st.lists(TURNS, min_size=3, max_size=6))
    def heartbeats(self, turns: list[tuple[int, str]]) -> None:
        for number, how in turns:
            self.story.now_ms += 400
            self.send(name := self.pick(number), lost=how == "lost")
            if how == "quick":
                self.threads[name].running = self.threads[name].wanted
            self.no_task_runs_twice()

    @precondition(lambda self: self.threads)
    @rule(number=st.integers(0, 4), how=st.sampled_from(["leave", "crash", "restart"]))
    def stop(self, number: int, how: str) -> None:
        thread = self.threads.pop(name := self.pick(number))
        if how == "restart" and thread.instance_id:
            self.story.beat(name, -2, instance_id=thread.instance_id)
            self.threads[f"{name}+"] = Thread(thread.process, thread.instance_id)
            self.send(f"{name}+")
        elif how == "leave":
            self.story.beat(name, -1, instance_id=thread.instance_id)
        else:
            self.story.apply(Expire((name,)))

    @rule(standbys=st.integers(0, 2), more=st.integers(0, 1))
    def change(self, standbys: int, more: int) -> None:
        self.story.rules["num_standby_replicas"] = standbys
        self.story.topics["clicks"] = Topic(UUID(int=1), self.story.topics["clicks"].partitions + more)

    @invariant()
    def it_can_be_stored(self) -> None:
        self.story.store()

    @invariant()
    def no_task_runs_twice(self) -> None:
        """Also, the member that runs a task can commit its offsets, and no other one."""
        members = self.story.group.members if self.story.group else {}
        threads = {name: each for name, each in self.threads.items() if name in members}
        active = Counter(task for each in threads.values() for task in each.running.active)
        opened = Counter((each.process, task) for each in threads.values() for role in each.running for task in role)
        assert set(active.values()) <= {1}
        for name, thread in threads.items():
            assert all(
                opened[thread.process, task] == sum(task in role for role in thread.running)
                for task in thread.running.active | thread.running.standby
            )
            for subtopology, number in thread.running.active:
                topic = "clicks" if subtopology == "0" else "by-user"
                owner, since, *_ = self.story.group.describe_owners()[f"{topic}:{number}"].split()
                assert (owner, int(since) <= thread.epoch) == (name, True)

    def teardown(self) -> None:
        """Without further faults, each task soon runs once, and has its standby copies."""
        for _ in range(8):
            self.story.now_ms += 1_000
            for name in self.threads:
                self.send(name)
                self.threads[name].running = self.threads[name].wanted
                self.no_task_runs_twice()
        if self.threads:
            running = [each.running for each in self.threads.values()]
            processes = {each.process for each in self.threads.values()}
            assert self.story.group.state == "Stable"
            assert sum(len(each.active) for each in running) == self.story.topics["clicks"].partitions + 3
            copies = min(self.story.rules["num_standby_replicas"], len(processes) - 1)
            assert sum(len(each.standby) for each in running) == 3 * copies


@pytest.mark.parametrize("examples", quick_and_long(10, 40))
def test_the_invariants_hold_for_any_order_of_events(examples: int) -> None:
    run_state_machine_as_test(AnyOrder, settings=hypothesis_settings(max_examples=examples, stateful_step_count=20))
