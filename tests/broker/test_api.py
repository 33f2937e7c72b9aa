"""The registry of APIs, and docs/reference/protocol.md."""

import re
import uuid
from pathlib import Path

import pytest

from docs.protocol import format_api_tables
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import APIS, Api, parse_version_range
from redbroker.cli.wiring import load_apis
from tests.support.kafka_jars import jars, tool
from tests.support.requests import VALUES, error_codes, filled
from tests.support.tools import fetched
from tests.support.worker import DirectWorker

load_apis()

KAFKA = [line.split() for line in Path(__file__).with_name("kafka-4.4-apis.txt").read_text().splitlines()[1:]]


def test_every_api_has_a_handler_versions_and_a_description() -> None:
    for api in APIS.values():
        assert api.handler is not None, api.name
        assert api.advertised[0] <= api.low <= api.high == api.advertised[1], api.name
        assert api.doc.startswith(f"{api.name}:"), f"the first line of its module must describe {api.name}"


@pytest.mark.slow
def test_every_api_can_encode_an_error_in_every_version() -> None:
    for api in APIS.values():
        assert api.error_response is not None, api.name
        for version in range(api.low, api.high + 1):
            codec = api.get_codec(version)
            body: list[bytes] = []
            error = KafkaError(ErrorCode.UNKNOWN_SERVER_ERROR)
            request = api.Request(acks=-1) if api.name == "Produce" else api.Request()
            codec.encode(api.error_response(request, error, version), body.append)
            assert body, api.name


@pytest.mark.slow
async def test_the_metrics_count_a_request_under_its_first_error(worker: DirectWorker) -> None:
    for api in APIS.values():
        values = VALUES | {"topic": "invalid name", "group": f"unknown-{api.key}", "id": uuid.uuid4(), "api_keys": []}
        for version in range(api.low, api.high + 1):
            worker.broker.metrics.requests.clear()
            response = await worker.send(api, version, **filled(api.request, version, values))
            expected = next(error_codes(response), ErrorCode.NONE)
            assert worker.broker.metrics.requests[api.name].by_error == {expected: 1}, f"{api.name} v{version}"


def test_two_apis_cannot_have_the_same_key() -> None:
    taken = next(iter(APIS.values()))

    async def handler(request: object, ctx: object) -> None:
        return None

    with pytest.raises(ValueError, match=taken.name):
        Api(taken.key, "Second", "0", None, "", "")(handler)


def test_a_version_range_may_be_a_single_version() -> None:
    assert parse_version_range("3") == (3, 3)
    assert parse_version_range("0-12") == (0, 12)


def test_the_table_has_one_row_per_api_in_the_order_of_keys() -> None:
    assert [int(key) for key in re.findall(r"^\| (\d+) \|", format_api_tables(), re.MULTILINE)] == sorted(APIS)
    assert "| 0 | Produce | 3-13 (0-13) |" in format_api_tables()


def test_every_api_and_version_of_kafka_is_in_exactly_one_table() -> None:
    missing = []
    for key, name, *versions in KAFKA:
        api = APIS.get(int(key))
        if api is None:
            missing.append(f"{key} {name}")
        else:
            low, high = map(int, versions)
            assert api.name == name
            missing += [f"{key} {name} v{each}" for each in range(low, high + 1) if not api.low <= each <= api.high]
    cells = re.findall(r"^\| (\d.*?) \|", format_api_tables().partition("## Missing APIs")[2], re.MULTILINE)
    assert sorted(", ".join(cells).split(", ")) == sorted(missing)


@pytest.mark.matrix
@pytest.mark.timeout(600)
def test_the_list_of_apis_is_that_of_kafka(tmp_path: Path) -> None:
    folder = fetched(jars(), "Java and Maven")
    (source := tmp_path / "Apis.java").write_text("""class Apis { public static void main(String[] words) {
        for (var key : org.apache.kafka.common.protocol.ApiKeys.values()) System.out.println(key.id + " " + key.name
            + (key.hasValidVersion() ? " " + key.oldestVersion() + " " + key.latestVersion(false) : ""));
    } }""")
    assert [line.split() for line in tool(folder, str(source)).stdout.splitlines()] == KAFKA
