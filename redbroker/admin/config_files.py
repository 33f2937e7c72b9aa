"""Reads broker configs as people write them: with the names of settings, with units, and in files."""

import contextlib
import os
import re
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import orjson

from redbroker.base.errors import ErrorCode, KafkaError, UsageError
from redbroker.base.text_files import NotUtf8Error, clean_env_value, decode_text
from redbroker.settings.config import Settings, normalise_setting_name
from redbroker.settings.kafka_configs.tables import BROKER_CONFIGS, RULES
from redbroker.settings.kafka_configs.values import HIDDEN, format_config_value, without_units
from redbroker.settings.kafka_configs.without_effect import WITHOUT_EFFECT

FILE_BYTES_MAX = 1_048_576
SECTION_CHARACTERS_MAX = 200
CONFIG_LINE = re.compile(r"(?:export\s+|-\s+)?([A-Za-z][\w.-]*)(?:\s*[=:]|\s)(.*)")
"""`NAME=VALUE`, `NAME: VALUE` or `NAME VALUE`, perhaps after the `export` of a shell or the `-` of a YAML list."""
NAME_PATTERN = re.compile(r"[a-z]{1,20}([._][a-z]{1,20}){1,9}|[A-Z]{1,20}(_[A-Z]{1,20}){1,9}")
"""Words with dots or underscores between them, such as `log.dirs` or `KAFKA_OPTS`."""
SETTING_BY_CONFIG = {config: setting for setting, config in RULES.items()}
"""The name of the setting for each rule. A rule is a setting that the cluster can store as a broker config."""
UNLIMITED = -1


def to_config_name(name: str) -> str:
    """Return `num.partitions` for `num_partitions` and `REDBROKER_NUM_PARTITIONS`, and other names unchanged."""
    return RULES.get(normalise_setting_name(name), name)


def looks_like_name(string: str) -> bool:
    """Return whether a string looks like the name of a setting or config, so that a message may show it.

    Other strings must not be shown, because they can be secret. For example, a line with a password in base64 can end
    with `=`, and is then parsed as NAME=VALUE with the password as the name.
    """
    if normalise_setting_name(string) in Settings.model_fields or string in BROKER_CONFIGS:
        return True
    return bool(NAME_PATTERN.fullmatch(string))


def parse_broker_configs(typed_configs: Mapping[str, str]) -> dict[str, str]:
    """Convert names and values that a person has typed to those of Kafka's broker configs.

    A config that is also a setting accepts what the setting does: `7d`, `85%`, `yes`.
    """
    configs = without_units({to_config_name(name): value for name, value in typed_configs.items()})
    for config in configs.keys() & SETTING_BY_CONFIG.keys():
        setting = Settings.model_fields[SETTING_BY_CONFIG[config]]
        with contextlib.suppress(ValueError):  # keep a wrong value: the engine rejects it when it is stored
            configs[config] = format_config_value(setting.parse(configs[config]))
    return configs


def read_file(path: Path) -> tuple[dict[str, str], dict[str, Any]]:
    """Return the configs in a file that the cluster can store, and all its other values by their names.

    It is a file with settings (TOML or `.env`), Kafka's `server.properties`, or the JSON of `redbroker cluster config`.
    Raises `UsageError` if it cannot be read, and INVALID_CONFIG for a wrong value.
    """
    try:
        pairs = list(_parse_pairs(_read_content(path), path))
    except RecursionError:
        raise UsageError(f"{path} has too many levels for a file with configs") from None
    configs = {}
    other_values = {}
    for name_in_file, value in pairs:
        name = to_config_name(name_in_file)
        if value is None or not _is_storable(name):
            other_values[name_in_file] = value
            continue
        can_be_empty = BROKER_CONFIGS[name].default == "" or name == RULES["group_share_dlq_prefix"]
        if value == "" and not can_be_empty:  # `NAME=` then means that the config is not set
            continue
        try:
            configs[name] = format_config_value(value)
        except ValueError as reason:
            raise KafkaError(ErrorCode.INVALID_CONFIG, f"{name_in_file} in {path} is wrong: {reason}.") from None
    return _convert_to_ms(parse_broker_configs(configs), path), other_values


def _is_storable(name: str) -> bool:
    """Return whether this is a broker config that has an effect in RedBroker, and that the cluster can store.

    Only dynamic configs are stored. But one with synonyms, such as `log.retention.hours`, can be converted to one.
    """
    config = BROKER_CONFIGS.get(name)
    if config is None or name in WITHOUT_EFFECT:
        return False
    return bool(config.dynamic or config.synonyms)


def _convert_to_ms(configs: Mapping[str, str], path: Path) -> dict[str, str]:
    """Replace configs such as `log.retention.hours` by their synonym in milliseconds: only that one can be stored.

    If there are several synonyms of one config, the one with the smallest unit wins, as in Kafka. `path` is only used
    in the message of INVALID_CONFIG.
    """
    converted = {name: value for name, value in configs.items() if BROKER_CONFIGS[name].dynamic}
    for config in BROKER_CONFIGS.values():
        if config.name not in configs or config.dynamic:
            continue
        ms_per_unit = next(synonym.factor for synonym in config.synonyms if synonym.name == config.name)
        try:
            amount = int(config.check(configs[config.name]))
        except ValueError as reason:
            raise KafkaError(ErrorCode.INVALID_CONFIG, f"{config.name} in {path} is wrong: {reason}.") from None
        name_in_ms = config.synonyms[0].name
        # BROKER_CONFIGS lists smaller units first, so the first value stays. A negative amount means no limit.
        converted.setdefault(name_in_ms, str(max(UNLIMITED, amount * ms_per_unit)))
    return converted


def _read_content(path: Path) -> str:
    """Read a file as a string. Raises `UsageError` if it cannot be read, is too large, or is not UTF-8."""
    try:
        with open(os.path.expanduser(path), "rb") as file:
            content = file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise UsageError(f"{path} cannot be read: {error.strerror}") from None
    if len(content) > FILE_BYTES_MAX:
        raise UsageError(f"{path} is too large for a file with configs")
    try:
        return decode_text(content)
    except NotUtf8Error as error:
        raise UsageError(f"{path} is {error}") from None


def _parse_pairs(content: str, path: Path) -> Iterator[tuple[str, Any]]:
    """Return the names and values in a file: as JSON if it is that, else as TOML, else as lines with NAME=VALUE.

    Errors never show a line, because it can contain a password.
    """
    with contextlib.suppress(orjson.JSONDecodeError):
        return _parse_json(orjson.loads(content), path)
    with contextlib.suppress(ValueError):
        return _flatten(tomllib.loads(content))
    return _parse_lines(content, path)


def _parse_json(document: Any, path: Path) -> Iterator[tuple[str, Any]]:
    """Yield the names and values of a JSON object, or of the list of rows that `redbroker cluster config` prints.

    Rows that show a default are skipped, and a hidden value becomes None.
    """
    if isinstance(document, dict):
        yield from _flatten(document)
        return
    rows = document if isinstance(document, list) else [document]
    for row in rows:
        if not isinstance(row, dict) or "config" not in row or "value" not in row:
            raise UsageError(f'{path} has JSON without configs; fix: write {{"num.partitions": 12}}')
        if row.get("source") != "default":
            value = None if row["value"] == HIDDEN else row["value"]
            yield str(row["config"]), value


def _flatten(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the values of nested tables, with names that are joined by dots.

    TOML reads `num.partitions = 12` as a table `num` with the key `partitions`.
    """
    for name, value in table.items():
        if isinstance(value, dict):
            inner_prefix = f"{prefix}{name}."[:SECTION_CHARACTERS_MAX]  # no config has a longer name
            yield from _flatten(value, inner_prefix)
        else:
            yield prefix + name, value


def _parse_lines(content: str, path: Path) -> Iterator[tuple[str, str]]:
    """Yield the names and values of a `.env` or `.properties` file. Raises `UsageError` for a line that is neither."""
    lines = [line.strip() for line in content.splitlines()]
    lines.append("")  # ends a config whose last line has a backslash
    config_lines: list[str] = []
    for line_number, line in enumerate(lines, start=1):
        is_blank_or_comment = not line or line.startswith(("#", "!"))
        if is_blank_or_comment and not config_lines:
            continue
        config_lines.append(line.removesuffix("\\"))
        if line.endswith("\\"):  # it continues in the next line
            continue
        match = CONFIG_LINE.fullmatch("".join(config_lines))
        config_lines = []
        if not match:
            raise UsageError(f"line {line_number} of {path} is not a config; fix: write NAME=VALUE")
        name, raw_value = match.groups()
        yield name, clean_env_value(raw_value)
