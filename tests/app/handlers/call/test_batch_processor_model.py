"""Each key of a batch handler has the results of one sequential run, for records and options that are drawn at random.

A bad record fails in its own way: for a number of attempts, or until its error is fixed.
"""

import asyncio
import json
import math
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from random import Random
from typing import Any, Literal

import pytest

from redbroker import BatchContext, Connection, RedBroker, Retry
from redbroker.app.handlers.order import backlog
from tests.support.reading import reader
from tests.support.repetitions import seeds
from tests.support.servers import Server

pytestmark = pytest.mark.slow

RECORDS = 60
Way = Literal["raises", "calls fail", "returns a wrong type", "cannot be decoded"]


@dataclass(frozen=True)
class Plan:
    key: str | None
    way: Way
    failures: float
    """How many attempts fail. With `math.inf`, all do until the fix."""


@dataclass
class Program:
    """A batch handler that writes rows to a table, all of a call or none, and sends a copy and a result of each."""

    plans: list[Plan]
    batch: int
    attempts: float
    exactly_once: bool
    sends_in_blocks: bool
    is_fixed: bool = False
    table: dict[str | None, int] = field(default_factory=dict)

    @classmethod
    def draw(cls, seed: int) -> Program:
        dice = Random(seed)
        attempts = dice.choice([math.inf, math.inf, 1, 3])
        keys = [None, *(f"key {number}" for number in range(dice.choice([0, 2, 8, 60])))]
        bad_share = dice.choice([0.03, 0.2, 0.9])
        ways: list[Way] = dice.sample(["raises", "calls fail", "returns a wrong type", "cannot be decoded"], 2)
        plans = []
        for _ in range(RECORDS):
            way = dice.choice(ways)
            failures = math.inf if way == "cannot be decoded" else dice.choice([1, 1, 2, math.inf])
            plans.append(Plan(dice.choice(keys), way, failures if dice.random() < bad_share else 0))
        return cls(plans, dice.choice([2, 7, 50]), attempts, dice.random() < 0.6, dice.random() < 0.5)

    def make_app(self, url: str) -> RedBroker:
        app = RedBroker(url)
        app.topic("results", key=str, value=int, partitions=1)
        app.topic("copies", key=str, value=int, partitions=1)
        options: dict[str, Any] = {"to": "results", "exactly_once": self.exactly_once, "drain_s": 0.01}
        if self.attempts != math.inf:
            options |= {"retry": Retry(attempts=int(self.attempts)), "dlq": "dead"}
        orders = app.topic("orders", key=str, value_deserializer=self._decode, partitions=1)
        orders.subscribe(group="shop", batch=self.batch, **options)(self._handle)
        return app

    async def send(self, app: RedBroker, numbers: Iterable[int]) -> None:
        sends = []
        for number in numbers:
            key = self.plans[number].key
            sends.append(app.send_bytes("orders", b"%d" % number, key=key and key.encode()))
        await asyncio.gather(*sends)

    def _fails(self, number: int, attempt: int, way: Way) -> bool:
        plan = self.plans[number]
        return plan.way == way and attempt <= plan.failures and not self.is_fixed

    def _decode(self, data: bytes) -> int:
        if self._fails(int(data), 1, "cannot be decoded"):
            raise ValueError(data)
        return int(data)

    async def _handle(self, numbers: list[int], ctx: BatchContext) -> list[Any]:
        assert numbers == sorted(numbers)
        rows = {}
        results: list[Any] = []
        for number, record in zip(numbers, ctx.records, strict=True):
            assert record.attempt <= self.plans[number].failures + 1
            if self.sends_in_blocks:
                with record:
                    await ctx.send("copies", number, key=record.key)
            else:
                await ctx.send("copies", number, key=record.key)
            if self._fails(number, record.attempt, "raises"):
                raise ValueError(number)
            if self._fails(number, record.attempt, "calls fail"):
                record.fail(ValueError(number))
            else:
                rows[record.key] = number
            results.append("no number" if self._fails(number, record.attempt, "returns a wrong type") else number)
        self.table |= rows
        return results

    def run_sequentially(self, *, is_fixed: bool) -> tuple[list[int], list[int]]:
        """Return the records that succeed, and the dead letters, if one call after the other has one record."""
        succeeded = []
        dead = []
        waiting_keys = set()
        for number, plan in enumerate(self.plans):
            if plan.key in waiting_keys:
                continue
            if plan.failures < self.attempts or (is_fixed and self.attempts == math.inf):
                succeeded.append(number)
            elif self.attempts == math.inf:
                waiting_keys.add(plan.key)
            else:
                dead.append(number)
        return succeeded, dead

    def sort_by_key(self, numbers: Iterable[int]) -> dict[object, list[int]]:
        """Return the numbers of each key in their order. With limited attempts, records without a key have none."""
        by_key = defaultdict[object, list[int]](list)
        for number in numbers:
            key = self.plans[number].key
            by_key[number if key is None and self.attempts != math.inf else key].append(number)
        return by_key

    def check(self, results: list[int], copies: list[int], dead: list[int]) -> None:
        expected, expected_dead = self.run_sequentially(is_fixed=self.is_fixed)
        assert self.sort_by_key(results) == self.sort_by_key(expected)
        assert sorted(dead) == expected_dead
        if self.exactly_once:
            assert self.sort_by_key(copies) == self.sort_by_key(expected)
        if self.is_fixed and self.attempts == math.inf:
            assert self.table == {plan.key: number for number, plan in enumerate(self.plans)}


@pytest.mark.parametrize("seed", seeds(quick=8, total=200))
async def test_each_key_has_the_results_of_a_sequential_run(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    program = Program.draw(seed)
    dice = Random(f"sends {seed}")
    monkeypatch.setattr(backlog, "HELD_BYTES_MAX", dice.choice([100, 10_000_000]))
    app = program.make_app("redis://localhost:1")
    async with app.test() as t:
        cut = dice.randrange(RECORDS)
        await program.send(app, range(cut))
        await t.advance(dice.choice([0, 0.5, 4]))
        await program.send(app, range(cut, RECORDS))
        for program.is_fixed in (False, True):
            await t.advance("10m")
            dead = [int(value) for value in await t.sent("dead")] if program.attempts != math.inf else []
            program.check(await t.sent("results"), await t.sent("copies"), dead)
        assert all(program.plans[record.offset].failures for record, _ in t.failures)
        [health] = app.health()["subscriptions"]
        assert (health["handled"] + health["dead"], health["in_flight"], health["held_back"]) == (RECORDS, 0, 0)


async def read_numbers(connection: Connection, topic: str) -> list[int]:
    numbers = []
    if connection.engine.topics.get(topic) is not None:
        async with reader(connection, topic, isolation_level="read_committed") as consumer:
            while records := await consumer.getmany(timeout_ms=1_000):
                numbers += [json.loads(record.value) for record in records]
    return numbers


@pytest.mark.virtual_time
@pytest.mark.parametrize("seed", seeds(quick=3, total=60))
async def test_exactly_once_stores_the_results_of_other_keys_once_while_processes_come_and_go(
    valkey: Server, connection: Connection, seed: int
) -> None:
    program = Program.draw(seed)
    program.exactly_once = True
    dice = Random(f"processes {seed}")

    async def check() -> None:
        program.check(*[await read_numbers(connection, topic) for topic in ("results", "copies", "dead")])

    for first in range(0, RECORDS, 20):
        async with program.make_app(valkey.url) as app:
            await program.send(app, range(first, first + 20))
            await asyncio.sleep(dice.choice([0.05, 0.3, 2, 5]))
    for program.is_fixed in (False, True):
        async with program.make_app(valkey.url):
            await asyncio.sleep(10 if program.is_fixed else 200)
            await check()
