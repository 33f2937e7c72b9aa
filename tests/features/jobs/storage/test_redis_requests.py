"""The scripts for requests, on a real server, beside a model: calls are repeated, also long after their time."""

import random
from typing import Any

import pytest

from redbroker.engine import Engine
from redbroker.features.jobs.rules.tickets import build_ticket
from redbroker.features.jobs.storage.redis_store import RedisStore
from tests.engine.shares.conftest import engine as engine

CALLER = "c" * 16
REPLIERS = ("a" * 16, "b" * 16)


async def read_now_ms(store: RedisStore) -> int:
    now_ms, _ = await store.send_requests(CALLER, 1, {}, [], [])
    return now_ms


@pytest.mark.parametrize("seed", range(2))
async def test_repeated_calls_change_nothing(engine: Engine, seed: int) -> None:
    rng = random.Random(seed)
    store = RedisStore(engine, "work")
    now_ms = await read_now_ms(store)
    line: list[str] = []
    held: dict[str, list[str]] = {address: [] for address in REPLIERS}
    withdrawn = set[str]()
    earlier_calls: list[Any] = []
    for number in range(1, 200):
        if rng.random() < 0.5:
            priority = rng.choice(["high", "normal", "low"])
            ticket = build_ticket(priority, now_ms + number, now_ms + 600_000, CALLER, number)
            known = [*line, *held[REPLIERS[0]]]
            ended = rng.sample(known, 1) if known and rng.random() < 0.3 else []
            call = (store.send_requests, CALLER, number, {ticket: ticket.encode()}, ended, ended)
            withdrawn.update(ended)
            line = sorted({*line, ticket} - withdrawn)
            for _ in range(2):
                assert (await call[0](*call[1:]))[1] == ["unknown"] * len(ended)
            earlier_calls.append(call)
        else:
            address = rng.choice(REPLIERS)
            returned = {held[address].pop(): f"{number:08x}"} if held[address] and rng.random() < 0.3 else {}
            count = rng.randrange(3)
            call = (store.take_requests, address, number, count, 0, [], [], returned)
            line = sorted({*line, *returned} - withdrawn)
            expected, line = line[:count], line[count:]
            held[address] += expected
            for _ in range(2):
                taken = await call[0](*call[1:])
                assert (list(taken.bodies), taken.waiting_count) == (expected, len(line))
            if expected or returned:
                earlier_calls.append(call)
        if earlier_calls:
            function, *arguments = rng.choice(earlier_calls)
            await function(*arguments)


async def test_nothing_stays_of_a_caller_that_has_died(engine: Engine) -> None:
    store = RedisStore(engine, "work")
    now_ms = await read_now_ms(store)
    old, late, new = (build_ticket("normal", now_ms - 60_000, now_ms + ms, CALLER, 1) for ms in (-20_000, -1, 30_000))
    await store.send_requests(CALLER, 1, dict.fromkeys((old, late, new), b"body"), [], [])
    taken = await store.take_requests(REPLIERS[0], 1, 5, 0, [], [], {})
    assert (list(taken.bodies), taken.dropped_count) == ([new], 1)
    assert (await store.send_requests(CALLER, 2, {}, [], [old, late, new]))[1] == ["unknown", "waiting", "taken"]
    await store.take_requests(REPLIERS[0], 2, 0, 0, [], [], {new: "0" * 8})
    await store.send_replies(CALLER, {new: b"=1"}, 30_000)
    keys = await engine.storage.call(b"{r:requests:work}", "KEYS", "*{r:requests:work}*")
    ttls_s = [await engine.storage.call(key, "TTL", key) for key in keys]
    assert len(ttls_s) == 7
    assert all(30 < ttl_s <= 60 for ttl_s in ttls_s)
