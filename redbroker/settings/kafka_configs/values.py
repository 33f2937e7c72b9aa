"""Values of configs: parse them, find the defaults in effect, and describe them for DescribeConfigs.

A topic's value is the first of: its own config, the dynamic broker config, the worker's setting, Kafka's default.
`dynamic` and `static` are broker configs by name. Clients set the dynamic ones for all workers, and Redis stores them.
The static ones come from the worker's settings.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from itertools import dropwhile
from typing import TypeVar

from redbroker.base.durations import Span, in_unit
from redbroker.base.errors import ErrorCode, KafkaError, did_you_mean
from redbroker.base.units import SIZES, TIMES, size_bytes
from redbroker.settings.kafka_configs.tables import BROKER_CONFIGS, GROUP_CONFIGS, RULES, TOPIC_CONFIGS
from redbroker.settings.kafka_configs.types import (
    LONG_MAX,
    NO_WHOLE_NUMBER,
    Config,
    ConfigSource,
    ConfigType,
    Described,
    Source,
    Synonym,
    any_text,
)

T = TypeVar("T")

UNKNOWN_VALUE_MAX = 32_767
"""Maximum length of the value of an unknown broker config."""

TYPES: Mapping[ConfigType, Callable[[str], int | bool | str]] = {ConfigType.INT: int, ConfigType.BOOLEAN: "true".__eq__}
"""How settings are read from group configs. The other types are texts."""

UNITS = {
    "ms": f" of milliseconds. Commands and the SDK also accept {TIMES}",
    "bytes": f" of bytes. Commands and the SDK also accept {SIZES}",
}
"""The end of the error for a wrong text, by the last part of a config's name."""

ConfigValue = str | int | float | timedelta | Sequence[str]
"""Python types that a config accepts. They are stored as strings, as in Kafka: see `without_units`."""


# --- parse ----------------------------------------------------------------------------------------------------


def without_units(configs: Mapping[str, T]) -> dict[str, T | str]:
    """Return the configs with milliseconds and bytes, as Kafka has them, for `7d`, a timedelta and `512MiB`.

    Commands, the console and the SDK accept units. Kafka's protocol has none. Wrong values stay as they are.
    """
    found = dict[str, T | str](configs)
    for name, value in configs.items():
        with suppress(ValueError):
            if name.endswith(".ms") and isinstance(value, Span):
                found[name] = str(in_unit(value, "milliseconds"))
            elif name.endswith(".bytes") and isinstance(value, str) and (nbytes := size_bytes(value)) is not None:
                found[name] = str(nbytes)
    return found


def readable(table: Mapping[str, Config], stored: Mapping[str, str]) -> dict[str, str]:
    """The stored configs that this version knows. A later one may have set others, or new values.

    A new value counts as "no limit" if the config has that, so that nothing is deleted. Else, the default applies.
    """
    found = {}
    for name in filter(table.__contains__, stored):
        for value in (stored[name], "-1", str(LONG_MAX), ""):
            with suppress(ValueError):
                found[name] = table[name].check(value)
                break
    return found


def parse_configs(configs: Mapping[str, ConfigValue | None]) -> dict[str, str]:
    """Check and normalise the configs of a topic. Raises INVALID_CONFIG."""
    parsed = {name: parse_config(name, value) for name, value in configs.items()}
    least, most = (
        int(parsed.get(name) or TOPIC_CONFIGS[name].default or 0)
        for name in ("min.compaction.lag.ms", "max.compaction.lag.ms")
    )
    if least > most:
        raise KafkaError(
            ErrorCode.INVALID_CONFIG, f"min.compaction.lag.ms ({least}) must not exceed max.compaction.lag.ms ({most})."
        )
    return parsed


def parse_config(name: str, value: ConfigValue | None) -> str:
    """Check and normalise the value of a topic config. Raises INVALID_CONFIG."""
    return _parse(TOPIC_CONFIGS, "topic", name, value)


def parse_group_config(name: str, value: str | None) -> str:
    """Check and normalise the value of a group config. Raises INVALID_CONFIG."""
    return _parse(GROUP_CONFIGS, "group", name, value)


CERTIFICATE = re.compile(r"(listener\.name\.[^.]+\.)?ssl\.(keystore|truststore|key)\.")
HIDDEN = "[hidden]"
"""Stands for the value of an unknown broker config, which can be a password. Kafka's tools show the same."""


def parse_broker_config(name: str, value: str | None) -> str:
    """Check and normalise the value of a dynamic broker config. Raises INVALID_REQUEST, as Kafka does.

    Unknown configs are accepted unchanged, because clients can set configs for their own plugins. Those of certificates
    are rejected: who changes them must not believe that the workers have the new certificate.
    """
    if CERTIFICATE.match(name):
        raise KafkaError(
            ErrorCode.INVALID_REQUEST,
            f"{name} has no effect. Workers read their certificate from tls_cert_file and tls_key_file, and the CAs of"
            " clients from tls_client_ca_file. Replace these files; no restart is necessary.",
        )
    if name not in BROKER_CONFIGS:
        if value is None or len(value) > UNKNOWN_VALUE_MAX:
            message = f"{name} needs a value of at most {UNKNOWN_VALUE_MAX:,} characters."
            raise KafkaError(ErrorCode.INVALID_REQUEST, message)
        return value
    try:
        parsed = _parse(BROKER_CONFIGS, "broker", name, value)
    except KafkaError as error:
        raise KafkaError(ErrorCode.INVALID_REQUEST, error.message) from None
    config = BROKER_CONFIGS[name]
    if not config.dynamic:
        fix = "RedBroker sets it itself."
        if config.synonyms:
            fix = f"Set {config.synonyms[0].name} instead."
        elif config.setting:
            fix = f"Change the setting {config.setting} of the workers, and restart them."
        raise KafkaError(ErrorCode.INVALID_REQUEST, f"{name} cannot be changed by clients. {fix}")
    return parsed


def check_topic_config(name: str) -> None:
    """Raise INVALID_CONFIG if there is no topic config of this name."""
    _find(TOPIC_CONFIGS, "topic", name)


def _find(table: Mapping[str, Config], kind: str, name: str) -> Config:
    config = table.get(name)
    if config is None:
        bare = str(name).removeprefix("log.") if kind == "topic" else str(name)  # log.retention.hours of brokers
        raise KafkaError(ErrorCode.INVALID_CONFIG, f"{name} is not a {kind} config{did_you_mean(bare, table)}")
    return config


def _parse(table: Mapping[str, Config], kind: str, name: str, value: ConfigValue | None) -> str:
    config = _find(table, kind, name)
    if value is None:
        raise KafkaError(ErrorCode.INVALID_CONFIG, f"{name} needs a value.")
    try:
        return config.check(as_text(value).strip())
    except ValueError as reason:
        shown = f"{value!r:.100}"
        sentence = str(reason)
        if sentence == NO_WHOLE_NUMBER and isinstance(value, str):
            sentence += UNITS.get(name.rpartition(".")[2], "")
        elif isinstance(value, timedelta) and name.endswith(".ms"):  # `without_units` has converted all others
            sentence = 'expected 0, or at least "1ms"'
        raise KafkaError(ErrorCode.INVALID_CONFIG, f"{name} = {shown} is wrong: {sentence}.") from None


def as_text(value: object) -> str:
    """Return a value as Kafka writes it. Raises ValueError for a type that Kafka does not have."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, str | int | float):
        return str(value)
    if isinstance(value, list | tuple) and all(isinstance(each, str) for each in value):
        return ",".join(value)
    raise ValueError("expected a string, a number, a boolean or a list of strings")


# --- values in effect -----------------------------------------------------------------------------------------


def topic_default(name: str, dynamic: Mapping[str, str], static: Mapping[str, str]) -> str:
    """The value of a topic config for topics that do not set it."""
    config = TOPIC_CONFIGS[name]
    for values in (dynamic, static):
        for synonym in config.synonyms:
            if (value := values.get(synonym.name)) is not None:
                return value if synonym.factor == 1 else str(int(value) * synonym.factor)
    return config.default or ""


def topic_defaults(dynamic: Mapping[str, str], static: Mapping[str, str]) -> dict[str, str]:
    """The values of all topic configs for topics that do not set them.

    `min.insync.replicas` is missing if no broker config sets it: then the number of Redis replicas decides.
    """
    values = {name: topic_default(name, dynamic, static) for name in TOPIC_CONFIGS}
    if "min.insync.replicas" not in {*dynamic, *static}:
        del values["min.insync.replicas"]
    return values


def static_configs(settings: object, **more: str) -> dict[str, str]:
    """The broker configs that a worker's settings change from Kafka's defaults, and such group configs.

    `more` adds configs that are not settings: `node_id` for node.id, `listeners`, …
    """
    values = {name.replace("_", "."): value for name, value in more.items()}
    own = {name: config for name, config in GROUP_CONFIGS.items() if not config.synonyms}
    configs = {**BROKER_CONFIGS, **own}
    for config in configs.values():
        value = getattr(settings, config.setting) if config.setting else None
        if value is not None:
            values[config.name] = as_text(value)
    return {name: value for name, value in values.items() if value != configs[name].default}


def group_settings(configs: Mapping[str, str]) -> dict[str, int | bool | str]:
    """The settings that a group's configs replace."""
    replaced = {}
    for name, value in configs.items():
        config = GROUP_CONFIGS[name]
        if config.setting:
            replaced[config.setting] = TYPES.get(config.type, str)(value)
    return replaced


# --- describe -------------------------------------------------------------------------------------------------


def describe_topic(
    overrides: Mapping[str, str], dynamic: Mapping[str, str], static: Mapping[str, str]
) -> list[Described]:
    """All topic configs of a topic that sets `overrides`."""
    described = []
    for config in TOPIC_CONFIGS.values():
        sources = _sources(config.synonyms, dynamic, static)
        value = topic_default(config.name, dynamic, static)
        if config.name in overrides:
            value = overrides[config.name]
            sources = [Source(config.name, value, ConfigSource.TOPIC), *sources]
        described.append(_described(config, sources)._replace(value=value))
    return described


def describe_broker(dynamic: Mapping[str, str], static: Mapping[str, str]) -> list[Described]:
    """All broker configs, and the unknown ones that clients have set."""
    unknown = [
        Config(name, ConfigType.UNKNOWN, None, "Not a config of RedBroker.", any_text, dynamic=False)
        for name in dynamic
        if name not in BROKER_CONFIGS
    ]
    return [
        _described(config, _sources(config.synonyms or (Synonym(config.name),), dynamic, static, config.name))
        for config in (*BROKER_CONFIGS.values(), *unknown)
    ]


def describe_group(
    overrides: Mapping[str, str], dynamic: Mapping[str, str], static: Mapping[str, str]
) -> list[Described]:
    """All group configs of a group that sets `overrides`."""
    described = []
    for config in GROUP_CONFIGS.values():
        broker = config.synonyms[0].name if config.synonyms else config.name
        sources = [
            Source(name, values[name], source)
            for name, values, source in (
                (config.name, overrides, ConfigSource.GROUP),
                *([(RULES[config.setting], dynamic, ConfigSource.DYNAMIC_DEFAULT_BROKER)] if config.setting else []),
                (broker, static, ConfigSource.STATIC_BROKER),
                (broker, {broker: config.default}, ConfigSource.DEFAULT),
            )
            if name in values
        ]
        described.append(_described(config, sources))
    return described


def _described(config: Config, sources: Sequence[Source]) -> Described:
    """A config with the value of its first source."""
    _, value, source = sources[0] if sources else Source(config.name, None, ConfigSource.DEFAULT)
    return Described(config.name, value, source, config.type, config.documentation, not config.dynamic, tuple(sources))


def _sources(
    synonyms: Sequence[Synonym], dynamic: Mapping[str, str], static: Mapping[str, str], first: str = ""
) -> list[Source]:
    """The places that set one of these broker configs, strongest first: dynamic, static, defaults.

    As in Kafka, the list begins with `first` (by default, the first synonym). Stronger places are left out, and the
    list is empty if `first` has no value.
    """
    names = [synonym.name for synonym in synonyms]
    known = [BROKER_CONFIGS[name] for name in names if name in BROKER_CONFIGS]
    defaults = {config.name: config.default for config in known if config.default is not None}
    sources = [
        Source(name, values[name], source)
        for values, source in (
            (dynamic, ConfigSource.DYNAMIC_DEFAULT_BROKER),
            (static, ConfigSource.STATIC_BROKER),
            (defaults, ConfigSource.DEFAULT),
        )
        for name in names
        if name in values
    ]
    return list(dropwhile(lambda each: each.name != (first or names[0]), sources))
