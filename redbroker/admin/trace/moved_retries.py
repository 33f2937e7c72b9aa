"""Finds the retries that a rename has moved. Their old group has committed them, but has not handled them."""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from redbroker.admin.dead_letters.letters import load_letter_states
from redbroker.admin.renaming.retry_mover import MOVED_HEADER
from redbroker.admin.reports.progress import select_retry_topics_of

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.trace.outcomes import GroupProgress
    from redbroker.admin.trace.record_kinds import Copy


async def separate_moved_retries(
    cluster: Cluster, copies: Sequence[Copy], progress: Mapping[str, Mapping[str, GroupProgress]]
) -> list[Copy]:
    """Return the copies without the moved retries, and note each move in `moved_ms` of the group that it has left.

    `progress` is by topic and group. A rename of a group moves its retries to topics of the new name. Both ends show
    that, because either can be deleted: the old retry is closed like a dead letter, and the new one has `MOVED_HEADER`.
    """
    topics = list(cluster.get_topics().values())
    retry_names = {copy.position.topic for copy in copies if copy.kind == "retry"}
    names_by_id = {topic.id.hex.encode(): topic.name for topic in topics}
    letter_states = {}
    for topic in topics:
        if topic.name in retry_names:
            letter_states[topic.name] = await load_letter_states(cluster, topic)
    remaining_copies = []
    for copy in copies:
        name, partition, offset = copy.position
        if (
            copy.kind == "retry"
            and name in letter_states
            and letter_states[name][partition].get_state(offset) != "open"
        ):
            _note_move(copy, name, progress)
            continue
        remaining_copies.append(copy)
        old_topic_id, _, _ = bytes(dict(copy.record.headers).get(MOVED_HEADER) or b"").partition(b"/")
        if copy.kind == "retry" and old_topic_id in names_by_id:
            _note_move(copy, names_by_id[old_topic_id], progress)
    return remaining_copies


def _note_move(retry: Copy, old_topic: str, progress: Mapping[str, Mapping[str, GroupProgress]]) -> None:
    """Note that a retry has left the group whose retry topic is `old_topic`."""
    source = retry.original.position.topic
    for group in progress.get(source, {}).values():
        if select_retry_topics_of(source, group.group, [old_topic]):
            group.moved_ms[retry.original] = max(retry.record.timestamp, group.moved_ms.get(retry.original, 0))
