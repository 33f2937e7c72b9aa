"""The configs of groups, and the settings that apply to them."""

from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any

import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.metadata.configs import Configs
from redbroker.settings.cluster_rules import ClusterRules
from redbroker.settings.config import DEFAULTS, Settings
from redbroker.settings.fields import collect_fields
from redbroker.settings.kafka_configs.tables import RULES
from redbroker.settings.kafka_configs.values import format_config_value


def configs(**settings: Any) -> Configs:
    """Return configs that are stored in memory."""
    stored: dict[str, bytes] = {}

    async def store(key: bytes, changed: Mapping[str, str | None], audit: bool) -> None:
        stored.update({name: value.encode() for name, value in changed.items() if value is not None})
        made.read({}, stored)

    durability: Any = SimpleNamespace(use_broker_configs=lambda configs: None)
    keys: Any = SimpleNamespace(configs=b"configs", group_configs=b"group_configs")
    made = Configs(Settings(**settings), durability, keys, store, lambda configs: None)
    return made


async def test_the_configs_of_a_share_group_replace_the_settings_of_the_worker():
    worker = configs(group_share_delivery_count_limit=3, group_share_isolation_level="read_committed")
    own = {
        "share.record.lock.duration.ms": "120000",
        "share.partition.max.record.locks": "100",
        "share.auto.offset.reset": "by_duration:PT1H",
        "share.renew.acknowledge.enable": "false",
        "share.heartbeat.interval.ms": "6000",
        "share.session.timeout.ms": "50000",
        "share.assignment.interval.ms": "10",
        "errors.deadletterqueue.topic.name": "dlq.jobs",
        "errors.deadletterqueue.copy.record.enable": "true",
    }
    await worker.change_group("jobs", own)
    shown = {
        name: value for name, value in vars(worker.group_settings("jobs")).items() if name.startswith("group_share_")
    }
    assert shown == {
        "group_share_record_lock_duration_ms": 120_000,
        "group_share_partition_max_record_locks": 100,
        "group_share_auto_offset_reset": "by_duration:PT1H",
        "group_share_renewals": False,
        "group_share_heartbeat_interval_ms": 6_000,
        "group_share_session_timeout_ms": 50_000,
        "group_share_assignment_interval_ms": 10,
        "group_share_dlq_topic": "dlq.jobs",
        "group_share_dlq_copy_records": True,
        "group_share_delivery_count_limit": 3,
        "group_share_isolation_level": "read_committed",  # of the worker
        "group_share_max_size": 1_000,
        "group_share_dlq_prefix": "dlq.",
        "group_share_dlq_create": False,
    }
    assert worker.group_settings("others").group_share_record_lock_duration_ms == 30_000


async def test_a_group_can_have_configs_of_a_later_version():
    worker = configs()
    later = {"share.later.ms:jobs": b"5", "share.session.timeout.ms:jobs": b"adaptive"}
    worker.read({}, later | {"share.record.lock.duration.ms:jobs": b"120000"})
    assert worker.group_settings("jobs").group_share_record_lock_duration_ms == 120_000
    await worker.change_group("jobs", {"share.heartbeat.interval.ms": "6000"})
    assert worker.group_settings("jobs").group_share_heartbeat_interval_ms == 6_000


@pytest.mark.parametrize(
    ("name", "value", "message"),
    [
        (
            "share.heartbeat.interval.ms",
            "15000",
            "share.session.timeout.ms must be greater than share.heartbeat.interval.ms.",
        ),
        (
            "errors.deadletterqueue.topic.name",
            "jobs",
            "errors.deadletterqueue.topic.name = jobs is wrong: it must"
            " begin with dlq. (errors.deadletterqueue.topic.name.prefix).",
        ),
    ],
)
async def test_the_configs_of_a_group_must_fit_together(name, value, message):
    worker = configs(group_share_session_timeout_ms=10_000)
    with pytest.raises(KafkaError) as raised:
        await worker.change_group("jobs", {name: value})
    assert (raised.value.code, raised.value.message) == (ErrorCode.INVALID_CONFIG, message)
    assert worker.groups() == []


async def test_a_group_config_overrides_the_rule_of_the_cluster_and_this_overrides_the_setting():
    worker = configs(group_share_delivery_count_limit=3)
    own = {"share.delivery.count.limit:jobs": b"9", "share.session.timeout.ms:mails": b"50000"}
    for rule, limit in (b"7", 7), (b"99", 3), (b"8", 8), (b"adaptive", 3):  # two are of a later version
        assert worker.read({"group.share.delivery.count.limit": rule}, own)
        limits = [worker.group_settings(name).group_share_delivery_count_limit for name in ("jobs", "mails", "others")]
        assert limits == [9, limit, limit]


def test_each_rule_is_a_broker_config_that_accepts_its_default():
    assert RULES.keys() == collect_fields(ClusterRules).keys()
    rules = {
        config: format_config_value(DEFAULTS[name]).encode()
        for name, config in RULES.items()
        if DEFAULTS[name] is not None
    }
    worker = configs()
    assert not worker.read(rules, {})
    assert worker.broker.keys() == rules.keys()


def test_a_setting_that_contradicts_a_rule_is_ignored_and_heartbeats_always_come_in_time():
    worker = configs(group_max_session_timeout_ms=20_000)
    rules = {"group.consumer.heartbeat.interval.ms": b"20000", "group.consumer.session.timeout.ms": b"9000"}
    worker.read(rules | {"group.min.session.timeout.ms": b"30000"}, {})
    assert worker.group_settings("billing").group_max_session_timeout_ms == 1_800_000
    assert worker.group_settings("billing").group_consumer_heartbeat_interval_ms == 3_000
