"""The generated types have exactly the settings that the clients accept."""

from __future__ import annotations

from typing import Any

import pytest

from redbroker.app.config import AppConfig, SubscriptionConfig
from redbroker.client import keywords
from redbroker.client.config import STORAGE_SETTINGS, ClientConfig
from redbroker.client.consumer.config import ConsumerConfig
from redbroker.client.producer.config import ProducerConfig


@pytest.mark.parametrize(
    ("known", "model", "storage"),
    [
        (keywords.ConnectionSettings, ClientConfig, STORAGE_SETTINGS),
        (keywords.ProducerSettings, ProducerConfig, STORAGE_SETTINGS),
        (keywords.ConsumerSettings, ConsumerConfig, STORAGE_SETTINGS),
        (keywords.AppSettings, AppConfig, STORAGE_SETTINGS),
        (keywords.SubscriptionSettings, SubscriptionConfig, frozenset()),
    ],
)
def test_each_type_has_the_settings_of_its_client(
    known: Any, model: type[ClientConfig], storage: frozenset[str]
) -> None:
    names = model.model_fields.keys() - model.unavailable.keys() | storage - {"storage_url"}
    others = {name for name, meant in model.kafka_names.items() if meant in names}
    assert known.__annotations__.keys() == names | others
