"""With `fast_recovery`, a backlog after a kill needs few commits, and only a faulty record becomes a dead letter."""

import asyncio
import random
import subprocess
import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import pytest

from redbroker import Connection
from redbroker.app.app import RedBroker
from redbroker.app.handlers.commit.deliveries import parse_metadata
from redbroker.app.handlers.commit.fast_recovery import FIRST_RECORDS
from redbroker.app.retries import Retry
from redbroker.base.types import TopicPartition
from redbroker.client.consumer.commits import Commits
from redbroker.client.types import OffsetAndMetadata
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.rules.consumer_group import ConsumerHeartbeat
from redbroker.engine.rules.reconciliation import LEAVE
from tests.support.reading import append, committed, reader
from tests.support.repetitions import seeds
from tests.support.servers import Server
from tests.support.waiting import until
from tests.support.warm_python import WARM

pytestmark = pytest.mark.slow


HOUR_S = 3600
PER_PARTITION = 10_000
"""The value of a record is its offset, plus this for each partition before its own."""


async def store_backlog(connection: Connection, *counts: int, metadata: str = "open") -> dict[TopicPartition, int]:
    """Store so many records in each partition, and the commit that a killed member leaves. Return the end offsets."""
    topic = await connection.engine.topics.create("work", len(counts))
    for partition, count in enumerate(counts):
        values = [b"%d" % (partition * PER_PARTITION + offset) for offset in range(count)]
        await append(connection, topic, *values, partition=partition)
        await connection.engine.offsets.commit("g", [Commit("work", partition, 0, metadata=metadata)])
    return {TopicPartition("work", partition): count for partition, count in enumerate(counts)}


def create_app(connection: Connection, handle: Callable[[int], Awaitable[int]], **options: Any) -> RedBroker:
    return create_plain_app(connection, handle, **{"fast_recovery": True, **options})


def create_plain_app(connection: Connection, handle: Callable[[int], Awaitable[int]], **options: Any) -> RedBroker:
    app = RedBroker(connection)
    app.topic("work", value=int).subscribe(group="g", exactly_once=True, to="results", dlq="dead", **options)(handle)
    return app


async def wait_for_commits(connection: Connection, end_offsets: dict[TopicPartition, int]) -> None:
    async def is_committed() -> bool:
        return (await committed(connection, "g")).items() >= end_offsets.items()

    await until(is_committed, timeout_s=300)


async def read_numbers(connection: Connection, topic: str) -> list[int]:
    numbers: list[int] = []
    async with reader(connection, topic) as consumer:
        while records := await consumer.getmany(timeout_ms=1_000):
            numbers += [int(record.value) for record in records]
    return sorted(numbers)


async def load_metadata(connection: Connection, partition: int = 0) -> tuple[bool, dict[int, int]]:
    """Return what the next member would find: whether this one has died, and the counts and the mark by offset."""
    commit = (await connection.engine.offsets.fetch("g"))[TopicPartition("work", partition)]
    return parse_metadata(OffsetAndMetadata(commit.offset, commit.metadata))


async def lose_partitions(connection: Connection) -> None:
    """Remove the member from its group, so that it commits nothing more, and wait until the handler is cancelled."""
    group = await connection.engine.groups.get("g")
    assert group is not None
    for member in group.members:
        await connection.engine.groups.consumer_heartbeat("g", ConsumerHeartbeat(member, LEAVE))
    await asyncio.sleep(HOUR_S)


@pytest.mark.virtual_time
@pytest.mark.parametrize("options", [{}, {"parallel_by_key": 8}, {"retry": Retry(attempts=2, keep_order=True)}])
async def test_a_backlog_after_a_kill_needs_few_commits(
    connection: Connection, monkeypatch: pytest.MonkeyPatch, options: dict[str, Any]
) -> None:
    end_offsets = await store_backlog(connection, 1_000)
    offsets = []
    build_commit = Commits.build_commit

    def note_commit(commits: Commits, partition: TopicPartition, offset: OffsetAndMetadata) -> Any:
        offsets.append(offset)
        return build_commit(commits, partition, offset)

    async def handle(number: int) -> int:
        return number

    monkeypatch.setattr(Commits, "build_commit", note_commit)
    async with create_app(connection, handle, **options):
        await wait_for_commits(connection, end_offsets)
    assert FIRST_RECORDS <= len(offsets) < 100
    assert await read_numbers(connection, "results") == list(range(1_000))


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("count", "handler_s", "options", "counted"),
    [
        pytest.param(40, 0, {}, FIRST_RECORDS, id="a backlog"),
        pytest.param(40, 0, {"parallel_by_key": 8}, None, id="in parallel"),
        pytest.param(12, 0, {}, 12, id="no backlog"),
        pytest.param(40, 0.5, {}, 40, id="slow"),
        pytest.param(40, 0, {"fast_recovery": False}, 40, id="without the option"),
    ],
)
async def test_a_count_or_a_mark_is_stored_before_each_handler(
    connection: Connection, count: int, handler_s: float, options: dict[str, Any], counted: int | None
) -> None:
    end_offsets = await store_backlog(connection, count)
    stored = {}

    async def handle(offset: int) -> int:
        _, stored[offset] = await load_metadata(connection)
        await asyncio.sleep(handler_s)
        return offset

    async with create_app(connection, handle, **options):
        await wait_for_commits(connection, end_offsets)
    counted_offsets = [offset for offset in range(count) if stored[offset].get(offset)]
    for offset in stored.keys() - counted_offsets:
        assert max(stored[offset], default=-1) >= offset
    if counted is not None:
        assert counted_offsets == list(range(counted))


@pytest.mark.virtual_time
async def test_a_member_that_stops_leaves_no_mark(connection: Connection) -> None:
    await store_backlog(connection, 100)
    reached = asyncio.Event()

    async def handle(offset: int) -> int:
        if offset == 50:
            reached.set()
            await asyncio.sleep(1)
        return offset

    async with create_app(connection, handle):
        await reached.wait()
        assert await load_metadata(connection) == (True, {99: 0})
    assert await load_metadata(connection) == (False, {})


@pytest.mark.virtual_time
async def test_a_slow_record_beside_a_marked_faulty_one_is_no_dead_letter(connection: Connection) -> None:
    """The slow one is counted when the marked one ends the member. Next time, they must not run together."""
    end_offsets = await store_backlog(connection, 40, 1)
    slow_has_begun = asyncio.Event()

    async def handle(number: int) -> int:
        if number == PER_PARTITION:
            slow_has_begun.set()
            await asyncio.sleep(60)
        elif number == 20:
            await slow_has_begun.wait()
            await lose_partitions(connection)
        return number

    async with create_app(connection, handle, delivery_limit=2):
        await wait_for_commits(connection, end_offsets)
    assert await read_numbers(connection, "dead") == [20]


@pytest.mark.virtual_time
@pytest.mark.parametrize("seed", seeds(quick=6, total=60))
async def test_only_the_faulty_record_is_a_dead_letter(connection: Connection, seed: int) -> None:
    """Besides the faulty record, one other ends its member once, as a kill from outside would."""
    draw = random.Random(seed)
    counts = [draw.randint(2, 80) for _ in range(draw.randint(1, 3))]
    end_offsets = await store_backlog(connection, *counts)
    numbers = [partition * PER_PARTITION + offset for partition, count in enumerate(counts) for offset in range(count)]
    faulty, unlucky = draw.sample(numbers, 2)
    limit = draw.randint(3, 5)
    durations_s = {number: draw.choice([0, 0, 0, 0.01]) for number in numbers}
    calls = Counter[int]()
    deaths = Counter[int]()
    dying = asyncio.Lock()  # unlike a killed process, a removed member calls handlers until it notices

    async def handle(number: int) -> int:
        calls[number] += 1
        if number == faulty or (number == unlucky and calls[number] == 1):
            if not dying.locked():
                deaths[number] += 1
            async with dying:
                await lose_partitions(connection)
        await asyncio.sleep(durations_s[number])
        return number

    retry = Retry(attempts=2, keep_order=draw.random() < 0.3)
    async with create_app(connection, handle, delivery_limit=limit, parallel_by_key=draw.choice([1, 4]), retry=retry):
        await wait_for_commits(connection, end_offsets)
    assert await read_numbers(connection, "dead") == [faulty]
    assert await read_numbers(connection, "results") == [number for number in numbers if number != faulty]
    assert calls[faulty] >= limit
    assert deaths[faulty] <= limit + 1


def predict_deaths(kills: Mapping[int, int], limit: int, *, after_kill: bool) -> tuple[Counter[int], list[int]]:
    """Return how many members each record ends, and the dead letters, by the rule of `delivery_limit`.

    `kills` has, by offset, how many deliveries of a record would end their member. The first death only shows that
    deliveries must be counted. Each later one counts against the record that was running, and against no other.
    """
    deaths = Counter[int]()
    dead_letters = []
    uncounted = 0 if after_kill else 1
    for offset, kill_count in sorted(kills.items()):
        deaths[offset] = min(kill_count, uncounted + limit)
        if deaths[offset] == uncounted + limit:
            dead_letters.append(offset)
        uncounted = 0
    return deaths, dead_letters


@pytest.mark.virtual_time
@pytest.mark.parametrize("fast_recovery", [False, True])
@pytest.mark.parametrize("seed", seeds(quick=4, total=150))
async def test_deaths_and_dead_letters_follow_the_delivery_limit(
    connection: Connection, seed: int, fast_recovery: bool
) -> None:
    """One record ends each member. Two others end about `limit` members, as kills from outside would."""
    draw = random.Random(seed)
    count = draw.randint(3, 80)
    limit = draw.randint(2 if fast_recovery else 1, 4)
    after_kill = draw.random() < 0.5
    faulty, *unlucky = draw.sample(range(count), 3)
    kills = {offset: max(1, limit + draw.randint(-2, 1)) for offset in unlucky}
    kills[faulty] = sys.maxsize
    end_offsets = await store_backlog(connection, count, metadata="open" if after_kill else "")
    deaths = Counter[int]()

    async def handle(offset: int) -> int:
        if deaths[offset] < kills.get(offset, 0):
            deaths[offset] += 1
            await lose_partitions(connection)
        return offset

    options = {"fast_recovery": True} if fast_recovery else {}
    async with create_plain_app(connection, handle, delivery_limit=limit, **options):
        await wait_for_commits(connection, end_offsets)
    expected_deaths, expected_dead_letters = predict_deaths(kills, limit, after_kill=after_kill)
    dead_letters = await read_numbers(connection, "dead")
    if fast_recovery:
        assert {faulty} <= set(dead_letters) <= set(expected_dead_letters)
        assert all(deaths[offset] <= expected_deaths[offset] + 1 for offset in kills)
    else:
        assert (deaths, dead_letters) == (expected_deaths, expected_dead_letters)
    assert await read_numbers(connection, "results") == sorted(set(range(count)) - set(dead_letters))


@pytest.mark.parametrize(
    "options", [{"exactly_once": False}, {"dlq": None}, {"batch": 10}, {"delivery_limit": 1}], ids=str
)
def test_fast_recovery_is_rejected_where_it_does_not_fit(options: dict[str, Any]) -> None:
    options = {"exactly_once": True, "dlq": "dead", **options}
    with pytest.raises(ValueError, match="fast_recovery"):
        RedBroker().topic("work").subscribe(group="g", fast_recovery=True, **options)(lambda value: None)


SERVICE = """
import os, sys
from redbroker import RedBroker

app = RedBroker(sys.argv[1], session_timeout_ms=1_000, heartbeat_interval_ms=100)

work = app.topic("work", value=int)

@work.subscribe(group="g", exactly_once=True, to="results", dlq="dead", delivery_limit=2, fast_recovery=True)
async def handle(number: int) -> int:
    if number == 30:
        os.kill(os.getpid(), 9)
    return number

app.run()
"""


async def test_a_marked_record_that_kills_its_process_becomes_a_dead_letter(valkey: Server) -> None:
    processes: list[subprocess.Popen[bytes]] = []

    async def restart_until_committed() -> bool:
        if not processes or processes[-1].poll() is not None:
            processes.append(subprocess.Popen([*WARM, "-c", SERVICE, valkey.url]))  # noqa: ASYNC220
        return await committed(connection, "g") == end_offsets

    async with Connection(valkey.url) as connection:
        end_offsets = await store_backlog(connection, 60)
        try:
            await until(restart_until_committed, timeout_s=90)
        finally:
            for process in processes:
                process.kill()
                process.wait()
        assert await read_numbers(connection, "dead") == [30]
        assert await read_numbers(connection, "results") == [number for number in range(60) if number != 30]
