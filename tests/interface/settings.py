"""Settings of workers, commands and SDK clients, and what Kafka's clients can use."""

import re
import types
import typing
from collections.abc import Iterator
from typing import Any

from redbroker.app.config import AppConfig, SubscriptionConfig
from redbroker.broker.api import APIS
from redbroker.cli.wiring import load_apis
from redbroker.client.config import STORAGE_SETTINGS
from redbroker.client.consumer.config import ConsumerConfig
from redbroker.client.producer.config import ProducerConfig
from redbroker.settings.config import ENV_PREFIX, Settings
from redbroker.settings.kafka_configs.tables import BROKER_CONFIGS, GROUP_CONFIGS, TOPIC_CONFIGS

CLIENTS = {
    "Producer": ProducerConfig,
    "Consumer": ConsumerConfig,
    "RedBroker": AppConfig,
    "subscribe": SubscriptionConfig,
}


def settings() -> Iterator[str]:
    """A line for each environment variable. `SDK`: its clients accept the setting as an argument, too."""
    hints = typing.get_type_hints(Settings)
    for name, field in Settings.model_fields.items():
        users = "{SDK, workers}" if name in STORAGE_SETTINGS else "{workers}"
        yield f"{ENV_PREFIX}{name.upper()}: {users} {_accepted(hints[name], field)}"


def client_settings() -> Iterator[str]:
    """A line for each argument, with the clients that accept it. Some have several names."""
    for name in sorted({name for model in CLIENTS.values() for name in [*model.model_fields, *model.kafka_names]}):
        accepting = {
            client: model.kafka_names.get(name, name)
            for client, model in CLIENTS.items()
            if name in (model.kafka_names.keys() | model.model_fields.keys()) - model.unavailable.keys()
        }
        ours = next(iter(accepting.values()), "")
        field = next((model.model_fields[ours] for model in CLIENTS.values() if ours in model.model_fields), None)
        what = _accepted(field.annotation, field) if field and ours == name else f"= {ours}"
        yield f"{name}: {{{', '.join(sorted(accepting))}}} {what}"


def kafka() -> Iterator[str]:
    """What Kafka's clients and tools use: the versions of APIs, and configs with their types and defaults."""
    load_apis()
    for api in APIS.values():
        yield f"api {api.name}: versions from {api.advertised[0]} to {api.advertised[1]}"
    for kind, table in {"topic": TOPIC_CONFIGS, "group": GROUP_CONFIGS, "broker": BROKER_CONFIGS}.items():
        for config in table.values():
            yield f"{kind} {config.name}: {config.type.name} = {_shown(config.default)}"


def _accepted(annotation: Any, field: Any) -> str:
    """The types and words that a setting accepts, its default, and its limits: `{None, int} = 5 from 1 to 9`."""
    words = re.fullmatch(r"\^\((\w+(\|\w+)*)\)\$", getattr(field, "pattern", None) or "")
    kinds = words[1].split("|") if words else _parts(annotation)
    default = "by other settings" if getattr(field, "default_factory_takes_validated_data", False) else field.default
    text = f"{{{', '.join(sorted(kinds))}}} = {_shown(default)}"
    for word, names in {"from": ("ge", "gt"), "to": ("le",)}.items():
        limits = [getattr(each, name, None) for each in getattr(field, "metadata", [field]) for name in names]
        text += "".join(f" {word} {limit}" for limit in limits if limit is not None)
    return text


def _parts(annotation: Any) -> Iterator[str]:
    origin = typing.get_origin(annotation)
    inner = typing.get_args(annotation)
    if origin is typing.Literal:
        yield from map(str, inner)
    elif origin in (typing.Union, types.UnionType):
        yield from (part for each in inner for part in _parts(each))
    else:
        yield "None" if annotation is types.NoneType else (origin or annotation).__name__


def _shown(default: object) -> object:
    return repr(default) if default == "" else default
