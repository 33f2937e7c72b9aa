"""All alerts, and which of them cause others. `python -m grafana` generates alerts.yml and alertmanager.yml."""

from typing import NamedTuple

from grafana.installations import WORKERS_NAMESPACE
from grafana.problem_queries import (
    KNOWN,
    LATE_KINDS,
    LATE_WORK,
    by_node,
    hold,
    hold_and_repeat,
    recall,
    reduce,
    select,
    select_firing,
)
from grafana.queries import APPS, COPIES_IN_SYNC, COPY_IN_SYNC, ELECTIONS, HEARTBEAT, JOB, MEMORY_LIMIT, OUTBOX_LATE_S

OF_PROBLEM = ""
"""The severity of an alert whose query keeps the label `severity` of its problem."""


class Cause(NamedTuple):
    """An alert that explains another one. While it fires, Alertmanager sends no notification of the other.

    Both must have equal values of the labels in `same`. `only` is a matcher that the other alert must fit, and `when`
    one that the cause must fit. A cause is prolonged beyond its symptoms.
    """

    alert: str
    same: tuple[str, ...] = ()
    only: str = ""
    when: str = ""


class Alert(NamedTuple):
    """One alert rule. Its runbook is the section of the same name in docs/guides/runbooks.md.

    - A failover or a restart is no reason for an alert. So `lasting` is longer than the time that the query covers,
      unless one event is enough ("0m").
    - A counter can begin above 0, because a process is new, or was scraped late: use `events`.
    - If the cause gets worse, series end. The alert must remain then, or another one must begin.
    - If one worker reports a series, use `kept`.
    - Each of the `causes` must fire before this alert, or at the same time. What is past, such as a loss or a dead
      letter, is no cause of other trouble: its alert can stand for days.
    - The list of problems decides what is wrong: use `hold`. Other metrics add what the list cannot know, and what must
      be noticed without a controller.
    - Write the query for one installation: see `separate_installations`. Avoid `absent` and `vector`, which have none.

    An alert that `is_urgent` is evaluated more often, and sent sooner. One that `has_service_labels` keeps all labels
    of the service's target, also its namespace.
    """

    name: str
    query: str
    lasting: str
    severity: str
    summary: str
    causes: tuple[Cause, ...] = ()
    is_urgent: bool = False
    has_service_labels: bool = False


def first(now: str, before: str, up: str = "") -> str:
    """The value with which a series has begun in the last ten minutes. `increase` misses it.

    `now`: the series. `before`: the same until two minutes ago. No series is new if all of `up` in its installation has
    just started, or without `up`, if Prometheus has.
    """
    if up:
        new = f"{now} unless {before} unless on () (group({up}) unless group(({up} offset 4m) == 1))"
    else:
        # A scalar without a series is NaN, which no value reaches.
        new = f"({now} unless {before}) >= scalar(0 * (group((up offset 4m) == 1) or absent(up)))"
    return f"max_over_time(({new})[10m:30s])"


def events(counter: str, by: str) -> str:
    """What a process has counted in the last ten minutes, if it is above 0."""
    began = first(counter, f"last_over_time({counter}[1h] offset 2m)")
    return f"sum by ({by}) (increase({counter}[10m])) > 0 or sum by ({by}) ({began}) > 0"


def kept(series: str) -> str:
    """What one worker reports, also if it was missing in the last two minutes.

    When another worker begins to report it, it is missing for a moment. An alert would end, and wait again.
    """
    return f"last_over_time({series}[2m])"


def has_fired(alerts: str) -> str:
    """The alerts with these names that have fired in the last ten minutes."""
    return f'last_over_time(ALERTS{{alertname=~"{alerts}", alertstate="firing"}}[10m])'


def has_stopped(counter: str, by: str) -> str:
    """The series of a counter that have not grown for two minutes.

    An alert for `events` lasts ten minutes. It would outlast its cause, and be sent when all is well again. So it ends
    early if its cause `has_fired`, and its counter has stopped.
    """
    return f"sum by ({by}) (increase({counter}[2m])) == 0"


def repeated_work(counter: str) -> str:
    """The events after which work may have run twice."""
    by = "instance, cause"
    losses = events(f"{counter}{{{LOSSES}}}", by)
    past_timeouts = has_stopped(f"{counter}{{{TIMEOUTS}}}", by)
    truncations = f'group by ({by}) (last_over_time({counter}{{cause=~"lost_commit|truncation"}}[10m]))'
    return (
        f"({losses}) unless ({past_timeouts} and on () {REDIS_HAS_FAILED})"
        f" unless on ({by}) ({truncations} and on () {NEW_LOSS})"
    )


def with_group(streams: str) -> str:
    """Series of a stream application, with its name also in the label `group`."""
    return f'label_replace({streams}, "group", "$1", "application", "(.+)")'


def stalled(waits_for: str, *seconds: str) -> str:
    """The longest of these stalls in each process and group, if it is over a minute, with the label `waits_for`."""
    stalls = " or ".join(f"{series} > 60" for series in seconds)
    longest = f"max by (instance, group, application) ({stalls})"
    return f'label_replace({longest}, "waits_for", "{waits_for}", "", "")'


def stalled_steps(steps: str) -> tuple[str, str]:
    """For how long these steps of subscriptions and queues, and those of streams, are stalled."""
    return (
        f'redbroker_client_stalled_seconds{{step=~"{steps}"}}',
        with_group(f'redbroker_streams_stalled_seconds{{step=~"{steps}"}}'),
    )


def redis_fails(only: str = "") -> tuple[Cause, ...]:
    """The causes of an alert that fires if nothing can be stored."""
    return (
        Cause("RedisDown", only=only),
        Cause("RedisRejectsWrites", only=only),
        Cause("WritesStopped", only=only, when=STOPS_ALL),
    )


def lags(alert: str, by: str) -> str:
    """The readers whose work is late. A slow group can change between the kinds of problems, so all of them count."""
    late = hold(alert, select(LATE_KINDS, HAS_GROUP), by, is_slow=True)
    explained = f"{reduce(select(LATE_WORK), by)} and on (group) {DUE_S} > 300"
    recent = f"max by (group) ({DUE_S}) <= 300"  # without members, work is a problem after only a minute
    return f"(({late} or {explained}) unless on (group) {recent})"


STOPS_ALL = 'id!~".+:topics|open_slot:.+:[0-9]+"'
"""Topics that need more copies than there are, and slots without the metadata, do not explain what others suffer."""
SLOT_IS_OPEN = Cause("WritesStopped", when='kind="open_slot"')
OF_VOTERS = 'kind="voters"'
VOTERS_STOP_WRITES = Cause("WritesStopped", when=OF_VOTERS)
SAME_NODE = ("node",)
SAME_PROCESS = ("instance",)
SAME_GROUP = ("group",)
HAS_GROUP = 'group!=""'
CRASH_LOOP = Cause("ServiceKeepsCrashing", SAME_GROUP, when=HAS_GROUP)
GROUP_CANNOT_WORK = (
    *redis_fails(),
    Cause("AppDown", SAME_GROUP),
    Cause("AppStalls", SAME_GROUP),
    CRASH_LOOP,
    Cause("ServiceCrashed", SAME_GROUP),
    Cause("ServiceHasOutage", SAME_GROUP),
)
KEY_WAITS = Cause("AppKeyWaits", SAME_GROUP)
"""No commit passes a waiting key, so its group seems to lag or to stand still."""
NO_OUTAGE = 'waits_for!="outage"'
TIMEOUTS = 'cause=~"lost_lock|lost_partition"'
LOSSES = 'cause=~"lost_lock|lost_partition|lost_commit|truncation"'
"""The causes of repeated work that no deployment or short outage has."""
COPIES = f"count by (shard) ({COPY_IN_SYNC})"
RUNNING = kept("redbroker_queue_running_seconds")
DUE_S = kept("redbroker_group_due_seconds")
COMMITS = "sum by (group) (changes(redbroker_group_committed_offset[3m]))"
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
UNSENT = "redbroker_client_records_failed_total"
UNSENT_BEFORE = has_stopped(UNSENT, "instance, topic")
REDIS_HAS_FAILED = has_fired("RedisDown|RedisRejectsWrites|WritesStopped")
APP_IS_DOWN = f"((up{{{APPS}}} == 0) or (redbroker_client_up == 0))"
GROUPS_OF_APP = (
    f"group without (topic, application, alertname, alertstate, severity, system, {WORKERS_NAMESPACE})"
    " (last_over_time(redbroker_client_partitions[10m])"
    f" or {with_group('last_over_time(redbroker_streams_tasks[10m])')}"
    ' or ALERTS{alertname="AppDown", group!=""})'
)
"""A process that is down reports no groups. After ten minutes, only its alert remembers them."""
OUTBOX_AGE = "redbroker_client_outbox_oldest_seconds"
OUTBOX_OUTAGE_S = "61 * (max_over_time(redbroker_client_outbox_up[1m]) == bool 0)"
"""Over a minute, if an outbox could not use its database for so long. No metric has the exact time."""
NEW_LOSS = (
    f"(max({recall('records_lost')}) unless max({recall('records_lost')}) == max({select('records_lost')} offset 15m))"
)
STOPS_WRITES = select("replica_missing|open_slot|voters", 'id!="voters:failovers"', severities="critical")
STOPS_FAILOVERS = select("voters", 'id="voters:failovers"')
REPORTS_HAVE_FAILED = f"last_over_time({select('redis_down|redis_rejects_writes')}[1m])"
OF_CLUSTER = 'subject="cluster"'
EVICTIONS = hold("RedisEvicts", select("redis_lost_data", 'subject!="cluster"'), "node", name_as="node")
READER = "group, topic"
SERVICE = "name, group, severity"
QUEUES = f'({WAITING} or redbroker_problem{{subject="queue"}} or {select_firing("QueueFallsBehind")})'
"""The problem of a service does not say which of its groups are queues."""
PUNCTUAL_GROUPS = f"(redbroker_group_lag_records and on () {KNOWN} unless on (group) {select(LATE_WORK)})"
KAFKA_LETTERS = 'name=~"dlq[.].+"'
SDK_LETTERS = 'name!~"dlq[.].+"'
BURYING_GROUPS = (
    "(10 * sum by (group) (rate(redbroker_client_records_dead_total[7m]))"
    " > sum by (group) (rate(redbroker_client_records_retried_total[7m]))"
    f" and on (group) ({select('dead_letters')} or {select_firing('AppBuriesRecords')}))"
)
"""The groups whose retries often end as dead letters, which have an alert of their own."""

ALERTS = [
    Alert("WorkerDown", f"up{{{JOB}}} == 0", "1m", "critical", "Worker {{ $labels.instance }} cannot be scraped."),
    Alert(
        "WorkersMissing",
        # Fewer than before, unless the others were stopped; or a worker was killed; or none is left.
        f"({WORKERS_UP} < max_over_time({WORKERS_UP}[10m:15s]) unless {WORKERS_UP} >= {WORKERS_EXPECTED})"
        f" or ({WORKERS_UP} and max(redbroker_workers_missing) > 0)"
        f" or (0 * max_over_time({WORKERS_UP}[1d:5m]) unless {WORKERS_UP})"
        f" or ({WORKERS_UP} and {hold('WorkersMissing', select('worker_ended'), by='')})",
        "1m",
        "warning",
        "Only {{ $value }} workers are running, fewer than before.",
        causes=(Cause("WorkerDown"), *redis_fails()),
    ),
    Alert(
        "RedisDown",
        # RedisRejectsWrites has the reason if it loads its data, or is a replica.
        "min by (node) (redbroker_redis_node_up) == 0"
        " unless on (node) max by (node) (redbroker_redis_rejects_writes) == 1"
        f" unless on (node) {by_node(select('open_slot'))} or {by_node(select('redis_down'))}",
        "30s",
        "critical",
        "Redis {{ $labels.node }} does not respond: its partitions cannot be read or written.",
        is_urgent=True,
    ),
    Alert(
        "RedisRejectsWrites",
        # Retention frees some memory now and then, so a full Redis accepts records for moments.
        "max by (node, reason) (redbroker_redis_rejects_writes) == 1"
        ' or max by (node, reason) (max_over_time(redbroker_redis_rejects_writes{reason="memory"}[15s])) == 1'
        f" or on (node) {by_node(select('redis_rejects_writes'))}"
        f" or on (node) {by_node(select('memory_high', severities='critical'))}",
        "30s",
        "critical",
        "Redis {{ $labels.node }} rejects writes.{{ if $labels.reason }} The reason: {{ $labels.reason }}.{{ end }}",
        causes=(
            Cause("RedisDown", only='reason="cluster"'),
            Cause("RedisDown", SAME_NODE, only='reason=~"loading|replica"'),
        ),
        is_urgent=True,
    ),
    Alert(
        "WritesStopped",
        hold("WritesStopped", STOPS_WRITES, "id, kind, node", name_as="node"),
        "30s",
        "critical",
        "Writes fail{{ if $labels.node }} at Redis {{ $labels.node }}{{ end }}. The problem: {{ $labels.kind }}.",
        causes=(
            Cause("RedisDown", only=OF_VOTERS),
            Cause("RedisRejectsWrites", only=OF_VOTERS),
        ),
        is_urgent=True,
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
        causes=(Cause("RedisRejectsWrites", SAME_NODE), Cause("RedisDown", SAME_NODE)),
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
        causes=(Cause("RedisRejectsWrites", SAME_NODE), Cause("RedisMemoryHigh", SAME_NODE)),
    ),
    Alert(
        "RedisEvicts",
        f"increase(redbroker_redis_evicted_keys_total[5m]) > 0{NO_CACHE}"
        f" or ({kept('redbroker_redis_evicted_keys_total')} and on (node) {EVICTIONS})",
        "0m",
        "critical",
        "Redis {{ $labels.node }} evicts keys: records are lost.",
    ),
    Alert(
        "RedisLostData",
        hold("RedisLostData", select("redis_lost_data", OF_CLUSTER), by="")
        + " or (max(increase(redbroker_redis_losses_total[30m])) > 0"
        " or max(increase(redbroker_client_redis_losses_total[30m])) > 0)"
        f" unless on () last_over_time({select('redis_lost_data', OF_CLUSTER)}[30m])",
        "0m",
        "critical",
        "Redis was emptied: all topics, groups and users are lost.",
    ),
    Alert(
        "RecordsLost",
        hold_and_repeat("RecordsLost", select("records_lost"), by="")
        + f" or ({events('redbroker_client_write_losses_total', by='')})"
        f" unless on () {recall('records_lost|redis_lost_data')}"
        " unless on () max(increase(redbroker_client_redis_losses_total[15m])) > 0",
        "0m",
        "critical",
        "Redis has lost acknowledged records in a restart or failover.",
    ),
    Alert(
        "RedisCannotPersist",
        " or ".join(f"min by (node) ({kept(each)}) == 0" for each in FILES_OK)
        # A rewrite needs space for a second file.
        + " or min by (node) (redbroker_redis_disk_free_bytes) < max by (node) (redbroker_redis_memory_used_bytes)",
        "1m",
        "critical",
        "Redis {{ $labels.node }} cannot write its files: its disk is full, or soon will be.",
        causes=(Cause("RedisRejectsWrites", SAME_NODE),),
    ),
    Alert(
        "ReplicaMissing",
        f"max by (node) (redbroker_redis_replicas_counted) > max by (node) ({kept('redbroker_redis_replicas')})"
        f" or {hold('ReplicaMissing', select('replica_missing', severities='warning'), 'node', name_as='node')}",
        "5m",
        "warning",
        "Redis {{ $labels.node }} has fewer replicas than acks=all requires.",
        causes=(
            Cause("RedisDown", SAME_NODE),
            Cause("WritesStopped", SAME_NODE, when='kind="replica_missing"'),
            VOTERS_STOP_WRITES,
        ),
    ),
    Alert(
        "CopyMissing",
        f"{COPY_IN_SYNC} == 0",
        "5m",
        "warning",
        "Copy {{ $labels.copy }} of shard {{ $labels.shard }} is not in sync.",
        causes=(Cause("RedisDown"), VOTERS_STOP_WRITES, Cause("NoSpareCopy", ("shard",))),
    ),
    Alert(
        "NoSpareCopy",
        f"{COPIES_IN_SYNC} <= on () group_left () max(redbroker_quorum_copies_min) and on (shard) {COPY_IN_SYNC} == 0",
        "5m",
        "critical",
        "Shard {{ $labels.shard }} has only {{ $value }} copies in sync: after another failure, acks=all stops.",
        causes=(Cause("RedisDown"), VOTERS_STOP_WRITES),
    ),
    Alert(
        "NoLeadingVoter",
        "max(redbroker_quorum_leader) < 0",
        "1m",
        "critical",
        "The voters have no leader. If a master fails, no other copy replaces it.",
        causes=(VOTERS_STOP_WRITES,),
    ),
    Alert(
        "VoterMissing",
        "max by (voter, address) (redbroker_quorum_voter_up) == 0",
        "5m",
        "warning",
        "Voter {{ $labels.voter }} at {{ $labels.address }} does not respond, or has lost its data.",
        causes=(Cause("NoLeadingVoter"), VOTERS_STOP_WRITES),
    ),
    Alert(
        "VoterBehind",
        f"{HEARTBEAT} > 10 and on () max(redbroker_quorum_leader) >= 0",
        "5m",
        "warning",
        "Voter {{ $labels.voter }} runs, but does not accept the changes of the leading voter.",
    ),
    Alert(
        "ClusterAtRisk",
        hold("ClusterAtRisk", select("voters|memory_high", severities="warning"), "kind, name, severity")
        + " or "
        + hold("ClusterAtRisk", STOPS_FAILOVERS, "kind, name, severity")
        + " or "
        + hold("ClusterAtRisk", select("certificate"), "kind, name, severity"),
        "6m",
        OF_PROBLEM,
        "The cluster has the problem {{ $labels.kind }}{{ if $labels.name }} at {{ $labels.name }}{{ end }}.",
        causes=(
            *(Cause(name, only=OF_VOTERS) for name in ("CopyMissing", "NoLeadingVoter", "VoterMissing", "VoterBehind")),
            Cause("RedisMemoryHigh", only='kind="memory_high"'),
            Cause("CertificateExpires", only='kind="certificate"'),
        ),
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
        causes=(Cause("RedisDown"), Cause("WritesStopped"), Cause("ReplicaMissing")),
    ),
    Alert(
        "RequestErrors",
        'sum(rate(redbroker_requests_total{error!~"NONE|REBALANCE_IN_PROGRESS|MEMBER_ID_REQUIRED"}[3m]))'
        " / sum(rate(redbroker_requests_total[3m])) > 0.01",
        "10m",
        "warning",
        "{{ $value | humanizePercentage }} of all requests fail.",
        causes=(*redis_fails(), SLOT_IS_OPEN, Cause("ReplicaMissing"), Cause("ReplicasTooSlow")),
    ),
    Alert(
        "ProduceSlow",
        'histogram_quantile(0.95, sum by (le) (rate(redbroker_request_seconds_bucket{api="Produce"}[3m]))) > 0.1',
        "5m",
        "warning",
        "The 95th percentile of Produce requests is {{ $value | humanizeDuration }}.",
        causes=(*redis_fails(), Cause("ReplicasTooSlow"), Cause("EventLoopSlow")),
    ),
    Alert(
        "GroupLagsBehind",
        f"{lags('GroupLagsBehind', READER)} unless on (group) {QUEUES}",
        "10m",
        "warning",
        "Group {{ $labels.group }} is more than five minutes behind in topic {{ $labels.topic }}.",
        causes=(
            *GROUP_CANNOT_WORK,
            KEY_WAITS,
            Cause("GroupStandsStill", SAME_GROUP),
            Cause("RecordsDeletedSoon", ("group", "topic")),
        ),
    ),
    Alert(
        "GroupStandsStill",
        f"({hold('GroupStandsStill', select('stopped|stuck', HAS_GROUP), 'group', is_slow=True)}"
        f" or {reduce(select(LATE_WORK), 'group')} and on (group) {DUE_S} > 0"
        f" and {COMMITS} == 0)"
        f" unless on (group) {QUEUES} unless on (group) {COMMITS} > 0",
        "10m",
        "warning",
        "Group {{ $labels.group }} has records to read, but has committed none for ten minutes.",
        causes=(*GROUP_CANNOT_WORK, KEY_WAITS),
    ),
    Alert(
        "QueueFallsBehind",
        f"{lags('QueueFallsBehind', 'group')} and on (group) {QUEUES}",
        "10m",
        "warning",
        "Jobs of queue {{ $labels.group }} wait for more than five minutes.",
        causes=GROUP_CANNOT_WORK,
    ),
    Alert(
        "RecordsDeletedSoon",
        hold("RecordsDeletedSoon", select("deleted_soon"), f"{READER}, severity"),
        "1m",
        OF_PROBLEM,
        "Retention will soon delete records of {{ $labels.topic }} that group {{ $labels.group }} has not read.",
    ),
    Alert(
        "RecordsDeletedUnread",
        hold_and_repeat("RecordsDeletedUnread", select("deleted_unread"), f"{READER}, severity"),
        "0m",
        OF_PROBLEM,
        "Unread records of {{ $labels.topic }} were deleted, or the offsets of their group have expired.",
    ),
    Alert(
        "JobRunsTooLong",
        f"max by (group) ({RUNNING}) > 1800",
        "3m",
        "warning",
        "A job of queue {{ $labels.group }} runs for {{ $value | humanizeDuration }}.",
        causes=redis_fails(),
    ),
    Alert(
        "DeadLettersArrive",
        hold_and_repeat("DeadLettersArrive", select("dead_letters", KAFKA_LETTERS), "topic", name_as="topic")
        + " or "
        + hold("DeadLettersArrive", select("dead_letters", 'group=""'), "topic", name_as="topic")
        + f" or (sum by (topic) ({DEAD_GROWN}) > 0 or sum by (topic) ({DEAD_FIRST}) > 0)"
        f" unless {reduce(recall('dead_letters'), 'topic', name_as='topic')}",
        "0m",
        "warning",
        "Consumers could not handle records, which are now in topic {{ $labels.topic }}.",
    ),
    Alert(
        "TransactionOpenTooLong",
        "max(redbroker_transaction_open_seconds) > 300",
        "1m",
        "warning",
        "A transaction is open for {{ $value | humanizeDuration }}: consumers with read_committed wait for it.",
        causes=redis_fails(),
    ),
    Alert(
        "GroupRebalancesOften",
        f"sum by (group) (increase(redbroker_group_rebalances_total[10m])) > 10 unless on (group) {WAITING}",
        "20m",
        "warning",
        "Group {{ $labels.group }} has rebalanced {{ $value | humanize }} times in ten minutes.",
        causes=GROUP_CANNOT_WORK,
    ),
    Alert(
        "CompactionFails",
        "increase(redbroker_janitor_compactions_failed_total[10m]) > 0",
        "20m",
        "warning",
        "Worker {{ $labels.instance }} cannot compact a partition. Its log shows the reason.",
        causes=redis_fails(),
    ),
    Alert(
        "TierBehind",
        f"max by (topic) ({kept('redbroker_tier_lag_seconds')}) > 300",
        "10m",
        "warning",
        "Topic {{ $labels.topic }} is copied to the bucket {{ $value | humanizeDuration }} too late.",
        causes=(*redis_fails(), Cause("TierNotOwned"), Cause("TierErrors", when='what="copy"')),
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
        causes=redis_fails(),
    ),
    Alert(
        "ProblemsUnknown",
        f"group(redbroker_worker_info) unless on () {KNOWN}",
        "10m",
        "warning",
        "Workers run, but none exports the complete list of problems. Alerts about groups and services may be missing.",
        causes=(*redis_fails(), SLOT_IS_OPEN, Cause("MetricsStale")),
    ),
    Alert(
        "ServiceKeepsCrashing",
        # When Redis is back, each process seems to have crashed until its next report.
        f"{hold('ServiceKeepsCrashing', select('crash_loop'), SERVICE)} unless on (name)"
        f" ({select('crash_loop')} and on () {REPORTS_HAVE_FAILED}"
        f" unless on (name) {select_firing('ServiceKeepsCrashing')})",
        "0m",
        OF_PROBLEM,
        "Service {{ $labels.name }} keeps crashing: {{ $value }} times so far.",
        causes=redis_fails(),
        is_urgent=True,
    ),
    # The next three wait for the alert of the app itself, which names the process if Prometheus scrapes it.
    Alert(
        "ServiceCrashed",
        hold("ServiceCrashed", select("crashed"), SERVICE),
        "1m",
        OF_PROBLEM,
        "Service {{ $labels.name }} has crashed, and its work waits.",
        causes=(*redis_fails(), Cause("AppDown", SAME_GROUP), Cause("ServiceKeepsCrashing", ("name",))),
    ),
    Alert(
        "ServiceHasOutage",
        hold("ServiceHasOutage", select("outage"), SERVICE),
        "3m",
        OF_PROBLEM,
        "An outage holds up"
        " {{ if $labels.group }}group {{ $labels.group }}{{ else }}service {{ $labels.name }}{{ end }}.",
        causes=(Cause("AppStalls", SAME_GROUP),),
    ),
    Alert(
        "ServiceLeavesWork",
        hold("ServiceLeavesWork", select("failing|stalled|dropped"), f"{SERVICE}, kind"),
        "3m",
        OF_PROBLEM,
        "Work of {{ if $labels.group }}group {{ $labels.group }}{{ else }}service {{ $labels.name }}{{ end }}"
        " is not done: {{ $labels.kind }}.",
        causes=(*redis_fails(), Cause("AppStalls", SAME_GROUP, only='kind="stalled"')),
    ),
    Alert(
        "ServiceOutboxBehind",
        # A service that has stopped without leaving work in a group has left it in its outbox.
        hold("ServiceOutboxBehind", select("outbox|stopped", 'group=""'), "name, severity"),
        "3m",
        OF_PROBLEM,
        "Events in the outbox of service {{ $labels.name }} are not sent.",
        # OutboxBehind does not name its service. But that one runs, and the warning is about one that has stopped.
        causes=(*redis_fails(), Cause("OutboxBehind", only='severity="critical"')),
    ),
    Alert(
        "AppDown",
        f"({GROUPS_OF_APP} and on (job, instance) {APP_IS_DOWN}) or on (job, instance) {APP_IS_DOWN}",
        "1m",
        "critical",
        "App {{ $labels.instance }}{{ if $labels.group }} of group {{ $labels.group }}{{ end }}"
        " cannot be scraped, has stopped, or its event loop is blocked.",
        # Without Redis an app cannot start, and a handler whose sends fail may end it.
        causes=(*redis_fails(), CRASH_LOOP),
        has_service_labels=True,
    ),
    Alert(
        "AppUnhealthy",
        "redbroker_client_healthy == 0",
        "1m",
        "critical",
        "App {{ $labels.instance }} has stopped with an error, or a handler is stuck.",
        causes=(*redis_fails(), Cause("AppDown", SAME_PROCESS)),
        has_service_labels=True,
    ),
    Alert(
        "AppStalls",
        stalled(
            "broker",
            *stalled_steps("join|read|send|commit"),
            "redbroker_client_send_stalled_seconds",
            "redbroker_client_storage_wait_seconds",
        )
        + " or "
        + stalled("handler", *stalled_steps("handle|run"))
        + " or "
        + stalled("outage", "redbroker_client_outage_seconds", OUTBOX_OUTAGE_S),
        "1m",
        "critical",
        "App {{ $labels.instance }} has made no progress{{ if $labels.group }} in group {{ $labels.group }}{{ end }}"
        " for at least {{ $value | humanizeDuration }}. It waits for: {{ $labels.waits_for }}.",
        # Not WorkerDown: clients move to another worker, or use none. And without workers, RedisDown cannot fire.
        causes=(*redis_fails(only=NO_OUTAGE), Cause("AppUnhealthy", SAME_PROCESS, only=NO_OUTAGE)),
    ),
    Alert(
        "OutboxBehind",
        # Rejected events: before AppCannotSend is sent. Events that only wait: after AppStalls has fired.
        f"max by (instance) (({OUTBOX_AGE} > {OUTBOX_LATE_S}"
        f" or {OUTBOX_AGE} and redbroker_client_outbox_failed_events > 0) and redbroker_client_outbox_up == 1)",
        "15s",
        "critical",
        "Events in the outbox of app {{ $labels.instance }} are not sent, for {{ $value | humanizeDuration }} now.",
        # A stall with a group is that of a handler, which does not hold up the outbox.
        causes=(*redis_fails(), Cause("AppStalls", SAME_PROCESS, when='group=""')),
        is_urgent=True,
    ),
    Alert(
        "AppRepeatsWork",
        repeated_work("redbroker_client_reruns_total") + " or " + repeated_work("redbroker_streams_reruns_total"),
        "0m",
        "warning",
        "App {{ $labels.instance }} may have run work twice: {{ $labels.cause }}.",
        causes=(*redis_fails(only=TIMEOUTS), Cause("AppUnhealthy", SAME_PROCESS, only=TIMEOUTS)),
    ),
    Alert(
        "AppKeyWaits",
        "max by (group, topic) (redbroker_client_waiting_key_seconds) > 240"
        f" or on (group) {hold('AppKeyWaits', select('waiting_keys'), READER)}"
        f" and on (group) ({select('waiting_keys')} offset 4m or {select_firing('AppKeyWaits')})",
        "1m",
        "warning",
        "A failing record of {{ $labels.topic }} has held up its key in group {{ $labels.group }} for minutes.",
        causes=GROUP_CANNOT_WORK,
    ),
    Alert(
        "AppLagsBehind",
        f"max by (group, topic) (redbroker_client_lag_seconds) > 300 unless on (group) {PUNCTUAL_GROUPS}",
        "10m",
        "warning",
        "Apps of group {{ $labels.group }} are {{ $value | humanizeDuration }} behind in topic {{ $labels.topic }}.",
        causes=(
            *GROUP_CANNOT_WORK,
            KEY_WAITS,
            Cause("GroupStandsStill", SAME_GROUP),
            Cause("GroupLagsBehind", ("group", "topic")),
            Cause("QueueFallsBehind", SAME_GROUP),
        ),
    ),
    Alert(
        "StreamsLagBehind",
        "max by (application) (redbroker_streams_lag_seconds) > 300",
        "10m",
        "warning",
        "Stream application {{ $labels.application }} is {{ $value | humanizeDuration }} behind.",
        causes=(*redis_fails(), Cause("AppStalls", ("application",))),
    ),
    Alert(
        "AppBuriesRecords",
        hold_and_repeat("AppBuriesRecords", select("dead_letters", f"{SDK_LETTERS}, {HAS_GROUP}"), READER)
        + f" or ({events('redbroker_client_records_dead_total', READER)}) unless on (group) {recall('dead_letters')}",
        "0m",
        "warning",
        "Group {{ $labels.group }} has sent records of {{ $labels.topic }} to a dead-letter topic.",
    ),
    Alert(
        "AppSkipsRecords",
        hold_and_repeat("AppSkipsRecords", select("skipped_records"), READER)
        + f" or ({events('redbroker_client_records_skipped_total', READER)})"
        f" unless on ({READER}) {recall('skipped_records')}",
        "0m",
        "warning",
        "Group {{ $labels.group }} skips records of {{ $labels.topic }} that it cannot decode.",
    ),
    Alert(
        "UnexpectedEvents",
        hold("UnexpectedEvents", select("unexpected_events"), f"{READER}, severity"),
        "0m",
        OF_PROBLEM,
        "Group {{ $labels.group }} has skipped events of {{ $labels.topic }} whose type it does not know.",
    ),
    Alert(
        "LateRecords",
        hold("LateRecords", select("late_records"), "name, group, severity"),
        "0m",
        OF_PROBLEM,
        "Stream application {{ $labels.name }} has left records out of its results, because they came too late.",
    ),
    Alert(
        "AppRetriesOften",
        "sum by (group, topic) (rate(redbroker_client_records_retried_total[7m]))"
        " / (sum by (group, topic) (rate(redbroker_client_records_retried_total[7m]))"
        " + sum by (group, topic) (rate(redbroker_client_records_handled_total[7m]))) > 0.1"
        f" unless on (group) {BURYING_GROUPS}",
        "10m",
        "warning",
        "{{ $value | humanizePercentage }} of handler calls of {{ $labels.group }} for {{ $labels.topic }} fail.",
        causes=(*redis_fails(), Cause("AppStalls", SAME_GROUP), KEY_WAITS),
    ),
    Alert(
        "AppCannotSend",
        f"({events(UNSENT, 'instance, topic')})"
        f" unless ({UNSENT_BEFORE} and on () {REDIS_HAS_FAILED})"
        f" unless ({UNSENT_BEFORE} and on (instance) {has_fired('OutboxBehind')})",
        "0m",
        "critical",
        "App {{ $labels.instance }} could not send records to topic {{ $labels.topic }}.",
        causes=(
            Cause("RedisDown"),
            Cause("RedisRejectsWrites"),
            Cause("WritesStopped"),
            Cause("OutboxBehind", SAME_PROCESS),
        ),
    ),
]
