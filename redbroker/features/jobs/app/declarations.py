"""What an app needs to declare queues and to find jobs. Only `RedBroker.queue` and `RedBroker.job` import this."""

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any, cast

from redbroker.app.declarations.typed_topic import TypedTopic
from redbroker.app.retries import Retry
from redbroker.base.durations import Duration, to_ms
from redbroker.client.work_topics import WORK_TOPIC_CONFIGS
from redbroker.engine.metadata.configs import list_priority_topics
from redbroker.engine.metadata.topic import check_topic_argument
from redbroker.features.jobs.app.job import OnFailure
from redbroker.features.jobs.app.limits.parsing import parse_limit
from redbroker.features.jobs.app.options import LOCK_MS_MIN, QueueOptions, check_answers
from redbroker.features.jobs.app.part import QueuesPart
from redbroker.features.jobs.app.queue import Queue
from redbroker.features.jobs.app.sent_job import SentJob
from redbroker.features.jobs.app.stores import preload_queue_stores
from redbroker.features.jobs.app.worker import check_on_failure
from redbroker.features.jobs.rules.option_levels import ResolvedOptions, check_level, resolve_declaration

if TYPE_CHECKING:
    from redbroker.app.declarations.asyncapi import Document
    from redbroker.app.declarations.declarations import Declarations
    from redbroker.app.declarations.listing import Declaration
    from redbroker.app.hosting.instance import Instance

__all__ = ["OnFailure", "Queue", "SentJob", "declare_queue", "get_queues", "preload_queue_stores"]


class DeclaredQueues:
    """The queues of one app, as its `Feature`."""

    def __init__(self, declared: Declarations) -> None:
        self._declared = declared
        self._queues = get_queues(declared)

    def create_part(self, instance: Instance) -> QueuesPart:
        """Return what the queues do in one run of the app."""
        return QueuesPart(instance, self._declared, self._queues)

    def add_to_api(self, document: Document) -> None:
        """Add the messages and operations of each queue."""
        from redbroker.features.jobs.app.asyncapi import add_queue  # only the command needs it

        for queue in self._queues.values():
            add_queue(document, queue)

    def iterate_declarations(self) -> Iterator[Declaration]:
        """Yield what the jobs of each queue can have, and what its functions accept."""
        from redbroker.features.jobs.app.listing import iterate_queue  # a short script never needs it

        for queue in list(self._queues.values()):
            yield from iterate_queue(queue)


def get_queues(declared: Declarations) -> dict[str, Queue[Any]]:
    """Return the queues of an app by name, with their real type. Only `declare_queue` adds to them."""
    return cast("dict[str, Queue[Any]]", declared.queues)


def declare_queue[V](
    declared: Declarations,
    name: str,
    *,
    value: type[V],
    lock: Duration,
    has_explicit_lock: bool,
    retry: Retry,
    dlq: bool | str | None,
    keep: Duration,
    partitions: int | None,
    priorities: bool,
    concurrency: int | None,
    drain_s: Duration | None,
    rate: str | None,
    max_running: int | None,
    max_running_per_key: int | None,
    on_failure: OnFailure | None,
    timeout_s: Duration | None,
    soft_timeout_s: Duration | None,
    own_process: bool,
    result: bool | Duration,
    expires: Duration | None,
    answers: Iterable[type[Exception]],
) -> Queue[V]:
    """Check the arguments of `RedBroker.queue`, add the queue and its topics to the app, and return it."""
    check_on_failure(on_failure)
    check_topic_argument("name", name)
    lock_ms = to_ms("lock", lock, min_ms=LOCK_MS_MIN)
    keep_ms = to_ms("keep", keep)
    level = check_level(
        timeout_s=timeout_s, soft_timeout_s=soft_timeout_s, own_process=own_process, result=result, expires=expires
    )
    topic_names = list_priority_topics(name) if priorities else [name]
    topics: dict[str, TypedTopic[bytes, Any]] = {}  # one for each priority
    for topic_name in topic_names:
        topic = TypedTopic(
            declared, topic_name, key=bytes, value=value, partitions=partitions, configs=WORK_TOPIC_CONFIGS
        )
        topic.new_partitions = partitions or 1  # if the app creates the topic
        topics[topic_name] = topic
    if dlq is True:
        dlq = f"{name}.dlq"
    options = QueueOptions(
        topic=topics[name],
        levels=tuple(topics.values()),
        lock_ms=lock_ms,
        has_explicit_lock=has_explicit_lock,
        keep_ms=keep_ms,
        retry=retry,
        dlq=dlq or None,
        value_type=value,
        on_failure=on_failure,
        answers=check_answers(answers),
        limit=parse_limit(rate, max_running, max_running_per_key),
        defaults=resolve_declaration(f"A synchronous function of queue {name!r}", level, ResolvedOptions()),
    )
    queue = Queue[V](declared.sender, options, concurrency, drain_s)
    for topic in topics.values():
        declared.add_topic(topic)
    declared.queues[name] = queue
    if declared.jobs is None:
        declared.jobs = DeclaredQueues(declared)
    return queue
