"""ListGroups returns each group once, and filters them."""

import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.broker.api import list_transactions
from redbroker.broker.api.list_groups import API
from redbroker.engine.groups.offsets import Commit
from tests.support.memberships import joined
from tests.support.transactions import TransactionalProducer
from tests.support.worker import DirectWorker

pytestmark = pytest.mark.slow


async def three_groups(worker: DirectWorker) -> None:
    """Create three groups: `active` is stable, `idle` has no members, `simple` has only offsets."""
    await worker.topic()
    await joined(worker, "active")
    await (await joined(worker, "idle")).leave()
    await worker.engine.offsets.commit("simple", [Commit("orders", 0, 1)])
    await worker.engine.offsets.commit("idle", [Commit("orders", 0, 1)])


@pytest.mark.parametrize("version", range(6))
async def test_every_worker_lists_every_group_for_our_commands(workers: list[DirectWorker], version: int) -> None:
    await three_groups(workers[0])
    for worker in workers:
        worker.client_id = b"redbroker"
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


async def test_clients_see_each_name_once_while_workers_come_and_go(workers: list[DirectWorker]) -> None:
    async def counts(*known: DirectWorker) -> tuple[int, int]:
        groups = 0
        ids = 0
        for worker in known:
            await worker.engine.workers.refresh()
            groups += len((await worker.send(API, 5)).groups)
            ids += len((await worker.send(list_transactions.API, 2)).transaction_states)
        return groups, ids

    first, second = workers
    await second.engine.workers.register("127.0.0.1", 19_093, listeners=[("", "127.0.0.1", 19_093)])
    for name in "abcdefgh":
        await first.engine.offsets.commit(name, [Commit("orders", 0, 1)])
        await TransactionalProducer(first.engine, name).begin()
    assert await counts(first, second) == (8, 8)
    await first.engine.workers.deregister()
    assert await counts(first) == (8, 8), "the client has asked the other one just before"
    assert await counts(second) == (8, 8)
    async with open_engine(first.settings) as engine:
        await engine.workers.register("127.0.0.1", 19_092, listeners=[("", "127.0.0.1", 19_092)])
        assert await counts(second) == (8, 8), "the client does not know the new worker yet"
        assert await counts(DirectWorker(engine, first.settings), second) == (8, 8)
