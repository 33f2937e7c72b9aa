"""Reads the settings of an SDK client.

A client accepts keyword arguments (`linger_ms=5`) and a mapping with Kafka's names (`{"linger.ms": 5}`). Settings of
the storage (`key_prefix`, `storage_timeout_ms`, …) are passed on to `redbroker.settings.config.Settings`. An unknown
name raises an error that suggests the closest known one.
"""

import logging
from collections.abc import Collection, Mapping
from functools import lru_cache
from typing import Any, ClassVar

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from redbroker.base.errors import suggest_similar_name
from redbroker.base.secret import cut_url
from redbroker.client.foreign_settings import get_advice
from redbroker.settings.config import (
    COMMANDS_ONLY,
    WORKERS_ONLY,
    Settings,
    SettingsError,
    explain_removal,
    normalise_setting_name,
)
from redbroker.settings.fields import convert_to_setting_unit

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


def build_configs[C: ClientConfig](
    model: type[C],
    storage_url: str | None,
    mapping: Mapping[str, Any] | None,
    keywords: Mapping[str, Any],
    *,
    shared: bool = False,
    arguments: Collection[str] = (),
) -> tuple[C, Settings]:
    """Split settings into those of the client and those of the storage, validate them, and return both.

    `mapping` may have Kafka's names, and `keywords` override it. Raises SettingsError for the first wrong setting. With
    `shared`, the client uses the storage settings of a `Connection` and accepts none itself. `arguments` are other
    arguments of the caller: the error for a misspelt name may suggest them, too.
    """
    client_settings = {}
    storage_settings = {}
    article = "an" if _get_client_name(model)[0] in "aeiou" else "a"
    client = f"{article} {_get_client_name(model)}"
    for written_name, value in {**(mapping or {}), **keywords}.items():
        name = normalise_setting_name(written_name.replace(".", "_"))
        name = model.kafka_names.get(name, name)
        if name in model.unavailable:
            raise SettingsError(f"{written_name} is not a setting of {client}: {model.unavailable[name]}.")
        if name in model.model_fields:
            client_settings[name] = _convert_unit(model, name, value)
        elif name in STORAGE_SETTINGS and not shared:
            storage_settings[name] = value
        elif name in STORAGE_SETTINGS:
            raise SettingsError(
                f"{written_name} is a setting of the connection that {client} shares: pass it to `Connection`."
            )
        elif name in WORKERS_ONLY:
            warn_once(f"{written_name} is a setting of workers, and has no effect in {client}. Fix: remove it.")
        else:
            hint = explain_removal(name) or _format_hint(model, name, arguments, shared=shared)
            raise SettingsError(f"{written_name} is not a setting of {client}{hint}")
    if storage_url is not None:
        storage_settings["storage_url"] = storage_url
    return _validate(model, client_settings), Settings.load(**storage_settings)


def _format_hint(model: type[ClientConfig], name: str, arguments: Collection[str], *, shared: bool) -> str:
    """Return the end of the error for an unknown setting: advice if Kafka's clients have it, else a similar name."""
    if why := get_advice(name):
        return f": {why}."
    valid_names = {*arguments, *model.model_fields, *model.kafka_names}
    if not shared:
        valid_names |= STORAGE_SETTINGS
    return suggest_similar_name(name, valid_names - set(model.unavailable))


def _validate[C: ClientConfig](model: type[C], settings: Mapping[str, Any]) -> C:
    """Return the config with these settings. Raises SettingsError for the first wrong one."""
    try:
        return model(**settings)
    except ValidationError as error:
        first_error = error.errors()[0]
        name = str(first_error["loc"][0]) if first_error["loc"] else _get_client_name(model)
        value = cut_url(repr(first_error.get("input")))
        raise SettingsError(f"{name} = {value} is wrong: {first_error['msg']}.") from None


def _convert_unit(model: type[ClientConfig], name: str, value: Any) -> Any:
    """Convert a value with a unit, such as "5s", to the number that the setting has. Raises SettingsError."""
    try:
        return convert_to_setting_unit(name, value, whole_ms=model.model_fields[name].annotation is not float)
    except ValueError as reason:
        raise SettingsError(f"{name} = {cut_url(repr(value))} is wrong: {reason}.") from None


def _get_client_name(model: type[ClientConfig]) -> str:
    """Return the name of a client for messages: `producer` for ProducerConfig."""
    return model.__name__.removesuffix("Config").lower()


@lru_cache(WARNINGS_MAX)
def warn_once(message: str) -> None:
    """Log a warning, only once in this process: clients can be created and opened again and again."""
    log.warning(message)
