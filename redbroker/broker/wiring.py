"""The only file through which the Kafka port reaches features. Each module is imported at its first use."""

from typing import TYPE_CHECKING

from redbroker.base.late_module import LateModule

__all__ = [
    "JOB_APIS",
    "queue_metrics",
    "tier_metrics",
    "tier_offsets",
    "voter_metrics",
    "voter_report",
    "voter_state",
    "voters_response",
]

if TYPE_CHECKING:
    from redbroker.features.jobs.admin import metrics as queue_metrics
    from redbroker.features.quorum import describe_quorum as voters_response
    from redbroker.features.quorum import metrics as voter_metrics
    from redbroker.features.quorum.rules import report as voter_report
    from redbroker.features.quorum.rules import state as voter_state
    from redbroker.features.tier import list_offsets as tier_offsets
    from redbroker.features.tier import metrics as tier_metrics
else:
    # Jobs: the metrics of queues.
    queue_metrics = LateModule("redbroker.features.jobs.admin.metrics")
    # Tiered storage: its part of ListOffsets, and its metrics.
    tier_offsets = LateModule("redbroker.features.tier.list_offsets")
    tier_metrics = LateModule("redbroker.features.tier.metrics")
    # Voters: their part of DescribeQuorum, their metrics, and the types of what the engine knows of them.
    voters_response = LateModule("redbroker.features.quorum.describe_quorum")
    voter_metrics = LateModule("redbroker.features.quorum.metrics")
    voter_report = LateModule("redbroker.features.quorum.rules.report")
    voter_state = LateModule("redbroker.features.quorum.rules.state")

JOB_APIS = {
    "call_queues": "redbroker.features.jobs.requests.call_queues",
    "change_queue": "redbroker.features.jobs.requests.change_queue",
    "lock_jobs": "redbroker.features.jobs.requests.lock_jobs",
    "wait_for_result": "redbroker.features.jobs.requests.wait_for_result",
}
"""The modules of the APIs that are not in `api/`, by their names in `api_index.py`."""
