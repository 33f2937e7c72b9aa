"""What each page of a topic begins with: its size, rate, retention and groups. It is from the newest sample."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.admin.topics import describe_configs_for_people
from redbroker.console.access import Permission
from redbroker.console.history import TopicState
from redbroker.operations.wording import format_duration, format_size
from redbroker.settings.kafka_configs.types import LONG_MAX

if TYPE_CHECKING:
    from redbroker.console.access import Visitor
    from redbroker.console.context import Console
    from redbroker.engine.metadata.topic import Topic


class Summary(NamedTuple):
    """A topic as one visitor may see it."""

    state: TopicState
    retention: Sequence[str]
    """What ends the life of messages, the most important first. Empty without the right to see configs."""
    groups: Sequence[Mapping[str, Any]]
    """Rows of `redbroker lag`, the largest lag first."""


def summary_of(console: Console, visitor: Visitor, topic: Topic) -> Summary:
    """Return the summary. It asks Redis nothing."""
    history = console.history
    retention = list[str]()
    if visitor.allows(Permission.DESCRIBE_CONFIGS_TOPIC, topic.name):
        retention = retention_of(
            {each.name: each.value or "" for each in describe_configs_for_people(console.engine, topic)}
        )
    groups = [row for row in history.lag_rows if row["topic"] == topic.name and visitor.sees_lag(row)]
    return Summary(history.topics.get(topic.name, TopicState()), retention, groups)


def duration(time_ms: int) -> str:
    """`1` -> `1 ms`, `90_000` -> `1 m 30 s`."""
    return f"{time_ms} ms" if 0 < time_ms < 1_000 else format_duration(time_ms / 1_000)


def retention_of(configs: Mapping[str, str]) -> list[str]:
    """`["7 d", "1.0 GiB per partition", "compacted"]`, or `["no limit"]`."""
    found = []
    policy = configs["cleanup.policy"]
    if "delete" in policy:
        if 0 <= (time_ms := int(configs["retention.ms"])) < LONG_MAX:
            found.append(duration(time_ms).partition(" 0 ")[0])
        if 0 <= (nbytes := int(configs["retention.bytes"])) < LONG_MAX:
            found.append(f"{format_size(nbytes)} per partition")
    return found + ["compacted"] * ("compact" in policy) or ["no limit"]
