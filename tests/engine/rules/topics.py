"""Topics and partitions as the state machines of groups see them."""

from dataclasses import dataclass
from uuid import UUID

from redbroker.engine.rules.assignors import Partitions


@dataclass(frozen=True)
class Topic:
    """What state machines need to know about a topic."""

    id: UUID
    partitions: int


def of(topic: Topic, *numbers: int) -> Partitions:
    return frozenset((topic.id.hex, number) for number in numbers)
