"""Decodes the unfinished jobs of a queue for `redbroker check`: those in its logs, and the delayed ones."""

import json
from functools import partial
from typing import TYPE_CHECKING, Any

from redbroker.admin.group_positions import load_positions
from redbroker.admin.reports import catalog
from redbroker.admin.reports.progress import RECORDS_MAX
from redbroker.app.checking.backlog import Backlog, parse_delayed, read_unhandled
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import split_into_chunks
from redbroker.features.jobs.admin import queue_catalog
from redbroker.features.jobs.app.worker import ONLY
from redbroker.features.jobs.rules.records import NO_OFFSET, parse_function_name

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.client.types import ConsumerRecord
    from redbroker.features.jobs.app.queue import Queue

UNFINISHED_STATES = ("waiting", "running", "retrying")


async def decode_queue_backlog(cluster: Cluster, queue: Queue[Any], records_max: int) -> Backlog:
    """Decode the jobs of a queue that wait, run, retry or are delayed."""
    backlog = Backlog(queue.name, queue.name, records_max, partial(_decode_job, queue), is_queue=True)
    try:
        # Delayed jobs come first, because they move to the log.
        backlog.decode(await _load_delayed(cluster, backlog))
        positions = await load_positions(cluster, queue.name)
        for topic in queue.options.topics:
            async for records in read_unhandled(cluster, topic, positions, backlog):
                backlog.decode(records)
        await _forget_finished(cluster, backlog)
    except KafkaError as error:
        backlog.problems.append(error.message)
    return backlog


def _decode_job(queue: Queue[Any], record: ConsumerRecord) -> None:
    """Raise unless the app can call a function with this job."""
    targets = queue.workers[0].targets
    if ONLY in targets:
        queue.options.topic.decode(record)
        return
    name = parse_function_name(record.value)
    signature = targets[name].signature if name in targets else None
    if signature is None:
        raise ValueError(f"This app has no function {name[:100]!r}.")
    signature.decode(record.value)


async def _load_delayed(cluster: Cluster, backlog: Backlog) -> list[ConsumerRecord]:
    """Return the delayed jobs of a queue, and note in `backlog` if there are more than one report has."""
    try:
        report = await cluster.load_report(queue_catalog.QUEUE_DELAYED, backlog.group)
    except KafkaError as error:
        if error.code is not ErrorCode.UNSUPPORTED_VERSION:
            raise
        backlog.problems.append("Apache Kafka does not list delayed jobs.")
        return []
    if report["unfinished_topics"]:
        backlog.has_more_delayed = True
    records = []
    for row in report["jobs"]:
        records += parse_delayed(cluster, row["topic"], row["partition"], row["batch"])
    return records


async def _forget_finished(cluster: Cluster, backlog: Backlog) -> None:
    """Remove the failures of jobs that have ended. They stay in the log, behind an older job that has not."""
    records = [failure.record for failure in backlog.undecodable if failure.record.offset != NO_OFFSET]
    finished = set()
    for chunk in split_into_chunks(records, RECORDS_MAX):
        names = [[record.topic, record.partition, record.offset, ""] for record in chunk]
        progress = await cluster.load_report(catalog.ALL_GROUPS_PROGRESS, records=json.dumps(names))
        own_rows = [row for row in progress["rows"] if row["group"] == backlog.group]
        for row in own_rows:
            for job in row["records"]:
                if job["state"] not in UNFINISHED_STATES:
                    finished.add((row["topic"], job["partition"], job["offset"]))
    backlog.undecodable = [failure for failure in backlog.undecodable if failure.record[:3] not in finished]
