"""Limits and intervals that suit all installations. The manual promises no values for most of them.

They are settings, because users raise a limit when an error names it.
"""

from redbroker.settings.fields import field


class InnerLimits:
    """The fields of `Settings` that users rarely need to change."""

    # --- storage ----------------------------------------------------------------------------------------------
    storage_retry_ms: int = field(
        300,
        ge=0,
        description="How long a call is retried while its Redis node is unreachable. Then it fails with a"
        " retriable error.",
    )
    storage_pending_max: int = field(
        100_000, ge=1, description="Maximum number of unfinished calls per Redis connection."
    )

    # --- Kafka port and HTTP port -----------------------------------------------------------------------------
    control_frame_bytes_max: int = field(
        2_097_152, ge=1024, description="Maximum size of a request without records. Decoding takes up to 1 s per MiB."
    )
    requests_in_flight_max: int = field(
        100, ge=1, description="A worker stops reading from a connection that has this many pending requests."
    )
    frame_bytes_in_flight_max: int = field(
        536_870_912,
        ge=1024,
        description="A worker stops reading when its pending requests have this many bytes. With twice as many bytes of"
        " unread responses, it closes the connections of the slowest clients.",
    )
    stalled_connection_ms: int = field(
        30_000,
        ge=100,
        description="A connection is closed if a request stays incomplete, or responses are not read, for this long.",
    )
    fetch_wait_ms_max: int = field(60_000, ge=0, description="Maximum time that a Fetch request waits for records.")
    fetch_sessions_max: int = field(
        1_000, ge=0, description="Maximum number of fetch sessions (KIP-227) that a worker caches."
    )
    share_sessions_max: int = field(
        2_000, ge=1, description="Maximum number of members of share groups (KIP-932) that fetch from a worker."
    )

    # --- logins -----------------------------------------------------------------------------------------------
    login_timeout_ms: int = field(
        10_000, ge=100, description="A connection is closed if its client has not logged in for this long."
    )

    # --- logins with tokens (OAUTHBEARER) ---------------------------------------------------------------------
    oauth_clock_skew_ms: int = field(
        30_000,
        ge=0,
        le=300_000,
        description="Allowed difference between the clocks of a worker and of the token's issuer.",
    )

    # --- workers ----------------------------------------------------------------------------------------------
    worker_heartbeat_ms: int = field(
        500,
        ge=50,
        description="Time between two heartbeats of a worker. It is at least 6 ms for each live worker, and at most a"
        " third of worker_timeout_ms.",
    )
    metadata_refresh_ms: int = field(
        5_000,
        ge=100,
        description="How often topics are reloaded and replicas are counted, even without a notification. With"
        " more than 250 workers, it is up to four times as long.",
    )

    # --- topics -----------------------------------------------------------------------------------------------
    partitions_max: int = field(10_000, ge=1, description="Maximum number of partitions per topic.")
    topics_max: int = field(10_000, ge=1, description="Maximum number of topics.")
    producers_max: int = field(
        100_000, ge=1, description="Maximum number of idempotent producers that a partition remembers."
    )

    # --- transactions -----------------------------------------------------------------------------------------
    transactional_ids_max: int = field(100_000, ge=1, description="Maximum number of transactional ids.")

    # --- reading ----------------------------------------------------------------------------------------------
    read_overshoot_bytes: int = field(
        33_554_432, ge=1_048_576, description="How many bytes more than requested one read of a partition may return."
    )
    wait_idle_ms: int = field(
        60_000, ge=1_000, description="A Redis subscription that is unused for this long is dropped."
    )

    # --- tiered storage ---------------------------------------------------------------------------------------
    tier_cache_bytes: int = field(
        134_217_728, ge=1_048_576, description="Memory of a worker for records that it has read from the bucket."
    )

    # --- retention, compaction, memory ------------------------------------------------------------------------
    retention_bytes_check_ms: int = field(
        10_000, ge=20, description="How often batches that exceed retention.bytes are deleted."
    )
    trim_entries_per_s: int = field(
        200_000,
        ge=100,
        description="Batches that a worker deletes per second. While memory is short, it deletes ten times as many.",
    )
    compaction_check_ms: int = field(15_000, ge=20, description="How often a worker looks for topics to compact.")
    compaction_dirty_bytes_min: int = field(
        1_048_576,
        ge=0,
        description="A partition with fewer new bytes is not compacted, whatever min.cleanable.dirty.ratio is.",
    )
    compaction_keys_bytes_max: int = field(
        67_108_864,
        ge=4_096,
        description="Memory for the keys of one compaction. If there are more keys, several compactions run"
        " (log.cleaner.dedupe.buffer.size).",
    )
    compaction_cpu_share: float = field(
        0.3, gt=0, le=1, description="Maximum fraction of its time that a worker spends on compaction."
    )
    janitor_lease_ms: int = field(
        10_000,
        ge=200,
        description="If a compacting worker stops responding for this long, another worker restarts its compaction."
        " Without workers, another process then takes over the maintenance; from a sender after three times as long.",
    )
    memory_check_ms: int = field(
        500,
        ge=20,
        description="How often the memory of each Redis master is checked. More than 100 workers check less often"
        " while all masters have much free memory.",
    )
    throttle_ms_max: int = field(1_000, ge=0, description="Maximum throttle time in a Produce response.")

    # --- consumer groups: the consumer protocol (KIP-848) -----------------------------------------------------
    group_consumer_settle_interval_ms: int = field(
        250, ge=50, description="Heartbeat interval of a member that waits for partitions of other members."
    )
    group_consumer_max_size: int = field(10_000, ge=1, description="Maximum number of members of a group.")

    # --- share groups (KIP-932) -------------------------------------------------------------------------------
    group_share_max_size: int = field(1_000, ge=1, description="Maximum number of members of a group.")

    # --- groups -----------------------------------------------------------------------------------------------
    group_max_size: int = field(
        10_000, ge=1, description="Maximum number of members of a classic group (group.max.size)."
    )
    group_member_bytes_max: int = field(262_144, ge=64, description="Maximum size of a member's subscription.")
    group_bytes_max: int = field(
        33_554_432, ge=1024, description="Maximum size of all subscriptions, and of the whole assignment, of a group."
    )
    groups_max: int = field(100_000, ge=1, description="Maximum number of groups.")
    group_tend_ms: int = field(
        1_000, ge=20, description="How often a worker checks the timeouts of the groups that it coordinates."
    )
    offsets_retention_check_ms: int = field(600_000, ge=20, description="How often expired offsets are deleted.")

    # --- schemas ----------------------------------------------------------------------------------------------
    schema_registry_timeout_ms: int = field(
        5_000, ge=10, description="Timeout of a request to the schema registry. Apps then retry it."
    )

    # --- metrics ----------------------------------------------------------------------------------------------
    metrics_age_ms: int = field(5_000, ge=0, description="How long Redis metrics are cached.")
    metrics_timeout_ms: int = field(
        1_000, ge=10, description="How long a scrape waits for Redis. Then it returns the last known metrics."
    )
    metrics_topics_max: int = field(
        1_000,
        ge=1,
        description="Maximum number of topics with their own metrics. The others are counted together as _other.",
    )
    metrics_partitions_max: int = field(
        10_000, ge=1, description="Maximum number of partitions, and of committed offsets, in the metrics of a worker."
    )
    metrics_groups_max: int = field(
        1_000, ge=1, description="Maximum number of groups, and of transactional ids, with all metrics in a worker."
    )
