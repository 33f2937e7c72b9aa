"""The tables of all topic, broker and group configs.

Names, types, defaults, limits and synonyms are those of Kafka 4.x (LogConfig, ServerTopicConfigSynonyms, KIP-1030). The
documentation describes what RedBroker does.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping

from redbroker.settings.kafka_configs.share_groups import auto_offset_reset, dead_letter_topic
from redbroker.settings.kafka_configs.types import (
    INT_MAX,
    LONG_MAX,
    Check,
    Config,
    ConfigType,
    Synonym,
    address_limits,
    any_text,
    boolean,
    integer,
    one_of,
    ratio,
    some_of,
    whole,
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


def _gzip_level(value: str) -> str:
    return value if value == "-1" else whole(1, 9)(value)


def _throttled(value: str) -> str:
    if value not in ("", "*") and not re.fullmatch(r"\d+:\d+(,\s*\d+:\d+)*", value, re.ASCII):
        raise ValueError("expected * or a list of PARTITION:BROKER")
    return value


def _topic(
    name: str,
    type_: ConfigType,
    default: object,
    check: Check | int | None,
    documentation: str,
    *synonyms: str | Synonym,
) -> Config:
    """A topic config. `check` can be the minimum; None allows all numbers of the type."""
    checked = check if callable(check) else integer(type_, check)
    named = tuple(Synonym(each) if isinstance(each, str) else each for each in synonyms)
    return Config(name, type_, str(default), documentation, checked, named)


_SEGMENT = " No effect: Redis Streams have no segment files."
_COPIED = " No effect: the workers decide when they copy records to the bucket."
_FSYNC = " No effect: Redis' setting appendfsync decides."
_REPLICATION = " No effect: Redis replicates the data."

TOPIC_CONFIGS: Mapping[str, Config] = {
    config.name: config
    for config in (
        _topic(
            "cleanup.policy",
            LIST,
            "delete",
            some_of("compact", "delete"),
            "delete: old batches are deleted by age and size. compact: only the last record of each key is kept."
            " Both can be set.",
            "log.cleanup.policy",
        ),
        _topic(
            "compression.gzip.level",
            INT,
            -1,
            _gzip_level,
            "Compression level if compression.type is gzip.",
            "compression.gzip.level",
        ),
        _topic(
            "compression.lz4.level",
            INT,
            9,
            whole(1, 17),
            "Compression level if compression.type is lz4.",
            "compression.lz4.level",
        ),
        _topic(
            "compression.type",
            STRING,
            "producer",
            one_of("uncompressed", "zstd", "lz4", "snappy", "gzip", "producer"),
            "Compression of stored batches. producer: as the producer sent them. Otherwise, batches with another"
            " compression are compressed again.",
            "compression.type",
        ),
        _topic(
            "compression.zstd.level",
            INT,
            3,
            whole(-131_072, 22),
            "Compression level if compression.type is zstd.",
            "compression.zstd.level",
        ),
        _topic(
            "delete.retention.ms",
            LONG,
            86_400_000,
            0,
            "How long a compacted topic keeps tombstones.",
            "log.cleaner.delete.retention.ms",
        ),
        _topic(
            "errors.deadletterqueue.group.enable",
            BOOLEAN,
            "false",
            boolean,
            "Whether share groups can use this topic for dead letters.",
        ),
        _topic(
            "file.delete.delay.ms",
            LONG,
            60_000,
            0,
            "How long deleted files stay on the disk." + _SEGMENT,
            "log.segment.delete.delay.ms",
        ),
        _topic(
            "flush.messages",
            LONG,
            LONG_MAX,
            1,
            "Number of records between two fsyncs." + _FSYNC,
            "log.flush.interval.messages",
        ),
        _topic(
            "flush.ms",
            LONG,
            LONG_MAX,
            0,
            "Time between two fsyncs." + _FSYNC,
            "log.flush.interval.ms",
            "log.flush.scheduler.interval.ms",
        ),
        _topic(
            "follower.replication.throttled.replicas",
            LIST,
            "",
            _throttled,
            "Replicas that receive at a limited rate." + _REPLICATION,
        ),
        _topic(
            "index.interval.bytes",
            INT,
            4_096,
            0,
            "Bytes between two entries of the offset index." + _SEGMENT,
            "log.index.interval.bytes",
        ),
        _topic(
            "leader.replication.throttled.replicas",
            LIST,
            "",
            _throttled,
            "Replicas that the leader sends to at a limited rate." + _REPLICATION,
        ),
        _topic(
            "local.retention.bytes",
            LONG,
            -2,
            -2,
            "Maximum size of a tiered topic's partition in Redis. Older batches are only in the bucket, up to"
            " retention.bytes. -2: as retention.bytes.",
            "log.local.retention.bytes",
        ),
        _topic(
            "local.retention.ms",
            LONG,
            -2,
            -2,
            "Maximum age of a tiered topic's batches in Redis. Older ones are only in the bucket, up to"
            " retention.ms. -2: as retention.ms.",
            "log.local.retention.ms",
        ),
        _topic(
            "max.compaction.lag.ms",
            LONG,
            LONG_MAX,
            1,
            "Maximum time until a record is compacted.",
            "log.cleaner.max.compaction.lag.ms",
        ),
        _topic(
            "max.decompressed.message.bytes",
            INT,
            DECOMPRESSED_MAX,
            whole(1, DECOMPRESSED_MAX),
            "Maximum size of a decompressed record. No effect.",
            "max.decompressed.message.bytes",
        ),
        _topic(
            "max.message.bytes",
            INT,
            1_048_588,
            0,
            "Maximum size of a record batch, after compression.",
            "message.max.bytes",
        ),
        _topic(
            "message.timestamp.after.max.ms",
            LONG,
            HOUR_MS,
            0,
            "How far a record's timestamp can be in the future (only for CreateTime).",
            "log.message.timestamp.after.max.ms",
        ),
        _topic(
            "message.timestamp.before.max.ms",
            LONG,
            LONG_MAX,
            0,
            "How far a record's timestamp can be in the past (only for CreateTime).",
            "log.message.timestamp.before.max.ms",
        ),
        _topic(
            "message.timestamp.type",
            STRING,
            "CreateTime",
            one_of("CreateTime", "LogAppendTime"),
            "CreateTime: records keep the producer's timestamp. LogAppendTime: they get the time of the append.",
            "log.message.timestamp.type",
        ),
        _topic(
            "min.cleanable.dirty.ratio",
            DOUBLE,
            0.5,
            ratio,
            "Share of new bytes in a log at which a compaction starts.",
            "log.cleaner.min.cleanable.ratio",
        ),
        _topic(
            "min.compaction.lag.ms",
            LONG,
            0,
            0,
            "Minimum time until a record is compacted.",
            "log.cleaner.min.compaction.lag.ms",
        ),
        _topic(
            "min.insync.replicas",
            INT,
            1,
            1,
            "Copies (including the Redis master) that must have a batch before acks=all succeeds.",
            "min.insync.replicas",
        ),
        _topic(
            "mirror.configs",
            STRING,
            "{}",
            any_text,
            "The topic's configs in Kafka when `redbroker mirror` copied them last, as JSON.",
        ),
        _topic(
            "mirror.source",
            STRING,
            "",
            any_text,
            "The Kafka cluster from which `redbroker mirror` copies this topic, and the topic's id there. Producers"
            " must wait until the mirror is finished.",
        ),
        _topic(
            "preallocate",
            BOOLEAN,
            "false",
            boolean,
            "Whether segment files are allocated in advance." + _SEGMENT,
            "log.preallocate",
        ),
        _topic(
            "remote.copy.lag.bytes",
            LONG,
            -1,
            -1,
            "How many newer bytes a tiered topic's batch needs before it is copied." + _COPIED,
            "log.remote.copy.lag.bytes",
        ),
        _topic(
            "remote.copy.lag.ms",
            LONG,
            0,
            -1,
            "Age at which a tiered topic's batch is copied." + _COPIED,
            "log.remote.copy.lag.ms",
        ),
        _topic(
            "remote.log.copy.disable",
            BOOLEAN,
            "false",
            boolean,
            "true: new records of a tiered topic are not copied to the bucket. Clients can still read older ones"
            " there.",
        ),
        _topic(
            "remote.log.delete.on.disable",
            BOOLEAN,
            "false",
            boolean,
            "Must be true to change remote.storage.enable to false, because this deletes the topic's records in the"
            " bucket.",
        ),
        _topic(
            "remote.storage.enable",
            BOOLEAN,
            "false",
            boolean,
            "Whether the topic is tiered: Redis has its newest records, and the bucket (setting tier_url) the older"
            " ones. Compacted topics cannot be tiered.",
        ),
        _topic(
            "retention.bytes",
            LONG,
            -1,
            None,
            "Maximum size of a partition. If it is exceeded, the oldest batches are deleted. Negative: no limit.",
            "log.retention.bytes",
        ),
        _topic(
            "retention.ms",
            LONG,
            604_800_000,
            -1,
            "Maximum age of batches. Older ones are deleted. -1: no limit.",
            "log.retention.ms",
            Synonym("log.retention.minutes", MINUTE_MS),
            Synonym("log.retention.hours", HOUR_MS),
        ),
        _topic(
            "segment.bytes", INT, 1_073_741_824, 1_048_576, "Size of a log segment." + _SEGMENT, "log.segment.bytes"
        ),
        _topic(
            "segment.index.bytes",
            INT,
            10_485_760,
            4,
            "Size of a segment's index." + _SEGMENT,
            "log.index.size.max.bytes",
        ),
        _topic(
            "segment.jitter.ms",
            LONG,
            0,
            0,
            "Random part of segment.ms." + _SEGMENT,
            "log.roll.jitter.ms",
            Synonym("log.roll.jitter.hours", HOUR_MS),
        ),
        _topic(
            "segment.ms",
            LONG,
            604_800_000,
            1,
            "Age at which a segment is closed." + _SEGMENT,
            "log.roll.ms",
            Synonym("log.roll.hours", HOUR_MS),
        ),
        _topic(
            "unclean.leader.election.enable",
            BOOLEAN,
            "false",
            boolean,
            "Whether an out-of-sync replica can become the leader. No effect: Redis elects its masters.",
            "unclean.leader.election.enable",
        ),
    )
}


# --- broker configs -------------------------------------------------------------------------------------------


def _defaults_of(topic: Config) -> Iterable[Config]:
    """The broker configs that are defaults of a topic config. As in Kafka, only the first one is dynamic.

    Only the last one has a default.
    """
    for synonym in topic.synonyms:
        last = synonym is topic.synonyms[-1]
        default = topic.default if synonym.factor == 1 else str(int(topic.default or 0) // synonym.factor)
        yield Config(
            synonym.name,
            topic.type if synonym.factor == 1 else INT,
            default if last else None,
            f"Default of the topic config {topic.name}. {topic.documentation}",
            topic.check if synonym.factor == 1 else integer(INT, None),
            topic.synonyms,
            setting={"message.max.bytes": "message_bytes_max", "min.insync.replicas": "min_insync_replicas"}.get(
                synonym.name
            ),
            dynamic=synonym is topic.synonyms[0],
        )


def _broker(name: str, type_: ConfigType, default: object, documentation: str, setting: str | None = None) -> Config:
    check = {BOOLEAN: boolean, INT: integer(INT, None), LONG: integer(LONG, None)}.get(type_, any_text)
    return Config(name, type_, None if default is None else str(default), documentation, check, (), setting, False)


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


def _limits() -> Iterable[Config]:
    """The broker configs that are limits of group configs: group.share.min.session.timeout.ms, …"""
    for name, limits in GROUP_LIMITS.items():
        protocol, _, rest = name.partition(".")
        for word, value in zip(("min", "max"), limits, strict=True):
            yield _broker(
                f"group.{protocol}.{word}.{rest}", INT, value, f"{word.title()}imum of the group config {name}."
            )


def _rule(name: str, setting: str, type_: ConfigType, default: object, documentation: str) -> Config:
    """A rule of the cluster. Its setting has more limits than its type."""
    checks = {BOOLEAN: boolean, DOUBLE: ratio, INT: integer(INT, None), LONG: whole(-DECADES_MS, DECADES_MS)}
    check = checks.get(LONG if name.endswith(".expiration.ms") else type_, any_text)  # an INT has only 24 days
    return Config(name, type_, str(default), documentation, check, (), setting)


OWN_DYNAMIC: Mapping[str, Config] = {
    config.name: config
    for config in (
        _rule(
            "auto.create.topics.enable",
            "auto_create_topics",
            BOOLEAN,
            "true",
            "Create a topic when a client first uses it.",
        ),
        _rule(
            "broker.session.timeout.ms",
            "worker_timeout_ms",
            INT,
            9_000,
            "A worker without a heartbeat for this long is dead.",
        ),
        _rule(
            "errors.deadletterqueue.auto.create.topics.enable",
            "group_share_dlq_create",
            BOOLEAN,
            "false",
            "Create the topic for dead letters of a share group if it does not exist.",
        ),
        _rule(
            "errors.deadletterqueue.topic.name.prefix",
            "group_share_dlq_prefix",
            STRING,
            "dlq.",
            "How the names of topics for dead letters must begin.",
        ),
        _rule(
            "group.consumer.assignment.interval.ms",
            "group_consumer_assignment_interval_ms",
            INT,
            1_000,
            "Minimum time between two assignments of a consumer group.",
        ),
        _rule(
            "group.consumer.heartbeat.interval.ms",
            "group_consumer_heartbeat_interval_ms",
            INT,
            5_000,
            "Heartbeat interval of consumer groups.",
        ),
        _rule(
            "group.consumer.migration.policy",
            "group_consumer_migration_policy",
            STRING,
            "bidirectional",
            "Protocol changes that running groups can make.",
        ),
        _rule(
            "group.consumer.session.timeout.ms",
            "group_consumer_session_timeout_ms",
            INT,
            45_000,
            "Session timeout of consumer groups.",
        ),
        _rule(
            "group.initial.rebalance.delay.ms",
            "group_initial_rebalance_delay_ms",
            INT,
            3_000,
            "How long the first rebalance of an empty group waits for more members.",
        ),
        _rule(
            "group.max.session.timeout.ms",
            "group_max_session_timeout_ms",
            INT,
            1_800_000,
            "Maximum session timeout of a classic member.",
        ),
        _rule(
            "group.min.session.timeout.ms",
            "group_min_session_timeout_ms",
            INT,
            6_000,
            "Minimum session timeout of a classic member.",
        ),
        _rule(
            "group.share.assignment.interval.ms",
            "group_share_assignment_interval_ms",
            INT,
            1_000,
            "Minimum time between two assignments of a share group.",
        ),
        _rule(
            "group.share.delivery.count.limit",
            "group_share_delivery_count_limit",
            INT,
            5,
            "Maximum number of deliveries of a record.",
        ),
        _rule(
            "group.share.heartbeat.interval.ms",
            "group_share_heartbeat_interval_ms",
            INT,
            5_000,
            "Heartbeat interval of share groups.",
        ),
        _rule(
            "group.share.partition.max.record.locks",
            "group_share_partition_max_record_locks",
            INT,
            2_000,
            "Maximum number of records of a partition that were delivered and are not finished.",
        ),
        _rule(
            "group.share.record.lock.duration.ms",
            "group_share_record_lock_duration_ms",
            INT,
            30_000,
            "How long a member can handle a record before others receive it.",
        ),
        _rule(
            "group.share.session.timeout.ms",
            "group_share_session_timeout_ms",
            INT,
            45_000,
            "Session timeout of share groups.",
        ),
        _rule(
            "group.streams.assignment.interval.ms",
            "group_streams_assignment_interval_ms",
            INT,
            1_000,
            "Minimum time between two assignments of a streams group.",
        ),
        _rule(
            "group.streams.heartbeat.interval.ms",
            "group_streams_heartbeat_interval_ms",
            INT,
            5_000,
            "Heartbeat interval of streams groups.",
        ),
        _rule(
            "group.streams.initial.rebalance.delay.ms",
            "group_streams_initial_rebalance_delay_ms",
            INT,
            3_000,
            "How long the first assignment of a streams group waits for more members.",
        ),
        _rule(
            "group.streams.num.standby.replicas",
            "group_streams_num_standby_replicas",
            INT,
            0,
            "Standby copies of each task of a streams group.",
        ),
        _rule(
            "group.streams.rack.aware.assignment.tags",
            "group_streams_rack_aware_assignment_tags",
            LIST,
            "",
            "Client tags that members of streams groups should have.",
        ),
        _rule(
            "group.streams.session.timeout.ms",
            "group_streams_session_timeout_ms",
            INT,
            45_000,
            "Session timeout of streams groups.",
        ),
        _rule(
            "log.retention.check.interval.ms",
            "retention_check_ms",
            LONG,
            300_000,
            "How often batches older than retention.ms are deleted.",
        ),
        _rule("num.partitions", "num_partitions", INT, 1, "Partitions of a new topic if no number is requested."),
        _rule(
            "offset.metadata.max.bytes",
            "offset_metadata_characters_max",
            INT,
            4_096,
            "Maximum length of the metadata of a committed offset.",
        ),
        _rule(
            "offsets.retention.minutes",
            "offsets_retention_minutes",
            INT,
            10_080,
            "How long committed offsets of an empty group are kept.",
        ),
        _rule(
            "producer.id.expiration.ms",
            "producer_id_expiration_ms",
            INT,
            86_400_000,
            "The state of an idempotent producer is deleted when it has sent nothing for this long.",
        ),
        _rule(
            "transaction.max.timeout.ms",
            "transaction_timeout_ms_max",
            INT,
            900_000,
            "Maximum transaction timeout of a producer.",
        ),
        _rule(
            "transactional.id.expiration.ms",
            "transactional_id_expiration_ms",
            INT,
            604_800_000,
            "A transactional id that is unused for this long is deleted.",
        ),
        _rule(
            "group.share.auto.offset.reset",
            "group_share_auto_offset_reset",
            STRING,
            "latest",
            "Default of the group config share.auto.offset.reset.",
        ),
        _rule(
            "group.share.dlq.copy.records",
            "group_share_dlq_copy_records",
            BOOLEAN,
            "false",
            "Default of the group config errors.deadletterqueue.copy.record.enable.",
        ),
        _rule(
            "group.share.dlq.topic",
            "group_share_dlq_topic",
            STRING,
            "",
            "Default of the group config errors.deadletterqueue.topic.name.",
        ),
        _rule(
            "group.share.isolation.level",
            "group_share_isolation_level",
            STRING,
            "read_uncommitted",
            "Default of the group config share.isolation.level.",
        ),
        _rule(
            "group.share.renewals",
            "group_share_renewals",
            BOOLEAN,
            "true",
            "Default of the group config share.renew.acknowledge.enable.",
        ),
        _rule(
            "memory.refuse.share",
            "memory_refuse_share",
            DOUBLE,
            0.95,
            "Used share of a Redis master's maxmemory at which records are rejected.",
        ),
        _rule(
            "memory.throttle.share",
            "memory_throttle_share",
            DOUBLE,
            0.85,
            "Used share of a Redis master's maxmemory at which producers are slowed down.",
        ),
        _rule(
            "tier.object.bytes",
            "tier_object_bytes",
            INT,
            33_554_432,
            "Records of a partition are copied to the bucket when so many bytes have collected.",
        ),
        _rule(
            "tier.upload.ms",
            "tier_upload_ms",
            LONG,
            3_600_000,
            "Records are copied to the bucket at the latest after this time.",
        ),
    )
}
"""Broker configs that only RedBroker can change while it runs (docs/internals/decisions/0028)."""

BROKER_CONFIGS: Mapping[str, Config] = {
    config.name: config
    for config in (
        *(broker for topic in TOPIC_CONFIGS.values() for broker in _defaults_of(topic)),
        *_limits(),
        *OWN_DYNAMIC.values(),
        *WITHOUT_EFFECT.values(),
        _broker("advertised.listeners", LIST, None, "Addresses that clients connect to."),
        _broker("authorizer.class.name", STRING, "", "Class that checks permissions. Empty: everything is allowed."),
        _broker("auto.leader.rebalance.enable", BOOLEAN, "true", "Leaders are always spread over the live workers."),
        _broker(
            "broker.heartbeat.interval.ms",
            INT,
            2_000,
            "Time between two heartbeats of a worker.",
            "worker_heartbeat_ms",
        ),
        _broker("broker.id", INT, -1, "Node id of this worker."),
        _broker("broker.rack", STRING, None, "Rack or zone of this worker.", "rack"),
        _broker(
            "connections.max.idle.ms",
            LONG,
            600_000,
            "A connection without requests for this long is closed.",
            "idle_connection_ms",
        ),
        _broker(
            "controlled.shutdown.enable",
            BOOLEAN,
            "true",
            "A stopping worker finishes its requests, and others take over its partitions.",
        ),
        _broker("default.replication.factor", INT, 1, "Copies of each partition: a Redis master and its replicas."),
        _broker("delete.topic.enable", BOOLEAN, "true", "Clients can delete topics."),
        _broker("fetch.max.bytes", INT, 57_671_680, "Maximum size of a Fetch response.", "fetch_bytes_max"),
        _broker("group.consumer.assignors", LIST, "uniform,range", "Assignors of the consumer protocol."),
        _broker(
            "group.consumer.max.size",
            INT,
            INT_MAX,
            "Maximum number of members of a consumer group.",
            "group_consumer_max_size",
        ),
        _broker("group.max.size", INT, INT_MAX, "Maximum number of members of a classic group.", "group_max_size"),
        _broker("group.share.assignors", LIST, "simple", "Assignor of share groups."),
        _broker(
            "group.share.max.size", INT, 200, "Maximum number of members of a share group.", "group_share_max_size"
        ),
        _broker("group.streams.assignors", LIST, "sticky", "Assignor of streams groups."),
        _broker("listener.security.protocol.map", STRING, "PLAINTEXT:PLAINTEXT", "Security protocol of each listener."),
        _broker("listeners", LIST, "PLAINTEXT://:9092", "Addresses that this worker listens on."),
        Config(
            "log.cleaner.backoff.ms",
            LONG,
            "15000",
            "How often a worker looks for topics to compact.",
            integer(LONG, 0),
            setting="compaction_check_ms",
        ),
        Config(
            "log.cleaner.dedupe.buffer.size",
            LONG,
            "134217728",
            "Memory for the keys of one compaction.",
            integer(LONG, 4_096),
            setting="compaction_keys_bytes_max",
        ),
        _broker("log.dir", LIST, "/tmp/kafka-logs", "The storage URL, without its password."),
        _broker("log.dirs", LIST, None, "The storage URL, without its password."),
        Config(
            "max.connections",
            INT,
            str(INT_MAX),
            "Maximum number of client connections per worker.",
            whole(1, INT_MAX),
            setting="connections_max",
        ),
        Config(
            "max.connections.per.ip",
            INT,
            str(INT_MAX),
            "Maximum number of client connections per worker from one address.",
            whole(1, INT_MAX),
        ),
        Config(
            "max.connections.per.ip.overrides",
            STRING,
            "",
            "Other limits than max.connections.per.ip for single addresses: ADDRESS:NUMBER,…",
            address_limits,
        ),
        _broker(
            "max.incremental.fetch.session.cache.slots",
            INT,
            1_000,
            "Maximum number of fetch sessions (KIP-227) that a worker caches.",
            "fetch_sessions_max",
        ),
        _broker(
            "max.request.partition.size.limit",
            INT,
            2_000,
            "Maximum number of partitions in a DescribeTopicPartitions response.",
        ),
        _broker("node.id", INT, None, "Node id of this worker."),
        _broker(
            "offsets.retention.check.interval.ms",
            LONG,
            600_000,
            "How often expired offsets are deleted.",
            "offsets_retention_check_ms",
        ),
        _broker(
            "offsets.topic.num.partitions",
            INT,
            50,
            "Partitions of __consumer_offsets. No effect: Redis hashes store the offsets.",
        ),
        _broker("offsets.topic.replication.factor", SHORT, 3, "Copies of committed offsets."),
        _broker("process.roles", LIST, None, "Roles of this node."),
        _broker(
            "queued.max.request.bytes",
            LONG,
            -1,
            "Bytes of unanswered requests at which a worker stops reading.",
            "frame_bytes_in_flight_max",
        ),
        _broker(
            "queued.max.requests",
            INT,
            500,
            "Unanswered requests of a connection at which the worker stops reading from it.",
            "requests_in_flight_max",
        ),
        _broker("replica.lag.time.max.ms", LONG, 30_000, "A replica that is behind for this long is out of sync."),
        _broker("request.timeout.ms", INT, 30_000, "Timeout of a Redis call.", "storage_timeout_ms"),
        _broker("sasl.enabled.mechanisms", LIST, "GSSAPI", "SASL mechanisms that clients can use."),
        _broker("socket.request.max.bytes", INT, 104_857_600, "Maximum size of a request.", "frame_bytes_max"),
        _broker("transaction.state.log.num.partitions", INT, 50, "Partitions of __transaction_state."),
    )
}

RULES: Mapping[str, str] = {
    str(BROKER_CONFIGS[name].setting): name
    for name in sorted([*OWN_DYNAMIC, "message.max.bytes", "min.insync.replicas"])
}
"""The rules of the cluster: the name of the broker config by the name of the setting."""


# --- group configs --------------------------------------------------------------------------------------------


def _group(
    name: str,
    type_: ConfigType,
    default: object,
    check: Check | None,
    documentation: str,
    synonym: str | None = None,
    setting: str | None = None,
) -> Config:
    """A group config. Its default is the broker config `synonym`, or a setting for which Kafka has no broker config.

    `check` is None if it has `GROUP_LIMITS`.
    """
    broker = BROKER_CONFIGS.get(synonym or "")
    named = () if synonym is None else (Synonym(synonym),)
    checked = check or whole(*GROUP_LIMITS[name])
    return Config(name, type_, str(default), documentation, checked, named, broker.setting if broker else setting)


GROUP_CONFIGS: Mapping[str, Config] = {
    config.name: config
    for config in (
        _group(
            "consumer.assignment.interval.ms",
            INT,
            1_000,
            None,
            "Minimum time between two assignments of the group. Changes in between are assigned together.",
            "group.consumer.assignment.interval.ms",
        ),
        _group(
            "consumer.heartbeat.interval.ms",
            INT,
            5_000,
            None,
            "Heartbeat interval of the members.",
            "group.consumer.heartbeat.interval.ms",
        ),
        _group(
            "consumer.session.timeout.ms",
            INT,
            45_000,
            None,
            "A member without a heartbeat for this long is removed.",
            "group.consumer.session.timeout.ms",
        ),
        _group(
            "errors.deadletterqueue.copy.record.enable",
            BOOLEAN,
            "false",
            boolean,
            "Whether dead letters contain the original key and value, or only headers.",
            setting="group_share_dlq_copy_records",
        ),
        _group(
            "errors.deadletterqueue.topic.name",
            STRING,
            "",
            dead_letter_topic,
            "Topic for dead letters: records that were rejected or delivered too often. Empty: there is none.",
            setting="group_share_dlq_topic",
        ),
        _group(
            "queue.dlq",
            STRING,
            "",
            str,
            "Only in RedBroker: the dead-letter topic of a job queue, if it is not NAME.dlq. Its app sets this.",
        ),
        _group(
            "queue.keep.ms",
            LONG,
            -1,
            integer(LONG, -1),
            "Only in RedBroker: how long the job queue with this name keeps finished jobs. Its app sets this.",
        ),
        _group(
            "queue.paused",
            BOOLEAN,
            "false",
            boolean,
            "Only in RedBroker: whether the members of a share group get no records.",
        ),
        _group(
            "share.assignment.interval.ms",
            INT,
            1_000,
            None,
            "Minimum time between two assignments of the group. Changes in between are assigned together.",
            "group.share.assignment.interval.ms",
        ),
        _group(
            "share.auto.offset.reset",
            STRING,
            "latest",
            auto_offset_reset,
            "Where the group starts in a partition that it has not read: earliest, latest or by_duration:PnDTnHnMn.nS.",
            setting="group_share_auto_offset_reset",
        ),
        _group(
            "share.delivery.count.limit",
            INT,
            5,
            None,
            "Maximum number of deliveries of a record.",
            "group.share.delivery.count.limit",
        ),
        _group(
            "share.heartbeat.interval.ms",
            INT,
            5_000,
            None,
            "Heartbeat interval of the members.",
            "group.share.heartbeat.interval.ms",
        ),
        _group(
            "share.isolation.level",
            STRING,
            "read_uncommitted",
            one_of("read_committed", "read_uncommitted"),
            "Whether records of open and aborted transactions are delivered.",
            setting="group_share_isolation_level",
        ),
        _group(
            "share.partition.max.record.locks",
            INT,
            2_000,
            None,
            "Maximum number of records of a partition that were delivered and are not finished.",
            "group.share.partition.max.record.locks",
        ),
        _group(
            "share.record.lock.duration.ms",
            INT,
            30_000,
            None,
            "How long a member can handle a record before others receive it.",
            "group.share.record.lock.duration.ms",
        ),
        _group(
            "share.renew.acknowledge.enable",
            BOOLEAN,
            "true",
            boolean,
            "Whether a member can extend the time to handle a record.",
            setting="group_share_renewals",
        ),
        _group(
            "share.session.timeout.ms",
            INT,
            45_000,
            None,
            "A member without a heartbeat for this long is removed.",
            "group.share.session.timeout.ms",
        ),
        _group(
            "streams.assignment.interval.ms",
            INT,
            1_000,
            None,
            "Minimum time between two assignments.",
            "group.streams.assignment.interval.ms",
        ),
        _group(
            "streams.assignor.name", STRING, "sticky", one_of("sticky"), "Assignor of tasks.", "group.streams.assignors"
        ),
        _group(
            "streams.heartbeat.interval.ms",
            INT,
            5_000,
            None,
            "Heartbeat interval of the members.",
            "group.streams.heartbeat.interval.ms",
        ),
        _group(
            "streams.initial.rebalance.delay.ms",
            INT,
            3_000,
            integer(INT, 0),
            "How long the first assignment waits for more members.",
            "group.streams.initial.rebalance.delay.ms",
        ),
        _group(
            "streams.num.standby.replicas",
            INT,
            0,
            whole(0, 2),
            "Standby copies of each task.",
            "group.streams.num.standby.replicas",
        ),
        _group(
            "streams.rack.aware.assignment.tags",
            LIST,
            "",
            any_text,
            "Client tags that members should have.",
            "group.streams.rack.aware.assignment.tags",
        ),
        _group(
            "streams.session.timeout.ms",
            INT,
            45_000,
            None,
            "A member without a heartbeat for this long is removed.",
            "group.streams.session.timeout.ms",
        ),
    )
}
