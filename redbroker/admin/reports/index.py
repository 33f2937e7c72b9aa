"""The function that builds each report, by the name of the report."""

from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING

from redbroker.admin.reports import (
    ReportRequest,
    catalog,
    dead_letters,
    declarations,
    delayed_events,
    done,
    groups,
    key_requests,
    lag,
    memory,
    namesakes,
    progress,
    readers,
    renames,
    reruns,
    retention,
    services,
    skipped,
    topics,
    transactions,
    unhandled,
    waiting_keys,
    work,
)
from redbroker.admin.reports.catalog import Report
from redbroker.admin.reports.extensions import Builder, ReportExtensions

if TYPE_CHECKING:
    from redbroker.engine import Engine

type BuilderWithFeatures[Result] = Callable[[Engine, ReportExtensions, ReportRequest], Awaitable[Result]]


def bind[Result](report: Report[Result], build: Builder[Result]) -> tuple[str, Builder[object]]:
    """Return an entry of `REPORTS`. The signature lets mypy check that `build` returns the type of the report."""
    return report.name, build


def _bind_with_features[Result](
    report: Report[Result], build: BuilderWithFeatures[Result]
) -> tuple[str, BuilderWithFeatures[object]]:
    """Return an entry of `REPORTS_WITH_FEATURES`. The signature lets mypy check the type that `build` returns."""
    return report.name, build


REPORTS: Mapping[str, Builder[object]] = dict(
    [
        bind(catalog.TOPIC_BOUNDS, topics.load_bounds),
        bind(catalog.TOPIC_BUCKET_BYTES, topics.load_bucket_bytes),
        bind(catalog.TOPIC_CONFIGS, topics.load_configs),
        bind(catalog.TOPIC_COUNTS, topics.count_requested_records),
        bind(catalog.TOPIC_DELAYED_EVENTS, delayed_events.load_delayed_events),
        bind(catalog.TOPIC_DELAYED_LIST, delayed_events.load_delayed_list),
        bind(catalog.TOPIC_DELAYED_PAGE, delayed_events.load_delayed_page),
        bind(catalog.TOPIC_ERASED_MS, topics.load_erased_ms),
        bind(catalog.TOPIC_PARTITIONS, topics.load_partition_states),
        bind(catalog.TOPIC_MARKS, topics.load_letter_states),
        bind(catalog.TOPIC_RESENT, topics.load_closed_offsets),
        bind(catalog.TOPIC_LOCAL_STARTS, retention.load_local_starts),
        bind(catalog.TOPIC_OVERDUE_LETTERS, retention.load_overdue_letters),
        bind(catalog.TOPIC_STARTS_BY_SIZE, retention.load_starts_by_size),
        bind(catalog.TOPIC_THINNED, topics.list_thinned),
        bind(catalog.TOPIC_UNHANDLED, unhandled.load_unhandled),
        bind(catalog.ALL_TOPICS_DELAYED_EVENTS, delayed_events.search_delayed_events),
        bind(catalog.GROUP_DEAD_LETTERS, dead_letters.load_group_dead_letters),
        bind(catalog.GROUP_DONE, done.load_done),
        bind(catalog.GROUP_GIVEN_UP, waiting_keys.load_given_up),
        bind(catalog.GROUP_IS_APPLICATION, groups.is_application),
        bind(catalog.GROUP_HIDDEN_RETRIES, work.count_hidden_retries),
        bind(catalog.GROUP_KEY_PROGRESS, key_requests.load_progress),
        bind(catalog.GROUP_KEY_READINESS, key_requests.load_readiness),
        bind(catalog.GROUP_KEY_REQUESTS, key_requests.load_requests),
        bind(catalog.GROUP_LAG, lag.load_group_lag),
        bind(catalog.GROUP_NAMESAKES, namesakes.load_namesakes),
        bind(catalog.GROUP_OFFSETS, groups.load_offsets),
        bind(catalog.GROUP_REQUIRE_EMPTY, groups.require_no_members),
        bind(catalog.GROUP_RERUN_TOPICS, reruns.load_rerun_topics),
        bind(catalog.GROUP_SKIPPED, skipped.load_ledgers),
        bind(catalog.GROUP_SNAPSHOT, groups.load_snapshot),
        bind(catalog.GROUP_STREAM_TOPICS, namesakes.load_stream_topics),
        bind(catalog.ALL_GROUPS_LAG, lag.load_all_lags),
        bind(catalog.ALL_GROUPS_RENAMES, renames.load_all_renames),
        bind(catalog.TRANSACTION_ABORTABLE, transactions.load_abortable),
        bind(catalog.TRANSACTION_SNAPSHOT, transactions.load_snapshot),
        bind(catalog.ALL_TRANSACTIONS, transactions.load_all_rows),
    ]
)


REPORTS_WITH_FEATURES: Mapping[str, BuilderWithFeatures[object]] = dict(
    [
        _bind_with_features(catalog.TOPIC_APPLICATIONS, topics.load_readers),
        _bind_with_features(catalog.TOPIC_READERS, readers.load_if_read),
        _bind_with_features(catalog.TOPIC_WORK, work.load_work),
        _bind_with_features(catalog.ALL_GROUPS_PROGRESS, progress.load_progress),
        _bind_with_features(catalog.ALL_SERVICES, services.load_service_map),
        _bind_with_features(catalog.DECLARATIONS, declarations.load_declarations),
        _bind_with_features(catalog.MEMORY, memory.measure_memory),
    ]
)
"""The reports to which features add a part."""


def find_builder(name: str, extensions: ReportExtensions) -> Builder[object] | None:
    """Return the function that builds a report, also one of a feature, or None if there is no such report."""
    if build := REPORTS_WITH_FEATURES.get(name):
        return lambda engine, request: build(engine, extensions, request)
    return REPORTS.get(name) or extensions.find_builder(name)
