"""Finds the groups with `whole_history` that would refuse to start."""

from contextlib import suppress
from typing import TYPE_CHECKING

from redbroker.admin.history import describe_gaps, load_gaps
from redbroker.app.checking.backlog import find_positions
from redbroker.app.checking.results import Result
from redbroker.app.handlers.start.whole_history import FIX
from redbroker.app.shapes.compare import Finding
from redbroker.base.errors import KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine.rules.group_position import GroupPosition

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.app.declarations.declarations import Declarations
    from redbroker.app.handlers.subscription import Subscription


async def check_histories(cluster: Cluster, declared: Declarations) -> list[Result]:
    """Return a break for each subscription that needs deleted records."""
    results = []
    for subscription in declared.subscriptions:
        if subscription.options["whole_history"]:
            with suppress(KafkaError):  # the result for its backlog says what cannot be read
                results += await _check_history(cluster, subscription)
    return results


async def _check_history(cluster: Cluster, subscription: Subscription) -> list[Result]:
    topic = cluster.get_topics().get(subscription.topic.name)
    if topic is None:
        return []
    gaps = await load_gaps(cluster, topic)
    _, positions = await find_positions(cluster, subscription)
    missed_gaps = []
    for partition, gap in gaps.items():
        position = positions.get(TopicPartition(topic.name, partition), GroupPosition(0))
        done_end = position.offset if position.done is None else position.done.end
        if gap.is_ahead_of(position.offset, done_end):
            missed_gaps.append(gap)
    if not missed_gaps:
        return []
    finding = Finding("The topic", "deleted", describe_gaps(topic.name, missed_gaps))
    summary = f"the group {subscription.group} of this app needs the whole history, and would not start"
    return [Result("breaks", "backlog", topic.name, subscription.group, "", summary, (finding,), order=FIX)]
