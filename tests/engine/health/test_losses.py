"""The report of lost records is bounded, and ends."""

import pytest

from redbroker.engine.health import losses as losses_module
from redbroker.engine.health.losses import SHOWN_MS, Loss, Losses
from redbroker.engine.redis.storage import RedisStorage

LOSS = Loss("orders", partition=0, offset=5, records=20, time_ms=1_000)


async def test_a_report_ends_after_its_time(storage: RedisStorage) -> None:
    now_ms = LOSS.time_ms + SHOWN_MS
    losses = Losses(storage, "rb", now_s=lambda: now_ms / 1000)
    await losses.add([LOSS, LOSS._replace(records=3)])
    assert await losses.read() == [LOSS]
    now_ms += 1_000
    assert await losses.read() == []


async def test_a_forgotten_loss_stays_forgotten_and_hides_no_other(storage: RedisStorage) -> None:
    losses = Losses(storage, "rb", now_s=lambda: 10)
    unseen = LOSS._replace(topic="mails", time_ms=2_000)
    await losses.add([LOSS, unseen])
    assert await losses.forget(until_ms=1_000) == [LOSS]
    other_partition = LOSS._replace(partition=1)
    await losses.add([LOSS._replace(records=99), other_partition])
    assert await losses.read() == [unseen, other_partition]
    again = LOSS._replace(time_ms=3_000)
    await losses.add([again])
    assert await losses.read() == [again, unseen, other_partition]


async def test_only_the_newest_entries_are_kept(storage: RedisStorage, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(losses_module, "ENTRIES_MAX", 3)
    losses = Losses(storage, "rb", now_s=lambda: 10)
    for partition in range(5):
        await losses.add([LOSS._replace(partition=partition, time_ms=partition)])
    assert [loss.partition for loss in await losses.read()] == [4, 3, 2]
