"""`redbroker cluster config`: the broker configs, which apply to all workers and apps.

`redbroker config` shows only those that are set, or those of a group. Neither needs a worker.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from difflib import get_close_matches
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from redbroker.cli.completion import group_names
from redbroker.cli.output import show
from redbroker.cli.running import settings_for
from redbroker.cli.shared import DryRunOption, Format, FormatOption, StorageOption, check_plain, pairs, with_engine
from redbroker.errors import ErrorCode, KafkaError, UsageError, did_you_mean
from redbroker.kafka_configs.tables import BROKER_CONFIGS, OWN_DYNAMIC, RULES
from redbroker.kafka_configs.values import HIDDEN, without_units
from redbroker.logs import printable
from redbroker.operations.wording import counted

if TYPE_CHECKING:
    from redbroker.engine import Engine

SetOption = Annotated[list[str], typer.Option("--set", metavar="NAME=VALUE", help="For example log.retention.ms=2d.")]
UnsetOption = Annotated[list[str], typer.Option("--unset", metavar="NAME", help="Use the default again.")]
TYPO = 0.94
"""How similar a misspelt name is. Files of Kafka have many other names that are a little less similar."""
DRY_RUN = "dry run: nothing was changed. The configs would be:"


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
        check_plain(group, "--group")

    async def work(engine: Engine) -> dict[str, str]:
        if group is None:
            return await _change_broker(engine, changes, unset, dry_run=dry_run)
        after = _after(engine.topics.configs.of_group(group), without_units(changes), unset)
        await engine.topics.configs.change_group(group, without_units(changes), unset, validate_only=dry_run)
        return after

    found = with_engine(settings_for(storage), work)
    if dry_run and output is Format.TEXT:
        print(DRY_RUN)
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
    from redbroker.operations.config_files import config_name
    from redbroker.operations.rules import DEFAULT_OF, some

    loaded = {} if load is None else _load(load)
    changes = {name: value for name, value in loaded.items() if name not in map(config_name, unset)} | pairs(
        put, "--set"
    )

    async def work(engine: Engine) -> list[dict[str, Any]]:
        own = await engine.own_rules.read()
        stored = await _change_broker(engine, changes, unset, dry_run=dry_run)
        return [
            {"config": name, "value": value, "source": "cluster" if name in stored else "default",
             "own_settings": own.get(name, {})}
            for name, value in sorted({**DEFAULT_OF, **stored}.items())
        ]  # fmt: skip

    rows = with_engine(settings_for(storage), work)
    if output is Format.TEXT:
        for row in rows:
            row["own_settings"] = "; ".join(f"{value} in {some(names)}" for value, names in row["own_settings"].items())
        if not any(row["own_settings"] for row in rows):
            rows = [{name: row[name] for name in ("config", "value", "source")} for row in rows]
        if dry_run:
            print(DRY_RUN)
    show(rows, output)


def _load(path: Path) -> dict[str, str]:
    """Return the configs in a file, and report its other names."""
    from redbroker.operations.config_files import is_name, read_file

    configs, others = read_file(path)
    if others:
        shown = [name for name in others if is_name(name)]
        shown += [counted(len(others) - len(shown), "other line")] if shown != others else []
        print(f"note: not loaded, because the cluster does not store them: {', '.join(shown)}", file=sys.stderr)
    for name in others:
        if name not in BROKER_CONFIGS and (meant := get_close_matches(name[:100], [*RULES, *BROKER_CONFIGS], 1, TYPO)):
            print(printable(f"warning: {name} is not a config; did you mean {meant[0]}?"), file=sys.stderr)
    if others and not configs:
        raise UsageError(f"{path} has no config of the cluster; `redbroker cluster config` shows their names")
    return configs


async def _change_broker(
    engine: Engine, given: Mapping[str, str], unset: list[str], *, dry_run: bool
) -> dict[str, str]:
    """Change broker configs, and return all that are set then."""
    from redbroker.operations.config_files import broker_configs, config_name
    from redbroker.operations.rules import older_workers, some

    changes, unset = broker_configs(given), [config_name(name) for name in unset]
    after = _after(engine.topics.configs.broker, changes, unset)
    for name in changes.keys() - BROKER_CONFIGS.keys():  # Kafka's clients may set them, for plugins
        raise KafkaError(ErrorCode.INVALID_CONFIG, f"{name} is not a broker config{did_you_mean(name, BROKER_CONFIGS)}")
    await engine.topics.configs.change_broker(changes, unset, validate_only=dry_run)
    if changes.keys() & OWN_DYNAMIC.keys() and (older := older_workers(engine)):
        print(f"warning: these workers use their own settings until you update them: {some(older)}", file=sys.stderr)
    return {name: value if name in BROKER_CONFIGS else HIDDEN for name, value in after.items()}


def _after(now: Mapping[str, str], changes: Mapping[str, str], unset: list[str]) -> dict[str, str]:
    """Return the configs after a change. Raises INVALID_CONFIG if one in `unset` is not set."""
    for name in unset:
        if name not in now:
            raise KafkaError(ErrorCode.INVALID_CONFIG, f"{name} is not set here{did_you_mean(name, now)}")
    return {name: value for name, value in now.items() if name not in unset} | dict(changes)
