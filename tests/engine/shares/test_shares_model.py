"""Compares a share partition with a dictionary, after random steps of three members, in Redis and in memory."""

import asyncio
import itertools
from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from redbroker.engine import Engine
from redbroker.engine.log.log import Append
from redbroker.engine.shares.shares import Acknowledgement, AcquiredRange, ShareLimits
from redbroker.wire.records import Record, build_batch
from tests.support.engines import either_engine
from tests.support.repetitions import quick_and_long
from tests.support.waiting import StepRunner

pytestmark = pytest.mark.slow

GROUP = "workers"
MEMBERS = ("ann", "ben", "cai")
LONG = 1_000_000
ENDED = 0
"""The duration of a lock."""
topics = itertools.count(1)


class State(NamedTuple):
    """What was done with a record. `owner`: a member, or b"!<reason>" while it is copied."""

    attempts: int
    owner: Any = None
    lock_ms: int = ENDED

    @property
    def available(self) -> bool:
        return self.lock_ms == ENDED

    @property
    def stored_owner(self) -> str:
        if self.owner is None:
            return "-"
        return self.owner.decode() if isinstance(self.owner, bytes) else f"={self.owner}"


@pytest.fixture(params=[pytest.param("memory", marks=pytest.mark.long), "valkey"])
def started(request: pytest.FixtureRequest) -> Iterator[tuple[asyncio.Runner, Engine]]:
    with StepRunner() as runner:
        opened = either_engine(request, lambda: 1_800_000_000_000)
        engine = runner.run(opened.__aenter__())
        yield runner, engine
        runner.run(opened.__aexit__(None, None, None))


@pytest.mark.parametrize("dead_letters", [False, True], ids=["finish", "copy"])
@pytest.mark.parametrize("examples", quick_and_long(12, settings.default.max_examples // 2))
def test_each_record_is_acquired_until_it_is_finished(
    started: tuple[asyncio.Runner, Engine], dead_letters: bool, examples: int
) -> None:
    runner, engine = started
    engine.shares.on_dead = lambda share, ranges: None

    class Model(RuleBasedStateMachine):
        @initialize(attempts_max=st.integers(2, 6), in_flight_max=st.integers(3, 40), one_by_one=st.booleans())
        def begin(self, attempts_max: int, in_flight_max: int, one_by_one: bool) -> None:
            self.topic = runner.run(engine.topics.create(f"t{next(topics)}", 1))
            self.share = engine.shares.of(self.topic, 0, GROUP)
            self.limits = ShareLimits(LONG, attempts_max, in_flight_max, dead_letters, one_by_one)
            self.start = 0
            self.next = 0
            self.end = 0
            self.flying: dict[int, State] = {}  # the records that are not finished
            self.deleted: dict[int, State] = {}  # records in flight that retention has deleted
            self.cancelled: set[int] = set()
            runner.run(self.share.acquire("ann", self.limits, end=0, max_records=1, begin=0))

        # --- steps -------------------------------------------------------------------------------------------

        @rule(count=st.integers(1, 12))
        def produce(self, count: int) -> None:
            batch = build_batch([Record(index, 1000, None, b"", []) for index in range(count)])
            runner.run(engine.log.append([Append.of(self.topic, 0, batch)], acks=-1, timeout_ms=5000))
            self.end += count

        @rule(
            member=st.sampled_from(MEMBERS),
            most=st.integers(1, 15),
            whole=st.booleans(),
            lock_ms=st.sampled_from([LONG, LONG, ENDED]),
            new_first=st.booleans(),
        )
        def acquire(self, member: str, most: int, whole: bool, lock_ms: int, new_first: bool) -> None:
            limits = self.limits._replace(lock_ms=lock_ms)
            before = dict(self.flying)
            first = self.next
            options = {"end": self.end, "max_records": most, "whole": whole, "new_first": new_first}
            result = runner.run(self.share.acquire(member, limits, **options))
            if new_first and first < self.end and len(before) + len(self.deleted) < limits.in_flight_max:
                assert all(each.first_offset >= first for each in result.ranges) and result.next_offset > first
            acquired = 0
            for each in result.ranges:
                assert each.first_offset <= each.last_offset
                for offset in range(each.first_offset, each.last_offset + 1):
                    self.acquired(offset, each, member, lock_ms)
                    acquired += 1
            assert acquired <= most or whole
            assert self.cancelled.issuperset(range(self.next, result.next_offset)) and result.next_offset >= self.next
            self.next = result.next_offset
            last = limits.attempts_max if limits.attempts_max > 2 else None
            lasts = [each for each in result.ranges if each.attempts == last and not each.dead]
            lasts = [each for each in lasts if each.expired or not limits.one_by_one]
            if lasts:
                assert len(result.ranges) == 1
                assert lasts[0].first_offset == lasts[0].last_offset
            if not acquired and self.next == first:
                spent = 0 if dead_letters else limits.attempts_max
                assert not any(each.available for each in before.values() if not 0 < spent <= each.attempts)
                assert self.next == self.end or len(before) + len(self.deleted) >= limits.in_flight_max
                assert result.wait_ms == -1 or before or self.deleted
            self.expire()

        def acquired(self, offset: int, each: AcquiredRange, member: str, lock_ms: int) -> None:
            known = self.flying.get(offset)
            if each.dead:
                assert known is not None
                assert dead_letters
                assert known.available
                assert known.attempts == each.attempts
                assert each.owner == (known.owner if isinstance(known.owner, bytes) else b"!1")
                self.flying[offset] = State(each.attempts, each.owner, lock_ms)
                return
            assert each.owner == f"={member}".encode()
            if known is None:
                assert (offset, each.attempts) == (self.after_cancelled(), 1)
                self.next = offset + 1
            else:
                assert known.available
                assert known.attempts == each.attempts - 1 < self.limits.attempts_max
                assert not isinstance(known.owner, bytes)
                assert each.expired == (known.owner is not None)
            self.flying[offset] = State(each.attempts, member, lock_ms)

        def after_cancelled(self) -> int:
            return next(each for each in itertools.count(self.next) if each not in self.cancelled)

        @precondition(lambda self: self.end)
        @rule(data=st.data(), action=st.sampled_from(["cancel", "cancel", "run"]))
        def change(self, data: st.DataObject, action: Any) -> None:
            offset = data.draw(st.integers(max(0, self.next - 8), min(self.end - 1, self.next + 8)))
            [bounds] = runner.run(engine.log.bounds([(self.topic, 0)]))
            assert runner.run(self.share.change(action, offset, bounds.leader_epoch + 1)) == "changed"
            known = self.flying.get(offset)
            expected = "finished"
            if offset >= self.start and offset in self.cancelled:
                expected = "done" if action == "cancel" else "finished"
            elif offset >= self.next:
                expected = "done"
            elif known is not None and not isinstance(known.owner, bytes):
                expected = "done" if known.available else "running"
            assert runner.run(self.share.change(action, offset, bounds.leader_epoch)) == expected
            if (action, expected) == ("cancel", "done"):
                self.cancelled.add(offset)
                self.flying.pop(offset, None)
                self.next = self.after_cancelled()

        def expire(self) -> None:
            """Without dead letters, `acquire` has finished what has no attempts left, if it came that far."""
            held = runner.run(in_flight(engine, self.share))
            for offset in set(self.flying) - held.keys():
                assert not dead_letters
                assert self.flying[offset].available
                assert self.flying[offset].attempts >= self.limits.attempts_max
                del self.flying[offset]

        @precondition(lambda self: self.flying)
        @rule(data=st.data(), member=st.sampled_from(MEMBERS), strict=st.booleans())
        def acknowledge(self, data: st.DataObject, member: str, strict: bool) -> None:
            offsets = data.draw(st.lists(st.sampled_from(sorted(self.flying)), min_size=1, max_size=5, unique=True))
            kinds = st.sampled_from(["accept", "accept", "release", "return", "reject", "renew"])
            said = [Acknowledgement(data.draw(kinds), offset, offset) for offset in sorted(offsets)]
            ignored = self.spent_at_start() if strict else set()
            states = [self.flying[each.first_offset] for each in said]
            missing = [each.owner != member or (strict and each.available) for each in states]
            expected = [at for at, each in enumerate(said) if missing[at] and each.first_offset not in ignored]
            lost = runner.run(self.share.acknowledge(member, self.limits, said, strict=strict))
            assert lost == (expected[:1] if strict else expected)
            for index, each in enumerate(said):
                if not missing[index] and not (strict and lost):
                    self.acknowledged(each)

        def spent_at_start(self) -> set[int]:
            """The first records in flight, as far as their last lock has ended."""
            states = self.deleted | self.flying
            stored = sorted(runner.run(in_flight(engine, self.share)))
            spent = {o for o, each in states.items() if each.available and each.attempts >= self.limits.attempts_max}
            return set(itertools.takewhile(spent.__contains__, stored))

        def acknowledged(self, said: Acknowledgement) -> None:
            offset = said.first_offset
            known = self.flying[offset]
            spent = said.type == "release" and known.attempts >= self.limits.attempts_max
            if said.type == "renew":
                self.flying[offset] = known._replace(lock_ms=LONG)
            elif said.type == "return":
                self.flying[offset] = State(known.attempts - 1)
            elif said.type == "release" and not spent:
                self.flying[offset] = State(known.attempts)
            elif said.type != "accept" and dead_letters:
                self.flying[offset] = State(known.attempts, b"!1" if spent else b"!2", LONG)
            else:
                del self.flying[offset]

        @rule(member=st.sampled_from(MEMBERS), uncounted=st.booleans())
        def leave(self, member: str, uncounted: bool) -> None:
            mine = [offset for offset, each in self.flying.items() if each.owner == member]
            gone = sum(each.owner == member for each in self.deleted.values())
            assert len(mine) <= runner.run(self.share.release_member(member, uncounted=uncounted)) <= len(mine) + gone
            for offset in mine:
                self.flying[offset] = State(self.flying[offset].attempts - uncounted)

        @rule()
        def copy_dead_letters(self) -> None:
            copying = {o: each for o, each in self.flying.items() if isinstance(each.owner, bytes) and each.lock_ms}
            for offset, each in copying.items():
                done = AcquiredRange(offset, offset, each.attempts, False, each.owner)
                runner.run(self.share.finish_copied([done]))
                del self.flying[offset]

        @rule(data=st.data())
        def delete_records(self, data: st.DataObject) -> None:
            self.start = data.draw(st.integers(self.start, min(self.end, self.start + 3)))
            runner.run(engine.log.trim([(self.topic, 0, self.start)]))
            for offset in [each for each in self.flying if each < self.start]:
                self.deleted[offset] = self.flying.pop(offset)
            self.next = max(self.next, self.start)

        # --- what is always true -----------------------------------------------------------------------------

        @invariant()
        def all_is_stored(self) -> None:
            stored = runner.run(in_flight(engine, self.share))
            for offset, each in self.flying.items():
                attempts, stored_owner = stored.pop(offset)
                assert (offset, attempts, stored_owner) == (offset, each.attempts, each.stored_owner)
            assert stored.keys() <= self.deleted.keys()

        @invariant()
        def lag_is_right(self) -> None:
            state = runner.run(self.share.describe())
            assert state.next_offset == self.next
            assert state.first_offset == max(self.start, min(self.flying, default=self.next))
            assert state.cancelled == sum(each >= self.next for each in self.cancelled)
            assert state.unbegun == sum(each.attempts == 0 for each in self.flying.values())
            end, ranges = runner.run(self.share.load_unfinished(self.end))
            listed = {offset for first, last in ranges for offset in range(max(first, self.start), last + 1)}
            assert listed == self.flying.keys() and max(end, self.start) == self.next

        def teardown(self) -> None:
            """Nothing is stuck: a member that accepts everything finishes the partition."""
            self.copy_dead_letters()
            runner.run(end_copying_locks(engine, self.share))  # a record that retention has deleted keeps its lock
            for member in MEMBERS:
                runner.run(self.share.release_member(member, uncounted=True))
            for _ in range(1000):
                result = runner.run(self.share.acquire("ann", self.limits, end=self.end, max_records=50))
                if not result.ranges:
                    break
                runner.run(self.share.finish_copied([each for each in result.ranges if each.dead]))
                said = [Acknowledgement("accept", *each[:2]) for each in sorted(result.ranges) if not each.dead]
                assert runner.run(self.share.acknowledge("ann", self.limits, said)) == []
            state = runner.run(self.share.describe())
            assert state.next_offset == self.end
            assert state.in_flight <= len(self.deleted)

    run_state_machine_as_test(Model, settings=settings(max_examples=examples, stateful_step_count=20))


async def in_flight(engine: Engine, share: Any) -> dict[int, tuple[int, str]]:
    """The attempts and the owner of all records in flight, as they are stored."""
    stored = await engine.storage.call(share.keys.held, "ZRANGE", share.keys.held, 0, -1)
    words = [text.decode().split() for text in stored]
    ranges = [(int(first), int(last), int(attempts), owner) for first, last, attempts, _, owner in words]
    return {offset: each[2:] for each in ranges for offset in range(each[0], each[1] + 1)}


async def end_copying_locks(engine: Engine, share: Any) -> None:
    """Make the ranges due that are locked for a copy to the dead-letter topic, as if their time had passed."""
    due = share.keys.due
    for stored_range in await engine.storage.call(due, "ZRANGE", due, 0, -1):
        if b" !" in stored_range:
            await engine.storage.call(due, "ZADD", due, 0, stored_range)
