"""The rules of the cluster: settings that must have the same value in all processes.

Each one is also a broker config (`RULES` in settings/kafka_configs/tables.py), which Redis stores. The setting of a
process applies only while the cluster has no value: see engine/metadata/configs.py.
"""

from typing import Literal

from redbroker.settings.fields import field
from redbroker.settings.kafka_configs.share_groups import check_auto_offset_reset, check_dead_letter_topic


class ClusterRules:
    """The fields of `Settings` that must be the same in all processes."""

    # --- workers ----------------------------------------------------------------------------------------------
    worker_timeout_ms: int = field(
        1_500,
        ge=200,
        description="A worker without a heartbeat for this long is dead. Other workers take over its partitions.",
    )

    # --- topics -----------------------------------------------------------------------------------------------
    auto_create_topics: bool = field(True, description="Create a topic when a client first uses it.")
    num_partitions: int = field(4, ge=1, le=10_000, description="Default number of partitions of a new topic.")
    min_insync_replicas: int | None = field(
        None,
        ge=1,
        le=9,
        description="Number of copies that must have a record before acks=all succeeds. If unset, the Redis master and"
        " all its replicas must have it.",
    )
    message_bytes_max: int = field(1_048_588, ge=100, description="Default of the topic config max.message.bytes.")
    producer_id_expiration_ms: int = field(
        86_400_000,
        ge=1_000,
        description="The state of an idempotent producer is deleted when it has sent nothing for this long.",
    )

    # --- transactions -----------------------------------------------------------------------------------------
    transaction_timeout_ms_max: int = field(
        900_000,
        ge=1_000,
        le=43_200_000,  # pending offsets expire after a day: see lua/lib/transactions.lua
        description="Longest transaction.timeout.ms that a producer may request (transaction.max.timeout.ms).",
    )
    transactional_id_expiration_ms: int = field(
        604_800_000,
        ge=1_000,
        description="A transactional id that is unused for this long is deleted (transactional.id.expiration.ms).",
    )

    # --- tiered storage ---------------------------------------------------------------------------------------
    tier_object_bytes: int = field(
        33_554_432,
        ge=1_024,
        le=1_073_741_824,
        description="Records of a partition are copied to the bucket when this many bytes have accumulated.",
    )
    tier_upload_ms: int = field(
        3_600_000,
        ge=100,
        description="Records are copied at the latest after this time, or half of local.retention.ms if that is"
        " shorter. Each copy costs a request to the bucket.",
    )

    # --- retention, compaction, memory ------------------------------------------------------------------------
    retention_check_ms: int = field(
        300_000,
        ge=20,
        description="How often batches older than retention.ms are deleted (log.retention.check.interval.ms)."
        " While memory is short, this happens at once.",
    )
    memory_throttle_share: float = field(
        0.85,
        gt=0,
        le=1,
        description="Fraction of a Redis master's maxmemory in use at which producers are slowed down.",
    )
    memory_refuse_share: float = field(
        0.95,
        gt=0,
        le=1,
        description="Fraction of a Redis master's maxmemory in use at which records are rejected with a retriable"
        " error.",
    )

    # --- consumer groups: the consumer protocol (KIP-848) -----------------------------------------------------
    group_consumer_heartbeat_interval_ms: int = field(
        5_000, ge=100, description="Heartbeat interval of a member that has all its partitions."
    )
    group_consumer_session_timeout_ms: int = field(
        45_000, ge=500, description="A member without a heartbeat for this long is removed from its group."
    )
    group_consumer_assignment_interval_ms: int = field(
        0,
        ge=0,
        description="Minimum time between two assignments of a group. Changes in between are assigned together.",
    )
    group_consumer_migration_policy: str = field(
        "bidirectional",
        pattern="^(bidirectional|upgrade|downgrade|disabled)$",
        description="Which protocol changes a running group may make: upgrade (classic to consumer), downgrade"
        " (consumer to classic), bidirectional or disabled.",
    )

    # --- share groups (KIP-932) -------------------------------------------------------------------------------
    group_share_heartbeat_interval_ms: int = field(5_000, ge=100, description="Heartbeat interval of a member.")
    group_share_session_timeout_ms: int = field(
        45_000, ge=500, description="A member without a heartbeat for this long is removed from its group."
    )
    group_share_assignment_interval_ms: int = field(
        0,
        ge=0,
        description="Minimum time between two assignments of a group. Changes in between are assigned together.",
    )
    group_share_record_lock_duration_ms: int = field(
        30_000, ge=1_000, le=3_600_000, description="How long a member can handle a record before others receive it."
    )
    group_share_delivery_count_limit: int = field(
        5, ge=2, le=25, description="Maximum number of deliveries of a record."
    )
    group_share_partition_max_record_locks: int = field(
        2_000,
        ge=100,
        le=10_000,
        description="Maximum number of records of a partition that were delivered and are not finished.",
    )
    group_share_renewals: bool = field(True, description="Whether a member can renew its lock on a record.")
    group_share_auto_offset_reset: str = field(
        "latest",
        finalize=check_auto_offset_reset,
        description="Where a group starts in a partition that it has not read: earliest, latest or"
        " by_duration:PnDTnHnMn.nS.",
    )
    group_share_isolation_level: Literal["read_uncommitted", "read_committed"] = field(
        "read_uncommitted", description="read_uncommitted also delivers records of open and aborted transactions."
    )
    group_share_dlq_topic: str = field(
        "",
        finalize=check_dead_letter_topic,
        description="Dead-letter topic of groups that do not set one. If empty, they have none.",
    )
    group_share_dlq_prefix: str = field("dlq.", description="Required prefix of the names of dead-letter topics.")
    group_share_dlq_create: bool = field(False, description="Create the dead-letter topic if it does not exist.")
    group_share_dlq_copy_records: bool = field(
        False, description="Whether dead letters contain the original key and value, or only headers."
    )

    # --- streams groups (KIP-1071) ----------------------------------------------------------------------------
    group_streams_heartbeat_interval_ms: int = field(
        5_000, ge=100, description="Heartbeat interval of a member that has all its tasks."
    )
    group_streams_session_timeout_ms: int = field(
        45_000, ge=500, description="A member without a heartbeat for this long is removed from its group."
    )
    group_streams_assignment_interval_ms: int = field(
        1_000,
        ge=0,
        description="Minimum time between two assignments of a group. Changes in between are assigned together.",
    )
    group_streams_initial_rebalance_delay_ms: int = field(
        3_000, ge=0, description="How long the first assignment of an empty group waits for more members."
    )
    group_streams_num_standby_replicas: int = field(
        0, ge=0, le=2, description="Standby copies of each task that has state."
    )
    group_streams_rack_aware_assignment_tags: str = field(
        "", description="Comma-separated client tags. A member that lacks one gets a warning."
    )

    # --- groups -----------------------------------------------------------------------------------------------
    group_min_session_timeout_ms: int = field(
        6_000, ge=1, description="Minimum session timeout of a classic member (group.min.session.timeout.ms)."
    )
    group_max_session_timeout_ms: int = field(
        1_800_000, ge=1, description="Maximum session timeout of a classic member (group.max.session.timeout.ms)."
    )
    group_initial_rebalance_delay_ms: int | None = field(
        None,
        ge=0,
        le=60_000,
        description="How long the first rebalance of an empty group waits after the last member has joined. If unset:"
        " until the group has as many members as before, at most 200. A new group waits only if several clients join at"
        " the same time.",
    )
    offset_metadata_characters_max: int = field(
        4_096,
        ge=0,
        description="Maximum length of the metadata of a committed offset. As a broker config: at least 2048.",
    )
    offsets_retention_minutes: int = field(
        10_080,
        ge=1,
        description="Committed offsets of a group are deleted when it has been empty for this long. Those of handlers"
        " and streams stay.",
    )
