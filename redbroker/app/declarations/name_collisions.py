"""Checks that the groups, the queues and the stream application of one app do not collide.

Each of them is a group in Redis, so they share one set of names.
"""

from collections.abc import Collection
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from redbroker.app.declarations.declarations import Declarations


def check_names(declared: Declarations, running_queues: Collection[str]) -> None:
    """Raise ValueError if two parts of the app could not both work. Call it before anything is created in Redis.

    A group may have the name of the stream application as long as they read different topics.
    """
    application_id = declared.config.application_id if declared.has_streams else None
    if application_id in running_queues:
        raise ValueError(_describe_collision("A queue and the stream application", application_id))
    for subscription in declared.subscriptions:
        topic = subscription.topic.name
        if subscription.group in running_queues:
            raise ValueError(_describe_collision(f"A queue and a group of {topic}", subscription.group))
        if subscription.group == application_id and declared.streams and declared.streams.has_source(topic):
            raise ValueError(_describe_collision(f"The stream application and a group of {topic}", application_id))


def _describe_collision(parts: str, name: str | None) -> str:
    return (
        f"{parts} are both named {name!r}, but groups, queues and stream applications share one set of names. Fix: use"
        " another name for the one that is new."
    )
