"""Imports the parts of jobs."""

from typing import TYPE_CHECKING

from redbroker.base.late_module import IMPORT_LOCK

if TYPE_CHECKING:
    from redbroker.features.jobs.storage.parts import JobParts as JobParts
    from redbroker.features.jobs.storage.schedules import Schedules as Schedules


def import_job_parts() -> type[JobParts]:
    """Return the class of what an engine has for queues."""
    with IMPORT_LOCK:
        from redbroker.features.jobs.storage.parts import JobParts

    return JobParts
