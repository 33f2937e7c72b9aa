"""An app is restarted with other values of `grace`. Its results are compared with a model that has one rule:

The *horizon* is the largest value that the stream time minus the grace has ever had. What ends before it is closed.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from random import Random
from typing import Any, NamedTuple

import orjson
import pytest

from redbroker import RedBroker, hopping, session, sliding, tumbling
from redbroker.app.testing.app_test import MemoryConnection
from redbroker.client.clock import ManualClock
from redbroker.features.streams.run.operators import time_windows
from redbroker.features.streams.storage.applications import Applications
from redbroker.features.streams.storage.keys import TaskKeys
from redbroker.settings.config import Settings
from tests.features.streams.results.reading import run_on_virtual_time
from tests.support.apps import instance_of
from tests.support.repetitions import in_long, seeds
from tests.support.servers import Server
from tests.support.streams import until_settled, values

pytestmark = pytest.mark.slow


STEP_MS = 3_600_000
"""Records have whole hours. A grace has half an hour more, so that no record is exactly at the horizon."""
SIZE_MS = 24 * STEP_MS
START_MS = 19_002 * SIZE_MS
END_MS = START_MS + 300 * SIZE_MS
SIZE = timedelta(milliseconds=SIZE_MS)
NEAR_MS = 6 * STEP_MS
NEAR = timedelta(milliseconds=NEAR_MS)

Declare = Callable[[RedBroker, timedelta], None]


class Event(NamedTuple):
    """A record, and the horizon when it comes."""

    topic: str
    key: str
    time_ms: int
    horizon_ms: float

    @property
    def is_in_time(self) -> bool:
        return self.time_ms >= self.horizon_ms


class Run(NamedTuple):
    """One start of the app. `stores_no_graces` leaves the state without a word about the grace."""

    grace_ms: int
    events: list[Event]
    stores_no_graces: bool = False


@dataclass
class Outcome:
    events: list[Event]
    results: list[Any]
    late_count: int


def draw_runs(seed: int, topics: str = "a", *, may_go_back: bool = True) -> list[Run]:
    """Draw starts with records out of order. The last record closes everything."""
    random = Random(seed)
    graces_ms = sorted(random.choice([0, 3, 10, 30, 60]) * STEP_MS + STEP_MS // 2 for _ in range(4))
    graces_ms[0] = STEP_MS // 2
    if may_go_back and random.random() < 0.4:  # a rolling update
        graces_ms.insert(2, graces_ms[0])
    stream_ms = START_MS
    horizon_ms = -math.inf
    used_times = set()
    runs = []
    for grace_ms in graces_ms:
        events = []
        for _ in range(random.randint(4, 14)):
            time_ms = stream_ms + random.choice([random.randint(1, 12), -random.randint(1, 40)]) * STEP_MS
            while time_ms in used_times:
                time_ms += STEP_MS
            used_times.add(time_ms)
            stream_ms = max(used_times)
            horizon_ms = max(horizon_ms, stream_ms - grace_ms)
            events.append(Event(random.choice(topics), random.choice("xy"), time_ms, horizon_ms))
        runs.append(Run(grace_ms, events, stores_no_graces=not runs and seed % 2 == 1))
    runs[-1].events.append(Event("a", "end", END_MS, END_MS - graces_ms[-1]))
    return runs


async def forget_graces(app: RedBroker, parts: list[str]) -> None:
    """Remove all that the stored state says about graces, except for the arguments of operations."""
    engine = app.connection.engine
    prefix = engine.settings.key_prefix
    for part in parts:
        task_key = TaskKeys(prefix, "graces", part, 0).task
        await engine.storage.call(task_key, "HDEL", task_key, "graces")

    async def remove_first_graces(stored: bytes | None) -> bytes:
        description = orjson.loads(stored or b"")
        for part in description["parts"]:
            for operation in part["operations"]:
                del operation["first_grace"]
        return orjson.dumps(description)

    await Applications(engine.storage, engine.durability, prefix).change("graces", remove_first_graces)


async def run_app(connection: Any, declare: Declare, runs: list[Run]) -> Outcome:
    late_count = 0
    results = []
    for run in runs:
        app = RedBroker(connection, application_id="graces")
        declare(app, timedelta(milliseconds=run.grace_ms))
        async with app:
            for event in run.events:
                await app.send(event.topic, event.time_ms, key=event.key, timestamp_ms=event.time_ms)
                await until_settled(app)
            results = await values(app, "out")
            runner = instance_of(app).streams
            assert runner is not None
            tasks = list(runner.tasks.values())
            late_count += sum(count for (_, name), count in tasks[0].counts.total.items() if name == "late")
            if run.stores_no_graces:
                for task in tasks:
                    await task.close()
                await forget_graces(app, [task.subtopology.name for task in tasks])
    events = [event for run in runs for event in run.events if event.key != "end"]
    return Outcome(events, [result for result in results if result and result[0] != "end"], late_count)


def run_in_memory(declare: Declare, runs: list[Run]) -> Outcome:
    async def run() -> Outcome:
        settings = Settings(num_partitions=1)
        async with MemoryConnection(ManualClock(END_MS), settings) as connection:
            return await run_app(connection, declare, runs)

    return run_on_virtual_time(run())


def send_windows(counts: Any) -> None:
    described = counts.map(lambda window, count: [window.key, window.start_ms, window.end_ms, count])
    described.to("out")


def declare_counts(make_windows: Callable[[timedelta], Any], mode: str) -> Declare:
    def declare(app: RedBroker, grace: timedelta) -> None:
        retention = "30d" if mode == "retention" else None
        windowed = app.stream("a").group_by_key().windowed_by(make_windows(grace), retention=retention)
        if mode == "final":
            send_windows(windowed.final().count(store="counts"))
        else:
            send_windows(windowed.count(store="counts").to_stream())

    return declare


def iter_windows(event: Event, advance_ms: int) -> Iterator[tuple[str, int, int]]:
    last_start_ms = event.time_ms - event.time_ms % advance_ms
    for start_ms in range(last_start_ms, event.time_ms - SIZE_MS, -advance_ms):
        yield event.key, start_ms, start_ms + SIZE_MS


TIME_WINDOWS: dict[str, tuple[Callable[[timedelta], Any], int]] = {
    "tumbling": (lambda grace: tumbling(SIZE, grace=grace), SIZE_MS),
    "hopping": (lambda grace: hopping(SIZE, SIZE / 3, grace=grace), SIZE_MS // 3),
    "calendar": (lambda grace: tumbling("day", tz="UTC", grace=grace), SIZE_MS),
}
SEEDS = pytest.mark.parametrize("seed", seeds(quick=2, total=30))


@SEEDS
@pytest.mark.parametrize("mode", ["final", "updates", "retention"])
@pytest.mark.parametrize("kind", TIME_WINDOWS)
def test_time_windows(kind: str, mode: str, seed: int) -> None:
    make_windows, advance_ms = TIME_WINDOWS[kind]
    outcome = run_in_memory(declare_counts(make_windows, mode), draw_runs(seed))
    counts = Counter[tuple[str, int, int]]()
    updates = []
    late_events = set()
    for event in outcome.events:
        for window in iter_windows(event, advance_ms):
            if window[2] > event.horizon_ms:
                counts[window] += 1
                updates.append([*window, counts[window]])
            else:
                late_events.add(event)
    finals = [[*window, count] for window, count in counts.items()]
    assert sorted(outcome.results) == sorted(finals if mode == "final" else updates)
    assert outcome.late_count == len(late_events)


def collect_last(results: list[Any], mode: str) -> dict[tuple[str, int, int], int]:
    """Return the last count of each window. A final result comes once, and other counts only grow."""
    counts: dict[tuple[str, int, int], int] = {}
    for key, start_ms, end_ms, count in results:
        window = key, start_ms, end_ms
        if count is None:
            del counts[window]
            continue
        assert window not in counts or (mode != "final" and count > counts[window])
        counts[window] = count
    return counts


@SEEDS
@pytest.mark.parametrize("mode", ["final", "updates", "retention"])
def test_sliding_windows(mode: str, seed: int) -> None:
    outcome = run_in_memory(declare_counts(lambda grace: sliding(NEAR, grace=grace), mode), draw_runs(seed))
    counts = collect_last(outcome.results, mode)
    for (key, start_ms, end_ms), count in counts.items():
        inside = [event for event in outcome.events if event.key == key and start_ms <= event.time_ms <= end_ms]
        assert sum(event.is_in_time for event in inside) <= count <= sum(event.horizon_ms <= end_ms for event in inside)
    in_time = [event for event in outcome.events if event.is_in_time]
    assert {(event.key, event.time_ms - NEAR_MS, event.time_ms) for event in in_time} <= counts.keys()
    assert outcome.late_count == len(outcome.events) - len(in_time)


@SEEDS
@pytest.mark.parametrize("mode", ["final", "updates", "retention"])
def test_sessions(mode: str, seed: int) -> None:
    outcome = run_in_memory(declare_counts(lambda grace: session(NEAR, grace=grace), mode), draw_runs(seed))
    sessions: dict[tuple[str, int, int], int] = {}
    dropped_count = 0
    for event in outcome.events:
        near = [
            (key, start_ms, end_ms)
            for key, start_ms, end_ms in sessions
            if key == event.key and start_ms - NEAR_MS <= event.time_ms <= end_ms + NEAR_MS >= event.horizon_ms
        ]
        times_ms = [event.time_ms, *(time_ms for _, *bounds in near for time_ms in bounds)]
        if max(times_ms) + NEAR_MS < event.horizon_ms:
            dropped_count += 1
        else:
            count = 1 + sum(map(sessions.pop, near))
            sessions[event.key, min(times_ms), max(times_ms)] = count
    assert collect_last(outcome.results, mode) == sessions
    assert dropped_count <= outcome.late_count <= sum(not event.is_in_time for event in outcome.events)


def declare_join(how: Any, within: timedelta) -> Declare:
    def declare(app: RedBroker, grace: timedelta) -> None:
        pairs = app.stream("a").join(app.stream("b"), lambda a, b: [a, b], within=within, grace=grace, how=how)
        pairs.map(lambda key, pair: [key, *pair]).to("out")

    return declare


@SEEDS
@pytest.mark.parametrize("how", ["inner", "left", "outer"])
def test_joins_of_streams(how: str, seed: int) -> None:
    outcome = run_in_memory(declare_join(how, NEAR), draw_runs(seed, "ab"))
    results = set(map(tuple, outcome.results))
    assert len(results) == len(outcome.results)
    lefts = [event for event in outcome.events if event.topic == "a"]
    rights = [event for event in outcome.events if event.topic == "b"]
    pairs = [(a, b) for a in lefts for b in rights if a.key == b.key and abs(a.time_ms - b.time_ms) <= NEAR_MS]
    matched = {time_ms for _, *times_ms in results if None not in times_ms for time_ms in times_ms}
    alone = {a_ms or b_ms for _, a_ms, b_ms in results if None in (a_ms, b_ms)}
    must_be_counted = set()
    for a, b in pairs:
        is_right = (a.key, a.time_ms, b.time_ms) in results and alone.isdisjoint((a.time_ms, b.time_ms))
        if not is_right:
            assert not (a.is_in_time and b.is_in_time), (a, b)
            must_be_counted.add(max(a, b, key=outcome.events.index))
    waiting = {"inner": [], "left": lefts, "outer": lefts + rights}[how]
    assert {event.time_ms for event in waiting} <= matched | alone
    late_events = {event for event in outcome.events if not event.is_in_time}
    assert len(must_be_counted & late_events) <= outcome.late_count <= len(late_events)


@pytest.mark.parametrize("hours", [23, 40], ids=["still stored", "deleted"])
def test_a_record_that_came_out_alone_finds_no_partner_later(hours: int) -> None:
    before = [Event("a", "x", START_MS + 10 * STEP_MS, 0), Event("a", "y", START_MS + hours * STEP_MS, 0)]
    runs = [Run(0, before), Run(50 * STEP_MS, [Event("b", "x", START_MS + 11 * STEP_MS, 0)])]
    outcome = run_in_memory(declare_join("left", NEAR), runs)
    assert outcome.results == [["x", before[0].time_ms, None]]
    assert outcome.late_count == 1


@pytest.mark.parametrize("stores_no_graces", [False, True])
def test_a_join_finds_its_records_after_the_grace_has_grown_far_beyond_its_window(stores_no_graces: bool) -> None:
    time_ms = START_MS + 12_345
    runs = [Run(0, [Event("a", "x", time_ms, 0)], stores_no_graces), Run(STEP_MS, [Event("b", "x", time_ms, 0)])]
    assert run_in_memory(declare_join("left", timedelta(seconds=1)), runs).results == [["x", time_ms, time_ms]]


@SEEDS
def test_lookups_that_wait(seed: int) -> None:
    def declare(app: RedBroker, grace: timedelta) -> None:
        rows = app.table("b", history="400d")
        pairs = app.stream("a").join(rows, lambda a, b: [a, b], grace=grace, how="left")
        pairs.map(lambda key, pair: [key, *pair]).to("out")

    # The description does not have the grace of a lookup.
    runs = [run._replace(stores_no_graces=False) for run in draw_runs(seed, "ab", may_go_back=False)]
    outcome = run_in_memory(declare, runs)
    expected = []
    for index, event in enumerate(outcome.events):
        if event.topic == "a":
            # It is joined when the horizon has passed it. The change that does so is later than the record.
            later_events = [later for later in outcome.events[index:] if later.horizon_ms < event.time_ms]
            known = [row for row in outcome.events[:index] + later_events if (row.topic, row.key) == ("b", event.key)]
            row_ms = max((row.time_ms for row in known if row.time_ms <= event.time_ms), default=None)
            expected.append([event.key, event.time_ms, row_ms])
    assert sorted(outcome.results, key=str) == sorted(expected, key=str)


@SEEDS
@pytest.mark.parametrize("has_other_key", [False, True])
def test_windows_downstream_get_each_result_once(has_other_key: bool, seed: int) -> None:
    def declare(app: RedBroker, grace: timedelta) -> None:
        counts = app.stream("a").group_by_key().windowed_by(tumbling(SIZE / 3, grace=grace)).final().count()
        grouped = counts.group_by(lambda window, count: "all" if has_other_key and window.key != "end" else window.key)
        send_windows(grouped.windowed_by(tumbling(SIZE, grace="0s")).final().reduce(lambda total, count: total + count))

    outcome = run_in_memory(declare, draw_runs(seed, may_go_back=False))
    totals = Counter[tuple[str, int, int]]()
    for event in outcome.events:
        first_end_ms = event.time_ms - event.time_ms % (SIZE_MS // 3) + SIZE_MS // 3
        if first_end_ms > event.horizon_ms:
            totals.update(iter_windows(event._replace(key="all" if has_other_key else event.key), SIZE_MS))
    assert collect_last(outcome.results, "final") == totals


@pytest.mark.parametrize("stores_no_graces", [False, True])
@pytest.mark.parametrize("seed", [6, *in_long(*range(7, 20))])
def test_windows_whose_input_is_delayed_for_longer_do_not_open_again(seed: int, stores_no_graces: bool) -> None:
    """Records without a partner come after the grace. Late ones come at once, with their old times."""

    def declare(app: RedBroker, grace: timedelta) -> None:
        pairs = app.stream("a").join(app.stream("b"), lambda a, b: 1, within=NEAR, grace=grace, how="left")
        both = pairs.repartition().merge(app.stream("c"))
        send_windows(both.group_by_key().windowed_by(tumbling(NEAR, grace="0s")).final().count())

    first, *others = draw_runs(seed, "aac", may_go_back=False)
    outcome = run_in_memory(declare, [first._replace(stores_no_graces=stores_no_graces), *others])
    counts = collect_last(outcome.results, "final")
    assert sum(counts.values()) >= sum(event.is_in_time for event in outcome.events if event.topic == "a")


def test_results_that_were_due_when_the_app_stopped_are_not_late(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The stream time has jumped and is stored, but most results of the closed windows have not come out yet."""
    monkeypatch.setattr(time_windows, "RESULTS_MAX", 1)

    def declare(app: RedBroker, grace: timedelta, failing_key: str = "") -> None:
        counts = app.stream("a").group_by_key().windowed_by(tumbling(NEAR, grace=grace)).final().count()
        checked = counts.map(lambda window, count: count // (window.key != failing_key))
        days = checked.group_by_key().windowed_by(tumbling(SIZE, grace="0s")).final().count()
        days.map(lambda window, count: ["day", window.start_ms]).to("out")

    async def run() -> int:
        async with MemoryConnection(ManualClock(END_MS), Settings(num_partitions=1)) as connection:
            events = [Event("a", key, START_MS, 0) for key in "xyz"] + [Event("a", "end", START_MS + 9 * SIZE_MS, 0)]
            await run_app(connection, partial(declare, failing_key="y"), [Run(0, events)])
            assert "ZeroDivisionError" in caplog.text
            outcome = await run_app(connection, declare, [Run(STEP_MS, [Event("a", "end", END_MS, 0)])])
            return outcome.results.count(["day", START_MS])

    assert run_on_virtual_time(run()) == 3


async def test_on_a_real_server(valkey: Server) -> None:
    def at(*hours: int) -> list[Event]:
        return [Event("a", "x", START_MS + hour * STEP_MS, 0) for hour in hours]

    def declare(app: RedBroker, grace: timedelta) -> None:
        app.topic("out", value=list, partitions=1)
        send_windows(
            app.stream("a", partitions=1).group_by_key().windowed_by(tumbling(SIZE, grace=grace)).final().count()
        )

    runs = [Run(0, at(1, 25)), Run(5 * STEP_MS, at(2, 50, 26, 80))]
    outcome = await run_app(valkey.url, declare, runs)
    assert [count for *_, count in outcome.results] == [1, 2, 1]
    assert outcome.late_count == 1
