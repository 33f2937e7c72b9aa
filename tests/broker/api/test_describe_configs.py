"""DescribeConfigs returns all configs with their values and sources."""

from typing import Any

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.broker.api.describe_configs import API
from redbroker.settings.kafka_configs.tables import BROKER_CONFIGS, GROUP_CONFIGS, TOPIC_CONFIGS
from tests.broker.api.calls import quick_at_both_ends
from tests.support.errors import error_of
from tests.support.worker import DirectWorker, only

pytestmark = pytest.mark.slow


RESOURCE = API.request.struct("resources")
TOPIC = 2
BROKER = 4
LOGGER = 8
METRICS = 16
GROUP = 32


async def describe(
    worker: DirectWorker, kind: int, name: str, keys: list[str] | None = None, version: int = 4, **more: Any
) -> Any:
    response = await worker.send(API, version, resources=[RESOURCE(kind, name, keys)], **more)
    return only(response, "results")


def by_name(result: Any) -> dict[str, Any]:
    return {each.name: each for each in result.configs}


@pytest.mark.parametrize("version", quick_at_both_ends(range(API.low, API.high + 1)))
async def test_all_configs_of_a_topic_are_returned(worker: DirectWorker, version: int) -> None:
    await worker.topic("orders", retention_ms="5000")
    configs = by_name(await describe(worker, TOPIC, "orders", version=version))
    assert set(configs) == set(TOPIC_CONFIGS)
    assert (configs["retention.ms"].value, configs["retention.ms"].config_source) == ("5000", 1)
    assert (configs["segment.bytes"].value, configs["segment.bytes"].config_source) == ("1073741824", 5)
    assert not any(each.read_only or each.is_sensitive for each in configs.values())


async def test_types_documentation_and_synonyms_are_returned_on_request(worker: DirectWorker) -> None:
    await worker.topic("orders", retention_ms="5000")
    plain = by_name(await describe(worker, TOPIC, "orders"))["retention.ms"]
    assert (plain.config_type, plain.documentation, plain.synonyms) == (5, None, [])
    full = by_name(await describe(worker, TOPIC, "orders", include_synonyms=True, include_documentation=True))
    assert all(each.documentation for each in full.values())
    assert [(each.name, each.value, each.source) for each in full["retention.ms"].synonyms] == [
        ("retention.ms", "5000", 1)
    ]
    await worker.engine.topics.configs.change_broker({"log.retention.ms": "777"})
    full = by_name(await describe(worker, TOPIC, "orders", include_synonyms=True))
    assert [(each.name, each.value, each.source) for each in full["retention.ms"].synonyms] == [
        ("retention.ms", "5000", 1),
        ("log.retention.ms", "777", 3),
        ("log.retention.hours", "168", 5),
    ]


async def test_keys_select_configs_and_an_empty_list_means_all(worker: DirectWorker) -> None:
    await worker.topic("orders")
    assert set(by_name(await describe(worker, TOPIC, "orders", ["retention.ms", "nonsense"]))) == {"retention.ms"}
    assert len((await describe(worker, TOPIC, "orders", [])).configs) == len(TOPIC_CONFIGS)


async def test_a_resource_that_occurs_twice_is_returned_once(worker: DirectWorker) -> None:
    await worker.topic("orders")
    twice = [RESOURCE(TOPIC, "orders", ["retention.ms"]), RESOURCE(TOPIC, "orders", ["segment.ms"])]
    response = await worker.send(API, 4, resources=twice * 100)
    assert set(by_name(only(response, "results"))) == {"retention.ms", "segment.ms"}


async def test_a_broker_returns_its_settings_and_its_own_addresses(worker: DirectWorker) -> None:
    here = str(worker.broker.node_id)
    configs = by_name(await describe(worker, BROKER, here))
    assert set(configs) == set(BROKER_CONFIGS)
    assert (configs["node.id"].value, configs["broker.id"].value) == (here, here)
    assert configs["num.partitions"].value == str(worker.engine.settings.num_partitions)
    assert configs["num.partitions"].config_source == 4 and configs["node.id"].read_only
    assert not configs["log.retention.ms"].read_only


async def test_a_group_has_configs_even_if_it_does_not_exist(worker: DirectWorker) -> None:
    await worker.engine.topics.configs.change_group("billing", {"consumer.session.timeout.ms": "50000"})
    configs = by_name(await describe(worker, GROUP, "billing", include_synonyms=True))
    assert set(configs) == set(GROUP_CONFIGS)
    own = configs["consumer.session.timeout.ms"]
    interval = configs["consumer.heartbeat.interval.ms"]
    assert (own.value, own.config_source, own.read_only) == ("50000", 8, False)
    assert [(each.name, each.value, each.source) for each in own.synonyms] == [
        ("consumer.session.timeout.ms", "50000", 8),
        ("group.consumer.session.timeout.ms", "45000", 5),
    ]
    assert (interval.value, interval.config_source) == ("5000", 5)
    other = by_name(await describe(worker, GROUP, "other", ["consumer.session.timeout.ms"]))
    assert {name: each.value for name, each in other.items()} == {"consumer.session.timeout.ms": "45000"}


async def test_a_dynamic_broker_config_applies_to_brokers_and_topics(worker: DirectWorker) -> None:
    await worker.topic("orders")
    await worker.engine.topics.configs.change_broker({"log.retention.ms": "777"})
    default = by_name(await describe(worker, BROKER, ""))
    assert {name: (each.value, each.config_source) for name, each in default.items()} == {
        "log.retention.ms": ("777", 3),
        "min.insync.replicas": ("1", 3),
    }
    broker = by_name(await describe(worker, BROKER, str(worker.broker.node_id)))["log.retention.ms"]
    assert (broker.value, broker.config_source) == ("777", 2)
    topic = by_name(await describe(worker, TOPIC, "orders"))["retention.ms"]
    assert (topic.value, topic.config_source) == ("777", 3)


async def test_the_cluster_always_has_a_default_for_min_insync_replicas(worker: DirectWorker) -> None:
    name = "min.insync.replicas"
    default = [("1", 3), ("1", 5)]
    await worker.topic("orders")
    await worker.topic("own", min_insync_replicas="1")
    for kind, resource, sources in (
        (TOPIC, "orders", default),
        (TOPIC, "own", [("1", 1), *default]),
        (BROKER, str(worker.broker.node_id), default),
        (BROKER, "", default[:1]),
    ):
        [config] = (await describe(worker, kind, resource, [name], include_synonyms=True)).configs
        assert (config.value, config.config_source) == sources[0]
        assert [(each.value, each.source) for each in config.synonyms] == sources
    assert name not in worker.engine.topics.configs.broker


@pytest.mark.parametrize(
    ("name", "value", "wrong"),
    [
        ("log.cleaner.backoff.ms", "0", "-1"),
        ("log.cleaner.dedupe.buffer.size", "2097152", "100"),
        ("log.cleaner.io.max.bytes.per.second", "1.5E6", "fast"),
        ("log.cleaner.threads", "2", "0"),
        ("num.io.threads", "16", "many"),
        ("transaction.partition.verification.enable", "false", "0"),
    ],
)
async def test_what_is_dynamic_in_kafka_is_checked_and_read_back(
    worker: DirectWorker, name: str, value: str, wrong: str
) -> None:
    change = worker.engine.topics.configs.change_broker
    assert await error_of(change({name: wrong})) is ErrorCode.INVALID_REQUEST
    await change({name: value})
    [config] = (await describe(worker, BROKER, str(worker.broker.node_id), [name])).configs
    assert (config.value, config.read_only, config.is_sensitive) == (value, False, False)


async def test_an_unknown_broker_config_is_stored_but_its_value_is_not_returned(worker: DirectWorker) -> None:
    await worker.engine.topics.configs.change_broker({"plugin.password": "secret"})
    for name, source in (("", 3), (str(worker.broker.node_id), 2)):
        config = by_name(await describe(worker, BROKER, name, include_synonyms=True))["plugin.password"]
        assert (config.value, config.is_sensitive, config.config_source, config.config_type) == (None, True, source, 0)
        assert {each.value for each in config.synonyms} == {None}


UNKNOWN_RESOURCES = [
    (TOPIC, "unknown", "UNKNOWN_TOPIC_OR_PARTITION"),
    (TOPIC, "not a name", "INVALID_TOPIC_EXCEPTION"),
    (TOPIC, "", "INVALID_TOPIC_EXCEPTION"),
    (BROKER, "9999", "INVALID_REQUEST"),
    (BROKER, "one", "INVALID_REQUEST"),
    (BROKER, "9" * 5_000, "INVALID_REQUEST"),
    (LOGGER, "1", "INVALID_REQUEST"),
    (METRICS, "subscription", "INVALID_REQUEST"),
    (GROUP, "", "INVALID_REQUEST"),
    (77, "x", "INVALID_REQUEST"),
    (-1, "x", "INVALID_REQUEST"),
]


async def test_unknown_resources_are_rejected_with_a_message(worker: DirectWorker) -> None:
    for kind, name, expected in UNKNOWN_RESOURCES:
        result = await describe(worker, kind, name)
        assert ErrorCode(result.error_code).name == expected and result.error_message, (kind, name)
        assert (result.resource_type, result.resource_name, result.configs) == (kind, name, []), (kind, name)
