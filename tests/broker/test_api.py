"""The registry of APIs, and docs/protocol.md."""

from __future__ import annotations

import uuid

import pytest

from redbroker.broker.api import APIS, Api, load, span
from redbroker.broker.api.__main__ import table
from redbroker.errors import ErrorCode, KafkaError
from tests.support.requests import VALUES, error_codes, filled
from tests.support.worker import DirectWorker

load()


@pytest.mark.parametrize("api", APIS.values(), ids=lambda api: api.name)
def test_every_api_has_a_handler_versions_and_a_description(api: Api) -> None:
    assert api.handler is not None
    assert api.advertised[0] <= api.low <= api.high == api.advertised[1]
    assert api.doc.startswith(f"{api.name}:"), "the first line of the module must describe the API"


@pytest.mark.parametrize("api", APIS.values(), ids=lambda api: api.name)
def test_every_api_can_encode_an_error_in_every_version(api: Api) -> None:
    assert api.error_response is not None
    for version in range(api.low, api.high + 1):
        codec = api.codec(version)
        body: list[bytes] = []
        error = KafkaError(ErrorCode.UNKNOWN_SERVER_ERROR)
        request = api.Request(acks=-1) if api.name == "Produce" else api.Request()
        codec.encode(api.error_response(request, error, version), body.append)
        assert body


@pytest.mark.parametrize("api", APIS.values(), ids=lambda api: api.name)
async def test_the_metrics_count_a_request_under_its_first_error(api: Api, worker: DirectWorker) -> None:
    values = VALUES | {"topic": "invalid name", "group": "unknown", "id": uuid.uuid4(), "api_keys": []}
    for version in range(api.low, api.high + 1):
        worker.broker.metrics.requests.clear()
        response = await worker.send(api, version, **filled(api.request, version, values))
        expected = next(error_codes(response), ErrorCode.NONE)
        assert worker.broker.metrics.requests[api.name].by_error == {expected: 1}


def test_two_apis_cannot_have_the_same_key() -> None:
    taken = next(iter(APIS.values()))

    async def handler(request: object, ctx: object) -> None:
        return None

    with pytest.raises(ValueError, match=taken.name):
        Api(taken.key, "Second", "0", None, "", "")(handler)


def test_a_version_range_may_be_a_single_version() -> None:
    assert span("3") == (3, 3)
    assert span("0-12") == (0, 12)


def test_the_table_has_one_row_per_api_in_the_order_of_keys() -> None:
    rows = [line for line in table().splitlines() if line.startswith("| ") and line[2].isdigit()]
    assert [int(row.split("|")[1]) for row in rows] == sorted(APIS)
    assert "| 0 | Produce | 3-13 (0-13) |" in table()
