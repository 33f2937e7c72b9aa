"""IncrementalAlterConfigs sets and deletes single configs, and changes lists."""

from typing import Any

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.broker.api.incremental_alter_configs import API
from tests.support.worker import DirectWorker

pytestmark = pytest.mark.slow


RESOURCE = API.request.struct("resources")
ENTRY = API.request.struct("resources.configs")
TOPIC = 2
BROKER = 4
LOGGER = 8
GROUP = 32
SET, DELETE, APPEND, SUBTRACT = range(4)


async def alter(worker: DirectWorker, *resources: Any, version: int = 1, validate_only: bool = False) -> list[str]:
    response = await worker.send(API, version, resources=list(resources), validate_only=validate_only)
    assert all(bool(each.error_code) == bool(each.error_message) for each in response.responses)
    return [ErrorCode(each.error_code).name for each in response.responses]


async def on_topic(worker: DirectWorker, *edits: tuple[str, int, str | None], version: int = 1) -> str:
    (outcome,) = await alter(worker, RESOURCE(TOPIC, "orders", [ENTRY(*edit) for edit in edits]), version=version)
    return outcome


def configs(worker: DirectWorker) -> dict[str, str]:
    topic = worker.engine.topics.get("orders")
    assert topic is not None
    return dict(topic.configs)


@pytest.mark.parametrize("version", range(API.low, API.high + 1))
async def test_set_and_delete_change_only_one_config(worker: DirectWorker, version: int) -> None:
    await worker.topic("orders", retention_ms="1", segment_ms="2")
    edits = ("flush.ms", SET, "6"), ("segment.ms", DELETE, None), ("max.message.bytes", DELETE, "ignored")
    assert await on_topic(worker, *edits, version=version) == "NONE"
    assert configs(worker) == {"retention.ms": "1", "flush.ms": "6"}


async def test_items_of_lists_are_added_and_removed(worker: DirectWorker) -> None:
    await worker.topic("orders")
    assert await on_topic(worker, ("cleanup.policy", APPEND, "compact")) == "NONE"
    assert configs(worker) == {"cleanup.policy": "delete,compact"}
    assert await on_topic(worker, ("cleanup.policy", APPEND, "compact")) == "NONE"
    assert configs(worker) == {"cleanup.policy": "delete,compact"}
    assert await on_topic(worker, ("cleanup.policy", SUBTRACT, "delete")) == "NONE"
    assert configs(worker) == {"cleanup.policy": "compact"}
    assert await on_topic(worker, ("cleanup.policy", APPEND, "shred")) == "INVALID_CONFIG"


INVALID_EDITS = [
    (("retention.ms", APPEND, "5"), "INVALID_CONFIG"),
    (("retention.ms", SUBTRACT, "5"), "INVALID_CONFIG"),
    (("nonsense", APPEND, "5"), "INVALID_CONFIG"),
    (("nonsense", SET, "5"), "INVALID_CONFIG"),
    (("retention.ms", SET, "soon"), "INVALID_CONFIG"),
    (("retention.ms", SET, "9" * 5_000), "INVALID_CONFIG"),
    (("n" * 30_000, SET, "v" * 30_000), "INVALID_CONFIG"),
    (("retention.ms", SET, None), "INVALID_REQUEST"),
    (("cleanup.policy", APPEND, None), "INVALID_REQUEST"),
    (("retention.ms", 4, "5"), "INVALID_REQUEST"),
    (("retention.ms", -1, "5"), "INVALID_REQUEST"),
]


async def test_an_invalid_operation_changes_nothing(worker: DirectWorker) -> None:
    await worker.topic("orders", flush_ms="1")
    for edit, expected in INVALID_EDITS:
        assert await on_topic(worker, ("flush.ms", SET, "2"), edit) == expected, edit
        assert await on_topic(worker, ("flush.ms", SET, "2"), edit, version=0) == expected, edit
        assert configs(worker) == {"flush.ms": "1"}, edit


async def test_duplicates_are_rejected(worker: DirectWorker) -> None:
    await worker.topic("orders")
    assert await on_topic(worker, ("retention.ms", SET, "1"), ("retention.ms", DELETE, None)) == "INVALID_REQUEST"
    once = RESOURCE(TOPIC, "orders", [ENTRY("retention.ms", SET, "1")])
    assert await alter(worker, once, once) == ["INVALID_REQUEST"] * 2
    assert configs(worker) == {}


async def test_validate_only_changes_nothing(worker: DirectWorker) -> None:
    await worker.topic("orders")
    resources = [RESOURCE(TOPIC, "orders", [ENTRY("retention.ms", SET, value)]) for value in ("1", "x")]
    assert await alter(worker, resources[0], validate_only=True) == ["NONE"]
    assert await alter(worker, resources[1], validate_only=True) == ["INVALID_CONFIG"]
    assert configs(worker) == {}


async def test_all_workers_have_the_same_broker_configs(worker: DirectWorker) -> None:
    here = str(worker.broker.node_id)
    assert await alter(worker, RESOURCE(BROKER, here, [ENTRY("log.cleanup.policy", APPEND, "compact")])) == ["NONE"]
    assert dict(worker.engine.topics.configs.broker) == {"log.cleanup.policy": "delete,compact"}
    assert (await worker.topic("orders")).compacted
    assert await alter(worker, RESOURCE(BROKER, "", [ENTRY("log.cleanup.policy", DELETE, None)])) == ["NONE"]
    assert not worker.engine.topics.configs.broker
    topic = worker.engine.topics.get("orders")
    assert topic is not None and not topic.compacted


@pytest.mark.parametrize(
    ("group", "edit", "expected"),
    [
        ("a:b", ("consumer.session.timeout.ms", SET, "50000"), "NONE"),
        ("g", ("consumer.session.timeout.ms", SET, "44999"), "INVALID_CONFIG"),
        ("g", ("consumer.session.timeout.ms", APPEND, "50000"), "INVALID_CONFIG"),
        ("g", ("retention.ms", SET, "50000"), "INVALID_CONFIG"),
        ("g", ("nonsense", DELETE, None), "NONE"),
        ("g", ("consumer.session.timeout.ms", SET, None), "INVALID_REQUEST"),
        ("", ("consumer.session.timeout.ms", SET, "50000"), "INVALID_REQUEST"),
    ],
)
async def test_configs_of_groups_can_be_changed(
    worker: DirectWorker, group: str, edit: tuple[str, int, str | None], expected: str
) -> None:
    assert await alter(worker, RESOURCE(GROUP, group, [ENTRY(*edit)])) == [expected]
    kept = worker.engine.topics.configs
    assert {name: dict(kept.get_group_configs(name)) for name in kept.groups()} == (
        {"a:b": {"consumer.session.timeout.ms": "50000"}} if group == "a:b" else {}
    )


async def test_read_only_configs_and_unknown_brokers_are_rejected(worker: DirectWorker) -> None:
    here = str(worker.broker.node_id)
    invalid = [
        RESOURCE(BROKER, here, [ENTRY("node.id", SET, "7")]),
        RESOURCE(BROKER, "9999", [ENTRY("log.retention.ms", SET, "7")]),
        RESOURCE(LOGGER, here, [ENTRY("root", SET, "DEBUG")]),
        RESOURCE(TOPIC, "unknown", [ENTRY("retention.ms", SET, "7")]),
    ]
    outcome = await alter(worker, *invalid)
    assert outcome == [*["INVALID_REQUEST"] * 3, "UNKNOWN_TOPIC_OR_PARTITION"]


async def test_changes_are_in_the_audit_log(worker: DirectWorker, caplog: pytest.LogCaptureFixture) -> None:
    await worker.topic("orders", segment_ms="2")
    await on_topic(worker, ("flush.ms", SET, "6"), ("segment.ms", DELETE, None))
    await on_topic(worker, ("flush.ms", SET, "wrong"))
    [line] = [record.getMessage() for record in caplog.records if record.name == "redbroker.audit"]
    assert '"resource":"Topic:orders","set":"flush.ms=6","unset":"segment.ms"' in line
