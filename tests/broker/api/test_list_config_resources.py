"""ListConfigResources returns topics, brokers, and groups with configs."""

from redbroker.base.errors import ErrorCode
from redbroker.broker.api.list_config_resources import API
from tests.support.worker import DirectWorker

TOPIC = 2
BROKER = 4
LOGGER = 8
METRICS = 16
GROUP = 32


async def listed(worker: DirectWorker, *types: int, version: int = 1) -> list[tuple[int, str]]:
    response = await worker.send(API, version, resource_types=list(types))
    assert response.error_code == 0
    return [(each.resource_type, each.resource_name) for each in response.config_resources]


async def test_without_types_topics_and_brokers_are_listed(worker: DirectWorker) -> None:
    await worker.topic("users")
    await worker.topic("orders")
    here = (BROKER, str(worker.broker.node_id))
    assert await listed(worker) == [(TOPIC, "orders"), (TOPIC, "users"), here]
    assert await listed(worker, BROKER) == [here]
    assert await listed(worker, TOPIC, GROUP) == [(TOPIC, "orders"), (TOPIC, "users")]


async def test_groups_are_listed_while_they_have_configs(worker: DirectWorker) -> None:
    await worker.engine.topics.configs.change_group("billing", {"consumer.heartbeat.interval.ms": "6000"})
    assert await listed(worker, GROUP) == [(GROUP, "billing")]
    assert (GROUP, "billing") in await listed(worker)
    await worker.engine.topics.configs.change_group("billing", {}, ["consumer.heartbeat.interval.ms"])
    assert await listed(worker, GROUP) == []


async def test_there_are_no_loggers_and_client_metrics(worker: DirectWorker) -> None:
    assert await listed(worker, LOGGER, METRICS, GROUP) == []
    assert await listed(worker, version=0) == []


async def test_an_unknown_type_is_rejected(worker: DirectWorker) -> None:
    response = await worker.send(API, 1, resource_types=[TOPIC, 77])
    assert (response.error_code, response.config_resources) == (ErrorCode.UNSUPPORTED_VERSION, [])
