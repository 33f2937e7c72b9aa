"""Runs the checks of hash slots. They find nothing unless the storage is a Redis Cluster."""

import asyncio
import contextlib
from typing import TYPE_CHECKING

from redbroker.admin.doctor.slots.balance import check_balance
from redbroker.admin.doctor.slots.contents import METADATA, load_contents
from redbroker.admin.doctor.slots.large_keys import check_large_keys
from redbroker.admin.doctor.slots.open_slots import describe_stopped_move
from redbroker.admin.doctor.slots.paused_failovers import check_paused_failovers
from redbroker.engine.redis.resharding.nodes import load_cluster_view
from redbroker.engine.redis.resharding.stopped_moves import find_stopped_moves

if TYPE_CHECKING:
    from redbroker.admin.reports.extensions import ReportExtensions
    from redbroker.engine import Engine
    from redbroker.engine.health.findings import Finding
    from redbroker.engine.log.survey import LogSurvey
    from redbroker.engine.storage import Storage

MEASURE_S = 20.0


async def check_slots(engine: Engine, extensions: ReportExtensions, survey: LogSurvey) -> list[Finding]:
    """Find moves that have stopped, keys that are too large to move, uneven masters, and paused failovers."""
    view = await load_cluster_view(engine.storage)
    if view is None:
        return []
    contents = [METADATA]
    size_findings = []
    with contextlib.suppress(TimeoutError):  # a master that hangs has a finding of its own
        async with asyncio.timeout(MEASURE_S):
            contents = await load_contents(engine, extensions, survey)
            size_findings = await check_large_keys(engine, view, contents)
    moves = await find_stopped_moves(engine.storage, view)
    move_findings = [describe_stopped_move(view, move, contents) for move in moves]
    return [*move_findings, *size_findings, *check_balance(view, contents), *check_paused_failovers(view)]


async def check_open_slots(storage: Storage) -> list[Finding]:
    """Find stopped moves and paused failovers without an engine: none starts while the metadata are unavailable."""
    view = await load_cluster_view(storage)
    if view is None:
        return []
    moves = await find_stopped_moves(storage, view)
    move_findings = [describe_stopped_move(view, move, [METADATA]) for move in moves]
    return [*move_findings, *check_paused_failovers(view)]
