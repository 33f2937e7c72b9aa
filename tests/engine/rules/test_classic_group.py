"""The state machine of classic groups: text scenarios, and invariants for any order of events."""

import os
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule, run_state_machine_as_test

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.rules.classic_group import (
    COMPLETING,
    EMPTY,
    INITIAL_DELAY_MS,
    PREPARING,
    STABLE,
    ClassicGroup,
    Heartbeat,
    JoinGroup,
    JoinGroupResponse,
    Leave,
    LeaveGroup,
    SyncGroup,
    SyncGroupResponse,
    step,
)
from redbroker.engine.rules.group import Delayed, Expire, Tick
from redbroker.settings.config import Settings
from tests.engine.rules.classic_scenarios import ZERO_MS, Scenario, play
from tests.support.repetitions import quick_and_long

SCENARIOS = sorted((Path(__file__).parent / "scenarios").glob("classic_*.txt"))


@pytest.mark.parametrize("path", SCENARIOS, ids=lambda path: path.stem)
def test_a_scenario_has_the_expected_results(path: Path) -> None:
    played = play(path)
    if os.environ.get("REDBROKER_REWRITE"):
        path.write_text(played)
    assert played == path.read_text()


def delay_of(scenario: Scenario) -> int:
    """Return how long the group waits for more members."""
    group = scenario.group
    assert group is not None
    if group.state == COMPLETING:
        return 0
    assert group.state == PREPARING
    assert group.deadline_ms is not None
    return group.deadline_ms - ZERO_MS - scenario.now_ms


@pytest.mark.parametrize(
    ("ends", "delay_ms"),
    [
        (["leave a", "leave b"], INITIAL_DELAY_MS),
        (["leave a b"], INITIAL_DELAY_MS),
        (["expire a b"], INITIAL_DELAY_MS),
        (["leave a", "join b", "leave b"], 0),
    ],
)
def test_by_default_only_a_group_that_had_several_members_waits_for_more(ends: list[str], delay_ms: int) -> None:
    scenario = Scenario()
    scenario.settings = Settings()
    scenario.run("join a new v=3")
    assert delay_of(scenario) == 0, "the first member of a new group gets its partitions at once"
    for line in ["join b new v=3", "join a", *ends]:
        scenario.run(line)
    assert scenario.group is not None
    assert scenario.group.state == EMPTY
    scenario.group = ClassicGroup.from_json(scenario.group.to_json())
    scenario.run("join c new v=3")
    assert delay_of(scenario) == delay_ms


def test_by_default_a_group_begins_when_it_has_as_many_members_as_before() -> None:
    scenario = Scenario()
    scenario.settings = Settings()
    for line in ["join a new v=3", "join b new v=3", "join a", "leave a b", "join c new v=3"]:
        scenario.run(line)
    assert delay_of(scenario) == INITIAL_DELAY_MS
    assert scenario.run("join d new v=3")[:2] == [
        "d: joined as d generation 4 range leader c",
        "c: joined as c generation 4 range leader c of c,d",
    ]


@pytest.mark.parametrize(("took_ms", "delay_ms"), [(0, 13), (30, 100), (90, INITIAL_DELAY_MS)])
def test_by_default_a_new_group_waits_longer_if_its_members_join_slowly(took_ms: int, delay_ms: int) -> None:
    scenario = Scenario()
    scenario.settings = Settings()
    for line in ["join a new", "join b new", "join a"]:
        scenario.run(line)
    assert delay_of(scenario) == INITIAL_DELAY_MS, "b has requested an id"
    scenario.run(f"wait {took_ms // 2}")
    scenario.run("join c new")
    assert delay_of(scenario) == INITIAL_DELAY_MS, "the delay begins again for c"
    scenario.run("join c")
    scenario.run(f"wait {took_ms - took_ms // 2}")
    scenario.run("join b")
    assert delay_of(scenario) == delay_ms
    scenario.run(f"wait {delay_ms}")
    assert scenario.group is not None
    assert (scenario.group.state, len(scenario.group.members)) == (COMPLETING, 3)


JOINED = "join a new v=3; join b new v=3; wait 300"
SYNCED = f"{JOINED}; sync a a=A b=B; sync b"
STATIC = "join a new instance=i protocols=range,sticky; wait 300; sync a a=A"
FULL = f"settings group_max_size=2; {SYNCED}; join a; join c new v=3"
"""The limit is reached: a and c have joined the rebalance, and b has not."""
LARGE = "x" * 600
SMALL_GROUP = "settings group_bytes_max=1024"

# The commands, and a part of the output of the last one.
RULES = {
    "an unknown instance id": (f"{SYNCED}; heartbeat a instance=i", "a: UNKNOWN_MEMBER_ID"),
    "a heartbeat of another generation": (f"{SYNCED}; heartbeat a g=0", "a: ILLEGAL_GENERATION"),
    "a repeated assignment": (f"{SYNCED}; sync a a=B b=A", "a: assigned A"),
    "another subscription": (f"{SYNCED}; join b protocols=range:2", "PreparingRebalance"),
    "a rebalance ends a waiting sync": (f"{JOINED}; sync b; join c new v=3", "b: REBALANCE_IN_PROGRESS"),
    "the leader leaves": (f"{SYNCED}; leave a", " b*"),
    "the leader stays": (
        f"{STATIC}; join b new v=3; wait 30000; join c new v=3; leave c; join a instance=i; join b",
        "leader b",
    ),
    "the initial delay ends with the rebalance timeout": (
        "join a new v=3 rebalance=400; wait 200; join b new v=3",
        "b: delayed until 400",
    ),
    "static members get more time to join": (f"{STATIC}; join b new v=3; leave b; wait 30000", "until 60300 a*"),
    "an expiry extends no rebalance": (f"{SYNCED}; join c new v=3; wait 1000; expire b", "until 30300 a* c"),
    "an expiry completes a rebalance": (f"{SYNCED}; join a; expire b", "a: joined as a generation 2"),
    "an unused id expires in an empty group": ("join a new; wait 10000", "Empty generation 0"),
    "an unused id expires in a rebalance": (f"{SYNCED}; join c new; join a; wait 10000", "a*(joined) b"),
    "an unused id leaves an empty group": ("join a new; leave a", "Empty generation 0"),
    "an unused id leaves a rebalance": (f"{SYNCED}; join c new; join a; join b; leave c", "CompletingRebalance"),
    "a new id with a used instance id": (f"{STATIC}; join b new; join b instance=i", "b: FENCED_INSTANCE_ID"),
    "a new id with a free instance id": (f"{STATIC}; join b new; join b instance=j", "b: delayed"),
    "a restart with another protocol": (f"{STATIC}; join b new instance=i protocols=sticky", "generation 2 sticky"),
    "too many unused ids": ("settings group_max_size=1; join a new; join b new", "b: GROUP_MAX_SIZE_REACHED"),
    "the last unused id": ("settings group_max_size=1; join a new; join a", "a: delayed"),
    "a full group and a repeated join": (f"{FULL}; join a; show", "a*(joined)"),
    "a full group and a new member": (f"{FULL}; join d new v=3", "d: GROUP_MAX_SIZE_REACHED"),
    "a full group removes a late member": (f"{FULL}; join b; heartbeat b", "b: UNKNOWN_MEMBER_ID"),
    "a full group forgets an unused id": (
        f"settings group_max_size=2; join c new; {SYNCED}; join c; join a; join b",
        "CompletingRebalance",
    ),
    "too large assignments": (f"{SMALL_GROUP}; {JOINED}; sync a a={LARGE} b={LARGE}", "a: UNKNOWN_SERVER_ERROR"),
    "too large subscriptions": (
        f"{SMALL_GROUP}; {SYNCED}; join a protocols=range:{LARGE}; join c new protocols=range:{LARGE}",
        "c: GROUP_MAX_SIZE_REACHED",
    ),
}


def run_commands(commands: str) -> Scenario:
    scenario = Scenario()
    for command in commands.split("; "):
        scenario.run(command)
    return scenario


@pytest.mark.parametrize(("commands", "output"), RULES.values(), ids=RULES)
def test_a_rare_order_of_requests_has_the_expected_result(commands: str, output: str) -> None:
    assert output in "\n".join(run_commands(commands).out)


def build_join(member_id: str, *protocols: str) -> JoinGroup:
    offers = tuple((name, b"") for name in protocols)
    return JoinGroup("", member_id, None, "", "", 10_000, 30_000, "consumer", offers, known_id_required=False)


def test_a_new_member_needs_a_protocol_that_all_present_members_support() -> None:
    """No event changes the earlier group, because it is applied to that again if the result cannot be stored."""
    group = None
    for event, accepted in [
        (Tick(), "xyz"),
        (build_join("a", "x", "y"), "xy"),
        (build_join("b", "y", "z"), "y"),
        (replace(build_join("a", "y", "z"), member_id="a"), "yz"),
        (build_join("c", "z"), "z"),
        (replace(build_join("d", "z"), known_id_required=True), "z"),
        (LeaveGroup((Leave("c"),)), "yz"),
    ]:
        earlier = group
        stored = earlier and earlier.to_json()
        group = step(earlier, event, ZERO_MS, CONFIG).group
        assert (earlier and earlier.to_json()) == stored
        for protocol in "xyz":
            response = step(group, build_join("new", protocol), ZERO_MS, CONFIG).response
            assert isinstance(response, Delayed) == (protocol in accepted)
        assert step(group, build_join("new"), ZERO_MS, CONFIG).response.error is ErrorCode.INCONSISTENT_GROUP_PROTOCOL


@pytest.mark.parametrize(
    ("meanwhile", "output"),
    [
        ("sync a", "a: joined as a generation 1 range leader a"),
        ("leave b", "a: joined as a generation 2 range leader a of a"),
    ],
)
def test_a_delayed_join_that_wakes_late_begins_no_rebalance_but_joins_one(meanwhile: str, output: str) -> None:
    delayed_join = run_commands("join a new v=3").delayed["a"]
    scenario = run_commands(f"{JOINED}; {meanwhile}")
    scenario.send("a", delayed_join)
    assert scenario.out[-1] == output


def test_a_leave_with_wrong_ids_removes_no_member() -> None:
    scenario = run_commands(f"{STATIC}; join b new v=3")
    scenario.send("leave", LeaveGroup((Leave(""), Leave("earlier", "i"), Leave("", "j"))))
    assert scenario.out[-1] == "leave: UNKNOWN_MEMBER_ID FENCED_INSTANCE_ID UNKNOWN_MEMBER_ID"


@pytest.mark.parametrize(
    ("commands", "event", "renewed"),
    [
        (SYNCED, Heartbeat("b", 1), {"b"}),
        (f"join c new v=3; {JOINED}; sync b", SyncGroup("c", 1), {"b"}),
        (f"{STATIC}; join b new v=3; wait 29999", Tick(), {"a", "b"}),
    ],
)
def test_a_heartbeat_or_the_end_of_a_wait_renews_a_session(commands: str, event: Any, renewed: set[str]) -> None:
    scenario = run_commands(commands)
    assert step(scenario.group, event, ZERO_MS + scenario.now_ms + 1, scenario.settings).touched == renewed


CONFIG = Settings(
    group_initial_rebalance_delay_ms=200, group_min_session_timeout_ms=1_000, group_max_size=6, group_bytes_max=1024
)
EXAMPLES = int(os.environ.get("REDBROKER_EXAMPLES", "60"))  # of the `long` case
LABELS = [f"m{n}" for n in range(8)]
PROTOCOLS = st.sampled_from(
    [(("range", b"1"),), (("range", b"2"),), (("range", b"1"), ("sticky", b"1")), (("x", b""),)]
)


class Groups(RuleBasedStateMachine):
    """Members that send any requests in any order. Delayed requests are applied again, or lost with a connection."""

    @initialize()
    def begin(self) -> None:
        self.group: ClassicGroup | None = None
        self.now_ms = ZERO_MS + 1_000_000
        self.delayed: dict[str, Any] = {}
        self.assigned: dict[int, dict[str, bytes]] = {}
        self.count = 0
        self.generation = 0

    def apply(self, event: Any, key: str | None = None) -> Any:
        """Apply an event, check the invariants of a step, and apply delayed requests again if the group wakes."""
        before = self.group
        made = step(before, event, self.now_ms, CONFIG)
        again = step(before, event, self.now_ms, CONFIG)
        assert (made.group, type(made.response), made.wake) == (again.group, type(again.response), again.wake)
        if made.group == before:
            assert made.group is before or before is None
        self.group = made.group
        assert self.group is not None or before is None
        if self.group is not None:
            assert made.touched <= self.group.members.keys()
        if isinstance(made.response, Delayed):
            assert made.response.until_ms >= self.now_ms
            assert key is not None
            self.delayed[key] = made.response.event
        else:
            self.check_response(made.response, key)
        if made.wake:
            for waiting, delayed in list(self.delayed.items()):
                if waiting in self.delayed:
                    del self.delayed[waiting]
                    self.apply(delayed, waiting)
        return made.response

    def check_response(self, response: Any, key: str | None) -> None:
        group = self.group
        if isinstance(response, JoinGroupResponse) and response.error is ErrorCode.NONE:
            assert group is not None
            assert response.generation == group.generation
            assert response.member_id in group.members
            if response.members:
                assert response.leader == response.member_id
                assert [member_id for member_id, _, _ in response.members] == list(group.members)
        if isinstance(response, SyncGroupResponse):
            assert group is not None
            assert group.state == STABLE
            assert key is not None

    # --- events ------------------------------------------------------------------------------------------------

    @rule(
        label=st.sampled_from(LABELS),
        fresh=st.booleans(),
        static=st.booleans(),
        old=st.booleans(),
        protocols=PROTOCOLS,
        rebalance_ms=st.sampled_from([1_000, 30_000]),
    )
    def join(self, label: str, fresh: bool, static: bool, old: bool, protocols: Any, rebalance_ms: int) -> None:
        known = [member_id for member_id in self.ids() if member_id.startswith(f"{label}-")]
        member_id = "" if fresh or not known else known[0]
        self.count += 1
        event = JoinGroup(
            member_id,
            f"{label}-{self.count}",
            f"i{label}" if static else None,
            label,
            "host",
            10_000,
            rebalance_ms,
            "consumer",
            protocols,
            known_id_required=not old,
            skip_supported=old,
        )
        self.apply(event, member_id or event.new_member_id)

    @rule(place=st.integers(0, 9), stale=st.booleans(), value=st.binary(max_size=2))
    def sync(self, place: int, stale: bool, value: bytes) -> None:
        members = self.members()
        if members:
            member = members[place % len(members)]
            assert self.group is not None
            assignments = tuple((each.id, value + each.id.encode()) for each in members[: place + 1])
            event = SyncGroup(
                member.id,
                self.group.generation - stale,
                member.instance_id,
                assignments=assignments if member.id == self.group.leader else (),
            )
            response = self.apply(event, member.id)
            assert not (stale and isinstance(response, SyncGroupResponse))

    @rule(place=st.integers(0, 9))
    def heartbeat(self, place: int) -> None:
        members = self.members()
        if members:
            member = members[place % len(members)]
            assert self.group is not None
            response = self.apply(Heartbeat(member.id, self.group.generation, member.instance_id))
            if self.group.state == PREPARING and member.id in self.group.members:
                assert isinstance(response, KafkaError)

    @rule(places=st.sets(st.integers(0, 9), min_size=1, max_size=3))
    def leave(self, places: set[int]) -> None:
        ids = self.ids()
        if ids:
            leavers = {ids[place % len(ids)] for place in places}
            self.apply(LeaveGroup(tuple(Leave(each) for each in leavers)))
            assert not leavers & set(self.ids())

    @rule(places=st.sets(st.integers(0, 9), max_size=3))
    def expire(self, places: set[int]) -> None:
        members = self.members()
        gone = {members[place % len(members)].id for place in places} if members else set()
        waits = {member.id for member in members if member.id in gone and not member.expires}
        self.apply(Expire(tuple(gone)))
        assert waits <= set(self.ids()) or self.group is None or self.group.state != PREPARING

    @rule(ms=st.sampled_from([10, 200, 1_000, 30_000, 90_000]))
    def wait(self, ms: int) -> None:
        self.now_ms += ms
        self.apply(Tick())

    @rule()
    def deadline(self) -> None:
        """Apply delayed requests at their deadline."""
        if self.group is not None and self.group.next_deadline_ms is not None:
            self.now_ms = max(self.now_ms, self.group.next_deadline_ms)
            self.apply(Tick())

    @rule(place=st.integers(0, 9))
    def hang_up(self, place: int) -> None:
        if self.delayed:
            del self.delayed[sorted(self.delayed)[place % len(self.delayed)]]

    # --- invariants ---------------------------------------------------------------------------------------

    def members(self) -> list[Any]:
        return list(self.group.members.values()) if self.group else []

    def ids(self) -> list[str]:
        return [*self.group.members, *self.group.pending] if self.group else []

    @invariant()
    def the_group_is_whole(self) -> None:
        group = self.group
        if group is None:
            return
        members = group.members.values()
        assert ClassicGroup.from_json(group.to_json()) == group
        if group.state in (COMPLETING, STABLE):
            assert sum(member.instance_id is None for member in members) <= CONFIG.group_max_size
        assert not group.members.keys() & group.pending.keys()
        assert [member.id for member in members] == list(group.members)
        assert group.nbytes == sum(len(name) + len(data) for each in members for name, data in each.protocols)
        instances = [member.instance_id for member in members if member.instance_id]
        assert len(instances) == len(set(instances))
        if not members:  # the group waits for the initial delay, and for unused member ids
            waits = group.remaining_ms is not None or bool(group.pending)
            assert group.state == EMPTY or (group.state == PREPARING and waits)
        assert not (members and group.state == EMPTY)
        assert group.leader in group.members if members else group.leader is None or group.state == PREPARING
        if group.state == STABLE:
            assert not any(member.joined or member.syncing for member in members)
        if group.state == COMPLETING:
            assert not any(member.joined for member in members)
            assert group.protocol in set.intersection(*({name for name, _ in each.protocols} for each in members))
        if group.state == PREPARING:
            assert not any(member.unsynced or member.syncing for member in members)
        if group.state in (PREPARING, COMPLETING):
            assert group.deadline_ms is not None
        if any(member.unsynced for member in members):
            assert group.deadline_ms is not None

    @invariant()
    def generations_only_grow_and_one_has_one_assignment(self) -> None:
        group = self.group
        if group is None:
            return
        assert group.generation >= self.generation
        self.generation = group.generation
        if group.state == STABLE:
            given = self.assigned.setdefault(group.generation, {})
            for member in group.members.values():
                place = member.instance_id or member.id
                assert given.setdefault(place, member.assignment) == member.assignment

    @invariant()
    def no_request_waits_for_a_past_event(self) -> None:
        for event in list(self.delayed.values()):
            assert isinstance(step(self.group, event, self.now_ms, CONFIG).response, Delayed)

    def teardown(self) -> None:
        """Without requests, every group becomes empty."""
        for _ in range(40):
            if self.group is None or (self.group.state == EMPTY and not self.group.pending):
                return
            self.now_ms += 1_000
            self.deadline()
            self.apply(Expire(tuple(self.group.members)))
        raise AssertionError(self.group)


@pytest.mark.parametrize("examples", quick_and_long(15, EXAMPLES))
def test_the_invariants_hold_for_any_order_of_events(examples: int) -> None:
    options = settings(max_examples=examples, stateful_step_count=40, suppress_health_check=[HealthCheck.too_slow])
    run_state_machine_as_test(Groups, settings=options)


def test_two_hundred_joins_are_applied_quickly() -> None:
    group = None
    config = Settings()
    began_s = time.process_time()
    for n in range(200):
        event = JoinGroup("", f"m{n}", None, "c", "h", 10_000, 30_000, "consumer", (("range", b"x" * 50),), False)
        group = step(group, event, ZERO_MS, config).group
    assert group is not None
    assert len(group.members) == 200
    assert time.process_time() - began_s < 1
