"""An app accepts the settings of its producer, its consumers and its storage."""

from typing import Any

import pytest

from redbroker import Connection, RedBroker
from redbroker.client.consumer.config import ConsumerConfig
from redbroker.client.producer.config import ProducerConfig
from redbroker.settings.config import SettingsError
from tests.support.apps import host_of, instance_of


def test_settings_are_passed_to_producer_consumer_and_storage() -> None:
    app = RedBroker(
        "redis://localhost:1", compression_type="gzip", session_timeout_ms=7_000, key_prefix="shop", client_id="billing"
    )
    assert host_of(app).config.explicit_settings_for(ProducerConfig) == {"client_id": "billing", "compression": "gzip"}
    assert host_of(app).config.explicit_settings_for(ConsumerConfig) == {
        "client_id": "billing",
        "session_timeout_ms": 7_000,
    }
    assert (app.connection.settings.key_prefix, app.connection.settings.storage_url) == ("shop", "redis://localhost:1")


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"group.id": "g"}, "group.id is not a setting of an app: each subscription has its own"),
        ({"value_serializer": str}, "value_serializer is not a setting of an app: the topic's types encode values."),
        ({"sesion_timeout_ms": 1}, "sesion_timeout_ms is not a setting of an app; did you mean session_timeout_ms?"),
    ],
)
def test_settings_without_effect_are_rejected(settings: dict[str, Any], message: str) -> None:
    with pytest.raises(SettingsError) as raised:
        RedBroker("redis://localhost:1", **settings)
    assert message in str(raised.value)


def test_an_app_with_a_shared_connection_rejects_storage_settings() -> None:
    connection = Connection("redis://localhost:1")
    assert host_of(RedBroker(connection, linger_ms=3)).config.linger_ms == 3
    with pytest.raises(SettingsError, match="key_prefix is a setting of the connection that an app shares"):
        RedBroker(connection, key_prefix="a")


async def test_settings_of_a_subscription_override_those_of_the_app() -> None:
    app = RedBroker(session_timeout_ms=7_000, heartbeat_interval_ms=500, delivery_timeout_ms=900)
    app.topic("orders", partitions=1).subscribe(group="a")(lambda order: None)
    app.topic("bills", partitions=1).subscribe(group="b", session_timeout_ms=8_000)(lambda bill: None)
    async with app.test():
        configs = [each.consumer.config for each in instance_of(app).handlers]
        assert [each.session_timeout_ms for each in configs] == [7_000, 8_000]
        assert {each.heartbeat_interval_ms for each in configs} == {500}
        assert instance_of(app).producer.config.delivery_timeout_ms == 900
