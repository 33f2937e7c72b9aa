"""Fetch sessions (KIP-227), also compared with a simple model: clients always have the current state."""

import random
from types import SimpleNamespace
from typing import Any
from uuid import UUID

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule, run_state_machine_as_test

from redbroker.base.errors import ErrorCode
from redbroker.broker.api import fetch
from redbroker.broker.state.fetch_sessions import EPOCH_MAX, FetchSessions
from tests.support.repetitions import quick_and_long

pytestmark = pytest.mark.slow


Request = fetch.API.Request
Topic = fetch.API.request.struct("topics")
Partition = fetch.API.request.struct("topics.partitions")
Forgotten = fetch.API.request.struct("forgotten_topics_data")
BY_NAME = 12
BY_ID = 13
NAMES = ("orders", "clicks")


def id_of(name: str) -> UUID:
    return UUID(int=NAMES.index(name) + 1 if name in NAMES else 99)


def a_request(
    session: int, epoch: int, wanted: dict[tuple[str, int], int] | None = None, forget: Any = (), version: int = BY_NAME
) -> Any:
    """Return a Fetch request with wanted offsets by (topic, partition), and forgotten partitions."""

    def named(name: str) -> dict[str, Any]:
        return {"topic_id": id_of(name)} if version >= BY_ID else {"topic": name}

    topics = [
        Topic(**named(name), partitions=[Partition(partition=number, fetch_offset=offset, partition_max_bytes=1_000)])
        for (name, number), offset in (wanted or {}).items()
    ]
    forgotten = [Forgotten(**named(name), partitions=[number]) for name, number in forget]
    return Request(session_id=session, session_epoch=epoch, topics=topics, forgotten_topics_data=forgotten)


def a_result(
    error: int = 0,
    high_watermark: int = 0,
    log_start_offset: int = 0,
    records: bytes | None = None,
    last_stable_offset: int = 0,
) -> Any:
    return SimpleNamespace(
        error_code=error,
        high_watermark=high_watermark,
        log_start_offset=log_start_offset,
        records=records,
        last_stable_offset=last_stable_offset,
        preferred_read_replica=-1,
        diverging_epoch=SimpleNamespace(epoch=-1),
    )


class Clock:
    """A clock that the test sets."""

    def __init__(self) -> None:
        self.now_s = 0.0

    def __call__(self) -> float:
        return self.now_s


def started(sessions: FetchSessions, wanted: dict[tuple[str, int], int], version: int = BY_NAME) -> int:
    """Create a session whose client has received the defaults of `a_result`."""
    context = sessions.open(a_request(0, 0, wanted, version=version), version)
    context.filter([(each, a_result()) for each in context.partitions])
    return context.session_id


def changed(context: Any, **results: Any) -> list[int]:
    """Return the partitions in the response if all have the same result."""
    return [
        wanted.partition for wanted, _ in context.filter([(each, a_result(**results)) for each in context.partitions])
    ]


TWO = {("orders", 0): 5, ("orders", 1): 6}


@pytest.fixture
def sessions() -> FetchSessions:
    return FetchSessions(10)


def test_a_fetch_without_session_returns_everything(sessions: FetchSessions) -> None:
    context = sessions.open(a_request(0, -1, TWO), BY_NAME)
    assert [(p.topic, p.partition, p.fetch_offset, p.max_bytes) for p in context.partitions] == [
        ("orders", 0, 5, 1_000),
        ("orders", 1, 6, 1_000),
    ]
    assert changed(context) == [0, 1]
    assert (context.session_id, context.error, len(sessions)) == (0, ErrorCode.NONE, 0)


def test_older_versions_have_no_session() -> None:
    context = FetchSessions(10).open(Request(topics=[Topic(topic="orders", partitions=[Partition(partition=3)])]), 4)
    assert changed(context) == [3]
    assert context.session_id == 0


def test_an_incremental_fetch_returns_only_changes(sessions: FetchSessions) -> None:
    session = started(sessions, TWO)
    assert session > 0
    context = sessions.open(a_request(session, 1), BY_NAME)
    assert [(p.partition, p.fetch_offset) for p in context.partitions] == [(0, 5), (1, 6)]
    assert changed(context) == []
    assert context.session_id == session
    context = sessions.open(a_request(session, 2, {("orders", 1): 60}), BY_NAME)
    assert [(p.partition, p.fetch_offset) for p in context.partitions] == [(0, 5), (1, 60)]
    results = [(context.partitions[0], a_result()), (context.partitions[1], a_result(high_watermark=9))]
    assert [wanted.partition for wanted, _ in context.filter(results)] == [1]


def test_records_and_new_offsets_of_the_log_are_changes(sessions: FetchSessions) -> None:
    session = started(sessions, {("orders", 0): 5})
    assert changed(sessions.open(a_request(session, 1), BY_NAME), records=b"x") == [0]
    assert changed(sessions.open(a_request(session, 2), BY_NAME), log_start_offset=3) == [0]
    assert changed(sessions.open(a_request(session, 3), BY_NAME), log_start_offset=3) == []
    assert changed(sessions.open(a_request(session, 4), BY_NAME), log_start_offset=3, last_stable_offset=4) == [0]


def test_an_error_is_returned_each_time_and_so_is_the_first_result_after_it(sessions: FetchSessions) -> None:
    session = started(sessions, {("orders", 0): 5})
    batches = [
        changed(sessions.open(a_request(session, epoch), BY_NAME), error=e)
        for epoch, e in ((1, 6), (2, 6), (3, 0), (4, 0))
    ]
    assert batches == [[0], [0], [0], []]


def test_a_new_partition_is_returned_and_a_forgotten_one_is_not(sessions: FetchSessions) -> None:
    session = started(sessions, TWO)
    context = sessions.open(a_request(session, 1, {("clicks", 7): 0}, forget=[("orders", 0)]), BY_NAME)
    assert [(p.topic, p.partition) for p in context.partitions] == [("orders", 1), ("clicks", 7)]
    assert changed(context) == [7]


def test_a_partition_that_had_records_is_read_last_next_time(sessions: FetchSessions) -> None:
    session = started(sessions, {("orders", n): 0 for n in range(3)})
    context = sessions.open(a_request(session, 1), BY_NAME)
    context.filter([(p, a_result(records=b"x" if p.partition == 0 else None)) for p in context.partitions])
    assert [p.partition for p in sessions.open(a_request(session, 2), BY_NAME).partitions] == [1, 2, 0]


def test_an_unknown_session_and_a_wrong_epoch_have_different_errors(sessions: FetchSessions) -> None:
    session = started(sessions, TWO)
    assert sessions.open(a_request(session + 1, 1), BY_NAME).error is ErrorCode.FETCH_SESSION_ID_NOT_FOUND
    assert sessions.open(a_request(0, 1), BY_NAME).error is ErrorCode.FETCH_SESSION_ID_NOT_FOUND
    for epoch in (2, 5, EPOCH_MAX):
        wrong = sessions.open(a_request(session, epoch), BY_NAME)
        assert (wrong.error, wrong.partitions) == (ErrorCode.INVALID_FETCH_SESSION_EPOCH, [])
    assert sessions.open(a_request(session, 1), BY_NAME).error is ErrorCode.NONE
    assert sessions.open(a_request(session, 1), BY_NAME).error is ErrorCode.INVALID_FETCH_SESSION_EPOCH


def test_another_user_cannot_use_or_close_a_session(sessions: FetchSessions) -> None:
    context = sessions.open(a_request(0, 0, TWO), BY_NAME, "User:alice")
    changed(context)
    session = context.session_id
    assert sessions.open(a_request(session, 1), BY_NAME, "User:bob").error is ErrorCode.FETCH_SESSION_ID_NOT_FOUND
    sessions.open(a_request(session, -1, TWO), BY_NAME, "User:bob")
    assert len(sessions.open(a_request(session, 1), BY_NAME, "User:alice").partitions) == len(TWO)


def test_epochs_wrap_to_one(sessions: FetchSessions) -> None:
    session = started(sessions, TWO)
    sessions._sessions[session].epoch = EPOCH_MAX
    assert sessions.open(a_request(session, EPOCH_MAX), BY_NAME).error is ErrorCode.NONE
    assert sessions.open(a_request(session, 1), BY_NAME).error is ErrorCode.NONE


def test_a_response_has_an_error_if_a_later_request_changed_the_session(sessions: FetchSessions) -> None:
    session = started(sessions, TWO)
    slow = sessions.open(a_request(session, 1), BY_NAME)
    sessions.open(a_request(session, 2), BY_NAME)
    assert changed(slow, high_watermark=5) == []
    assert slow.error is ErrorCode.INVALID_FETCH_SESSION_EPOCH


def test_a_session_uses_either_names_or_ids(sessions: FetchSessions) -> None:
    named = started(sessions, TWO)
    by_id = started(sessions, TWO, BY_ID)
    assert sessions.open(a_request(named, 1, version=BY_ID), BY_ID).error is ErrorCode.FETCH_SESSION_TOPIC_ID_ERROR
    assert sessions.open(a_request(by_id, 1), BY_NAME).error is ErrorCode.FETCH_SESSION_TOPIC_ID_ERROR
    assert sessions.open(a_request(by_id, 1, version=BY_ID), BY_ID).error is ErrorCode.NONE


def test_a_session_with_ids_contains_no_names(sessions: FetchSessions) -> None:
    session = started(sessions, TWO, BY_ID)
    for wanted in sessions.open(a_request(session, 1, version=BY_ID), BY_ID).partitions:
        assert (wanted.topic, wanted.topic_id) == ("", id_of("orders"))


def test_a_fetch_with_epoch_0_or_minus_1_closes_the_session(sessions: FetchSessions) -> None:
    first = started(sessions, TWO)
    context = sessions.open(a_request(first, 0, TWO), BY_NAME)
    changed(context)
    assert context.session_id not in (0, first)
    assert sessions.open(a_request(first, 1), BY_NAME).error is ErrorCode.FETCH_SESSION_ID_NOT_FOUND
    last = sessions.open(a_request(context.session_id, -1, TWO), BY_NAME)
    assert changed(last) == [0, 1]
    assert (last.session_id, len(sessions)) == (0, 0)


def test_a_session_without_partitions_is_closed(sessions: FetchSessions) -> None:
    context = sessions.open(a_request(started(sessions, TWO), 1, forget=TWO), BY_NAME)
    assert (context.session_id, context.error, context.partitions, len(sessions)) == (0, ErrorCode.NONE, [], 0)


def test_the_maximum_may_be_zero_sessions() -> None:
    assert started(FetchSessions(0), TWO) == 0


def test_a_new_session_replaces_only_an_unused_one() -> None:
    clock = Clock()
    sessions = FetchSessions(2, evict_after_s=120, clock=clock)
    first = started(sessions, TWO)
    second = started(sessions, TWO)
    clock.now_s = 60
    assert sessions.open(a_request(first, 1), BY_NAME).error is ErrorCode.NONE
    assert started(sessions, TWO) == 0
    clock.now_s = 121
    assert started(sessions, TWO) > 0
    assert sessions.open(a_request(second, 1), BY_NAME).error is ErrorCode.FETCH_SESSION_ID_NOT_FOUND
    assert sessions.open(a_request(first, 2), BY_NAME).error is ErrorCode.NONE


def test_the_number_of_partitions_in_all_sessions_is_limited() -> None:
    sessions = FetchSessions(10, partitions_max=5)
    first = started(sessions, TWO)
    assert started(sessions, {("orders", n): 0 for n in range(4)}) == 0
    more = {("clicks", n): 0 for n in range(4)}
    assert sessions.open(a_request(first, 1, more), BY_NAME).error is ErrorCode.FETCH_SESSION_ID_NOT_FOUND
    assert (len(sessions), sessions.partitions) == (0, 0)


class AgainstAModel(RuleBasedStateMachine):
    """Compares the state that a client has received with the real state of the partitions."""

    def __init__(self) -> None:
        super().__init__()
        self.clock = Clock()
        self.sessions = FetchSessions(3, evict_after_s=10, clock=self.clock, rng=random.Random(0))
        self.truth = {(name, number): 0 for name in NAMES for number in range(4)}

    partitions = st.dictionaries(st.tuples(st.sampled_from(NAMES), st.integers(0, 3)), st.integers(0, 9), max_size=5)

    @initialize(version=st.sampled_from((BY_NAME, BY_ID)), wanted=partitions)
    def begin(self, version: int, wanted: dict[tuple[str, int], int]) -> None:
        self.version = version
        self.full(wanted)

    def exchange(self, request: Any) -> Any:
        context = self.sessions.open(request, self.version)
        names = {id_of(name): name for name in NAMES}
        results = []
        wanted_keys = {}
        for wanted in context.partitions:
            key = (wanted.topic or names[wanted.topic_id], wanted.partition)
            wanted_keys[key] = wanted.fetch_offset
            results.append((wanted, a_result(high_watermark=self.truth[key])))
        if context.error is ErrorCode.NONE:
            assert wanted_keys == self.wanted
        for wanted, result in context.filter(results):
            self.known[wanted.topic or names[wanted.topic_id], wanted.partition] = result.high_watermark
        return context

    @rule(wanted=partitions)
    def full(self, wanted: dict[tuple[str, int], int]) -> None:
        self.wanted = dict(wanted)
        self.known = {}
        self.session = self.exchange(a_request(getattr(self, "session", 0), 0, wanted, version=self.version)).session_id
        self.epoch = 1

    @rule(changed=partitions, forget=st.sets(st.tuples(st.sampled_from(NAMES), st.integers(0, 3)), max_size=3))
    def incremental(self, changed: dict[tuple[str, int], int], forget: set[tuple[str, int]]) -> None:
        if not self.session:
            return
        self.wanted |= changed
        for key in forget:
            self.wanted.pop(key, None)
            self.known.pop(key, None)
        request = a_request(self.session, self.epoch, changed, forget, version=self.version)
        context = self.exchange(request)
        self.epoch += 1
        if context.error is ErrorCode.FETCH_SESSION_ID_NOT_FOUND:  # the client begins a new session
            self.session = 0
            self.full(self.wanted)
        else:
            assert context.error is ErrorCode.NONE
            self.session = context.session_id

    @rule(key=st.tuples(st.sampled_from(NAMES), st.integers(0, 3)))
    def append(self, key: tuple[str, int]) -> None:
        self.truth[key] += 1
        self.stale = True

    @rule(seconds=st.floats(0, 20))
    def other_clients(self, seconds: float) -> None:
        self.clock.now_s += seconds
        started(self.sessions, TWO)

    @rule()
    def catch_up(self) -> None:
        self.incremental({}, set())
        if self.session:
            assert self.known == {key: self.truth[key] for key in self.wanted}

    @invariant()
    def bounded(self) -> None:
        assert len(self.sessions) <= 3
        assert self.sessions.partitions == sum(len(s.partitions) for s in self.sessions._sessions.values())


@pytest.mark.parametrize("examples", quick_and_long(20, 60))
def test_sessions_behave_like_the_model(examples: int) -> None:
    run_state_machine_as_test(AgainstAModel, settings=settings(max_examples=examples, stateful_step_count=25))
