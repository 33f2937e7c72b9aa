"""What `app.test()` and `redbroker check` need of jobs."""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.client.types import ConsumerRecord
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic
    from redbroker.features.jobs.app.function import FunctionQueue as FunctionQueue  # for the signature of `t.jobs`
    from redbroker.features.jobs.app.function import JobFunction as JobFunction


async def list_test_jobs(
    function: JobFunction[..., Any, Any],
    queue: str | FunctionQueue | None,
    engine: Engine,
    read_partition: Callable[[Topic, int], Awaitable[list[ConsumerRecord]]],
) -> list[dict[str, Any]]:
    """Return the result of `t.jobs` in `app.test()`."""
    from redbroker.features.jobs.app.testing import list_arguments

    return await list_arguments(function._find_in_queue(queue), engine, read_partition)


async def decode_queue_backlog(cluster: Cluster, queue: Any, records_max: int) -> Any:
    """Decode the unfinished jobs of a `Queue` for `redbroker check`, and return the `Backlog`."""
    from redbroker.features.jobs.admin.backlog_check import decode_queue_backlog

    return await decode_queue_backlog(cluster, queue, records_max)
