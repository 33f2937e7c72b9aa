"""ListGroups returns all groups at every worker, and filters them."""

from __future__ import annotations

import pytest

from redbroker.broker.api.list_groups import API
from redbroker.engine.groups.offsets import Commit
from tests.support.memberships import joined
from tests.support.worker import DirectWorker


async def three_groups(worker: DirectWorker) -> None:
    """Create three groups: `active` is stable, `idle` has no members, `simple` has only offsets."""
    await worker.topic()
    await joined(worker, "active")
    await (await joined(worker, "idle")).leave()
    await worker.engine.offsets.commit("simple", [Commit("orders", 0, 1)])
    await worker.engine.offsets.commit("idle", [Commit("orders", 0, 1)])


@pytest.mark.parametrize("version", range(6))
async def test_every_worker_lists_every_group_in_every_version(workers: list[DirectWorker], version: int) -> None:
    await three_groups(workers[0])
    for worker in workers:
        response = await worker.send(API, version)
        assert response.error_code == 0
        assert [each.group_id for each in response.groups] == ["active", "idle", "simple"]
        assert response.groups[0].protocol_type == "consumer"
        states = ["Stable", "Empty", "Empty"] if version >= 4 else [""] * 3
        assert [each.group_state for each in response.groups] == states
        assert {each.group_type for each in response.groups} == ({"classic"} if version >= 5 else {""})


@pytest.mark.parametrize(
    ("states", "types", "found"),
    [
        (["Stable"], [], ["active"]),
        (["empty", "DEAD"], [], ["idle", "simple"]),
        (["Unknown"], [], []),
        ([], ["Classic"], ["active", "idle", "simple"]),
        ([], ["consumer"], []),
        ([], ["share"], []),
        (["Stable", "Unknown"], ["classic", "consumer"], ["active"]),
    ],
)
async def test_filters_ignore_case(worker: DirectWorker, states: list[str], types: list[str], found: list[str]) -> None:
    await three_groups(worker)
    response = await worker.send(API, 5, states_filter=states, types_filter=types)
    assert [each.group_id for each in response.groups] == found
