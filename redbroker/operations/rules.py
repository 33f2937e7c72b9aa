"""The rules of the cluster for operators: their present values, and the processes that have other ones."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from redbroker.engine.metadata.features import FOLLOWS_RULES
from redbroker.engine.metadata.own_rules import Values, set_command
from redbroker.engine.redis.checks import Finding
from redbroker.settings.config import DEFAULTS
from redbroker.settings.kafka_configs.tables import OWN_DYNAMIC, RULES
from redbroker.settings.kafka_configs.values import as_text

if TYPE_CHECKING:
    from redbroker.engine import Engine

NAMED_MAX = 3

DEFAULT_OF = {config: None if DEFAULTS[name] is None else as_text(DEFAULTS[name]) for name, config in RULES.items()}
"""RedBroker's default of each rule. Some differ from Kafka's."""


def rule_rows(stored: Mapping[str, str], own: Values) -> list[dict[str, Any]]:
    """All rules, and the other broker configs that are set."""
    return [
        {
            "config": name,
            "value": value,
            "source": "cluster" if name in stored else "default",
            "own_settings": own.get(name, {}),
        }
        for name, value in sorted({**DEFAULT_OF, **stored}.items())
    ]


def changed_rows(before: Mapping[str, str], after: Mapping[str, str]) -> list[dict[str, str]]:
    """The broker configs that differ, with both values."""

    def shown(name: str, stored: Mapping[str, str]) -> str:
        default = DEFAULT_OF.get(name)
        return stored.get(name, f"{default} (default)" if default else "default")

    names = sorted(name for name in {*before, *after} if before.get(name) != after.get(name))
    return [{"config": name, "before": shown(name, before), "after": shown(name, after)} for name in names]


def some(processes: Sequence[str]) -> str:
    """The first names of processes, and how many others there are."""
    more = len(processes) - NAMED_MAX
    return ", ".join(processes[:NAMED_MAX]) + (f" and {more} more" if more > 0 else "")


def older_workers(engine: Engine) -> list[str]:
    """The live workers whose version uses only its own settings."""
    return [f"{each.host}:{each.port}" for each in engine.workers.live() if FOLLOWS_RULES not in dict(each.features)]


def check_rules(engine: Engine, own: Values) -> Iterator[Finding]:
    """Find processes that disagree with the cluster, or with each other.

    If all workers agree, it is only advice. That was the recommended way, so `doctor --strict` continues to accept it.
    """
    stored = engine.topics.configs.broker
    older = older_workers(engine)
    if older and stored.keys() & OWN_DYNAMIC.keys():
        yield Finding(
            "note",
            some(older),
            "this worker has an older version that does not use the rules of the cluster",
            "it uses its own settings, for example for the retention of offsets",
            "update it",
        )
    workers = {f"worker {each.host}:{each.port}" for each in engine.workers.live()} - {
        f"worker {each}" for each in older
    }
    for name, config in RULES.items():
        values = own.get(config, {})
        without = workers.difference(*values.values())
        for value, processes in values.items():
            if config in stored and value != stored[config]:
                yield Finding(
                    "note",
                    some(processes),
                    f"{name} is {value} here, but the cluster has {config}={stored[config]}",
                    "the setting has no effect",
                    "remove the setting",
                )
            elif config not in stored:
                fix = set_command(config, value) if len(values) == 1 else set_command(config, "VALUE")
                yield Finding(
                    "note" if len(values) > 1 or without else "advice",
                    some(processes),
                    f"{name} is {value} here, and the cluster has no value",
                    "apps, commands and workers without this setting use another one",
                    fix,
                )
