"""Broker configs that clients can change in Kafka, and that have no counterpart in RedBroker.

Tools read and set them, so they have Kafka's types and defaults. Those of listeners, logins, TLS and plugins are not
here: a worker would show values that it does not use for security.
"""

from collections.abc import Mapping

from redbroker.settings.kafka_configs.types import (
    INT_MAX,
    LONG_MAX,
    Check,
    Config,
    ConfigType,
    accept_any,
    check_boolean,
    check_decimal,
    make_integer_check,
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


def _define(name: str, type_: ConfigType, default: object, reason: str, minimum: int = 1) -> Config:
    """Define a config whose documentation says why it has no effect. `minimum` applies to integers."""
    check: Check
    if type_ is BOOLEAN:
        check = check_boolean
    elif type_ is DOUBLE:
        check = check_decimal
    else:
        check = make_integer_check(type_, minimum)
    default_string = None if default is None else str(default)
    return Config(name, type_, default_string, f"No effect: {reason}.", check)


WITHOUT_EFFECT: Mapping[str, Config] = {
    config.name: config
    for config in (
        _define("background.threads", INT, 10, _THREADS),
        Config(
            "cordoned.log.dirs", ConfigType.LIST, default="", documentation=f"No effect: {_WORKERS}.", check=accept_any
        ),
        _define("follower.fetch.last.tiered.offset.enable", BOOLEAN, "false", "Redis replicates the data"),
        _define("follower.replication.throttled.rate", LONG, None, _MOVES, minimum=0),
        _define("group.coordinator.cached.buffer.max.bytes", INT, 1_048_588, _BUFFERS, minimum=524_288),
        _define("leader.replication.throttled.rate", LONG, None, _MOVES, minimum=0),
        _define("log.cleaner.io.buffer.load.factor", DOUBLE, 0.9, _CLEANER),
        _define("log.cleaner.io.buffer.size", INT, 524_288, _CLEANER, minimum=0),
        _define("log.cleaner.io.max.bytes.per.second", DOUBLE, "1.7976931348623157E308", _CLEANER),
        _define("log.cleaner.threads", INT, 1, _CLEANER),
        _define("max.connection.creation.rate", INT, INT_MAX, "set the quota connection_creation_rate instead"),
        _define("num.io.threads", INT, 8, _THREADS),
        _define("num.network.threads", INT, 3, _THREADS),
        _define("num.recovery.threads.per.data.dir", INT, 2, "workers store nothing"),
        _define("num.replica.fetchers", INT, 1, "Redis replicates the data"),
        _define("remote.fetch.max.wait.ms", INT, 500, _TIER),
        _define("remote.list.offsets.request.timeout.ms", LONG, 30_000, _TIER),
        _define("remote.log.index.file.cache.total.size.bytes", LONG, 1_073_741_824, _TIER),
        _define("remote.log.manager.copier.thread.pool.size", INT, 10, _TIER),
        _define("remote.log.manager.copy.max.bytes.per.second", LONG, LONG_MAX, _TIER),
        _define("remote.log.manager.expiration.thread.pool.size", INT, 10, _TIER),
        _define("remote.log.manager.fetch.max.bytes.per.second", LONG, LONG_MAX, _TIER),
        _define("remote.log.manager.follower.thread.pool.size", INT, 2, _TIER),
        _define("remote.log.reader.threads", INT, 10, _TIER),
        _define("replica.alter.log.dirs.io.max.bytes.per.second", LONG, None, _MOVES, minimum=0),
        _define("share.coordinator.cached.buffer.max.bytes", INT, 1_048_588, _BUFFERS, minimum=524_288),
        _define("transaction.partition.verification.enable", BOOLEAN, "true", "workers always verify partitions"),
    )
}
TOPIC_CONFIGS_WITHOUT_EFFECT = frozenset(
    {
        "file.delete.delay.ms",
        "flush.messages",
        "flush.ms",
        "follower.replication.throttled.replicas",
        "index.interval.bytes",
        "leader.replication.throttled.replicas",
        "max.decompressed.message.bytes",
        "preallocate",
        "remote.copy.lag.bytes",
        "remote.copy.lag.ms",
        "segment.bytes",
        "segment.index.bytes",
        "segment.jitter.ms",
        "unclean.leader.election.enable",
    }
)
"""The configs of a topic that are stored and change nothing. Their documentation in `TOPIC_CONFIGS` says why."""
