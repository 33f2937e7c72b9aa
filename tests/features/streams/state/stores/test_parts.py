"""Busy keys in joins and histories: the results are those of plain Python, and a record costs the same at any size."""

import random
import struct
from collections.abc import Iterator
from typing import Any

import pytest

from redbroker import RedBroker
from redbroker.engine import Engine
from redbroker.features.streams.run.failures import Failures
from redbroker.features.streams.run.tasks.committer import Committer
from redbroker.features.streams.run.tasks.task import Task
from redbroker.features.streams.state.stores import parts
from redbroker.features.streams.state.stores.store import TIME
from redbroker.features.streams.storage.stored_task import Changes, StateReads, StoredTask
from tests.features.streams.kafka.driver import Driver, Output
from tests.support.repetitions import seeds
from tests.support.streams import with_own_times

Record = tuple[str, Any, int]
BEFORE = 20
AFTER = 90
GRACE = 60
HISTORY = 120
JOINS = ["inner", "left", "outer", "self"]
SEEDS = seeds(quick=1, total=20)


@pytest.fixture
def tiny(monkeypatch: pytest.MonkeyPatch) -> None:
    """A few records need several levels."""
    for name, value in ("WHOLE_BYTES", 100), ("PART_BYTES", 50), ("UNDIVIDED_ENTRIES_MAX", 2):
        monkeypatch.setattr(parts, name, value)


def pair(one: Any, other: Any) -> list[Any]:
    if "bad" in (one, other):
        raise ValueError("bad")
    return [one, other]


async def stored(engine: Engine, task: Task, name: str) -> dict[bytes, bytes]:
    """A store in Redis. The name of a window is "store:start"."""
    key = task.keys.store(name)
    words = await engine.storage.call(key, "HGETALL", key)
    return dict(zip(words[::2], words[1::2], strict=True))


def draw(chance: random.Random) -> Iterator[tuple[str, list[Record]]]:
    """Batches for both topics. Most records have one key; some are out of order or late, many have equal times."""
    now_ms = 1000
    number = 0
    for _ in range(30):
        batch = []
        for _ in range(chance.choice([1, 3, 20])):
            now_ms = now_ms + chance.choice([0, 0, 1, 5])
            number = number + 1
            batch.append((chance.choice("aaaab"), number, now_ms - chance.choice([0, 0, chance.randrange(200)])))
        yield chance.choice(["left", "left", "right"]), batch
        now_ms += chance.choice([0] * 9 + [150])


async def disturb(driver: Driver, chance: random.Random) -> None:
    """Another process may take over."""
    if chance.random() < 0.3:
        await driver.commit()
        await driver.start()


class Join:
    """A join of two streams, with all records in one list. The value of a record is its number."""

    def __init__(self, how: str) -> None:
        self.outer = {"left": how in ("left", "outer"), "right": how == "outer"}
        self.latest = {"left": -1, "right": -1}
        self.records: list[tuple[int, str, str, int]] = []
        self.alone: dict[tuple[int, str, str, int], int] = {}  # and their last chance
        self.now_ms = -1

    def add(self, side: str, key: str, value: int, time_ms: int, arrival_ms: int) -> Iterator[Output]:
        self.now_ms = max(self.now_ms, arrival_ms)
        yield from self.close()
        other, before, after = ("right", BEFORE, AFTER) if side == "left" else ("left", AFTER, BEFORE)
        first_ms = max(time_ms - before, self.latest[other] - BEFORE - AFTER - GRACE + 1)
        met = sorted(
            each for each in self.records if each[1:3] == (other, key) and first_ms <= each[0] <= time_ms + after
        )
        for each in met:
            self.alone.pop(each, None)
            yield key, [value, each[3]] if side == "left" else [each[3], value], max(time_ms, each[0])
        self.records.append(record := (time_ms, side, key, value))
        self.latest[side] = max(self.latest[side], min(time_ms, self.now_ms))
        if self.outer[side] and not met:
            self.alone[record] = time_ms + after + GRACE
            yield from self.close()

    def close(self) -> Iterator[Output]:
        for record in [each for each, last_ms in self.alone.items() if last_ms < self.now_ms]:
            del self.alone[record]
            time_ms, side, key, value = record
            yield key, [value, None] if side == "left" else [None, value], time_ms


def split(outputs: list[Output]) -> tuple[list[Output], list[Output]]:
    """The pairs in their order, and the records without a partner."""
    return [each for each in outputs if None not in each[1]], sorted((e for e in outputs if None in e[1]), key=str)


@pytest.mark.slow
@pytest.mark.usefixtures("tiny")
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("how", JOINS)
async def test_a_join_has_the_results_of_plain_python(app: RedBroker, engine: Engine, how: Any, seed: int) -> None:
    """Also with records from the future, which close and hide nothing."""
    left = with_own_times(app.stream("left"))
    right = left if how == "self" else with_own_times(app.stream("right"))
    window: Any = {"before": f"{BEFORE}ms", "after": f"{AFTER}ms", "grace": f"{GRACE}ms"}
    driver = Driver(engine, app, left.join(right, pair, how="inner" if how == "self" else how, **window))
    chance = random.Random(seed)
    model = Join(how)
    divided = False
    await driver.start()
    task = driver._tasks["left"]
    for topic, batch in [
        *draw(chance),
        *((side, [(side, ms, ms)]) for ms in (9000, 9900) for side in ("left", "right")),
    ]:
        sides = ["left", "right"] if how == "self" else [topic]
        sent = [(key, [value, ms + chance.choice([0] * 30 + [40, 400])], ms) for key, value, ms in batch]
        wanted = [
            each for key, (value, own), ms in sent for side in sides for each in model.add(side, key, value, own, ms)
        ]
        assert split(await driver.send(sides[0], sent)) == split(wanted)
        await disturb(driver, chance)
        divided |= len((await stored(engine, task, "join-1")).get(b"left", b"")) > TIME.size
    await driver.commit()
    assert divided
    assert [len(each) for each in (await stored(engine, task, "join-1")).values()] == [TIME.size] * 2
    for start in range(0, 8000, BEFORE + AFTER):
        assert not await stored(engine, task, f"join-1-left:{start}")


@pytest.mark.usefixtures("tiny")
@pytest.mark.parametrize("seed", SEEDS)
async def test_a_history_has_the_results_of_plain_python(
    app: RedBroker, engine: Engine, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """Also if batches fail. No part stays behind."""
    monkeypatch.setattr(Failures, "handle", lambda *_: None)
    table = app.table("left", history=f"{HISTORY}ms")
    changes = table.to_stream().map(lambda value: pair(value, "changed"))
    driver = Driver(engine, app, app.stream("right").join(table, pair, how="left").merge(changes))
    chance = random.Random(seed)
    latest_ms = -1
    most = 0
    versions: dict[str, dict[int, Any]] = {"a": {}, "b": {}, "z": {}}
    await driver.start()
    task = driver._tasks["left"]

    for topic, batch in draw(chance):
        wanted: list[Output] = []
        for key, value, time_ms in batch:
            row = versions[key]
            is_old = time_ms < latest_ms - HISTORY
            if topic == "right":
                valid_ms = max((each for each in row if each <= time_ms), default=None)
                is_known = valid_ms is not None and (not is_old or valid_ms == max(row))
                wanted.append((key, [value, row[valid_ms or 0] if is_known else None], time_ms))
            elif not is_old:
                row[time_ms] = value
                latest_ms = max(latest_ms, time_ms)
                wanted += [(key, [value, "changed"], time_ms)] * (time_ms == max(row))
        if topic == "left" and chance.random() < 0.2:
            batch.append(("a", "bad", latest_ms + 1))
        found = await driver.send(topic, batch)  # also those of a batch that has failed
        assert list({str(each): each for each in found}.values()) == wanted
        await disturb(driver, chance)
        rows = await stored(engine, task, "left-history")
        most = max(most, len(rows))
        counts_split_rows = len(rows.get(b"latest", b"")) > TIME.size
        assert counts_split_rows == any(not field.startswith((b"=a", b"=b", b"latest")) for field in rows)
    await driver.send("left", [("a", 1, 9000), *(("b", 1, 9000 + ms) for ms in range(30)), ("b", None, 9030)])
    await driver.send("left", [("z", 1, 10_000)])
    await driver.commit()
    rest = await stored(engine, task, "left-history")
    assert (most > 10, rest.keys(), rest[b"latest"]) == (True, {b"=a", b"=z", b"latest"}, TIME.pack(10_000))


@pytest.fixture
def traffic(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The sizes of all that tasks read from their stores, and write."""
    sizes: list[int] = []
    call = StateReads.call
    commit = StoredTask.commit

    async def read(self: StateReads, key: bytes, *command: Any) -> Any:
        reply = await call(self, key, *command)
        sizes.extend(len(each or b"") for each in reply if command[0] == "HMGET")
        return reply

    async def write(self: StoredTask, changes: Changes, check: Any) -> None:
        sizes.extend(len(each) for each in changes.script_args if isinstance(each, bytes))
        await commit(self, changes, check)

    monkeypatch.setattr(StateReads, "call", read)
    monkeypatch.setattr(StoredTask, "commit", write)
    return sizes


@pytest.mark.slow
@pytest.mark.parametrize("how", [*JOINS, "history"])
async def test_a_further_record_reads_and_writes_little(
    app: RedBroker, engine: Engine, traffic: list[int], how: Any
) -> None:
    """The key has 600 KB. A record meets at most three partners."""
    if how == "history":
        joined = app.stream("right").join(app.table("left", history="1h"), pair)
    elif how == "self":
        joined = (left := app.stream("left")).join(left, pair, within="1ms", grace="100h")
    else:
        joined = app.stream("left").join(app.stream("right"), pair, how=how, within="1ms", grace="100h")
    driver = Driver(engine, app, joined)
    await driver.start()
    for first in range(0, 1200, 400):
        await driver.send("left", [("a", "x" * 500, 10 * number) for number in range(first, first + 400)])
    await driver.commit()
    for topic, time_ms in ("left", 12_000), ("left", 5005), ("left" if how == "self" else "right", 7001):
        await driver.start()
        for is_warm in False, True:
            traffic.clear()
            found = await driver.send(topic, [("a", "y", time_ms)])
            task = driver._tasks[topic]
            await Committer.begin_commit(task._committer)
            await task.commits.wait_until_stored()
            assert (0 if is_warm else 1000) <= sum(traffic) < 30_000
        await driver.commit()
    assert ["x" * 500, "y"] in [sorted(value) for _, value, _ in found]


async def test_only_a_busy_key_is_stored_as_an_index(app: RedBroker, engine: Engine) -> None:
    def sizes(data: bytes) -> list[int]:
        found: list[int] = []
        while data:
            found.append(struct.unpack_from(">q?I", data)[2])
            data = data[13 + found[-1] :]
        return found

    driver = Driver(engine, app, app.stream("left").join(app.stream("right"), pair, within="1h", grace="0s"))

    async def send(count: int) -> tuple[bytes, bytes]:
        await driver.start()
        await driver.send("left", [("a", "x" * 98, 5)] * count)
        await driver.commit()
        task = driver._tasks["left"]
        return (await stored(engine, task, "join-1"))[b"left"], (await stored(engine, task, "join-1-left:0"))[b"a"]

    latest, records = await send(280)
    assert (struct.unpack(">q", latest), sizes(records)) == ((5,), [100] * 280)
    latest, records = await send(20)
    assert len(latest) > 8
    assert parts.is_index(records)
    assert records[len(records) // parts.POINTER.size * parts.POINTER.size :] == b"\0"
