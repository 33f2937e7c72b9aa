"""Rules of the cluster that a process still has as its own settings.

Such a process logs where they belong, and stores them in Redis while it runs, so that commands can show them. Other
processes store nothing.
"""

import asyncio
import contextlib
import logging
from collections.abc import Collection, Mapping
from functools import lru_cache
from typing import TYPE_CHECKING

import orjson

from redbroker.base.command_lines import format_command
from redbroker.base.errors import KafkaError
from redbroker.base.periodic import repeat
from redbroker.engine.scripts import script
from redbroker.settings.config import DEFAULTS
from redbroker.settings.kafka_configs.tables import RULES
from redbroker.settings.kafka_configs.values import format_config_value

if TYPE_CHECKING:
    from redbroker.engine.keys import MetaKeys
    from redbroker.engine.lifetime import Lifetime
    from redbroker.engine.metadata.configs import Configs
    from redbroker.engine.storage import Storage

log = logging.getLogger(__name__)

RENEW_S = 20.0
EXPIRATION_MS = 60_000
PROCESSES_MAX = 1_000
LEAVE_S = 0.5
"""How long a process that ends waits for Redis. Otherwise its entry expires."""

Values = dict[str, dict[str, list[str]]]
"""The names of processes, by the broker config and by their value for it."""


def format_set_command(config: str, value: str) -> str:
    """Return the command line that makes this value a rule of the cluster."""
    return format_command("cluster config", options=["--set", f"{config}={value}"])


class OwnRules:
    """Publishes the rules that this process has as its own settings, and reads those of all processes."""

    def __init__(self, storage: Storage, keys: MetaKeys, configs: Configs, lifetime: Lifetime) -> None:
        self._storage = storage
        self._key = keys.own_rules
        self._configs = configs
        self._lifetime = lifetime

    def publish(self, process: str, instance: str = "", excluded: Collection[str] = ()) -> None:
        """Publish in Redis which settings of this process should be set for the whole cluster instead.

        These are the settings in `RULES` that differ from their defaults, except those in `excluded`. The entry stays
        until the engine closes, and replaces an earlier one with the same `process` and `instance`.
        """
        values = {name: getattr(self._configs.own_settings, name) for name in RULES if name not in excluded}
        own_rules = {name: format_config_value(value) for name, value in values.items() if value != DEFAULTS[name]}
        if own_rules:
            self._lifetime.at_end(lambda: self._leave(process + instance))
            self._lifetime.run(self._renew(process + instance, process, own_rules))

    async def read(self) -> Values:
        """Return the running processes with a local setting that belongs in a broker config, by config and value.

        Each process stores its entry with the time at which it expires, so those of dead processes are skipped.
        """
        now_s, _ = await self._storage.call(self._key, "TIME")
        entries: set[tuple[str, str, str]] = set()
        reply = await self._storage.call(self._key, "HGETALL", self._key)
        for stored in reply[1::2]:
            ends_ms, _, entry_json = stored.partition(b" ")
            with contextlib.suppress(AttributeError, KeyError, TypeError, ValueError):  # skip unknown formats
                if int(ends_ms) > int(now_s) * 1000:
                    entry = orjson.loads(entry_json)
                    entries |= {(config, str(value), str(entry["process"])) for config, value in entry["rules"].items()}
        processes: Values = {}
        for config, value, process in sorted(entries):
            processes.setdefault(config, {}).setdefault(value, []).append(process)
        return processes

    async def _renew(self, field: str, process: str, own_rules: Mapping[str, str]) -> None:
        """Store the entry with this process's own settings every `RENEW_S`, so that it does not expire. Never returns.

        It also logs once for each setting that it belongs into the configs of the cluster.
        """
        entry = orjson.dumps({"process": process, "rules": {RULES[name]: value for name, value in own_rules.items()}})

        async def announce() -> None:
            for name, value in own_rules.items():
                _log_once(name, value, self._configs.broker.get(RULES[name]))
            arguments = (field, EXPIRATION_MS, PROCESSES_MAX, entry)
            await self._storage.run(script("announce_rules"), (self._key,), arguments)

        await repeat("The report of the own rules", announce, RENEW_S, first_s=0)

    async def _leave(self, field: str) -> None:
        """Delete this process's entry. Give up after an error or `LEAVE_S`, because it expires anyway."""
        with contextlib.suppress(KafkaError, TimeoutError):
            async with asyncio.timeout(LEAVE_S):
                await self._storage.call(self._key, "HDEL", self._key, field, fail_fast=True)


@lru_cache(1_000)
def _log_once(setting: str, own_value: str, cluster_value: str | None) -> None:
    """Log that a local setting should be set for the whole cluster, or that the cluster's value overrides it.

    `lru_cache` makes each line appear only once in a process, even if it opens clients again and again.
    """
    config = RULES[setting]
    if cluster_value is None:
        log.info(
            "%s=%s applies only to this process. For all: %s", setting, own_value, format_set_command(config, own_value)
        )
    else:
        level = logging.INFO if own_value == cluster_value else logging.WARNING
        message = "%s=%s has no effect, because the cluster has %s=%s. Remove the setting."
        log.log(level, message, setting, own_value, config, cluster_value)
