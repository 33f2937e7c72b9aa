"""All panels and alerts. `python -m grafana` generates the dashboards and alerts.yml from this file.

The dashboards `apps` and `streams` show services that use the SDK; they have a scrape job of their own. The others show
the workers and Redis.

`$topic`, `$group` and `$instance` are the dashboards' variables, and `{{topic}}` in a legend is a label. One worker
reports each partition, group and Redis node (redbroker/broker/metrics/exporter.py), so `sum()` is correct. When a
leader moves, a series can appear twice for a moment: `max by` selects one.
"""

from __future__ import annotations

from typing import NamedTuple

WINDOW = "[$__rate_interval]"
JOB = 'job="redbroker"'
APPS = 'job="redbroker-apps"'


class Panel(NamedTuple):
    """One panel: its queries by legend. `unit` is Grafana's name; `stat` shows only the last value, in large."""

    title: str
    unit: str
    queries: dict[str, str]
    stat: bool = False


class Alert(NamedTuple):
    """One alert rule. Its runbook is the section of the same name in docs/guides/runbooks.md.

    - A failover or a restart is no reason for an alert. So `lasting` is longer than the time that the query covers,
      unless one event is enough ("0m").
    - A counter can begin above 0, because a process is new, or was scraped late: use `events`.
    - If the cause gets worse, series end. The alert must remain then, or another one must begin.
    - If one worker reports a series, use `kept`.
    """

    name: str
    query: str
    lasting: str
    severity: str
    summary: str


def rate(metric: str, by: str = "", where: str = "") -> str:
    """The sum of a counter's rate."""
    return f"sum{f' by ({by})' if by else ''} (rate({metric}{f'{{{where}}}' if where else ''}{WINDOW}))"


def quantile(share: float, metric: str, by: str = "", where: str = "") -> str:
    """A quantile of a histogram."""
    within = f"{{{where}}}" if where else ""
    labels = f"le, {by}" if by else "le"
    return f"histogram_quantile({share}, sum by ({labels}) (rate({metric}_bucket{within}{WINDOW})))"


def first(now: str, before: str, up: str = "up") -> str:
    """The value with which a series has begun in the last ten minutes. `increase` misses it.

    `now`: the series. `before`: the same until two minutes ago. If Prometheus has just started, or all of `up` has, no
    series is new.
    """
    ran = f"(group(({up} offset 4m) == 1) or absent({up}))"
    return f"max_over_time(({now} unless {before} and on () {ran})[10m:30s])"


def events(counter: str, by: str) -> str:
    """What a process has counted in the last ten minutes, if it is above 0."""
    began = first(counter, f"last_over_time({counter}[1h] offset 2m)")
    return f"sum by ({by}) (increase({counter}[10m])) > 0 or sum by ({by}) ({began}) > 0"


def kept(series: str) -> str:
    """What one worker reports, also if it was missing in the last two minutes.

    When another worker begins to report it, it is missing for a moment. An alert would end, and wait again.
    """
    return f"last_over_time({series}[2m])"


def audited(event: str) -> str:
    """The rate of one kind of event in the audit log, by worker."""
    return rate("redbroker_audit_events_total", "instance", f'event="{event}", {INSTANCE}')


TOPIC = 'topic=~"$topic"'
GROUP = 'group=~"$group"'
INSTANCE = 'instance=~"$instance"'
QUEUE = f'queue=~"$group", {INSTANCE}'
HANDLED = f"{TOPIC}, {GROUP}, {INSTANCE}"
LOSSES = 'cause=~"lost_lock|lost_partition|lost_commit|truncation"'
"""The causes of repeated work that no deployment or short outage has."""
STREAMS = f'application=~"$application", {INSTANCE}'
LAG = f"max by (group, topic, partition) (redbroker_group_lag_records{{{GROUP}}})"
MEMORY_LIMIT = "((redbroker_redis_memory_max_bytes > 0) or redbroker_redis_memory_system_bytes)"
COPY_IN_SYNC = "max by (shard, copy) (redbroker_quorum_copy_in_sync)"
COPIES_IN_SYNC = f"sum by (shard) ({COPY_IN_SYNC})"
ELECTIONS = (
    "(max by (shard) (redbroker_quorum_elections_total)"
    " - min by (shard) (min_over_time(redbroker_quorum_elections_total[1h])))"
)
"""Not `increase`, which estimates: it returns 3.1 for 3 elections."""
WAITING_S = f"redbroker_share_waiting_seconds{{{GROUP}}}"
LETTERS = 'redbroker_partition_end_offset{topic=~"$group[.]dlq|dlq[.].+"}'
TIERED = f"max by (topic, partition) (redbroker_tier_bytes{{{TOPIC}}})"
COPIES = f"count by (shard) ({COPY_IN_SYNC})"
HEARTBEAT = "min by (voter) (redbroker_quorum_voter_heartbeat_seconds)"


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

RUNNING = kept("redbroker_queue_running_seconds")
WAITING = kept("redbroker_share_waiting_seconds")
KEPT_LIMIT = f"(({kept('redbroker_redis_memory_max_bytes')} > 0) or {kept('redbroker_redis_memory_system_bytes')})"
EVICTABLE = kept("redbroker_redis_memory_evictable_bytes")
USED = kept("redbroker_redis_memory_used_bytes")
KEPT_USED = f"(({USED} - {EVICTABLE}) or {USED})"
NO_CACHE = " unless on (node) max_over_time(redbroker_redis_memory_evictable_bytes[10m]) > 0"
FILES_OK = [f"redbroker_redis_{what}_ok" for what in ("aof", "aof_rewrite", "snapshot")]
WORKERS_UP = f"count(up{{{JOB}}} == 1)"
WORKERS_EXPECTED = "(max(redbroker_workers) + max(redbroker_workers_missing))"
DEAD = 'redbroker_partition_end_offset{topic=~"dlq[.].+"}'
DEAD_NOW = f"max by (topic, partition) ({DEAD})"
"""Not `increase`, because after a change of the leader, another worker reports the partition."""
DEAD_GROWN = f"{DEAD_NOW} - min by (topic, partition) (min_over_time({DEAD}[10m]))"
DEAD_FIRST = first(DEAD_NOW, f"max by (topic, partition) (last_over_time({DEAD}[1h] offset 2m))", f"up{{{JOB}}}")
CERTIFICATE = "redbroker_tls_certificate_expiry_timestamp_seconds"
ENDS = (
    f"({CERTIFICATE} or last_over_time({CERTIFICATE}[7d:1h])"
    f" unless on (instance) (last_over_time(up{{{JOB}}}[7d:1h]) unless up{{{JOB}}} == 0))"
)
"""Prometheus cannot scrape a worker whose certificate has ended, but remembers the time. Not so for removed workers."""
FIRST_END = "redbroker_workers_certificate_expiry_timestamp_seconds"

ALERTS = [
    Alert("WorkerDown", f"up{{{JOB}}} == 0", "1m", "critical", "Worker {{ $labels.instance }} cannot be scraped."),
    Alert(
        "WorkersMissing",
        # Fewer than before, unless the others were stopped; or a worker was killed; or none is left.
        f"({WORKERS_UP} < max_over_time({WORKERS_UP}[10m:15s]) unless {WORKERS_UP} >= {WORKERS_EXPECTED})"
        f" or ({WORKERS_UP} and max(redbroker_workers_missing) > 0)"
        f" or (0 * max_over_time({WORKERS_UP}[1d:5m]) unless {WORKERS_UP})",
        "1m",
        "warning",
        "Only {{ $value }} workers are running, fewer than before.",
    ),
    Alert(
        "RedisDown",
        # RedisRejectsWrites has the reason if it loads its data, or is a replica.
        "min by (node) (redbroker_redis_node_up) == 0"
        " unless on (node) max by (node) (redbroker_redis_rejects_writes) == 1",
        "1m",
        "critical",
        "Redis {{ $labels.node }} does not respond: its partitions cannot be read or written.",
    ),
    Alert(
        "RedisRejectsWrites",
        "max by (node, reason) (redbroker_redis_rejects_writes) == 1",
        "1m",
        "critical",
        "Redis {{ $labels.node }} rejects all writes. The reason: {{ $labels.reason }}.",
    ),
    Alert(
        "RedisRestartsOften",
        "max by (node) (changes(redbroker_redis_restarts_total[15m])) > 2",
        "0m",
        "critical",
        "Redis {{ $labels.node }} has restarted {{ $value }} times in 15 minutes: its disk or memory may be full.",
    ),
    Alert(
        "RedisMemoryHigh",
        f"max by (node) ({KEPT_USED} / {KEPT_LIMIT}) > 0.85",
        "5m",
        "critical",
        "Redis {{ $labels.node }} has used {{ $value | humanizePercentage }} of its memory.",
    ),
    Alert(
        "RedisMemoryFullSoon",
        # Also for the last ten minutes alone: after a restart, Redis loads its data fast, and then stops to grow.
        " and on (node) ".join(
            f"max by (node) (predict_linear(redbroker_redis_memory_used_bytes[{minutes}m], 3600)) > "
            f"on (node) max by (node) ({MEMORY_LIMIT})"
            for minutes in (30, 10)
        )
        + NO_CACHE,
        "15m",
        "warning",
        "Redis {{ $labels.node }} will be full within an hour.",
    ),
    Alert(
        "RedisEvicts",
        "increase(redbroker_redis_evicted_keys_total[5m]) > 0" + NO_CACHE,
        "0m",
        "critical",
        "Redis {{ $labels.node }} evicts keys: records are lost.",
    ),
    Alert(
        "RedisLostData",
        "max(increase(redbroker_redis_losses_total[30m])) > 0"
        " or max(increase(redbroker_client_redis_losses_total[30m])) > 0",
        "0m",
        "critical",
        "Redis was emptied: all topics, groups and users are lost.",
    ),
    Alert(
        "RedisCannotPersist",
        " or ".join(f"min by (node) ({kept(each)}) == 0" for each in FILES_OK)
        # A rewrite needs space for a second file.
        + " or min by (node) (redbroker_redis_disk_free_bytes) < max by (node) (redbroker_redis_memory_used_bytes)",
        "1m",
        "critical",
        "Redis {{ $labels.node }} cannot write its files: its disk is full, or soon will be.",
    ),
    Alert(
        "ReplicaMissing",
        f"max by (node) (redbroker_redis_replicas_counted) > max by (node) ({kept('redbroker_redis_replicas')})",
        "5m",
        "warning",
        "Redis {{ $labels.node }} has fewer replicas than acks=all requires.",
    ),
    Alert(
        "CopyMissing",
        f"{COPY_IN_SYNC} == 0",
        "5m",
        "warning",
        "Copy {{ $labels.copy }} of shard {{ $labels.shard }} is not in sync.",
    ),
    Alert(
        "NoSpareCopy",
        f"{COPIES_IN_SYNC} <= on () group_left () max(redbroker_quorum_copies_min) and on (shard) {COPY_IN_SYNC} == 0",
        "5m",
        "critical",
        "Shard {{ $labels.shard }} has only {{ $value }} copies in sync: after another failure, acks=all stops.",
    ),
    Alert(
        "NoLeadingVoter",
        "max(redbroker_quorum_leader) < 0",
        "1m",
        "critical",
        "The voters have no leader. If a master fails, no other copy replaces it.",
    ),
    Alert(
        "VoterMissing",
        "max by (voter, address) (redbroker_quorum_voter_up) == 0",
        "5m",
        "warning",
        "Voter {{ $labels.voter }} at {{ $labels.address }} does not respond, or has lost its data.",
    ),
    Alert(
        "VoterBehind",
        f"{HEARTBEAT} > 10 and on () max(redbroker_quorum_leader) >= 0",
        "5m",
        "warning",
        "Voter {{ $labels.voter }} runs, but does not accept the changes of the leading voter.",
    ),
    Alert(
        "MastersChangeOften",
        # An upgrade restarts each copy once.
        f"{ELECTIONS} > 3 unless on (shard) {ELECTIONS} <= on (shard) {COPIES}",
        "0m",
        "warning",
        "Shard {{ $labels.shard }} had {{ $value | humanize }} elections of a master within an hour.",
    ),
    Alert(
        "ReplicasTooSlow",
        "sum(rate(redbroker_replication_waits_short_total[3m])) > 0",
        "5m",
        "warning",
        "Records with acks=all fail: the Redis replicas are too slow.",
    ),
    Alert(
        "RequestErrors",
        'sum(rate(redbroker_requests_total{error!~"NONE|REBALANCE_IN_PROGRESS|MEMBER_ID_REQUIRED"}[3m]))'
        " / sum(rate(redbroker_requests_total[3m])) > 0.01",
        "10m",
        "warning",
        "{{ $value | humanizePercentage }} of all requests fail.",
    ),
    Alert(
        "ProduceSlow",
        'histogram_quantile(0.95, sum by (le) (rate(redbroker_request_seconds_bucket{api="Produce"}[3m]))) > 0.1',
        "5m",
        "warning",
        "The 95th percentile of Produce requests is {{ $value | humanizeDuration }}.",
    ),
    Alert(
        "GroupLagsBehind",
        f"max by (group, topic) ({kept('redbroker_group_lag_seconds')} unless {WAITING}) > 300",
        "10m",
        "warning",
        "Group {{ $labels.group }} is {{ $value | humanizeDuration }} behind in topic {{ $labels.topic }}.",
    ),
    Alert(
        "GroupStandsStill",
        f"sum by (group) ({kept('redbroker_group_lag_records')}) > 0 and"
        " sum by (group) (changes(redbroker_group_committed_offset[10m])) == 0"
        f" unless on (group) {WAITING}",
        "10m",
        "warning",
        "Group {{ $labels.group }} has lag, but has committed nothing for ten minutes.",
    ),
    Alert(
        "QueueFallsBehind",
        f"max by (group) ({WAITING}) > 300",
        "10m",
        "warning",
        "Jobs of queue {{ $labels.group }} wait for {{ $value | humanizeDuration }}.",
    ),
    Alert(
        "JobRunsTooLong",
        f"max by (group) ({RUNNING}) > 1800",
        "3m",
        "warning",
        "A job of queue {{ $labels.group }} runs for {{ $value | humanizeDuration }}.",
    ),
    Alert(
        "DeadLettersArrive",
        f"sum by (topic) ({DEAD_GROWN}) > 0 or sum by (topic) ({DEAD_FIRST}) > 0",
        "0m",
        "warning",
        "Members of a share group could not handle records, which are now in topic {{ $labels.topic }}.",
    ),
    Alert(
        "TransactionOpenTooLong",
        "max(redbroker_transaction_open_seconds) > 300",
        "1m",
        "warning",
        "A transaction is open for {{ $value | humanizeDuration }}: consumers with read_committed wait for it.",
    ),
    Alert(
        "GroupRebalancesOften",
        f"sum by (group) (increase(redbroker_group_rebalances_total[10m])) > 10 unless on (group) {WAITING}",
        "20m",
        "warning",
        "Group {{ $labels.group }} has rebalanced {{ $value | humanize }} times in ten minutes.",
    ),
    Alert(
        "CompactionFails",
        "increase(redbroker_janitor_compactions_failed_total[10m]) > 0",
        "20m",
        "warning",
        "Worker {{ $labels.instance }} cannot compact a partition. Its log shows the reason.",
    ),
    Alert(
        "TierBehind",
        f"max by (topic) ({kept('redbroker_tier_lag_seconds')}) > 300",
        "10m",
        "warning",
        "Topic {{ $labels.topic }} is copied to the bucket {{ $value | humanizeDuration }} too late.",
    ),
    Alert(
        "TierNotOwned",
        "redbroker_tier_owner == 0 unless redbroker_tier_pauses == 1",
        "1m",
        "critical",
        "Worker {{ $labels.instance }} copies nothing: another cluster uses the bucket, or it is empty.",
    ),
    Alert(
        "TierErrors",
        'sum by (instance, what) (increase(redbroker_tier_errors_total{what!="check"}[7m])) > 0'
        ' or sum by (instance, what) (increase(redbroker_tier_errors_total{what="check"}[1d])) > 0',
        "10m",
        "warning",
        "Worker {{ $labels.instance }} has had errors with the bucket for ten minutes ({{ $labels.what }}).",
    ),
    Alert(
        "EventLoopSlow",
        "histogram_quantile(0.99, sum by (le, instance) (rate(redbroker_event_loop_delay_seconds_bucket[3m]))) > 0.25",
        "5m",
        "warning",
        "Worker {{ $labels.instance }} is overloaded: its event loop is late.",
    ),
    Alert(
        "ClientsRefused",
        events("redbroker_connections_refused_total", "instance"),
        "0m",
        "warning",
        "Worker {{ $labels.instance }} rejects new clients. Its log names the limit.",
    ),
    Alert(
        "LoginsFail",
        'sum by (instance) (increase(redbroker_audit_events_total{event="login_failed"}[10m])) > 20',
        "0m",
        "warning",
        "{{ $value | humanize }} logins have failed at worker {{ $labels.instance }} in ten minutes.",
    ),
    Alert(
        "RequestsDenied",
        'sum by (instance) (increase(redbroker_audit_events_total{event="denied"}[7m])) > 0',
        "10m",
        "warning",
        "Worker {{ $labels.instance }} denies requests of a client again and again.",
    ),
    Alert(
        "CertificateExpires",
        # The first one of all workers is reported by each of them. Prometheus may not know it from the worker itself.
        f"({ENDS} or min by (worker) ({FIRST_END}) unless on () min({ENDS}) <= min({FIRST_END}) + 1)"
        " - time() < 14 * 86400",
        "1h",
        "critical",
        "The certificate of worker {{ $labels.instance }}{{ $labels.worker }}"
        " {{ if lt $value 0.0 }}has expired{{ else }}expires in {{ $value | humanizeDuration }}{{ end }}.",
    ),
    Alert(
        "MetricsStale",
        "redbroker_observation_age_seconds > 60",
        "5m",
        "warning",
        "Worker {{ $labels.instance }} has not updated its Redis metrics for a minute.",
    ),
    Alert(
        "AppDown",
        f"(up{{{APPS}}} == 0) or (redbroker_client_up == 0)",
        "1m",
        "critical",
        "App {{ $labels.instance }} cannot be scraped, has stopped, or its event loop is blocked.",
    ),
    Alert(
        "AppUnhealthy",
        "redbroker_client_healthy == 0",
        "1m",
        "critical",
        "App {{ $labels.instance }} has stopped with an error, or a handler is stuck.",
    ),
    Alert(
        "AppStalls",
        "max by (instance) (redbroker_client_stalled_seconds) > 60"
        " or max by (instance) (redbroker_client_send_stalled_seconds) > 60"
        " or max by (instance) (redbroker_client_storage_wait_seconds) > 60"
        " or max by (instance) (redbroker_client_outage_seconds) > 60"
        " or max by (instance) (redbroker_streams_stalled_seconds) > 60",
        "1m",
        "critical",
        "App {{ $labels.instance }} has made no progress in one of its steps for {{ $value | humanizeDuration }}.",
    ),
    Alert(
        "AppRepeatsWork",
        events(f"redbroker_client_reruns_total{{{LOSSES}}}", "instance, cause")
        + " or "
        + events(f"redbroker_streams_reruns_total{{{LOSSES}}}", "instance, cause"),
        "0m",
        "warning",
        "App {{ $labels.instance }} may have run work twice: {{ $labels.cause }}.",
    ),
    Alert(
        "AppLagsBehind",
        "max by (group, topic) (redbroker_client_lag_seconds) > 300",
        "10m",
        "warning",
        "Apps of group {{ $labels.group }} are {{ $value | humanizeDuration }} behind in topic {{ $labels.topic }}.",
    ),
    Alert(
        "StreamsLagBehind",
        "max by (application) (redbroker_streams_lag_seconds) > 300",
        "10m",
        "warning",
        "Stream application {{ $labels.application }} is {{ $value | humanizeDuration }} behind.",
    ),
    Alert(
        "AppBuriesRecords",
        events("redbroker_client_records_dead_total", "group, topic"),
        "0m",
        "warning",
        "Group {{ $labels.group }} has sent records of {{ $labels.topic }} to a dead-letter topic.",
    ),
    Alert(
        "AppSkipsRecords",
        events("redbroker_client_records_skipped_total", "group, topic"),
        "0m",
        "warning",
        "Group {{ $labels.group }} skips records of {{ $labels.topic }} that it cannot decode.",
    ),
    Alert(
        "AppRetriesOften",
        "sum by (group, topic) (rate(redbroker_client_records_retried_total[7m]))"
        " / (sum by (group, topic) (rate(redbroker_client_records_retried_total[7m]))"
        " + sum by (group, topic) (rate(redbroker_client_records_handled_total[7m]))) > 0.1",
        "10m",
        "warning",
        "{{ $value | humanizePercentage }} of handler calls of {{ $labels.group }} for {{ $labels.topic }} fail.",
    ),
    Alert(
        "AppCannotSend",
        events("redbroker_client_records_failed_total", "instance, topic"),
        "0m",
        "critical",
        "App {{ $labels.instance }} could not send records to topic {{ $labels.topic }}.",
    ),
]
