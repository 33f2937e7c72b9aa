"""Finds what a person has named, with a clear error if it does not exist. Every command imports this module."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from redbroker.errors import ErrorCode, KafkaError, did_you_mean

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.cluster.topic import Topic


def everything(_: str) -> bool:
    """Names all topics or groups in an error. Commands have all rights."""
    return True


def topic_named(engine: Engine, name: str, visible: Callable[[str], bool] = everything) -> Topic:
    """The topic; raises UNKNOWN_TOPIC_OR_PARTITION with a similar `visible` name if it does not exist."""
    topic: Topic | None = engine.topics.get(name)
    if topic is None:
        meant = did_you_mean(name, filter(visible, engine.topics.all()), "; `redbroker topic list` shows all topics.")
        raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"there is no topic {quoted(name)}{meant}")
    return topic


def quoted(name: str) -> str:
    """Return a name as errors show it. One with spaces has quotes, because a link could contain a whole sentence."""
    return f'"{name}"' if " " in name else name
