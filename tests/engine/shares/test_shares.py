"""The rules for the locks of one partition. Most tests run in memory, where the clock is exact."""

import asyncio
import random
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any, NamedTuple

import pytest

from redbroker.app.wiring.engine import open_in_memory
from redbroker.base.errors import ErrorCode
from redbroker.client.clock import ManualClock
from redbroker.engine import Engine
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.shares.delayed import RecordLocation, new_id
from redbroker.engine.shares.shares import Acknowledgement, ShareLimits, SharePartition
from redbroker.features.jobs.storage.parking import park_jobs
from redbroker.settings.config import Settings
from tests.engine.shares.members import GROUP, a_record, put
from tests.support.clusters import a_master
from tests.support.engines import engine_on
from tests.support.errors import error_of
from tests.support.failures import configured, paused
from tests.support.servers import Server
from tests.support.truncation import start_epoch

LIMITS = ShareLimits(lock_ms=2000)
RECORD_COUNT = 16
on_valkey = pytest.mark.parametrize("engine", ["valkey"], indirect=True)


class Held(NamedTuple):
    """The state of a record in flight, as in `HeldRange`."""

    attempts: int
    due_ms: int
    member: str | None


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture
async def engine(request: pytest.FixtureRequest, clock: ManualClock) -> AsyncIterator[Engine]:
    if hasattr(request, "param"):
        opening = engine_on(request.getfixturevalue(request.param))
    else:
        opening = open_in_memory(Settings(), clock.now_ms)
    async with opening as engine:
        yield engine


@pytest.fixture
async def share(engine: Engine, topic: Topic) -> SharePartition:
    await put(engine, topic, *range(RECORD_COUNT))
    share = engine.shares.of(topic, 0, GROUP)
    engine.shares.on_dead = lambda share, ranges: None
    engine.notifications.watch(share.keys.free)
    return share


async def lock(share: SharePartition, count: int, member: str = "ann", **limits: Any) -> list[tuple[int, ...]]:
    """Lock up to `count` records. Return the first offset, the last offset and the attempts of each range."""
    acquired = await share.acquire(member, LIMITS._replace(**limits), end=1 << 30, max_records=count, begin=0)
    return [locked[:3] for locked in acquired.ranges]


async def acknowledge(share: SharePartition, *acknowledgements: tuple[Any, ...], **options: Any) -> list[int]:
    return await share.acknowledge("ann", LIMITS, [Acknowledgement(*fields) for fields in acknowledgements], **options)


async def load_held(share: SharePartition) -> dict[int, Held]:
    """Return the records in flight by offset. Check that each is stored once, and counted."""
    records: dict[int, Held] = {}
    for first, last, attempts, due_ms, member in await share.load_held_ranges(-1, 10_000):
        assert first <= last and first not in records
        records |= dict.fromkeys(range(first, last + 1), Held(attempts, due_ms, member))
    assert (await share.describe()).in_flight == len(records)
    return records


def draw_acknowledgements(rng: random.Random) -> list[Acknowledgement]:
    types: list[Any] = ["accept", "reject", "release", "release", "return", "renew", "renew"]
    acknowledgements = []
    last = rng.randint(-1, 3)
    for _ in range(rng.randint(1, 3)):
        first = last + rng.choice([1, 1, 2])
        last = first + rng.choice([0, 0, 1, 4])
        acknowledgements.append(Acknowledgement(rng.choice(types), first, last, rng.choice([0, 2000])))
    return acknowledgements


def predict_record(held: Held, acknowledgement: Acknowledgement, limits: ShareLimits, now_ms: int) -> Held | None:
    """Return the state of a record after an acknowledgement of its owner, or None if it is finished."""
    if acknowledgement.type == "renew":
        return held._replace(due_ms=now_ms + limits.lock_ms)
    if acknowledgement.type == "return":
        return Held(held.attempts - 1, now_ms + acknowledgement.delay_ms, member=None)
    if acknowledgement.type == "release" and held.attempts < limits.attempts_max:
        return Held(held.attempts, now_ms + acknowledgement.delay_ms, member=None)
    if acknowledgement.type != "accept" and limits.dead_letters:
        return Held(held.attempts, now_ms + limits.lock_ms, member="")
    return None


async def predict_call(
    share: SharePartition, acknowledgements: list[Acknowledgement], limits: ShareLimits, now_ms: int, *, strict: bool
) -> tuple[list[int], dict[int, Held]]:
    """Return which acknowledgements of ann will fail, and which records will be in flight afterwards."""
    before = await load_held(share)
    unfinished = [
        offset for offset, held in before.items() if held.attempts < limits.attempts_max or held.due_ms > now_ms
    ]
    start = min(unfinished, default=(await share.describe()).next_offset) if strict else 0
    after = dict(before)
    failed_indexes = set[int]()
    for index, acknowledgement in enumerate(acknowledgements):
        for offset in range(max(start, acknowledgement.first_offset), acknowledgement.last_offset + 1):
            held = before.get(offset)
            if held is None or held.member != "ann" or (strict and held.due_ms <= now_ms):
                failed_indexes.add(index)
            elif changed := predict_record(held, acknowledgement, limits, now_ms):
                after[offset] = changed
            else:
                del after[offset]
    if strict and failed_indexes:
        return [min(failed_indexes)], before
    return sorted(failed_indexes), after


@pytest.mark.slow
@pytest.mark.parametrize("dead_letters", [False, True], ids=["finish", "copy"])
@pytest.mark.parametrize("strict", [False, True], ids=["jobs", "kafka"])
async def test_an_acknowledgement_changes_exactly_the_records_that_its_member_holds(
    share: SharePartition, clock: ManualClock, strict: bool, dead_letters: bool
) -> None:
    rng = random.Random(1)
    limits = LIMITS._replace(attempts_max=2, dead_letters=dead_letters)
    for step in range(60):
        if step % 4 == 0:
            await share.move(0)
        await lock(share, rng.randint(2, 9), rng.choice(["ann", "ann", "ann", "ben"]), **limits._asdict())
        clock.advance(rng.choice([0, 1, 1, 2]))
        acknowledgements = draw_acknowledgements(rng)
        failed_indexes, records = await predict_call(share, acknowledgements, limits, clock.now_ms(), strict=strict)
        assert await share.acknowledge("ann", limits, acknowledgements, strict=strict) == failed_indexes
        assert await load_held(share) == records
        owners = [held.member for held in records.values() if held.member is not None and held.due_ms > clock.now_ms()]
        assert (await share.describe()).locked == Counter(owners)


@pytest.mark.parametrize(
    ("attempts", "limits", "expected"),
    [
        (1, {"attempts_max": 8}, [(0, 7, 2), (8, 15, 1)]),
        (3, {"attempts_max": 8}, [(0, 7, 4), (8, 15, 1)]),
        (4, {"attempts_max": 8}, [(0, 3, 5), (8, 15, 1)]),
        (5, {"attempts_max": 8}, [(0, 1, 6), (8, 15, 1)]),
        (7, {"attempts_max": 8}, [(0, 0, 8)]),
        (7, {"attempts_max": 8, "one_by_one": True}, [(0, 0, 8)]),
        (2, {"attempts_max": 8, "alone_from": 3}, [(0, 0, 3)]),
        (1, {"attempts_max": 2}, [(0, 7, 2), (8, 15, 1)]),
        (3, {"attempts_max": 3, "dead_letters": True}, [(0, 7, 3), (8, 15, 1)]),
        (3, {"attempts_max": 3, "in_flight_max": 8}, [(8, 15, 1)]),
    ],
)
async def test_the_attempts_of_expired_records_decide_how_many_a_member_gets(
    share: SharePartition, attempts: int, limits: dict[str, Any], expected: list[tuple[int, ...]]
) -> None:
    for _ in range(attempts):
        await lock(share, 8, lock_ms=0, attempts_max=100)
    assert await lock(share, 100, "ben", **limits) == expected
    await load_held(share)


@pytest.mark.parametrize("suspect", [0, 1])
async def test_a_last_attempt_is_not_delivered_with_other_due_records(share: SharePartition, suspect: int) -> None:
    await lock(share, 2)
    await acknowledge(share, ("release", suspect, suspect))
    await lock(share, 1)
    await acknowledge(share, ("release", 0, 1))
    for offset in (0, 1):
        attempts = 3 if offset == suspect else 2
        assert await lock(share, 10, attempts_max=3, in_flight_max=2) == [(offset, offset, attempts)]
        assert list(await load_held(share)) == [0, 1]


async def test_a_lock_ends_at_its_time_and_members_know_how_long_to_wait(
    share: SharePartition, clock: ManualClock
) -> None:
    await lock(share, 4)
    clock.advance(1.999)
    for max_records in (0, 1):
        acquired = await share.acquire("ben", LIMITS, end=4, max_records=max_records)
        assert (acquired.ranges, acquired.wait_ms) == ([], 1)
    clock.advance(0.001)
    acquired = await share.acquire("ben", LIMITS, end=RECORD_COUNT, max_records=3, whole=True)
    assert acquired.ranges == [(0, 2, 2, True, b"=ben")]
    assert await lock(share, 2) == [(3, 3, 2), (4, 4, 1)]


@on_valkey
async def test_a_delay_can_have_any_length(share: SharePartition) -> None:
    await lock(share, 1)
    assert await acknowledge(share, ("release", 0, 0, 10**19)) == []
    assert (await load_held(share))[0].due_ms >= 10**19


@pytest.mark.parametrize(("end", "in_flight_max", "offset"), [(2, 2, 1), (1, 2, 0), (2, 1, 0)])
async def test_new_records_come_first_only_if_one_can_be_locked(
    share: SharePartition, end: int, in_flight_max: int, offset: int
) -> None:
    await lock(share, 1, lock_ms=0)
    limits = LIMITS._replace(in_flight_max=in_flight_max)
    acquired = await share.acquire("ben", limits, end=end, max_records=5, new_first=True)
    assert [locked[:2] for locked in acquired.ranges] == [(offset, offset)]


async def test_deleted_and_parked_records_do_not_use_up_the_limit_of_records_in_flight(
    engine: Engine, topic: Topic, share: SharePartition, clock: ManualClock
) -> None:
    for member in ("ann", "ben"):
        await lock(share, 2, member)
    assert await lock(share, 10, in_flight_max=3) == []
    for log_start in (1, 2, 3):
        await engine.log.trim([(topic, 0, log_start)])
        assert (await share.describe()).first_offset == log_start
    clock.advance(2)
    assert await lock(share, 10, in_flight_max=4, attempts_max=2) == [(3, 3, 2), (4, 6, 1)]
    await park_jobs(engine.storage, share, "ann", "f", [4, 5, 6])
    assert await lock(share, 10, in_flight_max=4) == [(7, 9, 1)]


async def test_a_deleted_record_gets_no_last_attempt(engine: Engine, topic: Topic, share: SharePartition) -> None:
    for _ in range(2):
        await lock(share, 2, lock_ms=0)
    await engine.log.trim([(topic, 0, 4)])
    assert await lock(share, 2, attempts_max=3) == [(4, 5, 1)]


async def test_a_record_is_finished_only_when_it_is_accepted(
    engine: Engine, topic: Topic, share: SharePartition
) -> None:
    async def list_finished() -> list[int]:
        offsets = []
        for offset in range(8):
            state, _ = await engine.delayed.find(RecordLocation(topic, 0, new_id(), offset, ""), GROUP)
            if state == "finished":
                offsets.append(offset)
        return offsets

    assert await list_finished() == []
    await lock(share, 6)
    await acknowledge(share, ("accept", 0, 0), ("accept", 3, 4))
    assert await list_finished() == [0, 3, 4]
    await engine.log.trim([(topic, 0, 3)])
    assert (await share.describe()).first_offset == 5


async def test_retention_frees_the_unique_key_of_an_unfinished_record(engine: Engine, topic: Topic) -> None:
    async def add() -> bool:
        record_id = new_id()
        return await engine.delayed.add(topic, 0, GROUP, a_record(1), 0, id=record_id, unique="invoice") == record_id

    assert await add()
    await engine.log.append_due(topic, 0)
    assert not await add()
    await engine.log.trim([(topic, 0, 1)])
    assert await add()


async def test_cancellations_last_until_the_group_forgets_the_partition(
    engine: Engine, topic: Topic, share: SharePartition
) -> None:
    await share.move(0)
    epoch = (await share.acquire("ann", LIMITS, end=0, max_records=0)).leader_epoch
    for offset in (1, 2, 5):
        await share.change("cancel", offset, epoch)
    for _ in range(2):
        assert await lock(share, 6) == [(0, 0, 1), (3, 4, 1)]
        assert list(await load_held(share)) == [0, 3, 4]
        assert await share.move(0)
    assert await share.load_cancelled(2, 5) == {2, 5}

    await engine.shares.forget(GROUP, [topic])
    assert await share.count_cancelled(0, RECORD_COUNT) == 0
    acquired = await share.acquire("ann", LIMITS, end=6, max_records=6)
    assert (acquired.next_offset, acquired.ranges) == (-1, [])
    assert not await share.move(0)
    await share.change("cancel", 3, epoch)
    assert await lock(share, 6) == [(0, 2, 1), (4, 5, 1)]


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        pytest.param(lambda share: acknowledge(share, ("release", 0, 1)), (2, False), id="release"),
        pytest.param(lambda share: acknowledge(share, ("return", 0, 1)), (1, False), id="return"),
        pytest.param(lambda share: share.release_member("ann"), (2, False), id="leave"),
        pytest.param(lambda share: share.release_member("ann", uncounted=True), (1, False), id="leave-unhandled"),
        pytest.param(lambda share: share.expire_locks("ann"), (2, True), id="die"),
        pytest.param(lambda share: share.move(0), (1, False), id="move"),
        pytest.param(lambda share: acknowledge(share, ("accept", 0, 0), ("renew", 1, 1)), None, id="work"),
        pytest.param(lambda share: share.release_member("cai"), None, id="other-leaves"),
        pytest.param(lambda share: share.expire_locks("cai"), None, id="other-dies"),
    ],
)
async def test_members_are_woken_when_records_become_free(
    share: SharePartition, change: Any, expected: tuple[int, bool] | None
) -> None:
    """`expected` has `attempts` and `expired` of the next lock."""
    await lock(share, 2)
    counter = share.free_counter
    await change(share)
    await asyncio.sleep(0)
    assert (share.free_counter > counter) == bool(expected)
    acquired = await share.acquire("ben", LIMITS, end=2, max_records=10)
    assert acquired.ranges == ([(0, 1, *expected, b"=ben")] if expected else [])
    await load_held(share)


async def test_the_end_of_a_member_does_not_postpone_its_expired_records(
    share: SharePartition, clock: ManualClock
) -> None:
    await lock(share, 1)
    await lock(share, 1, "ben", lock_ms=3000)
    clock.advance(4)
    await share.expire_locks("ann")
    assert await lock(share, 1, "cai") == [(0, 0, 2)]


@on_valkey
async def test_more_ranges_than_one_script_handles_are_listed_expired_and_released(
    engine: Engine, share: SharePartition
) -> None:
    await put(engine, share.partition.topic, *range(4002))
    await lock(share, 4002, lock_ms=3_600_000, in_flight_max=4002)
    acceptances = [("accept", offset, offset) for offset in range(1, 4004, 2)]
    assert await acknowledge(share, *acceptances) == [2001], "the last one is not locked"
    ranges = [(offset, offset) for offset in range(0, 4002, 2)]
    assert await share.load_all_held_offsets() == ranges
    assert await share.load_unfinished(10_000) == (4002, ranges)
    await share.expire_locks("ann")
    assert (await share.describe()).locked == {}
    late = [Acknowledgement("accept", 4000, 4000)]
    assert await share.acknowledge("ann", LIMITS._replace(attempts_max=1), late, strict=True) == [0]
    assert await share.release_member("ann") == len(ranges)


@on_valkey
@pytest.mark.parametrize("strict", [False, True], ids=["jobs", "kafka"])
async def test_an_acknowledgement_of_very_many_ranges_ends_early_unless_it_must_be_atomic(
    engine: Engine, topic: Topic, share: SharePartition, strict: bool
) -> None:
    count = 5100
    await put(engine, topic, *range(count))
    await lock(share, count, lock_ms=3_600_000, in_flight_max=count)
    renewals = [Acknowledgement("renew", offset, offset) for offset in range(0, count, 2)]
    await share.acknowledge("ann", ShareLimits(lock_ms=7_200_000), renewals)  # each record becomes a range
    assert await acknowledge(share, ("accept", 0, count - 1), strict=strict) == ([] if strict else [0])
    assert ((await share.describe()).in_flight == 0) == strict


async def test_a_record_is_unfinished_while_any_group_holds_it(
    engine: Engine, topic: Topic, share: SharePartition
) -> None:
    audit = engine.shares.of(topic, 0, "audit")
    await lock(share, 10)
    await lock(audit, 12)
    await acknowledge(share, ("accept", 4, 7))
    await acknowledge(audit, ("accept", 0, 0), ("accept", 2, 3), ("accept", 6, 11))
    assert await share.list_other_groups() == ["audit"]
    assert await share.load_unfinished(RECORD_COUNT) == (10, [(0, 5), (8, 9)])
    assert await audit.load_unfinished(11, alone=True) == (11, [(1, 1), (4, 5)])
    assert [held[:2] for held in await share.load_held_ranges(3, 5)] == [(0, 3), (8, 9)]
    assert [held[:2] for held in await share.load_held_ranges(4, 5)] == [(8, 9)]


@on_valkey
async def test_an_acknowledgement_ends_where_a_later_leader_epoch_begins(
    engine: Engine, topic: Topic, share: SharePartition
) -> None:
    epoch = (await share.acquire("ann", LIMITS, end=0, max_records=0, begin=14)).leader_epoch
    await start_epoch(engine.storage, share.partition.name)
    await put(engine, topic, 16, 17)
    assert await lock(share, 4) == [(14, 17, 1)]
    assert await acknowledge(share, ("accept", 14, 14), ("accept", 15, 16), leader_epoch=epoch) == [1]
    assert await acknowledge(share, ("accept", 14, 17), leader_epoch=epoch) == [0]
    assert list(await load_held(share)) == [16, 17]
    assert await acknowledge(share, ("accept", 16, 17)) == []


async def test_a_member_of_a_deleted_topic_cannot_change_a_new_one_with_its_name(
    engine: Engine, share: SharePartition
) -> None:
    await engine.topics.delete("jobs")
    topic = await engine.topics.create("jobs", 1)
    await put(engine, topic, 0, 1)
    new_share = engine.shares.of(topic, 0, GROUP)
    await lock(new_share, 1)
    assert await error_of(lock(share, 1)) is ErrorCode.UNKNOWN_TOPIC_ID
    assert await error_of(acknowledge(share, ("accept", 0, 0))) is ErrorCode.UNKNOWN_TOPIC_ID
    assert await error_of(share.move(2)) is ErrorCode.UNKNOWN_TOPIC_ID
    assert list(await load_held(new_share)) == [0]


@on_valkey
async def test_a_full_redis_locks_records_and_stores_a_repeated_acknowledgement(
    valkey: Server, share: SharePartition
) -> None:
    """The repetition must write. Otherwise, its caller would not wait until the replicas have the first call."""
    with configured(valkey, "maxmemory", "1"):
        assert await lock(share, 1, lock_ms=3_600_000) == [(0, 0, 1)]
        for _ in range(2):
            change_count = int(valkey.info("rdb_changes_since_last_save"))
            assert await acknowledge(share, ("accept", 0, 0), strict=True) == []
            assert int(valkey.info("rdb_changes_since_last_save")) > change_count


async def test_an_acknowledgement_fails_if_the_replica_does_not_confirm_it() -> None:
    with a_master() as (master, replica):
        async with engine_on(master, replicas=1) as engine:
            topic = await engine.topics.create("jobs", 1)
            await put(engine, topic, 0, 1)
            share = engine.shares.of(topic, 0, GROUP)
            await lock(share, 2)
            assert await acknowledge(share, ("accept", 0, 0)) == []
            engine.shares.timeout_ms = 50
            with paused(replica):
                assert await error_of(acknowledge(share, ("accept", 1, 1))) is ErrorCode.REQUEST_TIMED_OUT


@on_valkey
async def test_a_firm_lock_stays_firm_until_it_is_softened(engine: Engine, share: SharePartition) -> None:
    limits = LIMITS._replace(lock_ms=60_000)
    await lock(share, 8, lock_ms=60_000, firm_from=1)
    await lock(share, 8, lock_ms=60_000, firm_from=2)
    changes = [Acknowledgement("accept", 1, 1), Acknowledgement("renew", 2, 2), Acknowledgement("soften", 4, 4)]
    await share.acknowledge("ann", limits, changes)
    await park_jobs(engine.storage, share, "ann", "f", [6], 60_000)
    await share.expire_locks("ann")
    assert await lock(share, 16, "ben", lock_ms=60_000, firm_from=5) == [(4, 4, 2), (8, 15, 2)]
    await share.expire_locks("ben")  # the second crash in a row
    assert await lock(share, 16, "cem", firm_from=5) == []


@pytest.mark.parametrize(
    ("lock_s", "silence_s", "firm_from", "left_s"),
    [(60, 0, 1, 60), (60, 20, 1, 40), (60, 59, 1, 54), (60, 9_000, 1, 54), (3_600, 9_000, 1, 60), (60, 9_000, 0, 0)],
)
async def test_a_lock_runs_out_only_while_members_call(
    share: SharePartition, clock: ManualClock, lock_s: int, silence_s: int, firm_from: int, left_s: int
) -> None:
    limits = {"lock_ms": lock_s * 1000, "firm_from": firm_from}
    await lock(share, RECORD_COUNT, **limits)
    clock.advance(silence_s)
    for _ in range(left_s):
        assert not await lock(share, 1, "ben", **limits)
        clock.advance(1)
    assert await lock(share, 1, "ben", **limits) == [(0, 0, 2)]
