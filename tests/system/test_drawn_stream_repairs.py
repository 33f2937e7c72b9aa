"""After `dlq resend --all`, a drawn stream application has the results of a run in which nothing has failed.

The only exceptions are records with a dead letter that stays open and says why. Even these count nothing twice.

The record `r1` has a value such as `r1a r1b`. So each key and each value begins with the name of its record.
"""

from collections import Counter
from collections.abc import Callable
from datetime import UTC, datetime
from random import Random
from typing import Any

import pytest

from redbroker import RedBroker
from redbroker.admin.dead_letters.letters import DeadLetter, load_closed_offsets, read_dead_letters, resolve_span
from redbroker.admin.dead_letters.resend_plan import plan_resend
from redbroker.admin.dead_letters.resending import Selection
from redbroker.admin.over_redis import OverRedis
from redbroker.app.testing.app_test import AppTest
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.retry_topics import KEPT_HEADER
from redbroker.features.streams.declare.stream import Stream
from redbroker.features.streams.declare.table import Table
from tests.features.streams.run.tasks.test_dead_letters import resent
from tests.support.repetitions import seeds

pytestmark = pytest.mark.slow


RECORDS = {"r1": "r1a r1b r1c", "r2": "r2a r2a r2b", "r3": "r3a", "r4": "r4b r4a"}
DEPTH = 4
ROUNDS_MAX = 5

Results = Counter[tuple[str, str, str]]
"""Amounts by the record that has caused them, their topic or store, and their content."""


class Program:
    """A drawn application. Its functions fail for the pairs of step and value that are in `wrong`."""

    def __init__(self, seed: int) -> None:
        self.app = RedBroker("memory://", application_id="app")
        self.wrong: set[tuple[str, str]] = set()
        self.calls: set[tuple[str, str]] = set()
        self.has_row_steps = False
        self.has_events = False
        self._random = Random(seed)
        self._name_count = 0
        self._stream_topics: list[str] = []
        self._table_topics: list[str] = []
        self._stores: list[str] = []
        self._names = self.app.table("names", partitions=1, dlq="dead")
        if seed % 2:
            self._grow_table(self.app.table("in", partitions=1, dlq="dead"), DEPTH)
        else:
            self._grow_stream(self.app.stream("in", partitions=1, dlq="dead"), DEPTH)

    def _make_name(self, names: list[str]) -> str:
        self._name_count += 1
        names.append(f"step-{self._name_count}")
        return names[-1]

    def _make_check(self) -> Callable[[str], str]:
        step = self._make_name([])

        def check(value: str) -> str:
            self.calls.add((step, value))
            if (step, value) in self.wrong:
                raise ValueError(value)
            return value

        return check

    def _grow_stream(self, stream: Stream[Any, Any], depth: int) -> None:
        if depth <= 0:
            stream.map(self._make_check()).to(self._make_name(self._stream_topics))
            return
        for index in range(self._random.choice([1, 1, 2])):
            self._add_stream_step(stream, depth - 1 - index)

    def _add_stream_step(self, stream: Stream[Any, Any], depth: int) -> None:
        check = self._make_check()
        match self._random.choice(["flat_map", "flat_map", "repartition", "repartition", "count", "branch", "lookup"]):
            case "flat_map":
                self._grow_stream(stream.flat_map(str.split), depth)
            case "repartition":
                self._grow_stream(stream.repartition().map(check), depth)
            case "count":
                counts = stream.group_by(lambda value: value).aggregate(
                    lambda: 0, lambda value, count: count + bool(check(value)), store=self._make_name(self._stores)
                )
                self._grow_stream(counts.to_stream().map(lambda key, count: key), depth - 1)
            case "branch":
                first, second = stream.branch(lambda value: "b" in value)
                first.to(self._make_name(self._stream_topics))
                self._grow_stream(first, depth)
                self._grow_stream(second, depth - 1)
            case "lookup":
                self._grow_stream(stream.join(self._names, lambda value, name: check(value), how="left"), depth)

    def _grow_table(self, table: Table[Any, Any], depth: int) -> None:
        if depth <= 0:
            table.to(self._make_name(self._table_topics))
            return
        for index in range(self._random.choice([1, 2])):
            self._add_table_step(table, depth - 1 - index)

    def _add_table_step(self, table: Table[Any, Any], depth: int) -> None:
        check = self._make_check()
        match self._random.choice(["to_stream", "to_stream", "group_by", "map", "join"]):
            case "to_stream":
                self.has_events = True
                self._grow_stream(table.to_stream(), depth)
            case "group_by":
                self.has_row_steps = True
                groups = table.group_by(lambda row: row[:2]).aggregate(
                    str, lambda row, total: total + check(row), lambda row, total: total.removesuffix(row)
                )
                self._grow_table(groups, depth - 1)
            case "map":
                self._grow_table(table.map(check), depth)
            case "join":
                self.has_row_steps = True
                self._grow_table(table.join(self._names, lambda row, name: check(row)), depth - 1)

    async def send_records(self, test: AppTest) -> None:
        for key, value in RECORDS.items():
            await test.send("names", key, key=key)
            await test.send("in", value, key=key)

    async def read_results(self, test: AppTest) -> Results:
        results = Results()
        for topic in self._stream_topics:
            for record in await test.records(topic):
                results[record.key[:2].decode(), topic, repr(record.value)] += 1
        for topic in self._table_topics:
            rows = {record.key: record.value for record in await test.records(topic)}
            for key, row in rows.items():
                results[key[:2].decode(), topic, repr(row)] += 1
        for store in self._stores:
            async for key, count in self.app.query(store).items():
                results[key[:2], store, key] += count
        return results


async def read_open_letters(test: AppTest) -> list[DeadLetter]:
    cluster = OverRedis(test.engine, ADMIN_EXTENSIONS)
    topic = cluster.get_topics()["dead"]
    closed = await load_closed_offsets(cluster, topic)
    span = await resolve_span(cluster, topic, positions=())
    letters = [letter async for letter in read_dead_letters(cluster, topic, span)]
    return [letter for letter in letters if letter.record.offset not in closed[letter.partition]]


def name_record(letter: DeadLetter) -> str:
    return bytes(letter.record.key or b"")[:2].decode()


def select_records(results: Results, names: set[str]) -> Results:
    return Counter({result: amount for result, amount in results.items() if result[0] in names})


async def resend_as_previewed(program: Program, test: AppTest, selection: Selection) -> int:
    cluster = OverRedis(test.engine, ADMIN_EXTENSIONS)
    preview = await plan_resend(cluster, cluster.get_topics()["dead"], selection)
    outcome = await resent(program.app, test, selection)
    assert (preview.targets, preview.merged_count) == (outcome.sent, outcome.merged_count)
    return outcome.sent.total()


async def resend_until_nothing_is_sent(program: Program, test: AppTest) -> None:
    for _ in range(ROUNDS_MAX):
        if not await resend_as_previewed(program, test, Selection()):
            return
    pytest.fail("the dead letters do not end")


async def draw_failures(seed: int) -> tuple[Program, Results]:
    """Return a program whose functions fail for some values, and the results that it has without these failures."""
    sound = Program(seed)
    async with sound.app.test(start=datetime.now(UTC)) as test:
        await sound.send_records(test)
        expected = await sound.read_results(test)
    program = Program(seed)
    calls = sorted(sound.calls)
    program.wrong.update(Random(seed).sample(calls, k=(len(calls) + 3) // 4))
    return program, expected


@pytest.mark.parametrize("seed", seeds(quick=8, total=200))
async def test_resending_all_gives_each_result_once(seed: int) -> None:
    program, expected = await draw_failures(seed)
    async with program.app.test(start=datetime.now(UTC)) as test:
        await program.send_records(test)
        program.wrong.difference_update(sorted(program.wrong)[::2])  # so some of them fail again
        await resend_as_previewed(program, test, Selection())
        program.wrong.clear()
        await resend_until_nothing_is_sent(program, test)
        results = await program.read_results(test)
        open_letters = await read_open_letters(test)
        assert test.failures

    assert not results - expected
    repaired = set(RECORDS) - set(map(name_record, open_letters))
    assert select_records(results, repaired) == select_records(expected, repaired)
    for letter in open_letters:
        assert KEPT_HEADER in dict(letter.record.headers) or ":" in letter.history.topic
    if not (program.has_row_steps and program.has_events):
        assert not open_letters


@pytest.mark.parametrize("seed", seeds(quick=4, total=60))
async def test_a_corrected_record_leaves_nothing_of_it_to_resend(seed: int) -> None:
    program, _ = await draw_failures(seed)
    async with program.app.test(start=datetime.now(UTC)) as test:
        await program.send_records(test)
        program.wrong.clear()
        letters = [letter for letter in await read_open_letters(test) if letter.history.topic == "in"]
        chosen = {name_record(letter): letter for letter in letters}
        for name, letter in chosen.items():
            position = (letter.partition, letter.record.offset)
            correction = Selection(frozenset({position}), again=True, corrected=f"{name}a {name}z".encode())
            assert await resend_as_previewed(program, test, correction) == 1
        assert not [letter for letter in await read_open_letters(test) if letter.history.topic == "in"]
        assert test.failures
