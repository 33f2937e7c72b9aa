"""Values of configs: checks, defaults and descriptions."""

from datetime import date
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.settings.config import Settings
from redbroker.settings.kafka_configs.tables import BROKER_CONFIGS, TOPIC_CONFIGS
from redbroker.settings.kafka_configs.types import ConfigSource
from redbroker.settings.kafka_configs.values import (
    build_static_configs,
    describe_broker,
    describe_group,
    describe_topic,
    parse_broker_config,
    parse_topic_config,
    parse_topic_configs,
    resolve_topic_default,
    without_units,
)
from tests.support.repetitions import quick_examples


def error(name: str, value: Any) -> str:
    with pytest.raises(KafkaError) as raised:
        parse_topic_config(name, value)
    assert raised.value.code is ErrorCode.INVALID_CONFIG
    return raised.value.message


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("retention.ms", "-2"),
        ("retention.ms", "soon"),
        ("retention.ms", "9223372036854775808"),
        ("retention.ms", ""),
        ("max.message.bytes", "2147483648"),
        ("segment.bytes", "1048575"),
        ("min.insync.replicas", "0"),
        ("cleanup.policy", "keep"),
        ("cleanup.policy", "delete,delete"),
        ("compression.type", "brotli"),
        ("message.timestamp.type", "logappendtime"),
        ("min.cleanable.dirty.ratio", "1.5"),
        ("min.cleanable.dirty.ratio", "nan"),
        ("preallocate", "yes"),
        ("remote.storage.enable", "yes"),
        ("compression.gzip.level", "0"),
        ("compression.zstd.level", "23"),
        ("leader.replication.throttled.replicas", "0-1"),
        ("retention.ms", None),
    ],
)
def test_the_error_for_a_wrong_value_names_the_config(name, value):
    assert name in error(name, value)


@pytest.mark.parametrize(
    ("name", "value", "stored"),
    [
        ("cleanup.policy", "compact, delete", "compact,delete"),
        ("preallocate", "TRUE", "true"),
        ("retention.ms", " +05 ", "5"),
        ("compression.gzip.level", "-1", "-1"),
        ("min.cleanable.dirty.ratio", "1", "1.0"),
        ("leader.replication.throttled.replicas", "0:1,1:2", "0:1,1:2"),
        ("retention.bytes", "-7", "-7"),
    ],
)
def test_values_are_normalised(name, value, stored):
    assert parse_topic_config(name, value) == stored


@pytest.mark.parametrize(
    ("name", "value", "stored"),
    [
        ("retention.ms", 1000, "1000"),
        ("preallocate", True, "true"),
        ("min.cleanable.dirty.ratio", 0.25, "0.25"),
        ("min.cleanable.dirty.ratio", 1, "1.0"),
        ("cleanup.policy", ["compact", "delete"], "compact,delete"),
        ("cleanup.policy", ("compact",), "compact"),
    ],
)
def test_values_can_have_python_types(name, value, stored):
    assert parse_topic_configs({name: value}) == {name: stored}


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        (1.5, "retention.ms = 1.5 is wrong: expected a whole number."),
        (True, "retention.ms = True is wrong: expected a whole number."),
        (b"5", "retention.ms = b'5' is wrong: expected a string, a number, a boolean or a list of strings."),
        ([5], "retention.ms = [5] is wrong: expected a string, a number, a boolean or a list of strings."),
        (
            date(2026, 1, 1),
            "retention.ms = datetime.date(2026, 1, 1) is wrong: expected a string, a number,"
            " a boolean or a list of strings.",
        ),
    ],
)
def test_the_error_for_a_wrong_type_names_the_expected_ones(value, reason):
    assert error("retention.ms", value) == reason


def test_an_unknown_name_suggests_the_right_one():
    assert "did you mean retention.ms?" in error("retention.sm", "1")
    assert "did you mean retention.ms?" in error("log.retention.hours", "24")
    assert "did you mean retention.bytes?" in error("log.retention.bytes", "24")


def test_the_minimum_compaction_lag_cannot_exceed_the_maximum():
    with pytest.raises(KafkaError, match=r"min\.compaction\.lag\.ms"):
        parse_topic_configs({"min.compaction.lag.ms": "10", "max.compaction.lag.ms": "5"})


@quick_examples(20)
@given(st.text(max_size=30))
def test_checks_raise_no_other_error(value):
    for name in TOPIC_CONFIGS:
        try:
            stored = parse_topic_config(name, value)
        except KafkaError as raised:
            assert raised.code is ErrorCode.INVALID_CONFIG
        else:
            assert parse_topic_config(name, stored) == stored


def test_a_read_only_broker_config_cannot_be_altered():
    with pytest.raises(KafkaError, match=r"node\.id cannot be changed"):
        parse_broker_config("node.id", "3")
    assert parse_broker_config("log.retention.ms", "60000") == "60000"
    assert parse_broker_config("max.connections", "5") == "5"


def test_a_certificate_that_no_worker_would_use_is_rejected():
    for name in ("ssl.keystore.location", "listener.name.public.ssl.truststore.password"):
        with pytest.raises(KafkaError, match=f"{name} has no effect. .* tls_cert_file"):
            parse_broker_config(name, "new.p12")


def test_an_unknown_broker_config_is_accepted_unchanged():
    assert parse_broker_config("plugin.option", " any value ") == " any value "
    with pytest.raises(KafkaError, match=r"plugin\.option needs a value of at most 32,767 characters") as raised:
        parse_broker_config("plugin.option", "x" * 32_768)
    assert raised.value.code is ErrorCode.INVALID_REQUEST


def test_dynamic_broker_configs_override_static_ones():
    assert resolve_topic_default("retention.ms", {}, {}) == "604800000"
    assert resolve_topic_default("retention.ms", {}, {"log.retention.hours": "2"}) == "7200000"
    assert resolve_topic_default("retention.ms", {"log.retention.ms": "5"}, {"log.retention.hours": "2"}) == "5"


def test_a_topic_is_described_with_the_sources_of_its_configs():
    described = {each.name: each for each in describe_topic({"retention.ms": "1"}, {"log.retention.ms": "2"}, {})}
    assert described.keys() == TOPIC_CONFIGS.keys()
    retention = described["retention.ms"]
    assert (retention.value, retention.source) == ("1", ConfigSource.TOPIC)
    assert [(each.name, each.value, each.source) for each in retention.synonyms] == [
        ("retention.ms", "1", ConfigSource.TOPIC),
        ("log.retention.ms", "2", ConfigSource.DYNAMIC_DEFAULT_BROKER),
        ("log.retention.hours", "168", ConfigSource.DEFAULT),
    ]
    assert described["preallocate"].source is ConfigSource.DEFAULT


def test_a_broker_is_described_with_the_settings_of_the_worker():
    settings = Settings(num_partitions=7, auto_create_topics=False, message_bytes_max=1_048_588)
    static = build_static_configs(settings, node_id="3")
    described = {each.name: each for each in describe_broker({"log.retention.ms": "9"}, static)}
    assert described.keys() == BROKER_CONFIGS.keys()
    assert (described["num.partitions"].value, described["num.partitions"].source) == ("7", ConfigSource.STATIC_BROKER)
    assert described["node.id"].read_only
    assert described["auto.create.topics.enable"].value == "false"
    assert described["node.id"].value == "3"
    assert described["message.max.bytes"].source is ConfigSource.DEFAULT
    assert described["log.retention.ms"].source is ConfigSource.DYNAMIC_DEFAULT_BROKER
    assert not described["log.retention.ms"].read_only


def test_changed_settings_appear_as_static_broker_configs():
    settings = {"group_initial_rebalance_delay_ms": 7, "group_max_size": 8, "offsets_retention_minutes": 9}
    described = {each.name: each for each in describe_broker({}, build_static_configs(Settings(**settings)))}
    for name, value in settings.items():
        config = described[name.replace("_", ".")]
        assert (config.value, config.source) == (str(value), ConfigSource.STATIC_BROKER)


def test_a_group_is_described_with_the_settings_of_the_worker():
    """Kafka has no broker config for some of them, so their source is the group config itself."""
    static = build_static_configs(
        Settings(group_share_auto_offset_reset="earliest", group_share_delivery_count_limit=9)
    )
    own = {"share.isolation.level": "read_committed"}
    rules = {"group.share.renewals": "false"}
    described = {each.name: each for each in describe_group(own, rules, static)}
    assert described["share.renew.acknowledge.enable"][1:3] == ("false", ConfigSource.DYNAMIC_DEFAULT_BROKER)
    sources = {
        name: [(each.name, each.value, each.source) for each in described[name].synonyms]
        for name in ("share.auto.offset.reset", "share.delivery.count.limit", "share.isolation.level")
    }
    assert sources == {
        "share.auto.offset.reset": [
            ("share.auto.offset.reset", "earliest", ConfigSource.STATIC_BROKER),
            ("share.auto.offset.reset", "latest", ConfigSource.DEFAULT),
        ],
        "share.delivery.count.limit": [
            ("group.share.delivery.count.limit", "9", ConfigSource.STATIC_BROKER),
            ("group.share.delivery.count.limit", "5", ConfigSource.DEFAULT),
        ],
        "share.isolation.level": [
            ("share.isolation.level", "read_committed", ConfigSource.GROUP),
            ("share.isolation.level", "read_uncommitted", ConfigSource.DEFAULT),
        ],
    }
    assert "share.auto.offset.reset" not in {each.name for each in describe_broker({}, static)}


def test_synonyms_begin_with_the_requested_config():
    """As in Kafka 4.4: a value that only a later synonym sets is in effect, but is not listed."""
    static = {"log.retention.hours": "2"}
    topic = {each.name: each for each in describe_topic({}, {}, static)}["retention.ms"]
    assert (topic.value, topic.source, topic.synonyms) == ("7200000", ConfigSource.DEFAULT, ())
    broker = {each.name: each for each in describe_broker({"log.retention.ms": "5"}, static)}
    named = {
        name: [each.name for each in broker[name].synonyms] for name in ("log.retention.ms", "log.retention.hours")
    }
    hours = "log.retention.hours"
    assert named == {"log.retention.ms": ["log.retention.ms", hours, hours], hours: [hours, hours]}


def test_configs_get_milliseconds_and_bytes() -> None:
    configs = {"retention.ms": "7d", "retention.bytes": "512MiB", "segment.bytes": "1GB", "cleanup.policy": "7d"}
    assert without_units(configs) == {
        "retention.ms": "604800000",
        "retention.bytes": "536870912",
        "segment.bytes": "1000000000",
        "cleanup.policy": "7d",
    }
