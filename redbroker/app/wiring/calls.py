"""Calls into features, for the parts of the app that are below them. Each function imports what it needs.

`app.py` and `declarations/stream_sources.py` have the public methods that declare queues, streams and the outbox.
`declarations/features.py` says how these take part in a run.
"""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.client.types import ConsumerRecord
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic
    from redbroker.features.jobs.app.function import FunctionQueue as FunctionQueue  # for the signature of `t.jobs`
    from redbroker.features.jobs.app.function import JobFunction as JobFunction
    from redbroker.features.schemas.app.topic_schema import TopicSchema
    from redbroker.features.schemas.registry import Registry
    from redbroker.settings.config import Settings


def create_topic_schema(topic: str, part: str, data_type: Any, schema: Any) -> TopicSchema:
    """Bind the user's `Schema` to the keys or the values of a topic. Raises TypeError if it does not fit."""
    from redbroker.features.schemas.app.topic_schema import TopicSchema

    return TopicSchema(topic, part, data_type, schema)


def create_schema_registry(settings: Settings, *, under_test: bool) -> Registry:
    """Return the client of an app's schema registry. A topic with a schema has imported its module already."""
    from redbroker.features.schemas.registry import create_app_registry

    return create_app_registry(settings, under_test=under_test)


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
