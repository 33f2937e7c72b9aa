"""`redbroker cluster config`: the broker configs, which apply to all workers and apps.

`redbroker config` shows only those that are set, or those of a group. Neither needs a worker.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from dataclasses import replace
from difflib import get_close_matches
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from redbroker.base.errors import ErrorCode, KafkaError, UsageError, did_you_mean
from redbroker.base.logs import printable
from redbroker.cli.completion import group_names
from redbroker.cli.output import show
from redbroker.cli.running import settings_for
from redbroker.cli.shared import DryRunOption, Format, FormatOption, StorageOption, pairs, warn_of, with_engine
from redbroker.engine.storage_url import storage_name
from redbroker.operations.names import check_unquoted
from redbroker.operations.wording import counted
from redbroker.settings.config import ENV_PREFIX, Settings, setting_name
from redbroker.settings.kafka_configs.tables import BROKER_CONFIGS, OWN_DYNAMIC, RULES
from redbroker.settings.kafka_configs.values import HIDDEN, static_configs, topic_defaults, without_units

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.metadata.own_rules import Values

SetOption = Annotated[list[str], typer.Option("--set", metavar="NAME=VALUE", help="For example log.retention.ms=2d.")]
UnsetOption = Annotated[list[str], typer.Option("--unset", metavar="NAME", help="Use the default again.")]
TYPOS_MAX = 200  # the search for each takes milliseconds
TYPO = 0.94
"""How similar a misspelt name is. Files of Kafka have many other names that are a little less similar."""


def command(
    group: Annotated[
        str | None,
        typer.Option("--group", "-g", metavar="GROUP", help="The configs of this group.", autocompletion=group_names),
    ] = None,
    put: SetOption = [],  # noqa: B006  typer copies it
    unset: UnsetOption = [],  # noqa: B006
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    dry_run: DryRunOption = False,
) -> None:
    """Show or change the configs of a group, or the broker configs that are set (see `cluster config`)."""
    changes = pairs(put, "--set")
    if group:
        check_unquoted(group, "--group")

    async def work(engine: Engine) -> dict[str, str]:
        if group is None:
            return await _change_broker(engine, changes, unset, dry_run=dry_run)
        after = _after(engine.topics.configs.of_group(group), without_units(changes), unset)
        await engine.topics.configs.change_group(group, without_units(changes), unset, validate_only=dry_run)
        return after

    found = with_engine(settings_for(storage), work)
    if dry_run and output is Format.TEXT:
        print("dry run: nothing was changed. The configs would be:")
    rows = [{"config": name, "value": value} for name, value in sorted(found.items())]
    show(rows, output, nothing="all have their defaults")


def of_cluster(
    put: SetOption = [],  # noqa: B006  typer copies it
    unset: UnsetOption = [],  # noqa: B006
    load: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Set those in a file: settings (TOML, .env), server.properties or JSON."),
    ] = None,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    dry_run: DryRunOption = False,
) -> None:
    """Show or change the rules of the cluster and other broker configs. They apply to all workers and apps at once."""
    from redbroker.operations.config_files import to_config_name
    from redbroker.operations.rules import build_change_rows, build_rule_rows, format_process_names

    settings = settings_for(storage)
    loaded = {} if load is None else _load(load, settings, storage_is_given=storage is not None)
    changes = {name: value for name, value in loaded.items() if name not in map(to_config_name, unset)}
    changes |= pairs(put, "--set")

    async def work(engine: Engine) -> tuple[dict[str, str], dict[str, str], Values]:
        before = _visible(engine.topics.configs.broker)
        own = await engine.own_rules.read()
        return before, await _change_broker(engine, changes, unset, dry_run=dry_run), own

    before, after, own = with_engine(settings, work)
    if output is Format.TEXT and (changes or unset):
        print(f"{'dry run: nothing was changed in' if dry_run else 'storage:'} {storage_name(settings.storage_url)}")
        show(build_change_rows(before, after), output, nothing="the cluster has these values already")
        return
    rules = build_rule_rows(after, own)
    rows = [dict(rule) for rule in rules]
    if output is Format.TEXT:
        for row, rule in zip(rows, rules, strict=True):
            named = [f"{value} in {format_process_names(names)}" for value, names in rule["own_settings"].items()]
            del row["own_settings"]
            row |= {"own_settings": "; ".join(named)} if own else {}
    show(rows, output)


def _load(path: Path, settings: Settings, *, storage_is_given: bool) -> dict[str, str]:
    """Return the configs in a file, and report its other names."""
    from redbroker.operations.config_files import looks_like_name, read_file

    configs, others = read_file(path)
    for name, value in others.items():
        if (place := setting_name(name)) in ("storage_url", "key_prefix") and value != getattr(settings, place):
            if not storage_is_given:
                fix = f"set {ENV_PREFIX}{place.upper()} as in the file, or select another cluster with --storage"
                raise UsageError(f"{path} has another {place} than this command; fix: {fix}")
            print(f"warning: {path} has another {place} than this command", file=sys.stderr)
    if others:
        shown = [name for name in others if looks_like_name(name)]
        shown += [counted(len(others) - len(shown), "other line")] if len(shown) < len(others) else []
        print(f"note: not loaded, because the cluster does not store them: {', '.join(shown)}", file=sys.stderr)
    for name in [name for name in others if name not in BROKER_CONFIGS][:TYPOS_MAX]:
        if meant := get_close_matches(name[:100], [*RULES, *BROKER_CONFIGS], 1, TYPO):
            print(printable(f"warning: {name} is not a config; did you mean {meant[0]}?"), file=sys.stderr)
    if others and not configs:
        raise UsageError(f"{path} has no config of the cluster; `redbroker cluster config` shows their names")
    return configs


async def _change_broker(
    engine: Engine, given: Mapping[str, str], unset: list[str], *, dry_run: bool
) -> dict[str, str]:
    """Change broker configs, and return all that are set then."""
    from redbroker.admin.over_redis import OverRedis
    from redbroker.operations.config_files import parse_broker_configs, to_config_name
    from redbroker.operations.rules import format_process_names, list_older_workers

    changes = parse_broker_configs(given)
    unset = [to_config_name(name) for name in unset]
    after = _after(engine.topics.configs.broker, changes, unset)
    for name in changes.keys() - BROKER_CONFIGS.keys():  # Kafka's clients may set them, for plugins
        raise KafkaError(ErrorCode.INVALID_CONFIG, f"{name} is not a broker config{did_you_mean(name, BROKER_CONFIGS)}")
    await engine.topics.configs.change_broker(changes, unset, validate_only=True)
    cluster = OverRedis(engine)
    defaults = topic_defaults(after, static_configs(engine.settings))
    for name, topic in sorted(engine.topics.all().items()) if changes or unset else ():
        await warn_of(cluster, "configure", name, after=replace(topic, defaults=defaults))
    await engine.topics.configs.change_broker(changes, unset, validate_only=dry_run)
    if changes.keys() & OWN_DYNAMIC.keys() and (older := list_older_workers(engine)):
        print(
            f"warning: these workers use their own settings until you update them: {format_process_names(older)}",
            file=sys.stderr,
        )
    return _visible(after)


def _visible(configs: Mapping[str, str]) -> dict[str, str]:
    return {name: value if name in BROKER_CONFIGS else HIDDEN for name, value in configs.items()}


def _after(now: Mapping[str, str], changes: Mapping[str, str], unset: list[str]) -> dict[str, str]:
    """Return the configs after a change. Raises INVALID_CONFIG if one in `unset` is not set."""
    for name in unset:
        if name not in now:
            raise KafkaError(ErrorCode.INVALID_CONFIG, f"{name} is not set here{did_you_mean(name, now)}")
    return {name: value for name, value in now.items() if name not in unset} | dict(changes)
