"""Config resources: the name of the log directory, configs of other workers, and configs of tiered topics."""

import asyncio
from collections.abc import Mapping
from typing import Any

import pytest
from confluent_kafka import KafkaException
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewTopic,
    ResourceType,
)

from redbroker.app.wiring.engine import open_engine
from redbroker.broker.api import describe_configs
from redbroker.broker.requests.config_resources import format_log_dir
from redbroker.settings.config import Settings
from tests.support.kafka_port import serving
from tests.support.worker import DirectWorker, only


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("redis://user:pa/ss@host:6379/0?password=secret", "redis://host:6379/0"),
        ("redis+sentinel://:secret@a:1,b:2/main", "redis+sentinel://a:1,b:2/main"),
        ("redis://user:pa#ss@host:6379", "redis://host:6379"),
        ("redis://host:1#secret", "redis://host:1"),
        ("unix:///run/redis.sock", "unix:///run/redis.sock"),
        ("embedded:/var/lib/redbroker", "embedded:/var/lib/redbroker"),
    ],
)
def test_the_log_directory_is_the_storage_url_without_password(url: str, expected: str) -> None:
    assert format_log_dir(Settings(storage_url=url)) == expected  # type: ignore[call-arg]  # all others have defaults


async def test_every_worker_returns_the_address_and_rack_of_another_worker(workers: list[DirectWorker]) -> None:
    other = workers[1].engine.workers
    resource = describe_configs.API.request.struct("resources")(4, str(other.node_id), None)
    configs = {
        each.name: each.value
        for each in only(await workers[0].send(describe_configs.API, 4, resources=[resource]), "results").configs
    }
    assert (configs["node.id"], configs["broker.rack"]) == (str(other.node_id), "rack1")
    assert configs["advertised.listeners"] == "PLAINTEXT://127.0.0.1:19093"


TIERED = {"remote.storage.enable": "true"}
NOT_TIERED = {"remote.storage.enable": "false"}
DELETE = {"remote.log.delete.on.disable": "true"}
READ_ONLY = {"remote.log.copy.disable": "true"}

CHANGES: list[tuple[str, Mapping[str, str | None], str]] = [
    ("create", TIERED | {"cleanup.policy": "compact"}, "INVALID_CONFIG"),
    ("create", TIERED | {"cleanup.policy": "delete,compact"}, "INVALID_CONFIG"),
    ("create", TIERED | {"retention.ms": "10", "local.retention.ms": "11"}, "INVALID_CONFIG"),
    ("create", TIERED | {"local.retention.ms": "604800001"}, "INVALID_CONFIG"),
    ("create", TIERED | READ_ONLY | {"local.retention.ms": "10"}, "INVALID_CONFIG"),
    ("create", TIERED, ""),
    ("alter", {"cleanup.policy": "compact"}, "INVALID_CONFIG"),
    ("alter", {"cleanup.policy": ""}, ""),
    ("alter", {"local.retention.ms": "10"}, ""),
    ("alter", {"retention.ms": "9"}, "INVALID_CONFIG"),
    ("alter", READ_ONLY, "INVALID_CONFIG"),
    ("alter", READ_ONLY | {"local.retention.ms": None}, ""),
    ("alter", NOT_TIERED, "INVALID_CONFIG"),
    ("alter", {"remote.storage.enable": None}, "INVALID_CONFIG"),
    ("replace", {}, "INVALID_CONFIG"),
    ("replace", DELETE, ""),
    ("alter", TIERED, ""),
    ("alter", {"remote.log.delete.on.disable": None}, ""),
    ("alter", NOT_TIERED | DELETE, ""),
    ("alter", {"cleanup.policy": "compact"}, ""),
    ("alter", TIERED, "INVALID_CONFIG"),
    ("alter worker", {"log.local.retention.ms": "604800001"}, "INVALID_REQUEST"),
    ("alter worker", {"log.retention.bytes": "5", "log.local.retention.bytes": "9"}, "INVALID_REQUEST"),
]
"""Changes of one topic after another, and the errors. Apache Kafka 4.4 returns the same."""


@pytest.mark.filterwarnings("ignore:alter_configs has been deprecated")
async def test_tiered_topics_can_have_the_configs_that_kafka_allows(valkey: Any, monkeypatch: Any) -> None:
    settings = Settings(storage_url=valkey.unix_url, key_prefix="tiered-configs", port=0)  # type: ignore[call-arg]
    async with open_engine(settings) as engine, serving(engine, settings) as server:
        monkeypatch.setattr(engine.topics, "_tier_problem", lambda: None)
        admin = AdminClient({"bootstrap.servers": f"127.0.0.1:{server.port}"})
        node_id = str(engine.workers.node_id)
        answers = [await answer(admin, node_id, operation, configs) for operation, configs, _ in CHANGES]
    assert answers == [expected for _, _, expected in CHANGES]


async def answer(admin: AdminClient, node_id: str, operation: str, configs: Mapping[str, str | None]) -> str:
    """Return the name of the error that a change causes, or an empty string."""
    if operation == "create":
        futures = admin.create_topics([NewTopic("orders", 1, config=dict(configs))])
    elif operation == "replace":
        futures = admin.alter_configs([ConfigResource(ResourceType.TOPIC, "orders", set_config=dict(configs))])
    else:
        kind, name = (ResourceType.TOPIC, "orders") if operation == "alter" else (ResourceType.BROKER, node_id)
        entries = [
            ConfigEntry(key, value, incremental_operation=AlterConfigOpType["DELETE" if value is None else "SET"])
            for key, value in configs.items()
        ]
        futures = admin.incremental_alter_configs([ConfigResource(kind, name, incremental_configs=entries)])
    (future,) = futures.values()
    try:
        await asyncio.wrap_future(future)
    except KafkaException as error:
        return str(error.args[0].name())
    return ""
