"""The name and the type of each report about queues. Pass one of these constants to `Cluster.load_report`.

Where a type allows None, it means that the queue does not exist.
"""

from typing import TYPE_CHECKING

from redbroker.admin.reports.catalog import Report

if TYPE_CHECKING:
    from redbroker.admin.reports.delayed_search import DelayedMatches
    from redbroker.features.jobs.admin.queue_reports import JobPage, QueueRow, QueueSnapshot
    from redbroker.features.jobs.admin.set_reports import SetPage

QUEUE_SNAPSHOT: Report[QueueSnapshot | None] = Report("queue")
QUEUE_JOBS: Report[JobPage | None] = Report("queue.jobs")
"""A page of jobs. It takes the options `state`, `after` and `limit`."""
QUEUE_DELAYED: Report[DelayedMatches] = Report("queue.delayed")
"""The jobs of a queue that wait beside the log, as far as the limits of a search allow."""
QUEUE_SET: Report[SetPage | None] = Report("queue.set")
"""A job set with a page of its members. It takes the options `id` and `after`."""
ALL_QUEUES: Report[list[QueueRow]] = Report("queues")
