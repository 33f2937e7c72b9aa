"""An open slot is critical if its move has stopped, and RedBroker uses it."""

import asyncio

import pytest

from redbroker.admin.doctor.findings import examine
from redbroker.admin.reports.problems.open_slots import METADATA_SLOT, describe_open_slot, load_open_slots
from redbroker.admin.reports.problems.storage_state import load_storage_state
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.app.wiring.engine import EXTENSIONS, open_engine
from redbroker.engine.redis.resharding import stopped_moves
from redbroker.settings.config import Settings
from tests.support.doctor_slots import a_small_cluster, create_on, slot_of

pytestmark = pytest.mark.slow


async def test_a_move_that_goes_on_and_an_unused_slot_are_harmless() -> None:
    with a_small_cluster(2) as cluster:
        source, target = cluster.nodes
        async with open_engine(Settings(storage_url=cluster.url)) as engine:
            topic = await create_on(engine, source, batches=1)
            steps = cluster.migrate_key_by_key(slot_of(topic.name), target)
            next(steps)
            state = await load_storage_state(engine, ADMIN_EXTENSIONS)
            [problem] = map(describe_open_slot, state.open_slots)
            assert (problem["severity"], problem["name"]) == ("critical", source.address)
            assert f"{topic.name}:0" in problem["effect"]
            assert not state.stops_reports

            asyncio.get_running_loop().call_later(1.0, next, steps)
            assert await load_open_slots(engine, ADMIN_EXTENSIONS, wait_s=1.5) == []
            list(steps)
            assert await load_open_slots(engine, ADMIN_EXTENSIONS, wait_s=1.0) == []

            next(cluster.migrate_key_by_key(1, target))
            [problem] = map(describe_open_slot, await load_open_slots(engine, ADMIN_EXTENSIONS, wait_s=1.0))
            assert problem["severity"] == "info"


async def test_doctor_has_the_same_problem_if_no_engine_can_start(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stopped_moves, "WATCH_S", 0.01)
    with a_small_cluster(2) as cluster:
        [target] = [node for node in cluster.nodes if node is not cluster.master_of(METADATA_SLOT)]
        settings = Settings(storage_url=cluster.url, storage_timeout_ms=2_000)
        async with open_engine(settings) as engine:
            next(cluster.migrate_key_by_key(METADATA_SLOT, target))
            state = await load_storage_state(engine, ADMIN_EXTENSIONS)
            assert state.stops_reports
        facts, _ = await examine(settings, EXTENSIONS, ADMIN_EXTENSIONS, finds_problems=True)
        assert facts["problems"] == [describe_open_slot(state.open_slots[0])]
