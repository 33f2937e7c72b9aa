"""Shows what a renamed group has done under its new name. There is no I/O here."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from redbroker.engine.groups.renames import find_new_name

if TYPE_CHECKING:
    from redbroker.admin.trace.outcomes import GroupProgress
    from redbroker.admin.trace.record_kinds import Copy
    from redbroker.engine.groups.renames import Rename


def rename_dead_letters(copies: Sequence[Copy], renames: Sequence[Rename]) -> list[Copy]:
    """Return the copies, with the present name of the group in each dead letter."""
    renamed_copies = []
    for copy in copies:
        new_name = find_new_name(renames, copy.group, copy.original.position.topic)
        if new_name and copy.kind == "dead letter":
            copy = copy._replace(group=new_name)
        renamed_copies.append(copy)
    return renamed_copies


def merge_renamed_groups(
    copies: Sequence[Copy], progress: dict[str, dict[str, GroupProgress]], renames: Sequence[Rename]
) -> list[Copy]:
    """Return the copies under the present names of their groups, and remove the old names from `progress`.

    `progress` is by topic and group. A retry that an interrupted rename has not moved keeps the old name.
    """
    merged_copies = []
    for copy in rename_dead_letters(copies, renames):
        topic = copy.original.position.topic
        groups = progress.get(topic, {})
        successor = groups.get(find_new_name(renames, copy.group, topic) or "")
        # The old name has finished this retry. Move the commit of the new name past it, so it counts as finished there.
        if successor and not _is_left_behind(copy, groups.get(copy.group)):
            retry_topic, partition, offset = copy.position
            finished_end = max(offset + 1, successor.commits.get((retry_topic, partition), 0))
            successor.commits = {**successor.commits, (retry_topic, partition): finished_end}
            copy = copy._replace(group=successor.group)
        merged_copies.append(copy)
    for rename in renames:
        groups = progress.get(rename["topic"], {})
        if rename["old"] in groups and rename["new"] in groups:
            predecessor = groups.pop(rename["old"])
            successor = groups[rename["new"]]
            successor.doubt = successor.doubt or predecessor.doubt
            successor.predecessors.append(predecessor)
            successor.takes_reruns |= predecessor.takes_reruns
    return merged_copies


def _is_left_behind(retry: Copy, old_group: GroupProgress | None) -> bool:
    """Return whether a retry still waits in a topic of the old group."""
    return old_group is not None and not old_group.has_finished(retry)
