"""The rules of the cluster for operators: their present values, and the processes that have other ones.

A rule is a setting that the cluster can store as a broker config, so that all processes use the same value.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Literal, TypedDict

from redbroker.engine.health.findings import Finding
from redbroker.engine.metadata.own_rules import Values, format_set_command
from redbroker.settings.config import DEFAULTS
from redbroker.settings.kafka_configs.tables import RULES
from redbroker.settings.kafka_configs.values import format_config_value

if TYPE_CHECKING:
    from redbroker.engine import Engine

NAMED_PROCESSES_MAX = 3

RULE_DEFAULTS = {
    config: None if DEFAULTS[setting] is None else format_config_value(DEFAULTS[setting])
    for setting, config in RULES.items()
}
"""RedBroker's default of each rule. Some differ from Kafka's."""


class RuleRow(TypedDict):
    """A broker config and its present value."""

    config: str
    value: str | None
    source: Literal["cluster", "default"]
    own_settings: dict[str, list[str]]
    """The processes that have this rule among their own settings, by their value."""


class ChangeRow(TypedDict):
    """A broker config that a command has changed, with both values for people."""

    config: str
    before: str
    after: str


def build_rule_rows(stored: Mapping[str, str], own_settings: Values) -> list[RuleRow]:
    """Return a row for each rule, and for each other broker config that is `stored` in the cluster, sorted by name.

    A rule is a setting that the cluster can store as a broker config, so that all processes use the same value.
    `own_settings` is config -> value -> the processes that have this value among their own settings.
    """
    values = {**RULE_DEFAULTS, **stored}
    return [
        {
            "config": name,
            "value": value,
            "source": "cluster" if name in stored else "default",
            "own_settings": own_settings.get(name, {}),
        }
        for name, value in sorted(values.items())
    ]


def build_change_rows(before: Mapping[str, str], after: Mapping[str, str]) -> list[ChangeRow]:
    """Return a row for each broker config whose stored value differs, sorted by name."""
    names = sorted(name for name in {*before, *after} if before.get(name) != after.get(name))
    return [
        {"config": name, "before": _format_value(name, before), "after": _format_value(name, after)} for name in names
    ]


def _format_value(name: str, stored: Mapping[str, str]) -> str:
    """Return the stored value of a config. Without one, return `12 (default)`, or `default` if that is not known."""
    if name in stored:
        return stored[name]
    default = RULE_DEFAULTS.get(name)
    return f"{default} (default)" if default else "default"


def format_process_names(processes: Sequence[str]) -> str:
    """Join the first few names, and count the others: `a, b, c and 2 more`."""
    names = ", ".join(processes[:NAMED_PROCESSES_MAX])
    other_count = len(processes) - NAMED_PROCESSES_MAX
    return f"{names} and {other_count} more" if other_count > 0 else names


def check_rules(engine: Engine, own_settings: Values) -> Iterator[Finding]:
    """Find processes whose settings disagree with the rules of the cluster, or with each other.

    A rule is a setting that the cluster can store as a broker config, so that all processes use the same value.
    `own_settings` is config -> value -> the processes that have this value among their own settings.

    If the cluster stores no value, but all workers have the same setting, the finding has the level "advice". That
    setup works, so `doctor --strict` accepts it.
    """
    stored = engine.topics.configs.broker
    workers = {f"worker {worker.host}:{worker.port}" for worker in engine.workers.live()}
    for setting, config in RULES.items():
        processes_by_value = own_settings.get(config, {})
        has_one_value = len(processes_by_value) == 1
        workers_without_setting = workers.difference(*processes_by_value.values())
        for value, processes in processes_by_value.items():
            if config not in stored:
                yield Finding(
                    level="advice" if has_one_value and not workers_without_setting else "note",
                    server=format_process_names(processes),
                    sentence=f"{setting} is {value} here, and the cluster has no value",
                    loses="apps, commands and workers without this setting use another one",
                    fix=format_set_command(config, value if has_one_value else "VALUE"),
                )
            elif value != stored[config]:
                yield Finding(
                    level="note",
                    server=format_process_names(processes),
                    sentence=f"{setting} is {value} here, but the cluster has {config}={stored[config]}",
                    loses="the setting has no effect",
                    fix="remove the setting",
                )
