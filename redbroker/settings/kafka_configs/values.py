"""Values of configs: parse them, find the defaults in effect, and describe them for DescribeConfigs.

A topic's value is the first of: its own config, the dynamic broker config, the worker's setting, Kafka's default.
`dynamic` and `static` are broker configs by name. Clients set the dynamic ones for all workers, and Redis stores them.
The static ones come from the worker's settings.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta

from redbroker.base.durations import Span, convert_to_unit
from redbroker.base.errors import ErrorCode, KafkaError, suggest_similar_name
from redbroker.base.units import SIZE_EXAMPLES, TIME_EXAMPLES, parse_size_bytes
from redbroker.settings.kafka_configs.tables import BROKER_CONFIGS, GROUP_CONFIGS, RULES, TOPIC_CONFIGS
from redbroker.settings.kafka_configs.types import (
    LONG_MAX,
    Config,
    ConfigDescription,
    ConfigSource,
    ConfigType,
    NoWholeNumber,
    SourcedValue,
    Synonym,
    accept_any,
)

UNKNOWN_VALUE_MAX = 32_767
"""Maximum length of the value of an unknown broker config."""

SETTING_PARSERS: Mapping[ConfigType, Callable[[str], int | bool | str]] = {
    ConfigType.INT: int,
    ConfigType.BOOLEAN: lambda value: value == "true",
}
"""How the value of a group config becomes that of a setting. The other types stay strings."""

UNIT_HINTS = {
    "ms": f" of milliseconds. Commands, the console and the SDK also accept {TIME_EXAMPLES}",
    "bytes": f" of bytes. Commands, the console and the SDK also accept {SIZE_EXAMPLES}",
}
"""The end of the error for a string that is no number, by the last part of a config's name."""

ConfigValue = str | int | float | timedelta | Sequence[str]
"""Python types that a config accepts. They are stored as strings, as in Kafka: see `without_units`."""


# --- parse ----------------------------------------------------------------------------------------------------


def without_units[T](configs: Mapping[str, T]) -> dict[str, T | str]:
    """Return a copy of the configs in which `7d`, a timedelta and `512MiB` are numbers of milliseconds and bytes.

    Commands, the console and the SDK accept units. Kafka's protocol has none. Wrong values stay as they are.
    """
    converted = dict[str, T | str](configs)
    for name, value in configs.items():
        with suppress(ValueError):
            if name.endswith(".ms") and isinstance(value, Span):
                converted[name] = str(convert_to_unit(value, "milliseconds"))
            elif name.endswith(".bytes") and isinstance(value, str):
                nbytes = parse_size_bytes(value)
                if nbytes is not None:
                    converted[name] = str(nbytes)
    return converted


def keep_readable_configs(table: Mapping[str, Config], stored: Mapping[str, str]) -> dict[str, str]:
    """Return the stored configs that are in `table`, with valid values. A later version may have stored others.

    A later version may also have stored a value that this one rejects. It is replaced by the first value for "no limit"
    that the config accepts, so that no records are deleted by mistake. If the config accepts none, it is left out, and
    its default applies.
    """
    unlimited_values = ("-1", str(LONG_MAX), "")
    configs = {}
    for name, stored_value in stored.items():
        if name not in table:
            continue
        for candidate in (stored_value, *unlimited_values):
            with suppress(ValueError):
                configs[name] = table[name].check(candidate)
                break
    return configs


def parse_topic_configs(configs: Mapping[str, ConfigValue | None]) -> dict[str, str]:
    """Check and normalise the configs of a topic. Raises INVALID_CONFIG."""
    parsed = {name: parse_topic_config(name, value) for name, value in configs.items()}

    def get_number(name: str) -> int:
        return int(parsed.get(name) or TOPIC_CONFIGS[name].default or 0)

    min_lag_ms = get_number("min.compaction.lag.ms")
    max_lag_ms = get_number("max.compaction.lag.ms")
    if min_lag_ms > max_lag_ms:
        message = f"min.compaction.lag.ms ({min_lag_ms}) must not exceed max.compaction.lag.ms ({max_lag_ms})."
        raise KafkaError(ErrorCode.INVALID_CONFIG, message)
    return parsed


def parse_topic_config(name: str, value: ConfigValue | None) -> str:
    """Check and normalise the value of a topic config. Raises INVALID_CONFIG."""
    return _parse_value(TOPIC_CONFIGS, "topic", name, value)


def parse_group_config(name: str, value: str | None) -> str:
    """Check and normalise the value of a group config. Raises INVALID_CONFIG."""
    return _parse_value(GROUP_CONFIGS, "group", name, value)


CERTIFICATE_CONFIG = re.compile(r"(listener\.name\.[^.]+\.)?ssl\.(keystore|truststore|key)\.")
HIDDEN = "[hidden]"
"""Stands for the value of an unknown broker config, which can be a password. Kafka's tools show the same."""


def parse_broker_config(name: str, value: str | None) -> str:
    """Check and normalise the value of a dynamic broker config. Raises INVALID_REQUEST, as Kafka does.

    Unknown configs are accepted unchanged, because clients can set configs for their own plugins. Those of certificates
    are rejected: a user who changes them must not believe that the workers have the new certificate.
    """
    if CERTIFICATE_CONFIG.match(name):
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
        parsed = _parse_value(BROKER_CONFIGS, "broker", name, value)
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
    _get_config(TOPIC_CONFIGS, "topic", name)


def _get_config(table: Mapping[str, Config], resource: str, name: str) -> Config:
    """Return the definition of a config. Raises INVALID_CONFIG with a similar name if there is none.

    `resource` is "topic", "group" or "broker", for the message.
    """
    config = table.get(name)
    if config is None:
        misspelt = str(name)
        if resource == "topic":  # users confuse them with broker configs, such as log.retention.hours
            misspelt = misspelt.removeprefix("log.")
        raise KafkaError(
            ErrorCode.INVALID_CONFIG, f"{name} is not a {resource} config{suggest_similar_name(misspelt, table)}"
        )
    return config


def _parse_value(table: Mapping[str, Config], resource: str, name: str, value: ConfigValue | None) -> str:
    """Check a value of the config `name` in `table`, and return it as a normalised string. Raises INVALID_CONFIG.

    `resource` is "topic", "group" or "broker", for the message.
    """
    config = _get_config(table, resource, name)
    if value is None:
        raise KafkaError(ErrorCode.INVALID_CONFIG, f"{name} needs a value.")
    try:
        return config.check(format_config_value(value).strip())
    except ValueError as error:
        reason = str(error)
        if isinstance(error, NoWholeNumber) and isinstance(value, str):
            unit = name.rpartition(".")[2]
            reason += UNIT_HINTS.get(unit, "")
        elif isinstance(value, timedelta) and name.endswith(".ms"):
            # `without_units` converts each valid timedelta to a number beforehand, so this one is invalid.
            reason = 'expected 0, or at least "1ms"'
        raise KafkaError(ErrorCode.INVALID_CONFIG, f"{name} = {value!r:.100} is wrong: {reason}.") from None


def format_config_value(value: object) -> str:
    """Format a value as Kafka writes it: `true`, `5` or `a,b`. Raises ValueError for a type that Kafka lacks."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, str | int | float):
        return str(value)
    if isinstance(value, list | tuple) and all(isinstance(item, str) for item in value):
        return ",".join(value)
    raise ValueError("expected a string, a number, a boolean or a list of strings")


# --- values in effect -----------------------------------------------------------------------------------------


def resolve_topic_default(name: str, dynamic: Mapping[str, str], static: Mapping[str, str]) -> str:
    """Return the value of a topic config for topics that do not set it.

    It comes from the broker configs that clients have set (`dynamic`), else from those that the worker's settings give
    (`static`), else from Kafka's default.
    """
    config = TOPIC_CONFIGS[name]
    for values in (dynamic, static):
        for synonym in config.synonyms:
            value = values.get(synonym.name)
            if value is not None:
                return value if synonym.factor == 1 else str(int(value) * synonym.factor)
    return config.default or ""


def resolve_topic_defaults(dynamic: Mapping[str, str], static: Mapping[str, str]) -> dict[str, str]:
    """Return the values of all topic configs for topics that do not set them.

    `min.insync.replicas` is missing if no broker config sets it: then the number of Redis replicas decides.
    """
    values = {name: resolve_topic_default(name, dynamic, static) for name in TOPIC_CONFIGS}
    if "min.insync.replicas" not in {*dynamic, *static}:
        del values["min.insync.replicas"]
    return values


def build_static_configs(settings: object, **extra_configs: str) -> dict[str, str]:
    """Return a worker's settings as broker and group configs, but only those that differ from Kafka's defaults.

    `extra_configs` adds configs that are not settings, with `_` for `.`: `node_id` for node.id, `listeners`, …
    """
    values = {name.replace("_", "."): value for name, value in extra_configs.items()}
    # These group configs have no broker config as their default, so their setting is listed under their own name.
    group_only_configs = {name: config for name, config in GROUP_CONFIGS.items() if not config.synonyms}
    configs = {**BROKER_CONFIGS, **group_only_configs}
    for config in configs.values():
        value = getattr(settings, config.setting) if config.setting else None
        if value is not None:
            values[config.name] = format_config_value(value)
    return {name: value for name, value in values.items() if value != configs[name].default}


def to_group_settings(configs: Mapping[str, str]) -> dict[str, int | bool | str]:
    """Return the settings that a group's configs override for this group, as `{name of the setting: value}`."""
    overrides = {}
    for name, value in configs.items():
        config = GROUP_CONFIGS[name]
        if config.setting:
            parse = SETTING_PARSERS.get(config.type, str)
            overrides[config.setting] = parse(value)
    return overrides


# --- describe -------------------------------------------------------------------------------------------------


def describe_topic(
    overrides: Mapping[str, str], dynamic: Mapping[str, str], static: Mapping[str, str]
) -> list[ConfigDescription]:
    """Describe all topic configs, with value and sources, for a topic that sets `overrides`.

    `dynamic` are the broker configs that clients have set, and `static` those from the worker's settings.
    """
    described = []
    for config in TOPIC_CONFIGS.values():
        sources = _list_sources(config.synonyms, dynamic, static)
        value = resolve_topic_default(config.name, dynamic, static)
        if config.name in overrides:
            value = overrides[config.name]
            sources = [SourcedValue(config.name, value, ConfigSource.TOPIC), *sources]
        described.append(_describe_config(config, sources)._replace(value=value))
    return described


def describe_broker(dynamic: Mapping[str, str], static: Mapping[str, str]) -> list[ConfigDescription]:
    """Describe all broker configs, with value and sources, and the unknown ones that clients have set.

    `dynamic` are the broker configs that clients have set, and `static` those from the worker's settings.
    """
    unknown_configs = [_define_unknown_config(name) for name in dynamic if name not in BROKER_CONFIGS]
    described = []
    for config in (*BROKER_CONFIGS.values(), *unknown_configs):
        synonyms = config.synonyms or (Synonym(config.name),)
        sources = _list_sources(synonyms, dynamic, static, first_name=config.name)
        described.append(_describe_config(config, sources))
    return described


def _define_unknown_config(name: str) -> Config:
    documentation = "Not a config of RedBroker."
    return Config(name, ConfigType.UNKNOWN, default=None, documentation=documentation, check=accept_any, dynamic=False)


def describe_group(
    overrides: Mapping[str, str], dynamic: Mapping[str, str], static: Mapping[str, str]
) -> list[ConfigDescription]:
    """Describe all group configs, with value and sources, for a group that sets `overrides`.

    `dynamic` are the broker configs that clients have set, and `static` those from the worker's settings.
    """
    described = []
    for config in GROUP_CONFIGS.values():
        sources = []
        if config.name in overrides:
            sources.append(SourcedValue(config.name, overrides[config.name], ConfigSource.GROUP))
        if config.setting:
            rule_name = RULES[config.setting]  # the broker config that sets this setting for the whole cluster
            if rule_name in dynamic:
                sources.append(SourcedValue(rule_name, dynamic[rule_name], ConfigSource.DYNAMIC_DEFAULT_BROKER))
        broker_name = config.synonyms[0].name if config.synonyms else config.name
        if broker_name in static:
            sources.append(SourcedValue(broker_name, static[broker_name], ConfigSource.STATIC_BROKER))
        sources.append(SourcedValue(broker_name, config.default, ConfigSource.DEFAULT))
        described.append(_describe_config(config, sources))
    return described


def _describe_config(config: Config, sources: Sequence[SourcedValue]) -> ConfigDescription:
    """Describe a config with the value of its first source. Without sources, it is unset."""
    strongest = sources[0] if sources else SourcedValue(config.name, value=None, source=ConfigSource.DEFAULT)
    return ConfigDescription(
        name=config.name,
        value=strongest.value,
        source=strongest.source,
        type=config.type,
        documentation=config.documentation,
        read_only=not config.dynamic,
        synonyms=tuple(sources),
    )


def _list_sources(
    synonyms: Sequence[Synonym], dynamic: Mapping[str, str], static: Mapping[str, str], first_name: str | None = None
) -> list[SourcedValue]:
    """Return all values that the broker configs `synonyms` have, each with its source, in order of precedence.

    Values that clients have set (`dynamic`) come first, then those from the worker's settings (`static`), then Kafka's
    defaults. As in Kafka, the list begins with the first value of the config `first_name`, by default the first
    synonym. Entries before it are dropped. If that config has no value, the list is empty.
    """
    names = [synonym.name for synonym in synonyms]
    configs = [BROKER_CONFIGS[name] for name in names if name in BROKER_CONFIGS]
    defaults = {config.name: config.default for config in configs if config.default is not None}
    values_by_level = {
        ConfigSource.DYNAMIC_DEFAULT_BROKER: dynamic,
        ConfigSource.STATIC_BROKER: static,
        ConfigSource.DEFAULT: defaults,
    }
    sources = []
    for level, values in values_by_level.items():
        sources += [SourcedValue(name, values[name], level) for name in names if name in values]
    for index, source in enumerate(sources):
        if source.name == (first_name or names[0]):
            return sources[index:]
    return []
