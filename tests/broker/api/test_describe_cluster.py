"""DescribeCluster returns the live workers."""

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.broker.api.describe_cluster import API
from tests.support.worker import DirectWorker, only

BROKERS = 1
CONTROLLERS = 2


@pytest.mark.parametrize("version", range(API.low, API.high + 1))
async def test_the_response_contains_live_workers_controller_and_cluster_id(worker: DirectWorker, version: int) -> None:
    response = await worker.send(API, version)
    node = only(response, "brokers")
    assert (response.error_code, response.cluster_id, response.endpoint_type) == (0, worker.engine.cluster_id, BROKERS)
    assert node.broker_id == response.controller_id == worker.broker.node_id
    assert (node.host, node.is_fenced) == ("127.0.0.1", False)


async def test_authorized_operations_are_returned_only_on_request(worker: DirectWorker) -> None:
    assert (await worker.send(API, 2)).cluster_authorized_operations == -(2**31)
    response = await worker.send(API, 2, include_cluster_authorized_operations=True)
    assert response.cluster_authorized_operations == 0b1_1111_1010_0000


async def test_other_endpoint_types_are_rejected(worker: DirectWorker) -> None:
    for version in (1, 2):
        response = await worker.send(API, version, endpoint_type=CONTROLLERS)
        assert response.error_code == ErrorCode.MISMATCHED_ENDPOINT_TYPE and response.error_message
        response = await worker.send(API, version, endpoint_type=9)
        assert response.error_code == ErrorCode.UNSUPPORTED_ENDPOINT_TYPE and response.error_message
