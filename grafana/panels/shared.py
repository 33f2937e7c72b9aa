"""The queries, sources and panels that several dashboards use."""

from grafana.panel_types import (
    BAD,
    GOOD,
    PLAIN,
    WARNING,
    Colours,
    Number,
    Panel,
    Source,
    bad_from,
    warning_from,
)
from grafana.problem_queries import LATE_WORK, select
from grafana.queries import APPS, BEHIND_S, JOB, OUTBOX_LATE_S
from grafana.variables import is_of_services

WINDOW = "[$__rate_interval]"
RECORDS_PER_S = "count:records/s"
"""A unit of Grafana: `1.2K records/s`."""
GROUP_PARTITION = "group, topic, partition"
STALLS = (
    "redbroker_client_stalled_seconds|redbroker_client_send_stalled_seconds|redbroker_client_storage_wait_seconds"
    "|redbroker_client_outage_seconds|redbroker_streams_stalled_seconds"
)


def rate(metric: str, by: str = "", where: str = "") -> str:
    """The sum of a counter's rate."""
    return f"sum{f' by ({by})' if by else ''} (rate({metric}{f'{{{where}}}' if where else ''}{WINDOW}))"


def quantile(share: float, metric: str, by: str = "", where: str = "") -> str:
    """A quantile of a histogram."""
    within = f"{{{where}}}" if where else ""
    labels = f"le, {by}" if by else "le"
    # Without observations it is NaN, for which Grafana draws an empty chart, and not the text that says why.
    return f"(histogram_quantile({share}, sum by ({labels}) (rate({metric}_bucket{within}{WINDOW}))) >= 0)"


def stored_rate(selector: str, by: str) -> str:
    """Return the query for the growth per second of a count that Redis stores, such as an offset.

    `by` has the labels that identify one count. `rate` would be wrong for it in two ways. The count moves to another
    series with the worker that reports it. And it falls if Redis loses its newest writes, or a group is moved back:
    `rate` would take that for a restart from 0, and show the whole count as new.
    """
    # The last value stands in while no worker reports the count, so that no growth is missed.
    now = f"max by ({by}) (last_over_time({selector}[1m]))"
    before = f"max by ({by}) (last_over_time({selector}[1m] offset $__rate_interval))"
    since_first_scrape = f"max by ({by}) (max_over_time({selector}{WINDOW}) - min_over_time({selector}{WINDOW}))"
    return f"(clamp_min({now} - {before} or {since_first_scrape}, 0) * 1000 / $__rate_interval_ms)"


def appended(what: str, where: str = "") -> str:
    """Return the query for the `records` or `bytes` per second that all writers append to each partition."""
    return stored_rate(f"redbroker_partition_appended_{what}_total{{{where}}}", "topic, topic_id, partition")


def consumed_records(where: str = "") -> str:
    """Return the query for the records per second that each group commits or finishes in each partition."""
    # One slow job holds back the committed offset of its queue, while others are finished.
    finished = stored_rate(f"redbroker_share_finished_records_total{{{where}}}", GROUP_PARTITION)
    committed = stored_rate(f"redbroker_group_committed_offset{{{where}}}", GROUP_PARTITION)
    return f"({finished} or {committed})"


def consumed_bytes(where: str = "") -> str:
    """Return the query for `consumed_records` times the average size of a record. Redis does not count read bytes."""
    size = f"redbroker_partition_appended_bytes_total{{{where}}}"
    count = f"redbroker_partition_appended_records_total{{{where}}}"
    average = f"max by (topic, partition) ({size} / clamp_min({count}, 1))"
    # Beyond the limits of the metrics, a group has one series for a whole topic, with the partition -1.
    topic_average = f"sum by (topic) ({size}) / clamp_min(sum by (topic) ({count}), 1)"
    averages = f'({average} or label_replace({topic_average}, "partition", "-1", "topic", ".*"))'
    return f"({consumed_records(where)} * on (topic, partition) group_left () {averages})"


def new_events(counter: str) -> str:
    """Return the query for what all processes have counted within the time range of the dashboard."""
    # `increase` misses what a new process has counted before its first scrape.
    first = f"min_over_time({counter}[$__range]) unless last_over_time({counter}[10m] offset $__range)"
    return f"(round(sum(increase({counter}[$__range]))) or vector(0)) + (sum({first}) or vector(0))"


def events_per_step(counter: str, by: str = "") -> str:
    """Return the query for an `Events` panel: what all processes have counted within each step of the chart."""
    # `increase` estimates, and misses what a new process has counted before its first scrape.
    # A step can be longer than an hour, and a process may have ended at its beginning.
    now = f"(last_over_time({counter}[1h]) or last_over_time({counter}[$__interval]))"
    before = f"last_over_time({counter}[1h] offset $__interval)"
    job = APPS if is_of_services(counter) else JOB
    since_start = f"{now} and on () last_over_time(up{{{job}}}[1h] offset $__interval)"
    return f"sum by ({by}) ({now} - {before} >= 0 or {since_start})"


def new_events_by(counter: str, by: str, window: str = "$__range") -> str:
    """Return `new_events` for each value of the labels `by`. The `window` replaces the time range."""
    counted = f"increase({counter}[{window}])"
    first = f"(min_over_time({counter}[{window}]) unless last_over_time({counter}[10m] offset {window}))"
    return f"round(sum by ({by}) ({counted} + {first} or {counted} or {first}))"


def stored_events_per_step(selector: str, by: str) -> str:
    """Return `events_per_step` for a count that Redis stores, and that any worker may report: see `stored_rate`."""
    # The last value stands in while no worker reports the count.
    now = f"(max by ({by}) ({selector}) or max by ({by}) (last_over_time({selector}[1h])))"
    before = (
        f"(max by ({by}) ({selector} offset $__interval)"
        f" or max by ({by}) (last_over_time({selector}[1h] offset $__interval)))"
    )
    return f"clamp_min({now} - {before}, 0)"


def new_records(end_offset: str) -> str:
    """Return the query for the records that each partition has received within the time range of the dashboard."""
    now = f"max by (topic, partition) ({end_offset})"
    lowest = f"min by (topic, partition) (min_over_time({end_offset}[$__range]))"
    existed = f"max by (topic, partition) (last_over_time({end_offset}[10m] offset $__range))"
    # A topic that was created for its first record is never seen empty.
    created = f"{now} unless {existed} and on () (redbroker_workers offset $__range)"
    return f"({created} or {now} - {lowest})"


def while_redis_responds(query: str) -> str:
    """Give a chart a gap while a master is down. Workers repeat their last values then, which would look calm."""
    return f"({query}) unless on () redbroker_redis_node_up == 0"


def processes_down(where: str) -> str:
    """Return the query for the processes of services that cannot be scraped, or whose app does not respond."""
    return f"(up{{{APPS}, {where}}} == 0 or redbroker_client_up{{{where}}} == 0)"


def all_processes(where: str) -> Source:
    """Return the source of a number to which each of these processes of services contributes."""
    return Source(
        f"{processes_down(where)} or absent(redbroker_client_up{{{where}}})",
        "a process of a service is down, or Prometheus knows none",
        remaining=f"redbroker_client_up{{{where}}} == 1",
    )


def service_problems(where: str, handlers: str) -> list[Panel]:
    """Return the numbers that show whether a service needs a person.

    `where` selects the processes, and `handlers` those of their handlers whose dead letters count.
    """
    targets = Source(f"absent(up{{{APPS}, {where}}})", "Prometheus knows no process of a service")
    processes = all_processes(where)
    outboxes = Source(
        f"{processes.down} or redbroker_client_outbox_up{{{where}}} == 0",
        f"{processes.unknown_while}, or an outbox cannot use its database",
        remaining=f"{processes.remaining} unless on (instance) redbroker_client_outbox_up{{{where}}} == 0",
    )
    longest_stall = f'max({{__name__=~"{STALLS}", {where}}})'
    oldest_event = f"max(redbroker_client_outbox_oldest_seconds{{{where}}})"
    outbox_colours = Colours(GOOD, {60: WARNING, OUTBOX_LATE_S: BAD})
    dead_in_handlers = new_events(f"redbroker_client_records_dead_total{{{handlers}}}")
    dead_in_streams = new_events(f"redbroker_streams_dead_total{{{where}}}")
    return [
        Number("Service processes down", "short", f"count({processes_down(where)})", bad_from(1), targets),
        Number("Longest stall or outage", "s", longest_stall, Colours(GOOD, {1: WARNING, 60: BAD}), processes),
        Number("Oldest event in an outbox", "s", oldest_event, outbox_colours, outboxes),
        Number("New dead letters", "short", f"{dead_in_handlers} + {dead_in_streams}", warning_from(1), processes),
    ]


TOPIC = 'topic=~"$topic"'
GROUP = 'group=~"$group"'
INSTANCE = 'instance=~"$instance"'
ANY_INSTANCE = 'instance=~".*"'

CLUSTER = Source(
    # Workers keep exporting the last known state of a Redis that is down.
    "redbroker_redis_node_up == 0 or redbroker_observation_age_seconds > 60"
    " or absent(count(redbroker_worker_ready) >= max(redbroker_workers))",
    "a Redis master does not respond, or Prometheus cannot scrape all workers",
)

KEEPS_UP_S = 30
"""A shorter wait is normal between two commits."""
TOO_LATE = Colours(GOOD, {KEEPS_UP_S: PLAIN, BEHIND_S: WARNING})
"""For an age in seconds. It is green only while work keeps up, and orange once that is a problem."""
ALL_IN = "What all writers append. A delayed job counts when it is due."
ALL_OUT = "What groups commit or finish, once for each group. Readers without a group are not counted."
ESTIMATED_OUT = f"{ALL_OUT} Their bytes are estimated from the average size of a record."
ONLY_WORKERS = "Only clients of workers. Services that connect directly to Redis are not counted."


ACCEPTED = f"({select(LATE_WORK, severities='info|dismissed')} unless on (group) {select(LATE_WORK)})"
DUE_S = f"(redbroker_group_due_seconds unless on (group) {ACCEPTED})"
