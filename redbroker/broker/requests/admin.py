"""What the admin APIs share: checks of topics and of duplicates, and error messages for clients.

Any worker serves any admin request, because topics and configs are in Redis. Therefore clients never receive
NOT_CONTROLLER.
"""

import contextlib
import logging
from collections import Counter
from collections.abc import Hashable, Iterable

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.request_context import RequestContext
from redbroker.engine.metadata.topic import Topic, check_name
from redbroker.wire.frame import CLIENT_ID

INTERNAL_TOPICS = frozenset({"__consumer_offsets", "__transaction_state", "__share_group_state"})
"""Names that Kafka uses itself. RedBroker does not have these topics. If one exists all the same, it is internal."""


def warn_of_internal_topic(name: str, outcome: str, ctx: RequestContext) -> None:
    """Log that a client has asked for one of Kafka's internal topics. `outcome` is what becomes of its request.

    RedBroker never writes to these topics. A monitoring tool that reads one finds it empty, and never raises an alert.
    """
    ctx.broker.failed_log.add(
        (name, outcome),
        logging.WARNING,
        "A request from %s for the topic %s %s. RedBroker never writes to this topic: Redis stores this state."
        " Fix: use a tool that asks the admin APIs.",
        ctx.session.host,
        name,
        outcome,
    )


def is_listing_worker(ctx: RequestContext) -> bool:
    """Return True if this worker lists all groups and transactional ids for this client, and False if it lists none.

    For ListGroups and ListTransactions, Kafka clients ask every worker and join the responses. The oldest worker lists
    everything, because a client that knows any worker also knows the oldest one. If each worker listed only the groups
    that it coordinates, a client would miss the groups of a worker that has just joined.

    RedBroker's own commands (`CLIENT_ID`) ask only one worker, so they always get the full list.
    """
    return ctx.client_id == CLIENT_ID or ctx.engine.workers.is_oldest(ctx.session.listener)


def find_duplicates(keys: Iterable[Hashable]) -> set[Hashable]:
    """Return the keys that occur more than once.

    Callers reject every entry with such a key, also the first one, as Kafka does.
    """
    return {key for key, count in Counter(keys).items() if count > 1}


async def refresh_topics(ctx: RequestContext) -> None:
    """Update the cached topics and configs from Redis, so that this request sees all earlier changes.

    Tools often change a topic at one worker, and then ask another worker about it. If nothing has changed, this is one
    small call. If Redis is unreachable, the cache stays as it is.
    """
    with contextlib.suppress(KafkaError):
        await ctx.engine.topics.reload()


def get_existing_topic(ctx: RequestContext, name: str) -> Topic:
    """Return the cached topic of this name. Raise KafkaError if the name is invalid, or if there is no such topic."""
    topic = ctx.engine.topics.get(name)
    if topic is None:
        check_name(name)
        raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"The topic '{name}' does not exist.")
    return topic
