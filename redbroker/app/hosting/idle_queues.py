"""Finds the queues whose worker a process may have forgotten to import.

A process that only sends to a queue, or asks it, declares it in the same way. So only the cluster shows the difference:
the queue has jobs, no process runs them, and no other service has done so.
"""

import asyncio
from collections.abc import AsyncIterator, Sequence
from typing import TYPE_CHECKING

from redbroker.admin.client import make_cluster
from redbroker.admin.positions import Position, resolve_position
from redbroker.admin.reports import catalog
from redbroker.admin.reports.declarations import NEVER_DECLARED_CODE
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.errors import ErrorCode, KafkaError

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.app.hosting.host import Host
    from redbroker.app.topics.declared import QueueReader

FIRST_PAUSE_S = 1.0
PAUSE_MAX_S = 300.0


async def find_forgotten_queues(host: Host, queues: Sequence[QueueReader]) -> AsyncIterator[str]:
    """Yield the name of each queue once, when it seems that this service has forgotten to import its worker.

    Ask again with growing delays while the answer is None (not known yet), and end when all are known.
    """
    undecided_queues = list(queues)
    pause_s = FIRST_PAUSE_S
    while undecided_queues:
        if not host.instance.is_connected:  # with an outbox, it can start without Redis
            await asyncio.sleep(FIRST_PAUSE_S)
            continue
        for queue in list(undecided_queues):
            try:
                is_forgotten = await _is_forgotten(
                    make_cluster(host.connection, ADMIN_EXTENSIONS), queue, host.instance.service_name
                )
            except KafkaError as error:
                # Apache Kafka does not store who runs a queue.
                is_forgotten = True if error.code is ErrorCode.UNSUPPORTED_VERSION else None
            if is_forgotten is not None:
                undecided_queues.remove(queue)
            if is_forgotten:
                yield queue.name
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, PAUSE_MAX_S)


async def _is_forgotten(cluster: Cluster, queue: QueueReader, service: str) -> bool | None:
    """Return whether a queue has jobs that this service should run. None if that does not show yet.

    That is so if it has jobs, no process runs them, and no other service has declared a worker for it.
    """
    report = await cluster.load_report(catalog.DECLARATIONS, topics=queue.name)
    workers = [row for row in report["declarations"] if row["group"] == queue.name]
    undeclared = [row for row in report["undeclared"] if row["group"] == queue.name]
    # Any other reason means an app whose declarations are not stored, and which may have a worker.
    may_have_other_workers = any(row["reason"] != NEVER_DECLARED_CODE for row in undeclared)
    if any(row["service"] != service for row in workers):
        return False
    if may_have_other_workers or any(row["is_running"] for row in workers):  # this process may be about to replace them
        return None
    if not workers and not undeclared:
        return None  # the login may not see the group of the queue
    for name in queue.topics:
        topic = await cluster.find_topic(name)
        if topic is not None:
            partitions = range(topic.partitions)
            starts = await resolve_position(cluster, topic, Position("start"), partitions)
            if starts != await resolve_position(cluster, topic, Position("end"), partitions):
                return True
    return None
