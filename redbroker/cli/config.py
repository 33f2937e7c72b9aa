"""`redbroker cluster config`: the broker configs, which apply to all workers and apps.

`redbroker config` shows only those that are set, or those of a group. Neither needs a worker.
"""

import sys
from collections.abc import Mapping
from dataclasses import replace
from difflib import get_close_matches
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from redbroker.admin.names import check_unquoted
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.errors import ErrorCode, KafkaError, UsageError, suggest_similar_name
from redbroker.base.logs import escape_controls
from redbroker.base.units import format_count
from redbroker.cli.completion import complete_groups
from redbroker.cli.output import print_rows
from redbroker.cli.running import load_redis_settings
from redbroker.cli.shared import (
    DryRunOption,
    Format,
    FormatOption,
    StorageOption,
    YesOption,
    confirm_losses,
    parse_pairs,
    run_with_engine,
)
from redbroker.engine.storage_url import format_storage_name
from redbroker.settings.config import ENV_PREFIX, Settings, normalise_setting_name
from redbroker.settings.kafka_configs.tables import BROKER_CONFIGS, RULES
from redbroker.settings.kafka_configs.values import HIDDEN, build_static_configs, resolve_topic_defaults, without_units

if TYPE_CHECKING:
    from redbroker.admin.rules import RuleRow
    from redbroker.engine import Engine
    from redbroker.engine.metadata.own_rules import Values

SetOption = Annotated[list[str], typer.Option("--set", metavar="NAME=VALUE", help="For example log.retention.ms=2d.")]
UnsetOption = Annotated[list[str], typer.Option("--unset", metavar="NAME", help="Use the default again.")]
TYPO_CHECKS_MAX = 200  # the search for each takes milliseconds
TYPO_SIMILARITY = 0.94
"""How similar a misspelt name is. Files of Kafka have many other names that are a little less similar."""


def command(
    group: Annotated[
        str | None,
        typer.Option(
            "--group", "-g", metavar="GROUP", help="The configs of this group.", autocompletion=complete_groups
        ),
    ] = None,
    assignments: SetOption = [],  # noqa: B006  typer copies it
    unset: UnsetOption = [],  # noqa: B006
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Show or change the configs of a group, or the broker configs that are set (see `cluster config`)."""
    changes = parse_pairs(assignments, "--set")
    if group:
        check_unquoted(group, "--group")
    settings = load_redis_settings(storage)
    if group is None and not _confirm_broker_configs(settings, changes, unset, yes=yes, dry_run=dry_run):
        return

    async def change_configs(engine: Engine) -> dict[str, str]:
        """Change the configs of the group, or else those of the broker. Return all that are set afterwards."""
        if group is None:
            return await _change_broker_configs(engine, changes, unset, dry_run=dry_run)
        after = _preview_change(engine.topics.configs.get_group_configs(group), without_units(changes), unset)
        await engine.topics.configs.change_group(group, without_units(changes), unset, validate_only=dry_run)
        return after

    configs = run_with_engine(settings, change_configs)
    if dry_run and output is Format.TEXT:
        print("dry run: nothing was changed. The configs would be:")
    rows = [{"config": name, "value": value} for name, value in sorted(configs.items())]
    print_rows(rows, output, if_empty="all have their defaults")


def configure_cluster(
    assignments: SetOption = [],  # noqa: B006  typer copies it
    unset: UnsetOption = [],  # noqa: B006
    load: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Set those in a file: settings (TOML, .env), server.properties or JSON."),
    ] = None,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Show or change the rules of the cluster and other broker configs. They apply to all workers and apps at once."""
    from redbroker.admin.config_files import to_config_name
    from redbroker.admin.rules import build_change_rows, build_rule_rows

    settings = load_redis_settings(storage)
    loaded = {} if load is None else _load_config_file(load, settings, storage_is_given=storage is not None)
    unset_names = {to_config_name(name) for name in unset}
    changes = {name: value for name, value in loaded.items() if name not in unset_names}
    changes |= parse_pairs(assignments, "--set")
    if not _confirm_broker_configs(settings, changes, unset, yes=yes, dry_run=dry_run):
        return

    async def change_configs(engine: Engine) -> tuple[dict[str, str], dict[str, str], Values]:
        """Change the broker configs, and return them as they were before and as they are after the change.

        The third result lists the running processes that have a value for such a config in their own settings.
        """
        before = _hide_unknown_values(engine.topics.configs.broker)
        process_settings = await engine.own_rules.read()
        after = await _change_broker_configs(engine, changes, unset, dry_run=dry_run)
        return before, after, process_settings

    before, after, process_settings = run_with_engine(settings, change_configs)
    if output is Format.JSON:
        print_rows(build_rule_rows(after, process_settings), output)
    elif changes or unset:
        heading = "dry run: nothing was changed in" if dry_run else "storage:"
        print(f"{heading} {format_storage_name(settings.storage_url)}")
        print_rows(build_change_rows(before, after), output, if_empty="the cluster has these values already")
    else:
        rules = build_rule_rows(after, process_settings)
        print_rows([_format_rule(rule, with_own_settings=bool(process_settings)) for rule in rules], output)


def _format_rule(rule: RuleRow, *, with_own_settings: bool) -> dict[str, object]:
    """Return the table row for a rule, which is a broker config that applies to all workers and apps.

    With `with_own_settings`, a last column lists the values that running processes have for it in their own settings.
    """
    from redbroker.admin.rules import format_process_names

    row = dict(rule)
    del row["own_settings"]
    if with_own_settings:
        phrases = [f"{value} in {format_process_names(names)}" for value, names in rule["own_settings"].items()]
        row["own_settings"] = "; ".join(phrases)
    return row


def _load_config_file(path: Path, settings: Settings, *, storage_is_given: bool) -> dict[str, str]:
    """Read a file for `--load`, and return its broker configs. Print a note about its other entries, which are ignored.

    Raises `UsageError` if the file has only other entries, or if it names another storage and --storage is not given.
    """
    from redbroker.admin.config_files import read_file

    configs, other_entries = read_file(path)
    for name, value in other_entries.items():
        setting = normalise_setting_name(name)
        if setting in ("storage_url", "key_prefix") and value != getattr(settings, setting):
            if not storage_is_given:
                fix = f"set {ENV_PREFIX}{setting.upper()} as in the file, or select another cluster with --storage"
                raise UsageError(f"{path} has another {setting} than this command; fix: {fix}")
            print(f"warning: {path} has another {setting} than this command", file=sys.stderr)
    if other_entries:
        _report_ignored_names(list(other_entries))
        if not configs:
            raise UsageError(f"{path} has no config of the cluster; `redbroker cluster config` shows their names")
    return configs


def _report_ignored_names(names: list[str]) -> None:
    """Print which entries of a config file are not loaded, and warn of those that look like a misspelt config.

    The note only counts strings that do not look like names, because they can be parts of passwords.
    """
    from redbroker.admin.config_files import looks_like_name

    shown_names = [name for name in names if looks_like_name(name)]
    if hidden_count := len(names) - len(shown_names):
        shown_names.append(format_count(hidden_count, "other line"))
    print(f"note: not loaded, because the cluster does not store them: {', '.join(shown_names)}", file=sys.stderr)
    unknown_names = [name for name in names if name not in BROKER_CONFIGS]
    for name in unknown_names[:TYPO_CHECKS_MAX]:
        if similar_names := get_close_matches(name[:100], [*RULES, *BROKER_CONFIGS], n=1, cutoff=TYPO_SIMILARITY):
            print(
                escape_controls(f"warning: {name} is not a config; did you mean {similar_names[0]}?"), file=sys.stderr
            )


def _confirm_broker_configs(
    settings: Settings, raw_changes: Mapping[str, str], unset: list[str], *, yes: bool, dry_run: bool
) -> bool:
    """Warn of what new defaults do to the existing topics, and return whether to go on. Raises for a wrong config."""
    from redbroker.admin.config_effects import describe_config_change
    from redbroker.admin.over_redis import OverRedis
    from redbroker.admin.reports.retention import load_all_readers

    async def load_warnings(engine: Engine) -> list[str]:
        configs = await _change_broker_configs(engine, raw_changes, unset, dry_run=True)
        cluster = OverRedis(engine, ADMIN_EXTENSIONS)
        defaults = resolve_topic_defaults(configs, build_static_configs(engine.settings))
        try:
            all_readers = await load_all_readers(engine)
        except KafkaError:  # each topic that changes then says what is unknown
            all_readers = None
        warnings = []
        for name, topic in sorted(engine.topics.all().items()):
            after = replace(topic, defaults=defaults)
            readers = None if all_readers is None else all_readers[name]
            warnings += await describe_config_change(
                cluster, topic, after, broker_configs_after=configs, readers=readers
            )
        return warnings

    warnings = run_with_engine(settings, load_warnings) if raw_changes or unset else []
    return confirm_losses("change the configs of the cluster", warnings, yes=yes, dry_run=dry_run)


async def _change_broker_configs(
    engine: Engine, raw_changes: Mapping[str, str], unset: list[str], *, dry_run: bool
) -> dict[str, str]:
    """Change broker configs, unless this is a dry run. Return all that are set after the change.

    Raises INVALID_CONFIG for an unknown name or a wrong value.
    """
    from redbroker.admin.config_files import parse_broker_configs, to_config_name

    changes = parse_broker_configs(raw_changes)
    unset = [to_config_name(name) for name in unset]
    after = _preview_change(engine.topics.configs.broker, changes, unset)
    # The engine accepts unknown names, because Kafka's clients set them for plugins. This command rejects the first.
    for name in changes.keys() - BROKER_CONFIGS.keys():
        raise KafkaError(
            ErrorCode.INVALID_CONFIG, f"{name} is not a broker config{suggest_similar_name(name, BROKER_CONFIGS)}"
        )
    await engine.topics.configs.change_broker(changes, unset, validate_only=dry_run)
    return _hide_unknown_values(after)


def _hide_unknown_values(configs: Mapping[str, str]) -> dict[str, str]:
    """Return the configs with a placeholder for the value of each unknown one: a plugin's config can be a password."""
    return {name: value if name in BROKER_CONFIGS else HIDDEN for name, value in configs.items()}


def _preview_change(current: Mapping[str, str], changes: Mapping[str, str], unset: list[str]) -> dict[str, str]:
    """Return the configs after a change. Raises INVALID_CONFIG if one in `unset` is not set."""
    for name in unset:
        if name not in current:
            raise KafkaError(ErrorCode.INVALID_CONFIG, f"{name} is not set here{suggest_similar_name(name, current)}")
    return {name: value for name, value in current.items() if name not in unset} | dict(changes)
