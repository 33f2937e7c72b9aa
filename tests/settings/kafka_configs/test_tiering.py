"""The rules for the configs of tiered topics."""

import re

import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.settings.kafka_configs.tiering import check_tiering, check_tiering_defaults
from redbroker.settings.kafka_configs.values import resolve_topic_defaults

DEFAULTS = resolve_topic_defaults({}, {})
TIERED = {"remote.storage.enable": "true"}
READ_ONLY = {"remote.log.copy.disable": "true"}


@pytest.mark.parametrize(
    "configs",
    [
        {},
        {"cleanup.policy": ""},
        {"retention.ms": "-1", "local.retention.ms": "-1"},
        {"retention.ms": "-1", "local.retention.ms": "5"},
        {"retention.ms": "5", "local.retention.ms": "5"},
        {"retention.bytes": "-7", "local.retention.bytes": "5"},
        {"local.retention.ms": "5", "remote.copy.lag.ms": "5"},
        {"local.retention.ms": "0", "remote.copy.lag.ms": "-1"},
        {"remote.copy.lag.bytes": "5"},
        READ_ONLY,
        READ_ONLY | {"retention.ms": "5", "local.retention.ms": "5"},
    ],
)
def test_a_tiered_topic_can_have_these_configs(configs):
    check_tiering(DEFAULTS | TIERED | configs, tiered_before=False)


@pytest.mark.parametrize(
    ("configs", "reason"),
    [
        ({"cleanup.policy": "compact"}, "A tiered topic cannot be compacted. Set cleanup.policy=delete"),
        ({"cleanup.policy": "compact,delete"}, "A tiered topic cannot be compacted."),
        (
            {"retention.ms": "10", "local.retention.ms": "11"},
            "local.retention.ms (11) must not exceed retention.ms (10).",
        ),
        (
            {"retention.bytes": "0", "local.retention.bytes": "-1"},
            "local.retention.bytes (-1, no limit) must not exceed retention.bytes (0).",
        ),
        (
            {"local.retention.ms": "10", "remote.copy.lag.ms": "11"},
            "remote.copy.lag.ms (11) must not exceed local.retention.ms (10).",
        ),
        (
            {"retention.bytes": "10", "remote.copy.lag.bytes": "11"},
            "remote.copy.lag.bytes (11) must not exceed local.retention.bytes (10).",
        ),
        (
            READ_ONLY | {"local.retention.ms": "10"},
            "Therefore local.retention.ms (10) must equal retention.ms (604800000). Set it to -2.",
        ),
        (READ_ONLY | {"local.retention.bytes": "10"}, "local.retention.bytes (10) must equal retention.bytes (-1)."),
    ],
)
def test_the_error_names_the_configs_that_do_not_fit(configs, reason):
    check_tiering(DEFAULTS | configs, tiered_before=False)  # a topic that is not tiered can have them
    with pytest.raises(KafkaError, match=re.escape(reason)) as raised:
        check_tiering(DEFAULTS | TIERED | configs, tiered_before=True)
    assert raised.value.code is ErrorCode.INVALID_CONFIG


def test_a_topic_stays_tiered_until_its_records_in_the_bucket_may_be_deleted():
    check_tiering(DEFAULTS, tiered_before=False)
    with pytest.raises(KafkaError, match=r"also set remote\.log\.delete\.on\.disable=true"):
        check_tiering(DEFAULTS, tiered_before=True)
    check_tiering(DEFAULTS | {"remote.log.delete.on.disable": "true"}, tiered_before=True)


def test_the_defaults_of_brokers_must_fit_even_without_tiered_topics():
    check_tiering_defaults(
        resolve_topic_defaults({"log.retention.hours": "2", "log.local.retention.ms": "7200000"}, {})
    )
    reason = r"log\.local\.retention\.ms \(7200001\) must not exceed log\.retention\.ms \(7200000\)\."
    with pytest.raises(KafkaError, match=reason) as raised:
        check_tiering_defaults(
            resolve_topic_defaults({"log.retention.hours": "2", "log.local.retention.ms": "7200001"}, {})
        )
    assert raised.value.code is ErrorCode.INVALID_REQUEST
