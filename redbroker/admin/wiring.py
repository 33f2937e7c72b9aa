"""The only file through which admin reaches features. Each module is imported at its first use.

A view that combines all features, such as the memory or a trace, stays in admin, and gets a feature's part from here.
"""

from typing import TYPE_CHECKING

from redbroker.base.late_module import LateModule, import_now

__all__ = [
    "job_apis",
    "job_progress",
    "job_resending",
    "job_trace",
    "preload_all",
    "preload_voters",
    "queue_changes",
    "queue_index",
    "schema_names",
    "stream_backlog",
    "stream_overviews",
    "tier_findings",
    "voter_problems",
]

if TYPE_CHECKING:
    from redbroker.features.jobs import apis as job_apis
    from redbroker.features.jobs.admin import progress as job_progress
    from redbroker.features.jobs.admin import queue_changes, queue_index
    from redbroker.features.jobs.admin import resending as job_resending
    from redbroker.features.jobs.admin import trace as job_trace
    from redbroker.features.quorum import problems as voter_problems
    from redbroker.features.schemas.admin import type_names as schema_names
    from redbroker.features.streams.admin import backlog as stream_backlog
    from redbroker.features.streams.admin import overviews as stream_overviews
    from redbroker.features.tier.admin import findings as tier_findings
else:
    # Jobs: reports and changes of queues, jobs among dead letters, and jobs in a trace.
    job_apis = LateModule("redbroker.features.jobs.apis")
    queue_index = LateModule("redbroker.features.jobs.admin.queue_index")
    queue_changes = LateModule("redbroker.features.jobs.admin.queue_changes")
    job_resending = LateModule("redbroker.features.jobs.admin.resending")
    job_progress = LateModule("redbroker.features.jobs.admin.progress")
    job_trace = LateModule("redbroker.features.jobs.admin.trace")
    # Streams: applications in views of the whole cluster, what waits in them, and their dead letters.
    stream_overviews = LateModule("redbroker.features.streams.admin.overviews")
    stream_backlog = LateModule("redbroker.features.streams.admin.backlog")
    # Schemas: corrected values of dead letters, and the types of skipped events.
    schema_names = LateModule("redbroker.features.schemas.admin.type_names")
    # Tiered storage: the doctor's findings, and whether an empty Redis was recovered.
    tier_findings = LateModule("redbroker.features.tier.admin.findings")
    # Voters: their health in the list of problems.
    voter_problems = LateModule("redbroker.features.quorum.problems")


def preload_voters() -> None:
    """Import what the list of problems needs in a cluster with voters."""
    import_now(voter_problems)


def preload_all() -> None:
    """Import the parts of all features, for a process that shows them while other tasks wait with a timeout."""
    import_now(queue_index, queue_changes, job_resending, job_progress, job_trace)
    import_now(stream_overviews, stream_backlog)
    import_now(schema_names)
    import_now(tier_findings)
    preload_voters()
