"""What a user can do with queues, and the permissions that the manual names for it.

They are from the tables in docs/reference/details/queues.md ("Permissions"), security.md and console.md.
"""

from collections.abc import Callable
from typing import NamedTuple

from tests.system.permissions.grants import Grants, on_group, on_topics
from tests.system.permissions.scene import QUEUES
from tests.system.permissions.stage import Stage


class Outcome(NamedTuple):
    """Whether an action has done what it should, and all that the user has seen."""

    has_succeeded: bool
    output: str


class Action(NamedTuple):
    """One thing that the user tries with a queue.

    needed    with these permissions, it must succeed
    is_whole  if it fails, it must have changed nothing. An app starts in steps, and each dead letter is
              resent on its own
    changes   True: if it succeeds, it must have changed something. False: it only looks. None: either is right

    `other_owners` are the topics and groups besides those of the queue that it may change.
    """

    name: str
    queue: str
    needed: Grants
    perform: Callable[[Stage], Outcome]
    is_whole: bool = True
    changes: bool | None = True
    other_owners: tuple[str, ...] = ()


def get_topics(queue: str) -> tuple[str, ...]:
    return QUEUES.get(queue, (queue,))


def to_see(queue: str) -> Grants:
    return on_topics("describe", *get_topics(queue)) | on_group("describe", queue)


def to_read(queue: str) -> Grants:
    return on_topics("read", *get_topics(queue))


def to_write(queue: str) -> Grants:
    return on_topics("write", *get_topics(queue))


def to_cancel(queue: str) -> Grants:
    return to_read(queue) | on_group("read", queue)


def to_run(queue: str) -> Grants:
    return to_cancel(queue) | on_topics("write", f"{queue}.dlq")


def to_start(queue: str) -> Grants:
    topics = (*get_topics(queue), f"{queue}.dlq")
    return on_topics("describe describe_configs", *topics) | on_group("describe_configs", queue)
