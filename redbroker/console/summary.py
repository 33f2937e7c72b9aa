"""What each page of a topic begins with: its size, rate, retention and groups. It is from the newest sample."""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from redbroker.admin.folding import fold_lag_rows
from redbroker.admin.lag import rank_by_lag
from redbroker.admin.topics import describe_configs_for_people
from redbroker.admin.wording import format_duration_ms, format_size
from redbroker.console.access import Permission
from redbroker.console.history import TopicState
from redbroker.settings.kafka_configs.types import LONG_MAX

if TYPE_CHECKING:
    from redbroker.admin.reports.lag import LagRow
    from redbroker.console.access import ConsoleUser
    from redbroker.console.context import Console
    from redbroker.engine.metadata.topic import Topic


class Summary(NamedTuple):
    """A topic as one user may see it."""

    state: TopicState
    retention: Sequence[str]
    """The retention limits in words, such as "7 d" or "compacted". Empty without the permission to see configs."""
    groups: Sequence[LagRow]
    """Rows of `redbroker lag`, the largest lag first. They include the lag in the retry topics of this topic."""


def summarize_topic(console: Console, user: ConsoleUser, topic: Topic) -> Summary:
    """Return what the user may see of a topic's state, retention and groups, without a request to Redis."""
    history = console.history
    retention = list[str]()
    if user.allows(Permission.DESCRIBE_CONFIGS_TOPIC, topic.name):
        configs = describe_configs_for_people(console.engine, topic)
        retention = describe_retention({config.name: config.value or "" for config in configs})
    groups = select_lag_rows(history.lag_rows, user, topic.name)
    return Summary(history.topics.get(topic.name, TopicState()), retention, groups)


def select_lag_rows(lag_rows: Sequence[LagRow], user: ConsoleUser, topic: str) -> list[LagRow]:
    """Return a row for each group that reads a topic, as far as the user may see it, with its retries folded in."""
    own_rows = {row["group"]: row for row in lag_rows if row["topic"] == topic and user.sees_lag(row)}
    rows_of_readers = [row for row in lag_rows if row["group"] in own_rows and user.sees_lag(row)]
    # A retry topic has no folded row, so it keeps its own.
    folded_rows = {row["group"]: row for row in fold_lag_rows(rows_of_readers) if row["topic"] == topic}
    return sorted({**own_rows, **folded_rows}.values(), key=rank_by_lag)


def describe_retention(configs: Mapping[str, str]) -> list[str]:
    """Return what removes messages of a topic: `["7 d", "1.0 GiB per partition", "compacted"]`, or `["no limit"]`."""
    limits = []
    policy = configs["cleanup.policy"]
    if "delete" in policy:
        retention_ms = int(configs["retention.ms"])
        if 0 <= retention_ms < LONG_MAX:
            short_duration, _, _ = format_duration_ms(retention_ms).partition(" 0 ")  # "7 d 0 h" becomes "7 d"
            limits.append(short_duration)
        retention_bytes = int(configs["retention.bytes"])
        if 0 <= retention_bytes < LONG_MAX:
            limits.append(f"{format_size(retention_bytes)} per partition")
    if "compact" in policy:
        limits.append("compacted")
    return limits or ["no limit"]
