"""The tasks of a stream application that failures hold, as its processes report them."""

from typing import TYPE_CHECKING, TypedDict

from redbroker.base.troubles import HELD_TASK
from redbroker.engine.reports.service_reports import load_reports

if TYPE_CHECKING:
    from redbroker.engine import Engine


class HeldTasksRow(TypedDict):
    """The held tasks of one process. `held_s`, `reason` and `remedy` are those of the oldest."""

    process: str
    tasks: int
    held_s: float
    reason: str
    remedy: str


async def load_held_tasks(engine: Engine, application_id: str) -> list[HeldTasksRow]:
    """Return a row for each running process in which a task has been held for `LASTING_S`. Raises KafkaError.

    This checks no permission. `reason` and `remedy` can contain the values of a record, so do not pass them to a login.
    """
    now_ms = await engine.activity.cluster_now_ms()
    rows: dict[str, HeldTasksRow] = {}  # by process, because several of its clients can report one trouble
    for seen in await load_reports(engine.activity, "processes"):
        for trouble in seen.report.troubles:
            if trouble.cause == HELD_TASK and trouble.owner.group == application_id and seen.is_running(now_ms):
                row = HeldTasksRow(
                    process=seen.report.process,
                    tasks=trouble.amount,
                    held_s=round(trouble.age_s + (now_ms - seen.time_ms) / 1000, 1),
                    reason=trouble.reason,
                    remedy=trouble.remedy,
                )
                rows.setdefault(seen.report.process, row)
    return list(rows.values())
