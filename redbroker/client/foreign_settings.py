"""Settings of Kafka clients that the SDK does not have, each with advice for the error message.

Settings that only have another name here are in the `kafka_names` of `ProducerConfig` and `ConsumerConfig`.
"""

SECURITY = (
    "with kafka://, set kafka_username, kafka_password_file, kafka_mechanism and kafka_tls_ca_file. For Redis, put user"
    " and password into the URL, and use rediss:// with storage_tls_ca_file for TLS"
)
BROKERS = "the SDK manages its connections itself: remove it"
METRICS = "RedBroker.metrics(registry) exports metrics for Prometheus"
TRANSACTIONS = "it is a setting of Producer"

ADVICE = {
    "bootstrap_servers": "pass a URL, as in Producer('kafka://localhost:9092') or Producer('redis://localhost:6379')",
    "security_protocol": SECURITY,
    "sasl_": SECURITY,
    "ssl_": SECURITY,
    "enable_ssl_": SECURITY,
    "api_version": BROKERS,
    "api_version_": BROKERS,
    "bootstrap_timeout_ms": BROKERS,
    "broker_": BROKERS,
    "client_dns_lookup": BROKERS,
    "connections_max_idle_ms": BROKERS,
    "enable_incremental_fetch_sessions": BROKERS,
    "kafka_client": BROKERS,
    "proxy_url": BROKERS,
    "receive_": BROKERS,
    "reconnect_": BROKERS,
    "selector": BROKERS,
    "send_buffer_bytes": BROKERS,
    "socket_": BROKERS,
    "socks5_proxy": BROKERS,
    "metric_": METRICS,
    "metrics_": METRICS,
    "statistics_interval_ms": METRICS,
    "transactional_id": TRANSACTIONS,
    "transaction_timeout_ms": TRANSACTIONS,
    # producers
    "compression_level": "the level is fixed: choose a codec with compression_type",
    "max_request_size": "the topic's max.message.bytes limits a record, and batch_size limits a batch",
    "message_max_bytes": "the topic's max.message.bytes limits a record, and batch_size limits a batch",
    "message_send_max_retries": "a record is retried until delivery_timeout_ms",
    "queue_buffering_max_kbytes": "buffer_memory limits it, in bytes",
    "queue_buffering_max_messages": "buffer_memory limits it, in bytes",
    "retries": "a record is retried until delivery_timeout_ms",
    # consumers
    "check_crcs": "the SDK does not check CRCs: remove it",
    "consumer_timeout_ms": "pass timeout_ms to getmany",
    "default_offset_commit_callback": "await commit, or the task that commit_nowait returns",
    "enable_auto_offset_store": "set enable_auto_commit=False and pass offsets to commit",
    "exclude_internal_topics": "there are no internal topics: remove it",
    "fetch_max_wait_ms": "a consumer gets records as soon as they are stored: remove it",
    "fetch_min_bytes": "a consumer gets records as soon as they are stored: remove it",
    "fetch_wait_max_ms": "a consumer gets records as soon as they are stored: remove it",
    "group_protocol": "the SDK always uses the consumer protocol (KIP-848): remove it",
    "max_in_flight_requests_per_connection": "prefetch_bytes limits the prefetched records",
    "partition_assignment_strategy": "group_remote_assignor chooses between uniform and range",
    "queued_max_messages_kbytes": "fetch_max_bytes limits the prefetched records, in bytes",
    "request_timeout_ms": "default_api_timeout_ms limits commits and look-ups",
    "retry_backoff_ms": "a consumer retries after 0.1 s: remove it",
    "queued_min_messages": "fetch_max_bytes limits the prefetched records, in bytes",
}
"""By name, with `_` for `.`. A key that ends in `_` is the prefix of several names."""


def get_advice(name: str) -> str | None:
    """Return what to do instead of using this setting; None if no Kafka client has it."""
    if name in ADVICE:
        return ADVICE[name]
    for prefix, advice in ADVICE.items():
        if prefix.endswith("_") and name.startswith(prefix):
            return advice
    return None
