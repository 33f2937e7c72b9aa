"""The generated types have exactly the settings that the clients accept."""

import inspect
import re
from pathlib import Path
from typing import Any

import pytest

from redbroker import RedBroker
from redbroker.app.config import AppConfig, SubscriptionConfig
from redbroker.client import keywords
from redbroker.client.config import STORAGE_SETTINGS, ClientConfig
from redbroker.client.consumer.config import ConsumerConfig
from redbroker.client.producer.config import ProducerConfig

REFERENCE = Path(__file__).parents[2] / "docs" / "reference"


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


def test_each_keyword_has_a_row_in_the_reference() -> None:
    """A mention in the description of another setting does not count."""
    page = (REFERENCE / "sdk-settings.md").read_text()
    first_two_columns = re.findall(r"^\|[^|]*\|[^|]*\|", page, re.M)
    listed = set(re.findall(r"`(\w+)`", "".join(first_two_columns)))
    assert listed == {*AppConfig.model_fields, *AppConfig.kafka_names, *STORAGE_SETTINGS}


def test_the_docstring_the_type_and_the_reference_begin_with_the_same_keywords() -> None:
    explained = re.findall(r"^- `(\w+)`: ", inspect.getdoc(RedBroker) or "", re.M)
    rows = re.findall(r"^\| `(\w+)`", (REFERENCE / "sdk-settings.md").read_text(), re.M)
    assert explained == list(keywords.AppSettings.__annotations__)[:12]
    assert explained == rows[:12]
