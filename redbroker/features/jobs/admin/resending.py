"""Sends dead letters that are jobs again, so that they keep their unique string and their stored result.

This module implements `JobResender` of `admin/extensions.py`.
"""

import contextlib
import time
from collections.abc import Collection
from functools import partial
from typing import TYPE_CHECKING, Any

import orjson

from redbroker.admin.cluster import DELIVERY_TIMEOUT_MS
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.remote.brokers import raise_if_error
from redbroker.engine.metadata.configs import list_priority_topics, queue_of
from redbroker.engine.shares.delayed import RecordLocation, new_id
from redbroker.features.jobs.admin.queues import list_queue_names
from redbroker.features.jobs.apis import CALL_QUEUES
from redbroker.features.jobs.rules.records import (
    GENERATED_ID,
    ID_HEADER,
    LASTING_ID_HEADER,
    SET_HEADER,
    UNIQUE_PARTITION,
    parse_function_name,
    read_lasting_id,
    read_result_keep_ms,
    read_unique_key,
    wants_result,
)
from redbroker.features.jobs.storage.origin import Origin
from redbroker.features.jobs.storage.parts import JobParts
from redbroker.features.jobs.storage.repeated import call_with_retries
from redbroker.wire.records import Record, build_batch

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.extensions import Append, WorkerConnection
    from redbroker.client.failure_headers import History
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic

# The reasons why a dead letter is not sent are keys in the JSON of `dlq resend`, so their words must stay.
UNIQUE_IS_TAKEN = "an unfinished job has the same unique text"
DELIVERY_TIMEOUT_S = DELIVERY_TIMEOUT_MS / 1000


def is_unique(record: Record) -> bool:
    """Return whether a record is a job with a unique string."""
    return bool(read_unique_key(record))


def has_stored_state(record: Record) -> bool:
    """Return whether a record is a job with a unique string or a result. Others are resent like any record."""
    return is_unique(record) or wants_result(record)


def is_final_job(record: Record) -> bool:
    """Return whether a record has the header of a final job, which names no token."""
    header = dict(record.headers).get(SET_HEADER)
    return header is not None and b" " not in bytes(header)


async def resend_over_redis(engine: Engine, topic: Topic, job: Record, history: History, append: Append) -> str:
    """Send a dead job with `unique=` or `result=` again. Return why it was not sent, or an empty string.

    `append` is called only without `unique=`. A unique job is stored beside the log until it is due.
    """
    queue = topic.name if engine.topics.configs.is_queue(topic.name) else _find_queue(history)

    # A client may still wait for the result of a failed job under its old id, so such a job keeps that id.
    old_id = (dict(job.headers).get(ID_HEADER) or b"").decode(errors="replace")
    failed_result = None
    needs_status = False
    if wants_result(job) and GENERATED_ID.fullmatch(old_id):
        result = await engine.part(JobParts).results.read(old_id)
        if result and result.queue == history.group == queue and result.has_failed:
            failed_result = result
        # A set outlives the status of its jobs, and learns only from a status that one of them waits again.
        needs_status = result is None and SET_HEADER in dict(job.headers)
    job_id = old_id if failed_result else new_id()

    if unique := read_unique_key(job):
        if not await _add_unique_job(engine, topic, queue, job, job_id, reuses_id=bool(failed_result)):
            return UNIQUE_IS_TAKEN
        location = RecordLocation(topic, UNIQUE_PARTITION, job_id, unique=unique)
    else:
        sent = await append()
        location = RecordLocation(topic, sent.partition, job_id, sent.offset)

    if failed_result:  # set the stored result back to waiting, with the job's new location
        origin = Origin.from_state(failed_result).with_location(location)._replace(due_ms=0)
        results = engine.part(JobParts).results
        reopen_result = partial(results.reopen, job_id, failed_result, origin.pack(), topic=topic.name)
        await call_with_retries(reopen_result, DELIVERY_TIMEOUT_S)
    elif needs_status:
        await _register(engine, queue, job, location._replace(id=old_id))
    return ""


async def _register(engine: Engine, queue: str, job: Record, location: RecordLocation) -> None:
    """Give a job whose status has expired a new one."""
    origin = Origin(keep_ms=read_result_keep_ms(job)).with_location(location)
    with contextlib.suppress(ValueError):
        origin = origin._replace(function=parse_function_name(job.value))
    register = partial(engine.part(JobParts).results.register, location.id, queue, origin.pack(), delay_ms=0)
    await call_with_retries(partial(register, topic=origin.topic), DELIVERY_TIMEOUT_S)


async def _add_unique_job(
    engine: Engine, topic: Topic, queue: str, job: Record, job_id: str, *, reuses_id: bool
) -> bool:
    """Add a job with a unique string to a queue, without a delay. False if an unfinished job has that string.

    `reuses_id` says that `job_id` is the id that the job had when it failed. Redis remembers recent ids, to ignore
    repeated calls. So it must first forget this one, or it would not store the job again.
    """
    delayed = engine.delayed
    batch = _build_job_batch(job, job_id)
    if reuses_id:
        await delayed.forget(topic, UNIQUE_PARTITION, job_id)
    due_ms = 0  # no due time and no delay, so the job is due at once
    add = partial(
        delayed.add,
        topic,
        UNIQUE_PARTITION,
        queue,
        batch,
        due_ms=due_ms,
        id=job_id,
        unique=read_unique_key(job),
        ended=job_id if reuses_id else "",
    )
    # `add` returns the id of the job that now has the unique string: this one, or an earlier one.
    id_with_this_unique = await call_with_retries(add, DELIVERY_TIMEOUT_S)
    return id_with_this_unique == job_id


async def resend_through_port(worker: WorkerConnection, topic: Topic, job: Record, history: History) -> str:
    """Ask a worker to add a job with a unique string to its queue. Return why it did not, or an empty string."""
    if wants_result(job):
        return "a job with unique= and result= can only be sent over Redis"
    job_id = new_id()
    arguments = {
        "number": UNIQUE_PARTITION,  # the partition
        "id": job_id,
        "unique": read_unique_key(job),
        "due_ms": 0,
        "delay_ms": 0,
        "findable": False,
    }
    call = {
        "queue": _find_queue(history),
        "call": "add",
        "topic_id": topic.id,
        "data": _build_job_batch(job, job_id),
        "arguments": orjson.dumps(arguments),
    }

    async def add() -> Any:
        response = raise_if_error(await worker.ask(CALL_QUEUES, calls=[call]))
        [result] = response.results
        return raise_if_error(result)

    try:
        result = await call_with_retries(add, DELIVERY_TIMEOUT_S)
    except KafkaError as error:
        if error.code is not ErrorCode.UNSUPPORTED_VERSION:
            raise
        return "Apache Kafka cannot store a job with unique="
    # The worker returns the id of the job that now has the unique string: this one, or an earlier one.
    id_with_this_unique = orjson.loads(result.json)
    return "" if id_with_this_unique == job_id else UNIQUE_IS_TAKEN


def _find_queue(history: History) -> str:
    """Return the queue of the topic that a dead letter is sent to.

    The group in its headers counts only if the topic is named after it. Otherwise the writer of a dead letter could
    reach the jobs of any queue.
    """
    return history.group if history.topic in list_priority_topics(history.group) else queue_of(history.topic)


def _build_job_batch(job: Record, job_id: str) -> bytes:
    """Return a batch with only this job, with the current time, and with `job_id` in its id header if it has one."""
    headers = [(name, job_id.encode() if name == ID_HEADER else value) for name, value in job.headers]
    if LASTING_ID_HEADER not in dict(headers) and (lasting_id := read_lasting_id(job)):  # for an inbox
        headers.append((LASTING_ID_HEADER, lasting_id))
    now_ms = int(time.time() * 1000)
    return build_batch([job._replace(offset=0, timestamp=now_ms, headers=headers)])


async def list_redrive_targets(cluster: Cluster, queue: str) -> list[str]:
    """Return the names of the topics of a queue. `mails.low` is no topic of `mails` if it is a queue itself."""
    other_queues = set(await list_queue_names(cluster)) - {queue}
    return [name for name in list_priority_topics(queue) if name not in other_queues]


def explain_outside_queue(queue: str, queue_topics: Collection[str], target: str) -> str:
    """Return why a dead letter of a queue is not sent to `target`, or an empty string if that is a topic of it."""
    if target in queue_topics:
        return ""
    return f"it is for {target}, and not for the queue {queue}. Fix: to send it there, use `redbroker dlq resend`"
