"""What the admin APIs share: checks of topics and manual assignments, and parallel work with a limit.

Any worker serves any admin request, because topics and configs are in Redis. Therefore clients never receive
NOT_CONTROLLER.
"""

from __future__ import annotations

import contextlib
import logging
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Iterable, Sequence
from time import perf_counter
from typing import TypeVar

import anyio
import anyio.lowlevel

from redbroker.base.errors import ErrorCode, KafkaError, without_servers
from redbroker.broker.request_context import RequestContext
from redbroker.engine.metadata.topic import Topic, check_name
from redbroker.engine.metadata.workers import Workers
from redbroker.wire.frame import CLIENT_ID

Item = TypeVar("Item")
Result = TypeVar("Result")

PARALLEL_MAX = 16
"""The number of topics of one request that are changed at the same time."""

PAUSE_ITEMS = 16
"""After this number of items, other requests can run."""
TURN_S = 0.005
"""The same, as time, for items that need no call to Redis."""

CHUNK = 1_000
"""The number of partitions in one call to the log, so that no admin request fills the connection to Redis."""

MESSAGE_LENGTH_MAX = 1_000
"""The longest error message in a response, in characters."""

INTERNAL_TOPICS = frozenset({"__consumer_offsets", "__transaction_state", "__share_group_state"})
"""Names that Kafka uses itself. RedBroker does not have these topics. If one exists all the same, it is internal."""


def refuse_internal(name: str, code: ErrorCode, ctx: RequestContext) -> None:
    """Raise this error for a missing internal topic. A monitor would read an empty one, and never raise an alert."""
    if name in INTERNAL_TOPICS:
        message = f"RedBroker has no topic {name}: Redis stores this state. Fix: use a tool that asks the admin APIs."
        ctx.broker.failed_log.add(name, logging.WARNING, "A request from %s is refused. %s", ctx.session.host, message)
        raise KafkaError(code, message)


def lists_all(ctx: RequestContext) -> bool:
    """Whether this worker lists all groups and transactional ids, or none. Kafka clients ask every worker, and join.

    The oldest worker lists them, because a client that knows any worker also knows this one. If coordinators listed
    their own, a client would miss those of a worker that has just joined. RedBroker's commands ask only one worker.
    """
    return ctx.client_id == CLIENT_ID or ctx.engine.workers.is_oldest(ctx.session.listener)


def repeated(keys: Iterable[Hashable]) -> set[Hashable]:
    """Return the keys that occur more than once. Kafka rejects every occurrence."""
    return {key for key, count in Counter(keys).items() if count > 1}


async def for_each(
    items: Sequence[Item],
    work: Callable[[Item], Awaitable[Result]],
    rejected: Callable[[Item, KafkaError], Result] | None = None,
) -> list[Result]:
    """Call `work` for every item, at most `PARALLEL_MAX` at a time. Return the results in the order of the items.

    `rejected` returns the result of an item whose work raises a KafkaError.
    """
    results: dict[int, Result] = {}
    remaining = iter(enumerate(items))

    async def work_on_remaining() -> None:
        for index, item in remaining:
            try:
                results[index] = await work(item)
            except KafkaError as error:
                if rejected is None:
                    raise
                results[index] = rejected(item, error)
            if index % PAUSE_ITEMS == 0:
                await anyio.lowlevel.checkpoint()  # a million rejected items wait for nothing and would block the loop

    async with anyio.create_task_group() as tasks:
        for _ in range(min(PARALLEL_MAX, len(items))):
            tasks.start_soon(work_on_remaining)
    return [results[index] for index in range(len(items))]


async def in_turns(items: Iterable[Item]) -> AsyncIterator[Item]:
    """Yield the items, and let other requests run in between. A request may contain 200,000 names."""
    began_s = perf_counter()
    for item in items:
        yield item
        if perf_counter() - began_s > TURN_S:
            await anyio.lowlevel.checkpoint()
            began_s = perf_counter()


def short_message(error: KafkaError) -> str:
    """Return the error's message for a client, cut to a length that every version can encode."""
    return without_servers(error.message)[:MESSAGE_LENGTH_MAX]


async def refresh_topics(ctx: RequestContext) -> None:
    """Read all changes that were made before this request. Tools change a topic at one worker and ask another.

    If nothing has changed, this is one small call. If Redis is unreachable, the cached topics are used.
    """
    with contextlib.suppress(KafkaError):
        await ctx.engine.topics.reload()


def existing_topic(ctx: RequestContext, name: str) -> Topic:
    """Return the topic of this name, or raise KafkaError."""
    topic = ctx.engine.topics.get(name)
    if topic is None:
        check_name(name)
        raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"The topic '{name}' does not exist.")
    return topic


def check_assignments(assignments: Sequence[Sequence[int]], workers: Workers) -> None:
    """Raise INVALID_REPLICA_ASSIGNMENT if Kafka would reject this manual assignment of replicas.

    A valid assignment has no effect, because every worker serves every partition.
    """
    live = {worker.node_id for worker in workers.live()}
    for brokers in assignments:
        check_replicas(brokers, live)
        if len(brokers) != len(assignments[0]):
            raise invalid_assignment("The partitions of the manual assignment have different numbers of replicas.")


def check_replicas(brokers: Sequence[int], known: set[int]) -> None:
    """Raise INVALID_REPLICA_ASSIGNMENT unless the replicas of a partition are some of the `known` nodes, each once."""
    if not brokers:
        raise invalid_assignment("The manual partition assignment includes an empty replica list.")
    if len(set(brokers)) < len(brokers):
        raise invalid_assignment("The manual partition assignment names a broker more than once.")
    if unknown := set(brokers) - known:
        raise invalid_assignment(
            f"The manual partition assignment includes broker {min(unknown)}, but no such broker is registered."
        )


def invalid_assignment(message: str) -> KafkaError:
    return KafkaError(ErrorCode.INVALID_REPLICA_ASSIGNMENT, message)
