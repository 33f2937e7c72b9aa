"""AlterConfigs replaces all configs of a resource."""

from typing import Any

import orjson
import pytest

from redbroker.base.errors import ErrorCode
from redbroker.broker.api import describe_configs
from redbroker.broker.api.alter_configs import API
from redbroker.engine.keys import MetaKeys
from tests.support.worker import DirectWorker, only

pytestmark = pytest.mark.slow


RESOURCE = API.request.struct("resources")
ENTRY = API.request.struct("resources.configs")
TOPIC = 2
BROKER = 4
LOGGER = 8
GROUP = 32


def a_resource(kind: int, name: str, **configs: str | None) -> Any:
    return RESOURCE(kind, name, [ENTRY(key.replace("_", "."), value) for key, value in configs.items()])


async def alter(worker: DirectWorker, *resources: Any, version: int = 2, validate_only: bool = False) -> list[str]:
    response = await worker.send(API, version, resources=list(resources), validate_only=validate_only)
    assert [(each.resource_type, each.resource_name) for each in response.responses] == [
        (each.resource_type, each.resource_name) for each in resources
    ]
    assert all(bool(each.error_code) == bool(each.error_message) for each in response.responses)
    return [ErrorCode(each.error_code).name for each in response.responses]


def configs(worker: DirectWorker, name: str = "orders") -> dict[str, str]:
    topic = worker.engine.topics.get(name)
    assert topic is not None
    return dict(topic.configs)


@pytest.mark.parametrize("version", range(API.low, API.high + 1))
async def test_the_configs_in_the_request_replace_all_others(worker: DirectWorker, version: int) -> None:
    await worker.topic("orders", retention_ms="1", segment_ms="2")
    assert await alter(worker, a_resource(TOPIC, "orders", retention_ms="5", flush_ms="6"), version=version) == ["NONE"]
    assert configs(worker) == {"retention.ms": "5", "flush.ms": "6"}


async def test_the_configs_of_a_group_are_replaced(worker: DirectWorker) -> None:
    await worker.engine.topics.configs.change_group("g", {"consumer.session.timeout.ms": "50000"})
    assert await alter(worker, a_resource(GROUP, "g", consumer_heartbeat_interval_ms="6000")) == ["NONE"]
    assert dict(worker.engine.topics.configs.get_group_configs("g")) == {"consumer.heartbeat.interval.ms": "6000"}


async def test_configs_that_only_a_later_version_knows_stay(worker: DirectWorker) -> None:
    """A client could not read them, so it cannot want to remove them."""
    topic = await worker.topic("orders", retention_ms="1")
    keys = MetaKeys(worker.engine.settings.key_prefix)
    stored = orjson.dumps({"id": topic.id.hex, "partitions": 2, "created_ms": 5, "configs": {"later": "x"}})
    await worker.engine.storage.call(keys.topics, "HSET", keys.topics, "orders", stored)
    await worker.engine.storage.call(keys.versions, "HSET", keys.versions, "topics", 10**14)
    assert await alter(worker, a_resource(TOPIC, "orders", flush_ms="6")) == ["NONE"]
    stored = orjson.loads(await worker.engine.storage.call(keys.topics, "HGET", keys.topics, "orders"))
    assert stored["configs"] == {"later": "x", "flush.ms": "6"}


async def test_without_configs_all_have_their_defaults(worker: DirectWorker) -> None:
    await worker.topic("orders", retention_ms="1")
    assert await alter(worker, RESOURCE(TOPIC, "orders", [])) == ["NONE"]
    assert configs(worker) == {}


async def test_an_invalid_resource_does_not_affect_the_others(worker: DirectWorker) -> None:
    await worker.topic("orders", retention_ms="1")
    await worker.topic("users")
    outcome = await alter(
        worker,
        a_resource(TOPIC, "orders", retention_ms="2", flush_ms="never"),
        a_resource(TOPIC, "unknown", retention_ms="2"),
        a_resource(TOPIC, "users", retention_ms="2"),
        a_resource(LOGGER, "1", root="DEBUG"),
        a_resource(BROKER, "9999", log_retention_ms="2"),
        a_resource(77, "x"),
    )
    assert outcome == [
        "INVALID_CONFIG",
        "UNKNOWN_TOPIC_OR_PARTITION",
        "NONE",
        "INVALID_REQUEST",
        "INVALID_REQUEST",
        "INVALID_REQUEST",
    ]
    assert (configs(worker), configs(worker, "users")) == ({"retention.ms": "1"}, {"retention.ms": "2"})


async def test_duplicate_and_null_configs_are_rejected(worker: DirectWorker) -> None:
    await worker.topic("orders")
    twice = RESOURCE(TOPIC, "orders", [ENTRY("retention.ms", "1"), ENTRY("retention.ms", "2")])
    assert await alter(worker, twice) == ["INVALID_REQUEST"]
    assert await alter(worker, *[a_resource(TOPIC, "orders", retention_ms="1")] * 2) == ["INVALID_REQUEST"] * 2
    assert await alter(worker, a_resource(TOPIC, "orders", retention_ms=None)) == ["INVALID_REQUEST"]
    assert configs(worker) == {}


async def test_validate_only_changes_nothing(worker: DirectWorker) -> None:
    await worker.topic("orders")
    good = a_resource(TOPIC, "orders", retention_ms="5")
    bad = a_resource(BROKER, "", log_retention_ms="x")
    assert await alter(worker, good, bad, validate_only=True) == ["NONE", "INVALID_REQUEST"]
    assert await alter(worker, a_resource(BROKER, "", log_retention_ms="5"), validate_only=True) == ["NONE"]
    assert configs(worker) == {} and not worker.engine.topics.configs.broker


@pytest.mark.parametrize("through", ["the cluster", "a node"])
async def test_all_workers_have_the_same_broker_configs(worker: DirectWorker, through: str) -> None:
    name = "" if through == "the cluster" else str(worker.broker.node_id)
    assert await alter(worker, a_resource(BROKER, name, log_retention_ms="5", log_cleanup_policy="compact")) == ["NONE"]
    assert await alter(worker, a_resource(BROKER, name, log_retention_ms="6")) == ["NONE"]
    assert dict(worker.engine.topics.configs.broker) == {"log.retention.ms": "6"}
    topic = await worker.topic("orders")
    assert topic.retention_ms == 6


async def test_the_described_configs_of_a_broker_can_be_written_back(worker: DirectWorker) -> None:
    """Older clients read all configs, change one and write all back."""
    here = str(worker.broker.node_id)
    wanted = [describe_configs.API.request.struct("resources")(BROKER, here, None)]
    result = only(await worker.send(describe_configs.API, 4, resources=wanted), "results").configs
    entries = [ENTRY(each.name, each.value) for each in result if each.value is not None]
    assert await alter(worker, RESOURCE(BROKER, here, entries)) == ["NONE"]
    assert await alter(worker, a_resource(BROKER, here, node_id="12345")) == ["INVALID_REQUEST"]


async def test_another_worker_returns_the_change_at_once(workers: list[DirectWorker]) -> None:
    await workers[0].topic("orders")
    wanted = [describe_configs.API.request.struct("resources")(TOPIC, "orders", ["retention.ms"])]
    for number in range(20):
        assert await alter(workers[number % 2], a_resource(TOPIC, "orders", retention_ms=str(number))) == ["NONE"]
        response = await workers[1 - number % 2].send(describe_configs.API, 4, resources=wanted)
        assert only(response, "results", "configs").value == str(number)


async def test_rules_of_the_cluster_change_only_if_a_request_names_another_value(worker: DirectWorker) -> None:
    stored = worker.engine.topics.configs
    assert await alter(worker, a_resource(BROKER, "", offsets_retention_minutes="60", num_partitions="2")) == ["NONE"]
    assert await alter(worker, a_resource(BROKER, "", log_retention_ms="5")) == ["NONE"]
    assert stored.broker == {"offsets.retention.minutes": "60", "log.retention.ms": "5"}
