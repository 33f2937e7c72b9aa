"""The service, process and handler of the members of a group."""

from typing import Any

from redbroker.engine.rules.reconciliation import get_label
from redbroker.settings.config import Settings
from tests.support.any_release import open_engine

GROUP = "jobs"
"""The process of `apps.lock_jobs` dies as its member."""


async def read(storage: str) -> list[list[Any]]:
    """Return the labels of the members. A worker removes dead members, so read them before one starts."""
    async with open_engine(Settings(storage_url=storage)) as engine:
        group = await engine.groups.get(GROUP)
    labels = [get_label(member) for member in group.members.values()] if group else []
    return [[label.service, label.host, label.pid, label.handler] for label in labels if label]
