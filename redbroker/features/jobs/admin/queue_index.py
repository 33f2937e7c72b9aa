"""The function that builds each report about queues, by the name of the report."""

from collections.abc import Mapping

from redbroker.admin.reports import catalog
from redbroker.admin.reports.extensions import Builder
from redbroker.admin.reports.index import bind
from redbroker.features.jobs.admin import delayed_reports, queue_catalog, queue_reports, set_reports

REPORTS: Mapping[str, Builder[object]] = dict(
    [
        bind(queue_catalog.QUEUE_SNAPSHOT, queue_reports.load_snapshot),
        bind(queue_catalog.QUEUE_JOBS, queue_reports.load_jobs),
        bind(queue_catalog.QUEUE_DELAYED, delayed_reports.list_delayed_jobs),
        bind(queue_catalog.QUEUE_SET, set_reports.load_set),
        bind(queue_catalog.ALL_QUEUES, queue_reports.load_all_rows),
        bind(catalog.ALL_QUEUES_DELAYED, delayed_reports.find_delayed_jobs),
    ]
)
