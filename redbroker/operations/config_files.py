"""Reads broker configs as people write them: with the names of settings, with units, and in files."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import orjson

from redbroker.base.errors import ErrorCode, KafkaError, UsageError
from redbroker.base.text_files import as_utf8, env_value, toml_of
from redbroker.settings.config import Settings, setting_name
from redbroker.settings.kafka_configs.tables import BROKER_CONFIGS, RULES
from redbroker.settings.kafka_configs.values import HIDDEN, as_text, without_units
from redbroker.settings.kafka_configs.without_effect import WITHOUT_EFFECT

FILE_BYTES_MAX = 1_048_576
SECTION_CHARACTERS_MAX = 200
LINE = re.compile(r"(?:export\s+|-\s+)?([A-Za-z][\w.-]*)(?:\s*[=:]|\s)(.*)")
NAME = re.compile(r"[a-z]{1,20}([._][a-z]{1,20}){1,9}|[A-Z]{1,20}(_[A-Z]{1,20}){1,9}")
SETTING_OF = {config: name for name, config in RULES.items()}


def config_name(name: str) -> str:
    """Return `num.partitions` for `num_partitions` and `REDBROKER_NUM_PARTITIONS`, and other names unchanged."""
    return RULES.get(setting_name(name), name)


def is_name(text: str) -> bool:
    """Whether a message can show this text. A password in base64 also looks like NAME=VALUE."""
    return setting_name(text) in Settings.model_fields or text in BROKER_CONFIGS or bool(NAME.fullmatch(text))


def broker_configs(given: Mapping[str, str]) -> dict[str, str]:
    """Return names and values as Kafka has them. A rule accepts what its setting does: `7d`, `85%`, `yes`."""
    configs = without_units({config_name(name): value for name, value in given.items()})
    for config in configs.keys() & SETTING_OF.keys():
        with contextlib.suppress(ValueError):  # the engine reports it
            configs[config] = as_text(Settings.model_fields[SETTING_OF[config]].parse(configs[config]))
    return configs


def read_file(path: Path) -> tuple[dict[str, str], dict[str, Any]]:
    """Return the configs in a file that the cluster can store, and all its other values by their names.

    It is a file with settings (TOML or `.env`), Kafka's `server.properties`, or the JSON of `redbroker cluster config`.
    """
    configs = {}
    others = {}
    try:
        pairs = list(_pairs(_text(path), path))
    except RecursionError:
        raise UsageError(f"{path} has too many levels for a file with configs") from None
    for written, value in pairs:
        name = config_name(written)
        config = BROKER_CONFIGS.get(name)
        if config is None or name in WITHOUT_EFFECT or not (config.dynamic or config.synonyms) or value is None:
            others[written] = value
        elif value != "" or config.default == "" or name == RULES["group_share_dlq_prefix"]:  # else it is unset
            try:
                configs[name] = as_text(value)
            except ValueError as reason:
                raise KafkaError(ErrorCode.INVALID_CONFIG, f"{written} in {path} is wrong: {reason}.") from None
    return _in_ms(broker_configs(configs), path), others


def _in_ms(configs: Mapping[str, str], path: Path) -> dict[str, str]:
    """Replace `log.retention.hours` and the like by the config that can be changed. As in Kafka, the finest wins."""
    found = {name: value for name, value in configs.items() if BROKER_CONFIGS[name].dynamic}
    for config in BROKER_CONFIGS.values():
        if config.name in configs and not config.dynamic:
            factor = next(each.factor for each in config.synonyms if each.name == config.name)
            try:
                number = int(config.check(configs[config.name]))
            except ValueError as reason:
                raise KafkaError(ErrorCode.INVALID_CONFIG, f"{config.name} in {path} is wrong: {reason}.") from None
            found.setdefault(config.synonyms[0].name, str(max(-1, number * factor)))
    return found


def _text(path: Path) -> str:
    try:
        with open(os.path.expanduser(path), "rb") as file:
            content = file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise UsageError(f"{path} cannot be read: {error.strerror}") from None
    if len(content) > FILE_BYTES_MAX:
        raise UsageError(f"{path} is too large for a file with configs")
    return as_utf8(content).decode(errors="replace")  # comments can have any encoding


def _pairs(text: str, path: Path) -> Iterator[tuple[str, Any]]:
    """The names and values in a file. Errors show no line, because it can contain a password."""
    with contextlib.suppress(orjson.JSONDecodeError):
        return _of_json(orjson.loads(text), path)
    with contextlib.suppress(ValueError):
        return _flat(toml_of(text))
    return _of_lines(text, path)


def _of_json(value: Any, path: Path) -> Iterator[tuple[str, Any]]:
    if isinstance(value, dict):
        yield from _flat(value)
        return
    for row in value if isinstance(value, list) else [value]:
        if not isinstance(row, dict) or not {"config", "value"} <= row.keys():
            raise UsageError(f'{path} has JSON without configs; fix: write {{"num.partitions": 12}}')
        if row.get("source") != "default":
            yield str(row["config"]), None if row["value"] == HIDDEN else row["value"]


def _flat(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """TOML reads `num.partitions = 12` as a table `num`."""
    for name, value in table.items():
        if isinstance(value, dict):
            yield from _flat(value, f"{prefix}{name}."[:SECTION_CHARACTERS_MAX])  # no config has a longer name
        else:
            yield prefix + name, value


def _of_lines(text: str, path: Path) -> Iterator[tuple[str, str]]:
    parts: list[str] = []
    for number, line in enumerate([*map(str.strip, text.splitlines()), ""], 1):
        if not parts and (not line or line.startswith(("#", "!"))):
            continue
        parts.append(line.removesuffix("\\"))
        if line.endswith("\\"):  # it continues in the next line
            continue
        found = LINE.fullmatch("".join(parts))
        parts = []
        if not found:
            raise UsageError(f"line {number} of {path} is not a config; fix: write NAME=VALUE")
        yield found[1], env_value(found[2])
