"""The records that Redis has lost, as `redbroker doctor` reports them."""

import asyncio
import contextlib
from collections.abc import Sequence
from typing import TYPE_CHECKING

from redbroker.base.errors import KafkaError
from redbroker.base.units import format_count
from redbroker.engine.health.losses import SHOWN_DAYS, Loss

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.log.survey import LogSurvey

CHECK_S = 5.0
NAMED_MAX = 10
PARTITIONS_MAX = 20_000
ADVICE = (
    "an outbox sends its events again by itself; send the others again if you still have their data, and find out"
    " why Redis has restarted or failed over without them."
    f" This report ends after {SHOWN_DAYS} days"
)


async def find_losses(engine: Engine, survey: LogSurvey | None = None) -> list[Loss]:
    """Return the reported losses, the newest first, after looking for more in the commits of all groups.

    Reading the lag shows the engine each commit and its log. That finds a loss which no running process has seen.
    If the lags were already read with `survey`, they are not read again.
    """
    if survey is None or not survey.has_extents:
        with contextlib.suppress(KafkaError, TimeoutError):  # a master that fails has a finding of its own
            async with asyncio.timeout(CHECK_S):
                groups = await engine.groups.list()
                await engine.lags.read([group.name for group in groups], partitions_max=PARTITIONS_MAX, survey=survey)
    await engine.log.loss_watch.finish(CHECK_S)
    return await engine.log.losses.read()


def list_lost_partitions(losses: Sequence[Loss]) -> str:
    """Name the first `NAMED_MAX` losses: `orders:0 has lost 20 offsets from 5 on; …`."""
    parts = [
        f"{loss.topic}:{loss.partition} has lost {format_count(loss.records, 'offset')} from {loss.offset} on"
        for loss in losses[:NAMED_MAX]
    ]
    if len(losses) > NAMED_MAX:
        parts.append(f"--format json shows {len(losses) - NAMED_MAX:,} more")
    return "; ".join(parts)
