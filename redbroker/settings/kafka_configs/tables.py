"""The tables of all topic, broker and group configs.

Names, types, defaults, limits and synonyms are those of Kafka 4.x (LogConfig, ServerTopicConfigSynonyms, KIP-1030). The
documentation describes what RedBroker does.
"""

import re
from collections.abc import Iterable, Mapping
from itertools import chain

from redbroker.settings.kafka_configs.share_groups import check_auto_offset_reset, check_dead_letter_topic
from redbroker.settings.kafka_configs.types import (
    INT_MAX,
    LONG_MAX,
    Check,
    Config,
    ConfigType,
    Synonym,
    accept_any,
    check_address_limits,
    check_boolean,
    check_ratio,
    make_choice_check,
    make_integer_check,
    make_list_check,
    make_range_check,
)
from redbroker.settings.kafka_configs.without_effect import WITHOUT_EFFECT

MINUTE_MS = 60_000
HOUR_MS = 3_600_000
DECADES_MS = 10**12
DECOMPRESSED_MAX = INT_MAX - 8

BOOLEAN = ConfigType.BOOLEAN
STRING = ConfigType.STRING
INT = ConfigType.INT
SHORT = ConfigType.SHORT
LONG = ConfigType.LONG
DOUBLE = ConfigType.DOUBLE
LIST = ConfigType.LIST

# --- topic configs --------------------------------------------------------------------------------------------


def _check_gzip_level(value: str) -> str:
    """Accept a level from 1 to 9, or -1 for the default of gzip. Raises ValueError otherwise."""
    if value == "-1":
        return value
    check_level = make_range_check(1, 9)
    return check_level(value)


def _check_throttled_replicas(value: str) -> str:
    """Accept `*`, or a list of PARTITION:BROKER, which may be empty. Raises ValueError otherwise."""
    if value not in ("", "*") and not re.fullmatch(r"\d+:\d+(,\s*\d+:\d+)*", value, re.ASCII):
        raise ValueError("expected * or a list of PARTITION:BROKER")
    return value


def _define_topic_config(
    name: str,
    type_: ConfigType,
    *,
    default: object,
    check: Check,
    documentation: str,
    synonyms: Iterable[str | Synonym] = (),
) -> Config:
    """Define a topic config. `synonyms` are the broker configs that set its default, the strongest first."""
    all_synonyms = tuple(Synonym(synonym) if isinstance(synonym, str) else synonym for synonym in synonyms)
    return Config(name, type_, default=str(default), documentation=documentation, check=check, synonyms=all_synonyms)


_SEGMENT = " No effect: Redis Streams have no segment files."
_COPIED = " No effect: the workers decide when they copy records to the bucket."
_FSYNC = " No effect: Redis' setting appendfsync decides."
_REPLICATION = " No effect: Redis replicates the data."

TOPIC_CONFIGS: Mapping[str, Config] = {
    config.name: config
    for config in (
        _define_topic_config(
            "cleanup.policy",
            LIST,
            default="delete",
            check=make_list_check("compact", "delete"),
            documentation="delete: old batches are deleted by age and size. compact: only the last record of each key"
            " is kept. Both can be set.",
            synonyms=["log.cleanup.policy"],
        ),
        _define_topic_config(
            "compression.gzip.level",
            INT,
            default=-1,
            check=_check_gzip_level,
            documentation="Compression level if compression.type is gzip.",
            synonyms=["compression.gzip.level"],
        ),
        _define_topic_config(
            "compression.lz4.level",
            INT,
            default=9,
            check=make_range_check(1, 17),
            documentation="Compression level if compression.type is lz4.",
            synonyms=["compression.lz4.level"],
        ),
        _define_topic_config(
            "compression.type",
            STRING,
            default="producer",
            check=make_choice_check("uncompressed", "zstd", "lz4", "snappy", "gzip", "producer"),
            documentation="Compression of stored batches. producer: as the producer sent them. Otherwise, batches"
            " with another compression are compressed again.",
            synonyms=["compression.type"],
        ),
        _define_topic_config(
            "compression.zstd.level",
            INT,
            default=3,
            check=make_range_check(-131_072, 22),
            documentation="Compression level if compression.type is zstd.",
            synonyms=["compression.zstd.level"],
        ),
        _define_topic_config(
            "delete.retention.ms",
            LONG,
            default=86_400_000,
            check=make_integer_check(LONG, minimum=0),
            documentation="How long a compacted topic keeps tombstones.",
            synonyms=["log.cleaner.delete.retention.ms"],
        ),
        _define_topic_config(
            "errors.deadletterqueue.group.enable",
            BOOLEAN,
            default="false",
            check=check_boolean,
            documentation="Whether share groups can use this topic for dead letters.",
        ),
        _define_topic_config(
            "file.delete.delay.ms",
            LONG,
            default=60_000,
            check=make_integer_check(LONG, minimum=0),
            documentation="How long deleted files stay on the disk." + _SEGMENT,
            synonyms=["log.segment.delete.delay.ms"],
        ),
        _define_topic_config(
            "flush.messages",
            LONG,
            default=LONG_MAX,
            check=make_integer_check(LONG, minimum=1),
            documentation="Number of records between two fsyncs." + _FSYNC,
            synonyms=["log.flush.interval.messages"],
        ),
        _define_topic_config(
            "flush.ms",
            LONG,
            default=LONG_MAX,
            check=make_integer_check(LONG, minimum=0),
            documentation="Time between two fsyncs." + _FSYNC,
            synonyms=["log.flush.interval.ms", "log.flush.scheduler.interval.ms"],
        ),
        _define_topic_config(
            "follower.replication.throttled.replicas",
            LIST,
            default="",
            check=_check_throttled_replicas,
            documentation="Replicas that receive at a limited rate." + _REPLICATION,
        ),
        _define_topic_config(
            "index.interval.bytes",
            INT,
            default=4_096,
            check=make_integer_check(INT, minimum=0),
            documentation="Bytes between two entries of the offset index." + _SEGMENT,
            synonyms=["log.index.interval.bytes"],
        ),
        _define_topic_config(
            "leader.replication.throttled.replicas",
            LIST,
            default="",
            check=_check_throttled_replicas,
            documentation="Replicas that the leader sends to at a limited rate." + _REPLICATION,
        ),
        _define_topic_config(
            "local.retention.bytes",
            LONG,
            default=-2,
            check=make_integer_check(LONG, minimum=-2),
            documentation="Maximum size of a tiered topic's partition in Redis. Older batches are only in the bucket,"
            " up to retention.bytes. -2: as retention.bytes.",
            synonyms=["log.local.retention.bytes"],
        ),
        _define_topic_config(
            "local.retention.ms",
            LONG,
            default=-2,
            check=make_integer_check(LONG, minimum=-2),
            documentation="Maximum age of a tiered topic's batches in Redis. Older ones are only in the bucket, up to"
            " retention.ms. -2: as retention.ms.",
            synonyms=["log.local.retention.ms"],
        ),
        _define_topic_config(
            "max.compaction.lag.ms",
            LONG,
            default=LONG_MAX,
            check=make_integer_check(LONG, minimum=1),
            documentation="Maximum time until a record is compacted.",
            synonyms=["log.cleaner.max.compaction.lag.ms"],
        ),
        _define_topic_config(
            "max.decompressed.message.bytes",
            INT,
            default=DECOMPRESSED_MAX,
            check=make_range_check(1, DECOMPRESSED_MAX),
            documentation="Maximum size of a decompressed record. No effect.",
            synonyms=["max.decompressed.message.bytes"],
        ),
        _define_topic_config(
            "max.message.bytes",
            INT,
            default=1_048_588,
            check=make_integer_check(INT, minimum=0),
            documentation="Maximum size of a record batch, after compression.",
            synonyms=["message.max.bytes"],
        ),
        _define_topic_config(
            "message.timestamp.after.max.ms",
            LONG,
            default=HOUR_MS,
            check=make_integer_check(LONG, minimum=0),
            documentation="How far a record's timestamp can be in the future (only for CreateTime).",
            synonyms=["log.message.timestamp.after.max.ms"],
        ),
        _define_topic_config(
            "message.timestamp.before.max.ms",
            LONG,
            default=LONG_MAX,
            check=make_integer_check(LONG, minimum=0),
            documentation="How far a record's timestamp can be in the past (only for CreateTime).",
            synonyms=["log.message.timestamp.before.max.ms"],
        ),
        _define_topic_config(
            "message.timestamp.type",
            STRING,
            default="CreateTime",
            check=make_choice_check("CreateTime", "LogAppendTime"),
            documentation="CreateTime: records keep the producer's timestamp. LogAppendTime: they get the time of the"
            " append.",
            synonyms=["log.message.timestamp.type"],
        ),
        _define_topic_config(
            "min.cleanable.dirty.ratio",
            DOUBLE,
            default=0.5,
            check=check_ratio,
            documentation="Fraction of new bytes in a log at which a compaction starts.",
            synonyms=["log.cleaner.min.cleanable.ratio"],
        ),
        _define_topic_config(
            "min.compaction.lag.ms",
            LONG,
            default=0,
            check=make_integer_check(LONG, minimum=0),
            documentation="Minimum time until a record is compacted.",
            synonyms=["log.cleaner.min.compaction.lag.ms"],
        ),
        _define_topic_config(
            "min.insync.replicas",
            INT,
            default=1,
            check=make_integer_check(INT, minimum=1),
            documentation="Copies (including the Redis master) that must have a batch before acks=all succeeds.",
            synonyms=["min.insync.replicas"],
        ),
        _define_topic_config(
            "mirror.configs",
            STRING,
            default="{}",
            check=accept_any,
            documentation="The topic's configs in Kafka when `redbroker mirror` copied them last, as JSON.",
        ),
        _define_topic_config(
            "mirror.source",
            STRING,
            default="",
            check=accept_any,
            documentation="The Kafka cluster from which `redbroker mirror` copies this topic, and the topic's id"
            " there. Producers must wait until the mirror is finished.",
        ),
        _define_topic_config(
            "preallocate",
            BOOLEAN,
            default="false",
            check=check_boolean,
            documentation="Whether segment files are allocated in advance." + _SEGMENT,
            synonyms=["log.preallocate"],
        ),
        _define_topic_config(
            "remote.copy.lag.bytes",
            LONG,
            default=-1,
            check=make_integer_check(LONG, minimum=-1),
            documentation="How many newer bytes a tiered topic's batch needs before it is copied." + _COPIED,
            synonyms=["log.remote.copy.lag.bytes"],
        ),
        _define_topic_config(
            "remote.copy.lag.ms",
            LONG,
            default=0,
            check=make_integer_check(LONG, minimum=-1),
            documentation="Age at which a tiered topic's batch is copied." + _COPIED,
            synonyms=["log.remote.copy.lag.ms"],
        ),
        _define_topic_config(
            "remote.log.copy.disable",
            BOOLEAN,
            default="false",
            check=check_boolean,
            documentation="true: new records of a tiered topic are not copied to the bucket. Clients can still read"
            " older ones there.",
        ),
        _define_topic_config(
            "remote.log.delete.on.disable",
            BOOLEAN,
            default="false",
            check=check_boolean,
            documentation="Must be true to change remote.storage.enable to false, because this deletes the topic's"
            " records in the bucket.",
        ),
        _define_topic_config(
            "remote.storage.enable",
            BOOLEAN,
            default="false",
            check=check_boolean,
            documentation="Whether the topic is tiered: Redis has its newest records, and the bucket (setting"
            " tier_url) the older ones. Compacted topics cannot be tiered.",
        ),
        _define_topic_config(
            "retention.bytes",
            LONG,
            default=-1,
            check=make_integer_check(LONG),
            documentation="Maximum size of a partition. If it is exceeded, the oldest batches are deleted. Negative:"
            " no limit.",
            synonyms=["log.retention.bytes"],
        ),
        _define_topic_config(
            "retention.ms",
            LONG,
            default=604_800_000,
            check=make_integer_check(LONG, minimum=-1),
            documentation="Maximum age of batches. Older ones are deleted. -1: no limit.",
            synonyms=[
                "log.retention.ms",
                Synonym("log.retention.minutes", MINUTE_MS),
                Synonym("log.retention.hours", HOUR_MS),
            ],
        ),
        _define_topic_config(
            "segment.bytes",
            INT,
            default=1_073_741_824,
            check=make_integer_check(INT, minimum=1_048_576),
            documentation="Size of a log segment." + _SEGMENT,
            synonyms=["log.segment.bytes"],
        ),
        _define_topic_config(
            "segment.index.bytes",
            INT,
            default=10_485_760,
            check=make_integer_check(INT, minimum=4),
            documentation="Size of a segment's index." + _SEGMENT,
            synonyms=["log.index.size.max.bytes"],
        ),
        _define_topic_config(
            "segment.jitter.ms",
            LONG,
            default=0,
            check=make_integer_check(LONG, minimum=0),
            documentation="Random part of segment.ms." + _SEGMENT,
            synonyms=["log.roll.jitter.ms", Synonym("log.roll.jitter.hours", HOUR_MS)],
        ),
        _define_topic_config(
            "segment.ms",
            LONG,
            default=604_800_000,
            check=make_integer_check(LONG, minimum=1),
            documentation="Time after which new records of a compacted topic are compacted. A large partition below "
            "min.cleanable.dirty.ratio waits at least 7 days.",
            synonyms=["log.roll.ms", Synonym("log.roll.hours", HOUR_MS)],
        ),
        _define_topic_config(
            "unclean.leader.election.enable",
            BOOLEAN,
            default="false",
            check=check_boolean,
            documentation="Whether an out-of-sync replica can become the leader. No effect: Redis elects its masters.",
            synonyms=["unclean.leader.election.enable"],
        ),
    )
}


# --- broker configs -------------------------------------------------------------------------------------------


_SETTING_BY_SYNONYM = {"message.max.bytes": "message_bytes_max", "min.insync.replicas": "min_insync_replicas"}


def _derive_broker_configs(topic_config: Config) -> Iterable[Config]:
    """Yield a broker config for each synonym of a topic config, such as log.retention.hours for retention.ms.

    As in Kafka, clients can change only the first synonym, and only the last one has a default.
    """
    for synonym in topic_config.synonyms:
        if synonym.factor == 1:
            type_ = topic_config.type
            default = topic_config.default
            check = topic_config.check
        else:  # the synonym has a larger unit than the topic config, such as hours instead of milliseconds
            type_ = INT
            default = str(int(topic_config.default or 0) // synonym.factor)
            check = make_integer_check(INT)
        yield Config(
            synonym.name,
            type_,
            default=default if synonym is topic_config.synonyms[-1] else None,
            documentation=f"Default of the topic config {topic_config.name}. {topic_config.documentation}",
            check=check,
            synonyms=topic_config.synonyms,
            setting=_SETTING_BY_SYNONYM.get(synonym.name),
            dynamic=synonym is topic_config.synonyms[0],
        )


def _define_static_config(
    name: str, type_: ConfigType, *, default: object, documentation: str, setting: str | None = None
) -> Config:
    """Define a broker config that clients cannot change. `setting` is the worker's setting with the same meaning."""
    check_by_type = {BOOLEAN: check_boolean, INT: make_integer_check(INT), LONG: make_integer_check(LONG)}
    return Config(
        name,
        type_,
        default=None if default is None else str(default),
        documentation=documentation,
        check=check_by_type.get(type_, accept_any),
        setting=setting,
        dynamic=False,
    )


GROUP_LIMITS: Mapping[str, tuple[int, int]] = {
    "consumer.assignment.interval.ms": (0, 15_000),
    "consumer.heartbeat.interval.ms": (5_000, 15_000),
    "consumer.session.timeout.ms": (45_000, 60_000),
    "share.assignment.interval.ms": (0, 15_000),
    "share.delivery.count.limit": (2, 25),
    "share.heartbeat.interval.ms": (5_000, 15_000),
    "share.partition.max.record.locks": (100, 10_000),
    "share.record.lock.duration.ms": (1_000, HOUR_MS),
    "share.session.timeout.ms": (45_000, 60_000),
    "streams.assignment.interval.ms": (0, 15_000),
    "streams.heartbeat.interval.ms": (5_000, 15_000),
    "streams.session.timeout.ms": (45_000, 60_000),
}
"""Minimum and maximum of group configs. In Kafka, broker configs can change them. Those of locks and deliveries are the
widest that Kafka allows, because jobs can take longer than its default of a minute."""


def _derive_limit_configs() -> Iterable[Config]:
    """Yield two read-only broker configs for each of `GROUP_LIMITS`, such as group.share.min.session.timeout.ms."""
    for name, (minimum, maximum) in GROUP_LIMITS.items():
        protocol, _, rest = name.partition(".")
        yield _define_static_config(
            f"group.{protocol}.min.{rest}", INT, default=minimum, documentation=f"Minimum of the group config {name}."
        )
        yield _define_static_config(
            f"group.{protocol}.max.{rest}", INT, default=maximum, documentation=f"Maximum of the group config {name}."
        )


def _define_rule(name: str, type_: ConfigType, *, default: object, setting: str, documentation: str) -> Config:
    """Define a broker config that clients can change, for a `setting` that must be the same in all processes.

    The config's own check covers only its type. Further limits are in the definition of the setting.
    """
    check_by_type = {
        BOOLEAN: check_boolean,
        DOUBLE: check_ratio,
        INT: make_integer_check(INT),
        LONG: make_range_check(-DECADES_MS, DECADES_MS),
    }
    # Expiration times are declared as INT, but are checked as LONG: an INT holds only 24 days of milliseconds.
    checked_type = LONG if name.endswith(".expiration.ms") else type_
    check = check_by_type.get(checked_type, accept_any)
    return Config(name, type_, default=str(default), documentation=documentation, check=check, setting=setting)


CLUSTER_RULE_CONFIGS: Mapping[str, Config] = {
    config.name: config
    for config in (
        _define_rule(
            "auto.create.topics.enable",
            BOOLEAN,
            default="true",
            setting="auto_create_topics",
            documentation="Create a topic when a client first uses it.",
        ),
        _define_rule(
            "broker.session.timeout.ms",
            INT,
            default=9_000,
            setting="worker_timeout_ms",
            documentation="A worker without a heartbeat for this long is dead.",
        ),
        _define_rule(
            "errors.deadletterqueue.auto.create.topics.enable",
            BOOLEAN,
            default="false",
            setting="group_share_dlq_create",
            documentation="Create the topic for dead letters of a share group if it does not exist.",
        ),
        _define_rule(
            "errors.deadletterqueue.topic.name.prefix",
            STRING,
            default="dlq.",
            setting="group_share_dlq_prefix",
            documentation="Required prefix of the names of dead-letter topics.",
        ),
        _define_rule(
            "group.consumer.assignment.interval.ms",
            INT,
            default=1_000,
            setting="group_consumer_assignment_interval_ms",
            documentation="Minimum time between two assignments of a consumer group.",
        ),
        _define_rule(
            "group.consumer.heartbeat.interval.ms",
            INT,
            default=5_000,
            setting="group_consumer_heartbeat_interval_ms",
            documentation="Heartbeat interval of consumer groups.",
        ),
        _define_rule(
            "group.consumer.migration.policy",
            STRING,
            default="bidirectional",
            setting="group_consumer_migration_policy",
            documentation="Protocol changes that running groups can make.",
        ),
        _define_rule(
            "group.consumer.session.timeout.ms",
            INT,
            default=45_000,
            setting="group_consumer_session_timeout_ms",
            documentation="Session timeout of consumer groups.",
        ),
        _define_rule(
            "group.initial.rebalance.delay.ms",
            INT,
            default=3_000,
            setting="group_initial_rebalance_delay_ms",
            documentation="How long the first rebalance of an empty group waits for more members.",
        ),
        _define_rule(
            "group.max.session.timeout.ms",
            INT,
            default=1_800_000,
            setting="group_max_session_timeout_ms",
            documentation="Maximum session timeout of a classic member.",
        ),
        _define_rule(
            "group.min.session.timeout.ms",
            INT,
            default=6_000,
            setting="group_min_session_timeout_ms",
            documentation="Minimum session timeout of a classic member.",
        ),
        _define_rule(
            "group.share.assignment.interval.ms",
            INT,
            default=1_000,
            setting="group_share_assignment_interval_ms",
            documentation="Minimum time between two assignments of a share group.",
        ),
        _define_rule(
            "group.share.delivery.count.limit",
            INT,
            default=5,
            setting="group_share_delivery_count_limit",
            documentation="Maximum number of deliveries of a record.",
        ),
        _define_rule(
            "group.share.heartbeat.interval.ms",
            INT,
            default=5_000,
            setting="group_share_heartbeat_interval_ms",
            documentation="Heartbeat interval of share groups.",
        ),
        _define_rule(
            "group.share.partition.max.record.locks",
            INT,
            default=2_000,
            setting="group_share_partition_max_record_locks",
            documentation="Maximum number of records of a partition that were delivered and are not finished.",
        ),
        _define_rule(
            "group.share.record.lock.duration.ms",
            INT,
            default=30_000,
            setting="group_share_record_lock_duration_ms",
            documentation="How long a member can handle a record before others receive it.",
        ),
        _define_rule(
            "group.share.session.timeout.ms",
            INT,
            default=45_000,
            setting="group_share_session_timeout_ms",
            documentation="Session timeout of share groups.",
        ),
        _define_rule(
            "group.streams.assignment.interval.ms",
            INT,
            default=1_000,
            setting="group_streams_assignment_interval_ms",
            documentation="Minimum time between two assignments of a streams group.",
        ),
        _define_rule(
            "group.streams.heartbeat.interval.ms",
            INT,
            default=5_000,
            setting="group_streams_heartbeat_interval_ms",
            documentation="Heartbeat interval of streams groups.",
        ),
        _define_rule(
            "group.streams.initial.rebalance.delay.ms",
            INT,
            default=3_000,
            setting="group_streams_initial_rebalance_delay_ms",
            documentation="How long the first assignment of a streams group waits for more members.",
        ),
        _define_rule(
            "group.streams.num.standby.replicas",
            INT,
            default=0,
            setting="group_streams_num_standby_replicas",
            documentation="Standby copies of each task of a streams group.",
        ),
        _define_rule(
            "group.streams.rack.aware.assignment.tags",
            LIST,
            default="",
            setting="group_streams_rack_aware_assignment_tags",
            documentation="Client tags that members of streams groups should have.",
        ),
        _define_rule(
            "group.streams.session.timeout.ms",
            INT,
            default=45_000,
            setting="group_streams_session_timeout_ms",
            documentation="Session timeout of streams groups.",
        ),
        _define_rule(
            "log.retention.check.interval.ms",
            LONG,
            default=300_000,
            setting="retention_check_ms",
            documentation="How often batches older than retention.ms are deleted.",
        ),
        _define_rule(
            "num.partitions",
            INT,
            default=1,
            setting="num_partitions",
            documentation="Default number of partitions of a new topic.",
        ),
        _define_rule(
            "offset.metadata.max.bytes",
            INT,
            default=4_096,
            setting="offset_metadata_characters_max",
            documentation="Maximum length of the metadata of a committed offset.",
        ),
        _define_rule(
            "offsets.retention.minutes",
            INT,
            default=10_080,
            setting="offsets_retention_minutes",
            documentation="How long committed offsets of an empty group are kept.",
        ),
        _define_rule(
            "producer.id.expiration.ms",
            INT,
            default=86_400_000,
            setting="producer_id_expiration_ms",
            documentation="The state of an idempotent producer is deleted when it has sent nothing for this long.",
        ),
        _define_rule(
            "transaction.max.timeout.ms",
            INT,
            default=900_000,
            setting="transaction_timeout_ms_max",
            documentation="Maximum transaction timeout of a producer.",
        ),
        _define_rule(
            "transactional.id.expiration.ms",
            INT,
            default=604_800_000,
            setting="transactional_id_expiration_ms",
            documentation="A transactional id that is unused for this long is deleted.",
        ),
        _define_rule(
            "group.share.auto.offset.reset",
            STRING,
            default="latest",
            setting="group_share_auto_offset_reset",
            documentation="Default of the group config share.auto.offset.reset.",
        ),
        _define_rule(
            "group.share.dlq.copy.records",
            BOOLEAN,
            default="false",
            setting="group_share_dlq_copy_records",
            documentation="Default of the group config errors.deadletterqueue.copy.record.enable.",
        ),
        _define_rule(
            "group.share.dlq.topic",
            STRING,
            default="",
            setting="group_share_dlq_topic",
            documentation="Default of the group config errors.deadletterqueue.topic.name.",
        ),
        _define_rule(
            "group.share.isolation.level",
            STRING,
            default="read_uncommitted",
            setting="group_share_isolation_level",
            documentation="Default of the group config share.isolation.level.",
        ),
        _define_rule(
            "group.share.renewals",
            BOOLEAN,
            default="true",
            setting="group_share_renewals",
            documentation="Default of the group config share.renew.acknowledge.enable.",
        ),
        _define_rule(
            "memory.refuse.share",
            DOUBLE,
            default=0.95,
            setting="memory_refuse_share",
            documentation="Fraction of a Redis master's maxmemory in use at which records are rejected.",
        ),
        _define_rule(
            "memory.throttle.share",
            DOUBLE,
            default=0.85,
            setting="memory_throttle_share",
            documentation="Fraction of a Redis master's maxmemory in use at which producers are slowed down.",
        ),
        _define_rule(
            "tier.object.bytes",
            INT,
            default=33_554_432,
            setting="tier_object_bytes",
            documentation="Records of a partition are copied to the bucket when this many bytes have accumulated.",
        ),
        _define_rule(
            "tier.upload.ms",
            LONG,
            default=3_600_000,
            setting="tier_upload_ms",
            documentation="Records are copied to the bucket at the latest after this time.",
        ),
    )
}
"""Broker configs that only RedBroker can change while it runs (docs/internals/decisions/0028)."""

BROKER_CONFIGS: Mapping[str, Config] = {
    config.name: config
    for config in (
        *chain.from_iterable(map(_derive_broker_configs, TOPIC_CONFIGS.values())),
        *_derive_limit_configs(),
        *CLUSTER_RULE_CONFIGS.values(),
        *WITHOUT_EFFECT.values(),
        _define_static_config(
            "advertised.listeners", LIST, default=None, documentation="Addresses that clients connect to."
        ),
        _define_static_config(
            "authorizer.class.name",
            STRING,
            default="",
            documentation="Class that checks permissions. Empty: everything is allowed.",
        ),
        _define_static_config(
            "auto.leader.rebalance.enable",
            BOOLEAN,
            default="true",
            documentation="Leaders are always spread over the live workers.",
        ),
        _define_static_config(
            "broker.heartbeat.interval.ms",
            INT,
            default=2_000,
            documentation="Time between two heartbeats of a worker.",
            setting="worker_heartbeat_ms",
        ),
        _define_static_config("broker.id", INT, default=-1, documentation="Node id of this worker."),
        _define_static_config(
            "broker.rack", STRING, default=None, documentation="Rack or zone of this worker.", setting="rack"
        ),
        _define_static_config(
            "connections.max.idle.ms",
            LONG,
            default=600_000,
            documentation="A connection without requests for this long is closed.",
            setting="idle_connection_ms",
        ),
        _define_static_config(
            "controlled.shutdown.enable",
            BOOLEAN,
            default="true",
            documentation="A stopping worker finishes its requests, and others take over its partitions.",
        ),
        _define_static_config(
            "default.replication.factor",
            INT,
            default=1,
            documentation="Copies of each partition: a Redis master and its replicas.",
        ),
        _define_static_config(
            "delete.topic.enable", BOOLEAN, default="true", documentation="Clients can delete topics."
        ),
        _define_static_config(
            "fetch.max.bytes",
            INT,
            default=57_671_680,
            documentation="Maximum size of a Fetch response.",
            setting="fetch_bytes_max",
        ),
        _define_static_config(
            "group.consumer.assignors",
            LIST,
            default="uniform,range",
            documentation="Assignors of the consumer protocol.",
        ),
        _define_static_config(
            "group.consumer.max.size",
            INT,
            default=INT_MAX,
            documentation="Maximum number of members of a consumer group.",
            setting="group_consumer_max_size",
        ),
        _define_static_config(
            "group.max.size",
            INT,
            default=INT_MAX,
            documentation="Maximum number of members of a classic group.",
            setting="group_max_size",
        ),
        _define_static_config(
            "group.share.assignors", LIST, default="simple", documentation="Assignor of share groups."
        ),
        _define_static_config(
            "group.share.max.size",
            INT,
            default=200,
            documentation="Maximum number of members of a share group.",
            setting="group_share_max_size",
        ),
        _define_static_config(
            "group.streams.assignors", LIST, default="sticky", documentation="Assignor of streams groups."
        ),
        _define_static_config(
            "listener.security.protocol.map",
            STRING,
            default="PLAINTEXT:PLAINTEXT",
            documentation="Security protocol of each listener.",
        ),
        _define_static_config(
            "listeners", LIST, default="PLAINTEXT://:9092", documentation="Addresses that this worker listens on."
        ),
        Config(
            "log.cleaner.backoff.ms",
            LONG,
            default="15000",
            documentation="How often a worker looks for topics to compact.",
            check=make_integer_check(LONG, minimum=0),
            setting="compaction_check_ms",
        ),
        Config(
            "log.cleaner.dedupe.buffer.size",
            LONG,
            default="134217728",
            documentation="Memory for the keys of one compaction.",
            check=make_integer_check(LONG, minimum=4_096),
            setting="compaction_keys_bytes_max",
        ),
        _define_static_config(
            "log.dir", LIST, default="/tmp/kafka-logs", documentation="The storage URL, without its password."
        ),
        _define_static_config("log.dirs", LIST, default=None, documentation="The storage URL, without its password."),
        Config(
            "max.connections",
            INT,
            default=str(INT_MAX),
            documentation="Maximum number of client connections per worker.",
            check=make_range_check(1, INT_MAX),
            setting="connections_max",
        ),
        Config(
            "max.connections.per.ip",
            INT,
            default=str(INT_MAX),
            documentation="Maximum number of client connections per worker from one address.",
            check=make_range_check(1, INT_MAX),
        ),
        Config(
            "max.connections.per.ip.overrides",
            STRING,
            default="",
            documentation="Other limits than max.connections.per.ip for single addresses: ADDRESS:NUMBER,…",
            check=check_address_limits,
        ),
        _define_static_config(
            "max.incremental.fetch.session.cache.slots",
            INT,
            default=1_000,
            documentation="Maximum number of fetch sessions (KIP-227) that a worker caches.",
            setting="fetch_sessions_max",
        ),
        _define_static_config(
            "max.request.partition.size.limit",
            INT,
            default=2_000,
            documentation="Maximum number of partitions in a DescribeTopicPartitions response.",
        ),
        _define_static_config("node.id", INT, default=None, documentation="Node id of this worker."),
        _define_static_config(
            "offsets.retention.check.interval.ms",
            LONG,
            default=600_000,
            documentation="How often expired offsets are deleted.",
            setting="offsets_retention_check_ms",
        ),
        _define_static_config(
            "offsets.topic.num.partitions",
            INT,
            default=50,
            documentation="Partitions of __consumer_offsets. No effect: Redis hashes store the offsets.",
        ),
        _define_static_config(
            "offsets.topic.replication.factor", SHORT, default=3, documentation="Copies of committed offsets."
        ),
        _define_static_config("process.roles", LIST, default=None, documentation="Roles of this node."),
        _define_static_config(
            "queued.max.request.bytes",
            LONG,
            default=-1,
            documentation="A worker stops reading when its pending requests have this many bytes.",
            setting="frame_bytes_in_flight_max",
        ),
        _define_static_config(
            "queued.max.requests",
            INT,
            default=500,
            documentation="A worker stops reading from a connection that has this many pending requests.",
            setting="requests_in_flight_max",
        ),
        _define_static_config(
            "replica.lag.time.max.ms",
            LONG,
            default=30_000,
            documentation="A replica that is behind for this long is out of sync.",
        ),
        _define_static_config(
            "request.timeout.ms",
            INT,
            default=30_000,
            documentation="Timeout of a Redis call.",
            setting="storage_timeout_ms",
        ),
        _define_static_config(
            "sasl.enabled.mechanisms", LIST, default="GSSAPI", documentation="SASL mechanisms that clients can use."
        ),
        _define_static_config(
            "socket.request.max.bytes",
            INT,
            default=104_857_600,
            documentation="Maximum size of a request.",
            setting="frame_bytes_max",
        ),
        _define_static_config(
            "transaction.state.log.num.partitions", INT, default=50, documentation="Partitions of __transaction_state."
        ),
    )
}

RULES: Mapping[str, str] = {
    str(BROKER_CONFIGS[name].setting): name
    for name in sorted([*CLUSTER_RULE_CONFIGS, "message.max.bytes", "min.insync.replicas"])
}
"""The rules of the cluster: the name of the broker config by the name of the setting."""


# --- group configs --------------------------------------------------------------------------------------------


def _define_group_config(
    name: str,
    type_: ConfigType,
    *,
    default: object,
    documentation: str,
    check: Check | None = None,
    synonym: str | None = None,
    setting: str | None = None,
) -> Config:
    """Define a group config. Without a `check`, it accepts the range in `GROUP_LIMITS`.

    For a group that does not set this config, the broker config `synonym` applies. If Kafka has no such broker config,
    the worker's `setting` applies instead.
    """
    synonyms: tuple[Synonym, ...] = ()
    if synonym is not None:
        synonyms = (Synonym(synonym),)
        if synonym in BROKER_CONFIGS:
            setting = BROKER_CONFIGS[synonym].setting
    return Config(
        name,
        type_,
        default=str(default),
        documentation=documentation,
        check=check or make_range_check(*GROUP_LIMITS[name]),
        synonyms=synonyms,
        setting=setting,
    )


GROUP_CONFIGS: Mapping[str, Config] = {
    config.name: config
    for config in (
        _define_group_config(
            "consumer.assignment.interval.ms",
            INT,
            default=1_000,
            documentation="Minimum time between two assignments of the group. Changes in between are assigned"
            " together.",
            synonym="group.consumer.assignment.interval.ms",
        ),
        _define_group_config(
            "consumer.heartbeat.interval.ms",
            INT,
            default=5_000,
            documentation="Heartbeat interval of the members.",
            synonym="group.consumer.heartbeat.interval.ms",
        ),
        _define_group_config(
            "consumer.session.timeout.ms",
            INT,
            default=45_000,
            documentation="A member without a heartbeat for this long is removed.",
            synonym="group.consumer.session.timeout.ms",
        ),
        _define_group_config(
            "errors.deadletterqueue.copy.record.enable",
            BOOLEAN,
            default="false",
            check=check_boolean,
            documentation="Whether dead letters contain the original key and value, or only headers.",
            setting="group_share_dlq_copy_records",
        ),
        _define_group_config(
            "errors.deadletterqueue.topic.name",
            STRING,
            default="",
            check=check_dead_letter_topic,
            documentation="Topic for dead letters: records that were rejected or delivered too often. Empty: there is"
            " none.",
            setting="group_share_dlq_topic",
        ),
        _define_group_config(
            "queue.dlq",
            STRING,
            default="",
            check=str,
            documentation="Only in RedBroker: the dead-letter topic of a job queue, if it is not NAME.dlq. Its app"
            " sets this.",
        ),
        _define_group_config(
            "queue.dlq.trusted",
            BOOLEAN,
            default="true",
            check=check_boolean,
            documentation="Only in RedBroker: whether workers copy jobs to queue.dlq although Kafka's rules for"
            " dead-letter topics do not admit it. It is false if a client without Create or Write has named the topic.",
        ),
        _define_group_config(
            "queue.keep.ms",
            LONG,
            default=-1,
            check=make_integer_check(LONG, minimum=-1),
            documentation="Only in RedBroker: how long the job queue with this name keeps finished jobs. Its app sets"
            " this. A change also needs AlterConfigs on the topics of the queue.",
        ),
        _define_group_config(
            "queue.paused",
            BOOLEAN,
            default="false",
            check=check_boolean,
            documentation="Only in RedBroker: whether the members of a share group get no records.",
        ),
        _define_group_config(
            "share.assignment.interval.ms",
            INT,
            default=1_000,
            documentation="Minimum time between two assignments of the group. Changes in between are assigned"
            " together.",
            synonym="group.share.assignment.interval.ms",
        ),
        _define_group_config(
            "share.auto.offset.reset",
            STRING,
            default="latest",
            check=check_auto_offset_reset,
            documentation="Where the group starts in a partition that it has not read: earliest, latest or"
            " by_duration:PnDTnHnMn.nS.",
            setting="group_share_auto_offset_reset",
        ),
        _define_group_config(
            "share.delivery.count.limit",
            INT,
            default=5,
            documentation="Maximum number of deliveries of a record.",
            synonym="group.share.delivery.count.limit",
        ),
        _define_group_config(
            "share.heartbeat.interval.ms",
            INT,
            default=5_000,
            documentation="Heartbeat interval of the members.",
            synonym="group.share.heartbeat.interval.ms",
        ),
        _define_group_config(
            "share.isolation.level",
            STRING,
            default="read_uncommitted",
            check=make_choice_check("read_committed", "read_uncommitted"),
            documentation="Whether records of open and aborted transactions are delivered.",
            setting="group_share_isolation_level",
        ),
        _define_group_config(
            "share.partition.max.record.locks",
            INT,
            default=2_000,
            documentation="Maximum number of records of a partition that were delivered and are not finished.",
            synonym="group.share.partition.max.record.locks",
        ),
        _define_group_config(
            "share.record.lock.duration.ms",
            INT,
            default=30_000,
            documentation="How long a member can handle a record before others receive it.",
            synonym="group.share.record.lock.duration.ms",
        ),
        _define_group_config(
            "share.renew.acknowledge.enable",
            BOOLEAN,
            default="true",
            check=check_boolean,
            documentation="Whether a member can renew its lock on a record.",
            setting="group_share_renewals",
        ),
        _define_group_config(
            "share.session.timeout.ms",
            INT,
            default=45_000,
            documentation="A member without a heartbeat for this long is removed.",
            synonym="group.share.session.timeout.ms",
        ),
        _define_group_config(
            "streams.assignment.interval.ms",
            INT,
            default=1_000,
            documentation="Minimum time between two assignments.",
            synonym="group.streams.assignment.interval.ms",
        ),
        _define_group_config(
            "streams.assignor.name",
            STRING,
            default="sticky",
            check=make_choice_check("sticky"),
            documentation="Assignor of tasks.",
            synonym="group.streams.assignors",
        ),
        _define_group_config(
            "streams.heartbeat.interval.ms",
            INT,
            default=5_000,
            documentation="Heartbeat interval of the members.",
            synonym="group.streams.heartbeat.interval.ms",
        ),
        _define_group_config(
            "streams.initial.rebalance.delay.ms",
            INT,
            default=3_000,
            check=make_integer_check(INT, minimum=0),
            documentation="How long the first assignment waits for more members.",
            synonym="group.streams.initial.rebalance.delay.ms",
        ),
        _define_group_config(
            "streams.num.standby.replicas",
            INT,
            default=0,
            check=make_range_check(0, 2),
            documentation="Standby copies of each task.",
            synonym="group.streams.num.standby.replicas",
        ),
        _define_group_config(
            "streams.rack.aware.assignment.tags",
            LIST,
            default="",
            check=accept_any,
            documentation="Client tags that members should have.",
            synonym="group.streams.rack.aware.assignment.tags",
        ),
        _define_group_config(
            "streams.session.timeout.ms",
            INT,
            default=45_000,
            documentation="A member without a heartbeat for this long is removed.",
            synonym="group.streams.session.timeout.ms",
        ),
    )
}
