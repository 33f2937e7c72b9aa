"""Broker configs that clients can change in Kafka, and that have no counterpart in RedBroker.

Tools read and set them, so they have Kafka's types and defaults. Those of listeners, logins, TLS and plugins are not
here: a worker would show values that it does not use for security.
"""

from __future__ import annotations

from collections.abc import Mapping

from redbroker.settings.kafka_configs.types import (
    INT_MAX,
    LONG_MAX,
    Config,
    ConfigType,
    any_text,
    boolean,
    decimal,
    integer,
)

BOOLEAN = ConfigType.BOOLEAN
INT = ConfigType.INT
LONG = ConfigType.LONG
DOUBLE = ConfigType.DOUBLE

_THREADS = "a worker has one event loop. Start more workers instead"
_CLEANER = "a worker compacts one partition at a time, in a limited share of its time"
_TIER = "the workers decide how they use the bucket"
_MOVES = "partitions are never moved"
_WORKERS = "every live worker leads partitions. Stop it instead"
_BUFFERS = "Redis stores the state of groups"


def _config(name: str, type_: ConfigType, default: object, reason: str, least: int = 1) -> Config:
    check = {BOOLEAN: boolean, DOUBLE: decimal}.get(type_) or integer(type_, least)
    return Config(name, type_, None if default is None else str(default), f"No effect: {reason}.", check)


WITHOUT_EFFECT: Mapping[str, Config] = {
    config.name: config
    for config in (
        _config("background.threads", INT, 10, _THREADS),
        Config("cordoned.log.dirs", ConfigType.LIST, "", f"No effect: {_WORKERS}.", any_text),
        _config("follower.fetch.last.tiered.offset.enable", BOOLEAN, "false", "Redis replicates the data"),
        _config("follower.replication.throttled.rate", LONG, None, _MOVES, least=0),
        _config("group.coordinator.cached.buffer.max.bytes", INT, 1_048_588, _BUFFERS, least=524_288),
        _config("leader.replication.throttled.rate", LONG, None, _MOVES, least=0),
        _config("log.cleaner.io.buffer.load.factor", DOUBLE, 0.9, _CLEANER),
        _config("log.cleaner.io.buffer.size", INT, 524_288, _CLEANER, least=0),
        _config("log.cleaner.io.max.bytes.per.second", DOUBLE, "1.7976931348623157E308", _CLEANER),
        _config("log.cleaner.threads", INT, 1, _CLEANER),
        _config("max.connection.creation.rate", INT, INT_MAX, "set the quota connection_creation_rate instead"),
        _config("num.io.threads", INT, 8, _THREADS),
        _config("num.network.threads", INT, 3, _THREADS),
        _config("num.recovery.threads.per.data.dir", INT, 2, "workers store nothing"),
        _config("num.replica.fetchers", INT, 1, "Redis replicates the data"),
        _config("remote.fetch.max.wait.ms", INT, 500, _TIER),
        _config("remote.list.offsets.request.timeout.ms", LONG, 30_000, _TIER),
        _config("remote.log.index.file.cache.total.size.bytes", LONG, 1_073_741_824, _TIER),
        _config("remote.log.manager.copier.thread.pool.size", INT, 10, _TIER),
        _config("remote.log.manager.copy.max.bytes.per.second", LONG, LONG_MAX, _TIER),
        _config("remote.log.manager.expiration.thread.pool.size", INT, 10, _TIER),
        _config("remote.log.manager.fetch.max.bytes.per.second", LONG, LONG_MAX, _TIER),
        _config("remote.log.manager.follower.thread.pool.size", INT, 2, _TIER),
        _config("remote.log.reader.threads", INT, 10, _TIER),
        _config("replica.alter.log.dirs.io.max.bytes.per.second", LONG, None, _MOVES, least=0),
        _config("share.coordinator.cached.buffer.max.bytes", INT, 1_048_588, _BUFFERS, least=524_288),
        _config("transaction.partition.verification.enable", BOOLEAN, "true", "workers always verify partitions"),
    )
}
