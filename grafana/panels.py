"""All panels. `python -m grafana` generates the dashboards from this file.

The dashboards `apps` and `streams` show services that use the SDK; they have a scrape job of their own. The others show
the workers and Redis.

`$topic`, `$group` and `$instance` are the dashboards' variables, and `{{topic}}` in a legend is a label.
"""

from __future__ import annotations

from typing import NamedTuple

from grafana.queries import COPIES_IN_SYNC, ELECTIONS, HEARTBEAT, JOB, MEMORY_LIMIT

WINDOW = "[$__rate_interval]"


class Panel(NamedTuple):
    """One panel: its queries by legend. `unit` is Grafana's name; `stat` shows only the last value, in large."""

    title: str
    unit: str
    queries: dict[str, str]
    stat: bool = False


def rate(metric: str, by: str = "", where: str = "") -> str:
    """The sum of a counter's rate."""
    return f"sum{f' by ({by})' if by else ''} (rate({metric}{f'{{{where}}}' if where else ''}{WINDOW}))"


def quantile(share: float, metric: str, by: str = "", where: str = "") -> str:
    """A quantile of a histogram."""
    within = f"{{{where}}}" if where else ""
    labels = f"le, {by}" if by else "le"
    return f"histogram_quantile({share}, sum by ({labels}) (rate({metric}_bucket{within}{WINDOW})))"


def audited(event: str) -> str:
    """The rate of one kind of event in the audit log, by worker."""
    return rate("redbroker_audit_events_total", "instance", f'event="{event}", {INSTANCE}')


TOPIC = 'topic=~"$topic"'
GROUP = 'group=~"$group"'
INSTANCE = 'instance=~"$instance"'
QUEUE = f'queue=~"$group", {INSTANCE}'
HANDLED = f"{TOPIC}, {GROUP}, {INSTANCE}"
STREAMS = f'application=~"$application", {INSTANCE}'
LAG = f"max by (group, topic, partition) (redbroker_group_lag_records{{{GROUP}}})"
WAITING_S = f"redbroker_share_waiting_seconds{{{GROUP}}}"
LETTERS = 'redbroker_partition_end_offset{topic=~"$group[.]dlq|dlq[.].+"}'
TIERED = f"max by (topic, partition) (redbroker_tier_bytes{{{TOPIC}}})"


def jobs(state: str) -> str:
    """The jobs of each queue in one state."""
    found = f'max by (group, topic, partition) (redbroker_share_records{{state="{state}", {GROUP}}})'
    return f"sum by (group) ({found})"


DASHBOARDS: dict[str, list[Panel]] = {
    "overview": [
        Panel("Workers up", "short", {"up": f"sum(up{{{JOB}}})"}, stat=True),
        Panel("Topics", "short", {"topics": "max(redbroker_topics)"}, stat=True),
        Panel("Partitions", "short", {"partitions": "count(redbroker_partition_end_offset)"}, stat=True),
        Panel("Redis masters up", "short", {"nodes": "count(min by (node) (redbroker_redis_node_up) == 1)"}, stat=True),
        Panel(
            "Records per second",
            "short",
            {"in": rate("redbroker_topic_records_in_total"), "out": rate("redbroker_topic_records_out_total")},
        ),
        Panel(
            "Bytes per second",
            "Bps",
            {"in": rate("redbroker_topic_bytes_in_total"), "out": rate("redbroker_topic_bytes_out_total")},
        ),
        Panel(
            "Produce latency",
            "s",
            {
                f"p{int(share * 100)}": quantile(share, "redbroker_request_seconds", where='api="Produce"')
                for share in (0.5, 0.95, 0.99)
            },
        ),
        Panel("Lag by group", "short", {"{{group}}": "sum by (group) (redbroker_group_lag_records)"}),
        Panel("Lag by group, in seconds", "s", {"{{group}}": "max by (group) (redbroker_group_lag_seconds)"}),
        Panel("Redis memory", "bytes", {"{{node}}": "max by (node) (redbroker_redis_memory_used_bytes)"}),
        Panel(
            "Request errors",
            "reqps",
            {"{{api}} {{error}}": rate("redbroker_requests_total", "api, error", 'error!="NONE"')},
        ),
        Panel("Connections", "short", {"{{instance}}": "sum by (instance) (redbroker_connections)"}),
        Panel("Requests per second", "reqps", {"{{api}}": rate("redbroker_requests_total", "api")}),
    ],
    "topics": [
        Panel("Records in", "short", {"{{topic}}": rate("redbroker_topic_records_in_total", "topic", TOPIC)}),
        Panel("Records out", "short", {"{{topic}}": rate("redbroker_topic_records_out_total", "topic", TOPIC)}),
        Panel("Bytes in", "Bps", {"{{topic}}": rate("redbroker_topic_bytes_in_total", "topic", TOPIC)}),
        Panel("Bytes out", "Bps", {"{{topic}}": rate("redbroker_topic_bytes_out_total", "topic", TOPIC)}),
        Panel(
            "Records per batch",
            "short",
            {
                "{{topic}}": f"{rate('redbroker_topic_records_in_total', 'topic', TOPIC)}"
                f" / {rate('redbroker_topic_batches_in_total', 'topic', TOPIC)}"
            },
        ),
        Panel(
            "Stored bytes",
            "bytes",
            {"{{topic}}": f"sum by (topic) (max by (topic, partition) (redbroker_partition_bytes{{{TOPIC}}}))"},
        ),
        Panel(
            "Memory",
            "bytes",
            {
                "{{topic}}": (
                    f"sum by (topic) (max by (topic, partition) (redbroker_partition_memory_bytes{{{TOPIC}}}))"
                ),
                "results of {{queue}}": "max by (queue) (redbroker_results_memory_bytes)",
            },
        ),
        Panel(
            "Stored records",
            "short",
            {
                "{{topic}}": f"sum by (topic) (max by (topic, partition) (redbroker_partition_end_offset{{{TOPIC}}}"
                f" - redbroker_partition_start_offset{{{TOPIC}}}))"
            },
        ),
        Panel(
            "Deleted records per second",
            "short",
            {"{{topic}}": f"sum by (topic) (deriv(redbroker_partition_start_offset{{{TOPIC}}}{WINDOW}))"},
        ),
        Panel("Deleted bytes per second", "Bps", {"bytes": rate("redbroker_janitor_trimmed_bytes_total")}),
        Panel(
            "Compactions per hour",
            "short",
            {
                "done": f"3600 * {rate('redbroker_janitor_compactions_total')}",
                "failed": f"3600 * {rate('redbroker_janitor_compactions_failed_total')}",
            },
        ),
        Panel("Leader epochs", "short", {"{{topic}}": f"max by (topic) (redbroker_partition_leader_epoch{{{TOPIC}}})"}),
        Panel("Transactions per second", "short", {"{{result}}": rate("redbroker_transactions_ended_total", "result")}),
        Panel("Open transactions", "short", {"open": "sum(redbroker_transactions_open)"}),
        Panel("Oldest open transaction", "s", {"age": "max(redbroker_transaction_open_seconds)"}),
    ],
    "groups": [
        Panel("Lag by partition", "short", {"{{group}} {{topic}}:{{partition}}": LAG}),
        Panel(
            "Lag in seconds",
            "s",
            {"{{group}} {{topic}}": f"max by (group, topic) (redbroker_group_lag_seconds{{{GROUP}}})"},
        ),
        Panel(
            "Committed records per second",
            "short",
            {"{{group}}": f"sum by (group) (deriv(redbroker_group_committed_offset{{{GROUP}}}{WINDOW}))"},
        ),
        Panel("Members", "short", {"{{group}}": f"max by (group) (redbroker_group_members{{{GROUP}}})"}),
        Panel("State", "short", {"{{group}} {{state}}": f"max by (group, state) (redbroker_group_state{{{GROUP}}})"}),
        Panel(
            "Rebalances per second", "short", {"{{group}}": rate("redbroker_group_rebalances_total", "group", GROUP)}
        ),
        Panel(
            "Group requests",
            "reqps",
            {
                "{{api}}": rate(
                    "redbroker_requests_total",
                    "api",
                    'api=~"JoinGroup|SyncGroup|Heartbeat|LeaveGroup|OffsetCommit|(Consumer|Share)GroupHeartbeat"',
                )
            },
        ),
    ],
    "queues": [
        Panel("Waiting", "short", {"jobs": f"sum({jobs('waiting')})"}, stat=True),
        Panel("Oldest waiting job", "s", {"age": f"max({WAITING_S})"}, stat=True),
        Panel("Running", "short", {"jobs": f"sum({jobs('running')})"}, stat=True),
        Panel("Jobs that became dead letters", "short", {"jobs": f"sum(increase({LETTERS}[$__range]))"}, stat=True),
        Panel("Waiting jobs", "short", {"{{group}}": jobs("waiting")}),
        Panel("Oldest waiting job by queue", "s", {"{{group}}": f"max by (group) ({WAITING_S})"}),
        Panel(
            "Finished jobs per second",
            "short",
            {"{{group}}": rate("redbroker_share_finished_records_total", "group", GROUP)},
        ),
        Panel("Running jobs", "short", {"{{group}}": jobs("running")}),
        Panel("Jobs to retry", "short", {"{{group}}": jobs("retrying")}),
        Panel("New dead letters per minute", "short", {"{{topic}}": f"60 * sum by (topic) (rate({LETTERS}{WINDOW}))"}),
        Panel("Delayed jobs", "short", {"{{group}}": jobs("delayed")}),
        Panel(
            "Oldest unfinished job",
            "s",
            {"{{group}}": f"max by (group) (redbroker_group_lag_seconds{{{GROUP}}} and {WAITING_S})"},
        ),
        Panel(
            "Processes that run jobs",
            "short",
            {"{{group}}": f"max by (group) (redbroker_group_members{{{GROUP}}} and on (group) {WAITING_S})"},
        ),
        Panel("Oldest running job", "s", {"{{group}}": f"max by (group) (redbroker_queue_running_seconds{{{GROUP}}})"}),
        Panel(
            "Jobs that wait for a limit",
            "short",
            {"{{group}} {{function}}": f"max by (group, function) (redbroker_queue_limited_jobs{{{GROUP}}})"},
        ),
    ],
    "workers": [
        Panel(
            "Versions",
            "short",
            {"node {{node_id}}, {{version}}": f"max by (node_id, version) (redbroker_worker_info{{{INSTANCE}}})"},
        ),
        Panel("Ready", "short", {"{{instance}}": f"redbroker_worker_ready{{{INSTANCE}}}"}),
        Panel("CPU", "percentunit", {"{{instance}}": f"rate(process_cpu_seconds_total{{{JOB}}}{WINDOW})"}),
        Panel("Resident memory", "bytes", {"{{instance}}": f"process_resident_memory_bytes{{{JOB}}}"}),
        Panel(
            "Event loop delay, p99",
            "s",
            {"{{instance}}": quantile(0.99, "redbroker_event_loop_delay_seconds", "instance", INSTANCE)},
        ),
        Panel("Requests", "reqps", {"{{api}}": rate("redbroker_requests_total", "api", INSTANCE)}),
        Panel("Latency by API, p99", "s", {"{{api}}": quantile(0.99, "redbroker_request_seconds", "api", INSTANCE)}),
        Panel(
            "New connections",
            "cps",
            {"{{instance}}": rate("redbroker_connections_accepted_total", "instance", INSTANCE)},
        ),
        Panel(
            "Connections closed by the worker",
            "cps",
            {"{{reason}}": rate("redbroker_connections_closed_total", "reason", INSTANCE)},
        ),
        Panel("Throttled clients", "short", {"{{quota}}": rate("redbroker_throttle_seconds_total", "quota", INSTANCE)}),
        Panel("Open files", "short", {"{{instance}}": f"process_open_fds{{{JOB}}}"}),
        Panel("Request bytes in memory", "bytes", {"{{instance}}": f"redbroker_frame_bytes{{{INSTANCE}}}"}),
    ],
    "redis": [
        Panel(
            "Memory used",
            "percentunit",
            {"{{node}}": f"max by (node) (redbroker_redis_memory_used_bytes / {MEMORY_LIMIT})"},
        ),
        Panel("Memory in bytes", "bytes", {"{{node}}": "max by (node) (redbroker_redis_memory_used_bytes)"}),
        Panel("Redis response time", "s", {"{{node}}": "max by (node) (redbroker_redis_answer_seconds)"}),
        Panel("Commands", "ops", {"{{node}}": rate("redbroker_redis_commands_total", "node")}),
        Panel(
            "Network",
            "Bps",
            {
                "{{node}} in": rate("redbroker_redis_received_bytes_total", "node"),
                "{{node}} out": rate("redbroker_redis_sent_bytes_total", "node"),
            },
        ),
        Panel("Replicas", "short", {"{{node}}": "max by (node) (redbroker_redis_replicas)"}),
        Panel("Replica lag", "bytes", {"{{replica}}": "max by (replica) (redbroker_redis_replica_lag_bytes)"}),
        Panel(
            "Replication wait, p99",
            "s",
            {"{{instance}}": quantile(0.99, "redbroker_replication_wait_seconds", "instance")},
        ),
        Panel("Timed-out replication waits", "short", {"appends": rate("redbroker_replication_waits_short_total")}),
        Panel("Redis redirects and errors", "ops", {"{{error}}": rate("redbroker_redis_refusals_total", "error")}),
        Panel("Lost connections", "cps", {"{{instance}}": rate("redbroker_redis_connections_lost_total", "instance")}),
        Panel("Size of the append-only file", "bytes", {"{{node}}": "max by (node) (redbroker_redis_aof_bytes)"}),
        Panel("Delayed fsyncs", "short", {"{{node}}": "max by (node) (redbroker_redis_aof_delayed_fsyncs)"}),
        Panel(
            "Copies in sync",
            "short",
            {"shard {{shard}}": COPIES_IN_SYNC, "minimum": "max(redbroker_quorum_copies_min)"},
        ),
        Panel("Elections within an hour", "short", {"shard {{shard}}": ELECTIONS}),
        Panel("Voter heartbeat age", "s", {"voter {{voter}}": HEARTBEAT}),
    ],
    "tiering": [
        Panel(
            "Tiered topics in Redis",
            "bytes",
            {"in Redis": f"sum(max by (topic, partition) (redbroker_partition_bytes) and {TIERED})"},
            stat=True,
        ),
        Panel("In the bucket", "bytes", {"in the bucket": f"sum({TIERED})"}, stat=True),
        Panel("Copying is behind", "s", {"behind": f"max(redbroker_tier_lag_seconds{{{TOPIC}}})"}, stat=True),
        Panel("New errors", "short", {"errors": "sum(increase(redbroker_tier_errors_total[$__range]))"}, stat=True),
        Panel("In the bucket by topic", "bytes", {"{{topic}}": f"sum by (topic) ({TIERED})"}),
        Panel(
            "Bytes per second",
            "Bps",
            {"copied": rate("redbroker_tier_copied_bytes_total"), "read": rate("redbroker_tier_fetched_bytes_total")},
        ),
        Panel(
            "Requests to the bucket",
            "reqps",
            {
                "read": rate("redbroker_tier_fetches_total"),
                "write": rate("redbroker_tier_copied_objects_total"),
                "delete": rate("redbroker_tier_deleted_objects_total"),
            },
        ),
        Panel(
            "Bytes that are not copied in time",
            "bytes",
            {"{{topic}}": f"sum by (topic) (max by (topic, partition) (redbroker_tier_lag_bytes{{{TOPIC}}}))"},
        ),
        Panel(
            "Copying is behind by topic", "s", {"{{topic}}": f"max by (topic) (redbroker_tier_lag_seconds{{{TOPIC}}})"}
        ),
        Panel("Bucket errors", "short", {"{{what}}": rate("redbroker_tier_errors_total", "what")}),
        Panel(
            "Duration of a read",
            "s",
            {
                "{{instance}}": f"{rate('redbroker_tier_fetch_seconds_total', 'instance', INSTANCE)}"
                f" / {rate('redbroker_tier_fetches_total', 'instance', INSTANCE)}"
            },
        ),
        Panel(
            "Reads without a request",
            "percentunit",
            {
                "share": f"{rate('redbroker_tier_cache_hits_total')}"
                f" / ({rate('redbroker_tier_cache_hits_total')} + {rate('redbroker_tier_cache_misses_total')})"
            },
        ),
        Panel(
            "Memory for records from the bucket", "bytes", {"{{instance}}": f"redbroker_tier_cache_bytes{{{INSTANCE}}}"}
        ),
    ],
    "security": [
        Panel("Denied requests per minute", "short", {"{{instance}}": f"60 * {audited('denied')}"}),
        Panel("Failed logins per minute", "short", {"{{instance}}": f"60 * {audited('login_failed')}"}),
        Panel("Audited changes per minute", "short", {"{{instance}}": f"60 * {audited('changed')}"}),
        Panel(
            "Days until the certificate expires",
            "short",
            {"{{instance}}": f"(redbroker_tls_certificate_expiry_timestamp_seconds{{{INSTANCE}}} - time()) / 86400"},
        ),
    ],
    "apps": [
        Panel("Processes up", "short", {"up": f"sum(redbroker_client_up{{{INSTANCE}}})"}, stat=True),
        Panel("Healthy", "short", {"healthy": f"sum(redbroker_client_healthy{{{INSTANCE}}})"}, stat=True),
        Panel("Lag in records", "short", {"lag": f"sum(redbroker_client_lag_records{{{HANDLED}}})"}, stat=True),
        Panel(
            "New dead letters",
            "short",
            {"dead": f"sum(increase(redbroker_client_records_dead_total{{{HANDLED}}}[$__range]))"},
            stat=True,
        ),
        Panel(
            "Handled records",
            "short",
            {"{{group}} {{topic}}": rate("redbroker_client_records_handled_total", "group, topic", HANDLED)},
        ),
        Panel(
            "Handled records by process",
            "short",
            {"{{instance}}": rate("redbroker_client_records_handled_total", "instance", HANDLED)},
        ),
        Panel(
            "Sent records",
            "short",
            {"{{topic}}": rate("redbroker_client_records_sent_total", "topic", f"{TOPIC}, {INSTANCE}")},
        ),
        Panel(
            "Lag by topic",
            "short",
            {"{{group}} {{topic}}": f"sum by (group, topic) (redbroker_client_lag_records{{{HANDLED}}})"},
        ),
        Panel(
            "Lag by topic, in seconds",
            "s",
            {"{{group}} {{topic}}": f"max by (group, topic) (redbroker_client_lag_seconds{{{HANDLED}}})"},
        ),
        Panel(
            "Records in progress",
            "short",
            {"{{group}} {{topic}}": f"sum by (group, topic) (redbroker_client_in_flight_records{{{HANDLED}}})"},
        ),
        Panel(
            "Retried records",
            "short",
            {"{{group}} {{topic}}": rate("redbroker_client_records_retried_total", "group, topic", HANDLED)},
        ),
        Panel(
            "Dead letters",
            "short",
            {"{{group}} {{topic}}": rate("redbroker_client_records_dead_total", "group, topic", HANDLED)},
        ),
        Panel(
            "Skipped records",
            "short",
            {"{{group}} {{topic}}": rate("redbroker_client_records_skipped_total", "group, topic", HANDLED)},
        ),
        Panel(
            "Attempts at jobs by function",
            "short",
            {"{{queue}} {{function}}": rate("redbroker_client_job_seconds_count", "queue, function", QUEUE)},
        ),
        Panel(
            "Failed attempts by function",
            "short",
            {"{{queue}} {{function}}": rate("redbroker_client_job_failures_total", "queue, function", QUEUE)},
        ),
        Panel(
            "Duration of attempts, p95",
            "s",
            {"{{queue}} {{function}}": quantile(0.95, "redbroker_client_job_seconds", "queue, function", QUEUE)},
        ),
        Panel(
            "Records that could not be sent",
            "short",
            {"{{topic}}": rate("redbroker_client_records_failed_total", "topic", f"{TOPIC}, {INSTANCE}")},
        ),
        Panel(
            "Stalled steps",
            "s",
            {
                "{{group}} {{topic}} {{step}}": (
                    f"max by (group, topic, step) (redbroker_client_stalled_seconds{{{HANDLED}}})"
                ),
                "{{instance}} send": f"max by (instance) (redbroker_client_send_stalled_seconds{{{INSTANCE}}})",
            },
        ),
        Panel(
            "Causes of repeated work",
            "short",
            {"{{group}} {{cause}}": rate("redbroker_client_reruns_total", "group, cause", HANDLED)},
        ),
        Panel(
            "Longest-running handler",
            "s",
            {
                "{{instance}} {{group}} {{topic}}": (
                    f"max by (instance, group, topic) (redbroker_client_oldest_handler_seconds{{{HANDLED}}})"
                )
            },
        ),
        Panel(
            "Partitions",
            "short",
            {
                "{{instance}} {{group}} {{topic}}": (
                    f"max by (instance, group, topic) (redbroker_client_partitions{{{HANDLED}}})"
                )
            },
        ),
    ],
    "streams": [
        Panel("Tasks", "short", {"tasks": f"sum(redbroker_streams_tasks{{{STREAMS}}})"}, stat=True),
        Panel("Records behind", "short", {"lag": f"sum(redbroker_streams_lag_records{{{STREAMS}}})"}, stat=True),
        Panel(
            "New late records",
            "short",
            {"late": f"sum(increase(redbroker_streams_late_total{{{STREAMS}}}[$__range]))"},
            stat=True,
        ),
        Panel("Size of all stores", "bytes", {"state": f"sum(redbroker_streams_store_bytes{{{STREAMS}}})"}, stat=True),
        Panel(
            "Records by operation",
            "short",
            {"{{operation}}": rate("redbroker_streams_records_total", "operation", STREAMS)},
        ),
        Panel(
            "Records by process",
            "short",
            {"{{instance}}": rate("redbroker_streams_records_total", "instance", STREAMS)},
        ),
        Panel(
            "Records behind by application",
            "short",
            {"{{application}}": f"sum by (application) (redbroker_streams_lag_records{{{STREAMS}}})"},
        ),
        Panel(
            "Time behind by application",
            "s",
            {"{{application}}": f"max by (application) (redbroker_streams_lag_seconds{{{STREAMS}}})"},
        ),
        Panel(
            "Stream time behind the clock",
            "s",
            {
                "{{application}} {{subtopology}}": (
                    f"time() - min by (application, subtopology) (redbroker_streams_time_seconds{{{STREAMS}}})"
                )
            },
        ),
        Panel("Late records", "short", {"{{operation}}": rate("redbroker_streams_late_total", "operation", STREAMS)}),
        Panel(
            "Skipped records and dead letters",
            "short",
            {
                "{{operation}} skipped": rate("redbroker_streams_skipped_total", "operation", STREAMS),
                "{{operation}} dead": rate("redbroker_streams_dead_total", "operation", STREAMS),
            },
        ),
        Panel(
            "Commits of tasks",
            "short",
            {"{{application}}": rate("redbroker_streams_commits_total", "application", STREAMS)},
        ),
        Panel(
            "Stalled steps of streams",
            "s",
            {
                "{{application}} {{step}}": (
                    f"max by (application, step) (redbroker_streams_stalled_seconds{{{STREAMS}}})"
                )
            },
        ),
        Panel(
            "Causes of repeated work in streams",
            "short",
            {"{{application}} {{cause}}": rate("redbroker_streams_reruns_total", "application, cause", STREAMS)},
        ),
        Panel(
            "Undelivered outputs",
            "short",
            {"{{application}}": f"sum by (application) (redbroker_streams_undelivered_batches{{{STREAMS}}})"},
        ),
        Panel(
            "Size of each store", "bytes", {"{{store}}": f"sum by (store) (redbroker_streams_store_bytes{{{STREAMS}}})"}
        ),
        Panel(
            "Entries of each store",
            "short",
            {"{{store}}": f"sum by (store) (redbroker_streams_store_entries{{{STREAMS}}})"},
        ),
    ],
}
