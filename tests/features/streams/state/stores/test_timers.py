"""Timers are due in order and once, although most of them are only in Redis."""

import math
import random

import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.engine import Engine
from redbroker.features.streams.state.stores import timers as module
from redbroker.features.streams.state.stores.timers import Timers
from redbroker.features.streams.storage.keys import TaskKeys
from redbroker.features.streams.storage.stored_task import Changes, StateReads, StoredTask
from redbroker.settings.config import Settings
from tests.support.servers import Server


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
async def test_as_a_dictionary(valkey: Server, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    monkeypatch.setattr(module, "FIRST_READ_COUNT", 2)
    monkeypatch.setattr(module, "CACHED_TIMERS_MAX", 8)
    dice = random.Random(seed)
    model = dict[bytes, int]()
    now_ms = 0
    keys = TaskKeys("rb", "test", "in", 0)
    async with open_engine(Settings(storage_url=valkey.url)) as engine:
        stored = StoredTask(engine.storage, engine.durability, keys, 1_000)
        await stored.take("test", 1)

        def opened(*, is_new: bool = False) -> Timers:
            reads = StateReads(engine.storage, keys, lambda values: False)
            return Timers(reads, keys.timers("t"), is_new=is_new)

        timers = opened(is_new=True)
        for _ in range(150):
            before = dict(model)
            for _ in range(dice.randrange(12)):
                member = b"%d" % dice.randrange(60)
                if dice.random() < 0.2:
                    model.pop(member, None)
                    timers.put(member, None)
                else:
                    model[member] = now_ms + dice.choice([1, 5, 5, 5, 5, 30])  # many have the same time
                    timers.put(member, model[member])
            if dice.random() < 0.2:
                timers.roll_back()
                model = before
                continue
            now_ms += dice.choice([0, 0, 1, 4, 10])
            most = dice.choice([1, 3, 100])
            due = sorted((time_ms, member) for member, time_ms in model.items() if time_ms <= now_ms)[:most]
            assert await timers.pop_due(now_ms, most) == due
            for _, member in due:
                del model[member]
            timers.accept()
            if dice.random() < 0.5:
                changes = Changes()
                timers.save(changes)
                await stored.commit(changes)
                timers.saved()
                if dice.random() < 0.2:
                    timers = opened()  # another process takes the task


async def test_postponed_timers_come_in_the_order_of_their_new_times(engine: Engine) -> None:
    keys = TaskKeys("rb", "test", "in", 0)
    timers = Timers(StateReads(engine.storage, keys, lambda values: False), keys.timers("t"), is_new=True)
    for member, time_ms in (b"10", 40), (b"20", 20), (b"30", 30):  # only the first has the new grace of 30 ms
        timers.put(member, time_ms)
    timers.postpone_to(lambda member: int(member) + 30)
    assert await timers.pop_due(55, max_count=1) == [(40, b"10")]
    assert await timers.pop_due(55, max_count=9) == [(50, b"20")]
    assert timers.next_due_ms == 60


async def test_a_stored_marker_at_minus_infinity_is_no_timer(engine: Engine) -> None:
    keys = TaskKeys("rb", "test", "in", 0)
    key = keys.timers("t")
    await engine.storage.call(key, "ZADD", key, "-inf", b"\xff marker", 10, b"a")
    timers = Timers(StateReads(engine.storage, keys, lambda values: False), key)
    assert await timers.pop_due(20, max_count=9) == [(10, b"a")]
    assert timers.next_due_ms == math.inf
