"""Checks of share group configs. Apache Kafka 4.4 accepts and rejects the same values."""

import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.settings.kafka_configs.share_groups import parse_by_duration_ms
from redbroker.settings.kafka_configs.values import parse_group_config


@pytest.mark.parametrize(
    ("value", "ms"),
    [
        ("by_duration:PT1H", 3_600_000),
        ("by_duration:P1DT2H3M4.5S", 93_784_500),
        ("by_duration:pt0.0015s", 2),
        ("by_duration:P2D", 172_800_000),
        ("by_duration:PT0S", 0),
    ],
)
def test_a_group_can_start_at_records_of_some_age(value, ms):
    assert parse_group_config("share.auto.offset.reset", value) == value
    assert parse_by_duration_ms(value) == ms


@pytest.mark.parametrize(
    ("name", "value"),
    [
        *(
            ("share.auto.offset.reset", value)
            for value in (
                "none",
                "EARLIEST",
                "by_duration",
                "by_duration:",
                "by_duration:P",
                "by_duration:PT",
                "by_duration:P1DT",
                "by_duration:-PT1H",
                "by_duration:PT-1H",
                "by_duration:1h",
                "by_duration:P1W",
                "PT1H",
                "",
            )
        ),
        ("share.isolation.level", "READ_COMMITTED"),
        ("share.record.lock.duration.ms", "999"),
        ("share.delivery.count.limit", "1"),
        ("share.delivery.count.limit", "26"),
        ("share.partition.max.record.locks", "99"),
        ("share.session.timeout.ms", "44999"),
        ("share.renew.acknowledge.enable", "yes"),
        ("errors.deadletterqueue.topic.name", "__dlq"),
        ("errors.deadletterqueue.copy.record.enable", ""),
    ],
)
def test_the_error_for_a_wrong_value_names_the_config(name, value):
    with pytest.raises(KafkaError) as raised:
        parse_group_config(name, value)
    assert raised.value.code is ErrorCode.INVALID_CONFIG
    assert raised.value.message.startswith(f"{name} = {value!r} is wrong")
