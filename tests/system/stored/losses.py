"""The reports of records that Redis has lost."""

from typing import Any

from redbroker.engine import Engine
from redbroker.engine.health.losses import Loss, Losses
from redbroker.settings.config import Settings
from tests.support.any_release import open_engine
from tests.system.stored.cluster import YEAR_2020_MS


def open_losses(engine: Engine) -> Losses:
    """Return the losses with a clock that stands still, because a report ends after a week."""
    return Losses(engine.storage, engine.settings.key_prefix, now_s=lambda: YEAR_2020_MS / 1000 + 60)


async def fill(engine: Engine) -> None:
    """Store a loss that an operator has forgotten, and one that two processes have reported with different counts."""
    losses = open_losses(engine)
    await losses.add([Loss("orders", partition=0, offset=2, records=3, time_ms=YEAR_2020_MS)])
    await losses.forget()
    for count in (12, 4):
        await losses.add([Loss("a.b_c-D", partition=0, offset=20, records=count, time_ms=YEAR_2020_MS + 1000)])


async def read(storage: str) -> list[list[Any]]:
    """Return topic, partition, offset, number of records and time of each loss that is reported."""
    async with open_engine(Settings(storage_url=storage)) as engine:
        losses = await open_losses(engine).read()
    return [[loss.topic, loss.partition, loss.offset, loss.records, loss.time_ms] for loss in losses]
