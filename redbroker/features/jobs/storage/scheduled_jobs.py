"""Makes the job of a schedule.

With `skip_if_busy`, each job has the name of its schedule as its unique key. A header in the stored batch says so. A
schedule without it sends a job each time, also if it was stored when that was the default.
"""

from typing import TYPE_CHECKING

from redbroker.engine.shares.delayed import new_id
from redbroker.features.jobs.rules.records import ID_HEADER, LASTING_ID_HEADER, UNIQUE_HEADER, UNIQUE_UNTIL_HEADER
from redbroker.features.jobs.rules.set_ids import hash_to_id
from redbroker.wire.records import build_batch, iter_records

if TYPE_CHECKING:
    from redbroker.engine.metadata.topic import Topic
    from redbroker.features.jobs.storage.schedules import Firing, Schedule, Schedules

SKIP_IF_BUSY = (UNIQUE_UNTIL_HEADER, b"end")


def mark_skip_if_busy(batch: bytes) -> bytes:
    """Return the batch that is stored for a schedule with `skip_if_busy`."""
    [job] = iter_records(batch)
    return build_batch([job._replace(headers=[*job.headers, SKIP_IF_BUSY])])


def skips_if_busy(batch: bytes) -> bool:
    """Return whether this is the stored batch of a schedule with `skip_if_busy`."""
    [job] = iter_records(batch)
    return SKIP_IF_BUSY in job.headers


async def send_scheduled_job(
    schedules: Schedules,
    topic: Topic,
    name: str,
    schedule: Schedule,
    *,
    queue: str,
    due_ms: int,
    next_ms: int,
    is_extra: bool = False,
) -> Firing:
    """Send the job of a schedule with the timestamp `due_ms`, and set the schedule's next time. Raises KafkaError.

    If Redis goes back, the job of a time is sent again, and an inbox recognises it by its schedule and that time. A job
    that `is_extra` was asked for by a user, and so is always a new one.
    """
    [job] = iter_records(schedule.batch)
    job = job._replace(timestamp=due_ms)
    if not is_extra:
        lasting_id = hash_to_id(name, due_ms)
        job = job._replace(headers=[(LASTING_ID_HEADER, lasting_id.encode()), *job.headers])
    if SKIP_IF_BUSY not in job.headers:
        is_sent = await schedules.fire(topic, name, schedule, next_ms, build_batch([job]))
        return "sent" if is_sent else "changed"
    job_id = new_id()
    headers = [header for header in job.headers if header != SKIP_IF_BUSY]
    job = job._replace(headers=[(ID_HEADER, job_id.encode()), (UNIQUE_HEADER, name.encode()), *headers])
    return await schedules.fire_unless_busy(topic, name, schedule, next_ms, build_batch([job]), id=job_id, group=queue)
