"""FindCoordinator returns the same live worker for a key, whichever worker receives the request."""

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.broker.api.find_coordinator import API
from tests.broker.api.calls import quick_at_both_ends
from tests.support.worker import DirectWorker

pytestmark = pytest.mark.slow


SHARE_KEY = "my:group:AAAAAAAAAAAAAAAAAAAAAA:0"


@pytest.mark.parametrize("version", quick_at_both_ends(range(4)))
async def test_before_v4_the_response_contains_one_key(worker: DirectWorker, version: int) -> None:
    response = await worker.send(API, version, key="group")
    assert response.error_code == ErrorCode.NONE
    assert (response.node_id, response.host, response.port) == (worker.broker.node_id, "127.0.0.1", 19_092)


@pytest.mark.parametrize("version", range(4, 7))
async def test_from_v4_on_every_worker_returns_all_keys_in_order(workers: list[DirectWorker], version: int) -> None:
    keys = [f"group-{number}" for number in range(40)]
    response = await workers[0].send(API, version, key_type=0, coordinator_keys=keys)
    assert response == await workers[1].send(API, version, key_type=0, coordinator_keys=keys)
    assert [each.key for each in response.coordinators] == keys
    live = {worker.node_id: worker for worker in workers[0].engine.workers.live()}
    assert {each.node_id for each in response.coordinators} == set(live)
    assert all(each.port == live[each.node_id].port for each in response.coordinators)


async def test_transactional_ids_have_a_coordinator_too(worker: DirectWorker) -> None:
    assert (await worker.send(API, 2, key="orders-1", key_type=1)).node_id == worker.broker.node_id


@pytest.mark.parametrize(
    ("version", "key_type", "key", "error"),
    [
        (1, 2, SHARE_KEY, ErrorCode.INVALID_REQUEST),
        (5, 2, SHARE_KEY, ErrorCode.INVALID_REQUEST),
        (6, 2, SHARE_KEY, ErrorCode.NONE),
        (6, 2, "group:AAAAAAAAAAAAAAAAAAA-_A:0", ErrorCode.NONE),
        (6, 2, "group:AAAAAAAAAAAAAAAAAAA+/A:0", ErrorCode.INVALID_REQUEST),
        (6, 2, "group:not-an-id:0", ErrorCode.INVALID_REQUEST),
        (6, 2, ":AAAAAAAAAAAAAAAAAAAAAA:0", ErrorCode.INVALID_REQUEST),
        (6, 2, "group", ErrorCode.INVALID_REQUEST),
        (6, 3, "group", ErrorCode.INVALID_REQUEST),
        (6, -1, "group", ErrorCode.INVALID_REQUEST),
    ],
)
async def test_key_types_are_those_of_the_version(
    worker: DirectWorker, version: int, key_type: int, key: str, error: ErrorCode
) -> None:
    response = await worker.send(API, version, key=key, key_type=key_type, coordinator_keys=[key])
    result = response if version < 4 else response.coordinators[0]
    assert result.error_code == error
    assert (result.node_id == -1) == bool(error)


async def test_without_a_live_worker_clients_receive_a_retriable_error(worker: DirectWorker) -> None:
    await worker.engine.workers.deregister()
    await worker.engine.workers.refresh()
    response = await worker.send(API, 4, key_type=0, coordinator_keys=["group"])
    assert response.coordinators[0].error_code == ErrorCode.COORDINATOR_NOT_AVAILABLE
