"""Reads the settings of an SDK client.

A client accepts keyword arguments (`linger_ms=5`) and a mapping with Kafka's names (`{"linger.ms": 5}`). Settings of
the storage (`key_prefix`, `storage_timeout_ms`, …) are passed on to `redbroker.settings.config.Settings`. An unknown
name raises an error that suggests the closest known one.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping
from functools import lru_cache
from typing import Any, ClassVar, TypeVar

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from redbroker.base.errors import did_you_mean
from redbroker.client.foreign_settings import advice
from redbroker.settings.config import COMMANDS_ONLY, WORKERS_ONLY, Settings, SettingsError, setting_name
from redbroker.settings.fields import without_unit

C = TypeVar("C", bound="ClientConfig")

log = logging.getLogger(__name__)

WARNINGS_MAX = 1_000
"""How many warnings a process remembers."""

STORAGE_SETTINGS = Settings.model_fields.keys() - WORKERS_ONLY - COMMANDS_ONLY
"""The settings of the storage that the SDK uses."""


class ClientConfig(BaseModel):
    """Settings of every client."""

    model_config = ConfigDict(frozen=True, extra="forbid", arbitrary_types_allowed=True)

    kafka_names: ClassVar[Mapping[str, str]] = {
        "allow_auto_create_topics": "auto_create_topics",
        "metadata_max_age_ms": "metadata_refresh_ms",
    }
    """Kafka's names, with `_` for `.`, of settings that have another name here."""

    unavailable: ClassVar[Mapping[str, str]] = {}
    """Inherited settings that this client does not accept, each with the reason."""

    client_id: str = Field("redbroker", max_length=200, description="Name of this client in groups and logs.")


def configure(
    model: type[C],
    storage_url: str | None,
    mapping: Mapping[str, Any] | None,
    keywords: Mapping[str, Any],
    *,
    shared: bool = False,
    arguments: Collection[str] = (),
) -> tuple[C, Settings]:
    """The settings of the client and of the storage. Raises SettingsError for the first wrong one.

    With `shared`, the client uses the storage settings of a `Connection` and accepts none itself. `arguments` are other
    arguments of the caller: the error for a misspelt name may suggest them, too.
    """
    own = {}
    storage = {}
    client = f"{'an' if client_name(model)[0] in 'aeiou' else 'a'} {client_name(model)}"
    for name, value in {**(mapping or {}), **keywords}.items():
        bare = setting_name(name.replace(".", "_"))
        bare = model.kafka_names.get(bare, bare)
        if bare in model.unavailable:
            raise SettingsError(f"{name} is not a setting of {client}: {model.unavailable[bare]}.")
        if bare in model.model_fields:
            own[bare] = _without_unit(model, bare, value)
        elif bare in STORAGE_SETTINGS and not shared:
            storage[bare] = value
        elif bare in STORAGE_SETTINGS:
            raise SettingsError(f"{name} is a setting of the connection that {client} shares: pass it to `Connection`.")
        elif bare in WORKERS_ONLY:
            warn_once(f"{name} is a setting of workers, and has no effect in {client}. Fix: remove it.")
        else:
            names = {*arguments, *model.model_fields, *model.kafka_names, *(() if shared else STORAGE_SETTINGS)} - {
                *model.unavailable
            }
            hint = f": {why}." if (why := advice(bare)) else did_you_mean(bare, names)
            raise SettingsError(f"{name} is not a setting of {client}{hint}")
    if storage_url is not None:
        storage["storage_url"] = storage_url
    try:
        config = model(**own)
    except ValidationError as wrong:
        first = wrong.errors()[0]
        place = str(first["loc"][0]) if first["loc"] else client_name(model)
        raise SettingsError(f"{place} = {first.get('input')!r} is wrong: {first['msg']}.") from None
    return config, Settings.load(**storage)


def _without_unit(model: type[ClientConfig], name: str, value: Any) -> Any:
    try:
        return without_unit(name, value, whole_ms=model.model_fields[name].annotation is not float)
    except ValueError as reason:
        raise SettingsError(f"{name} = {value!r} is wrong: {reason}.") from None


def client_name(model: type[ClientConfig]) -> str:
    """`producer` for ProducerConfig."""
    return model.__name__.removesuffix("Config").lower()


@lru_cache(WARNINGS_MAX)
def warn_once(sentence: str) -> None:
    """Log a warning, only once in this process: clients can be created and opened again and again."""
    log.warning(sentence)
