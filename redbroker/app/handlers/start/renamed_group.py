"""Finds out at the start of a subscription whether its group was renamed, or has got its name by a rename."""

import logging
from collections.abc import Iterable
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.command_lines import format_command
from redbroker.base.errors import KafkaError

if TYPE_CHECKING:
    from redbroker.engine.groups.renames import Rename
    from redbroker.engine.interface import ClientEngine

log = logging.getLogger(__name__)

HIDDEN_NAME = ""
"""What a worker answers in place of the name of a group that this login may not see."""


class OtherNames(NamedTuple):
    """The other names of a group in one topic."""

    earlier: list[str]
    """Those under which it has read the topic before."""
    linked: list[str]
    """Those whose work it takes over although its code does not name them, as after a rollback."""


async def load_other_names(engine: ClientEngine, topic: str, group: str, formerly: str | None) -> OtherNames:
    """Return the other names of a group in a topic. Log a warning if `redbroker group rename` has renamed it.

    `earlier` are those under which it has read the topic. `linked` are those that `formerly=` in another version of the
    code has connected with it: it takes back their work, as after a rollback.

    Call this before the group is joined, because a member that joins under an old name ends that rename. Raises
    retriable errors. After any other error, it returns only `formerly`.
    """
    declared_names = [] if formerly is None else [formerly]
    try:
        renames = await engine.load_renames()
    except KafkaError as error:
        if error.retriable:
            raise
        log.warning(
            "Group %r cannot load its earlier names: %r. If it was renamed, an inbox does not recognise the events"
            " of the old name. Fix: add formerly= with that name.",
            group,
            error,
        )
        return OtherNames(earlier=declared_names, linked=[])
    topic_renames = [rename for rename in renames if rename["topic"] == topic]
    for rename in topic_renames:
        was_renamed_by_command = rename["old"] == group and not rename.get("in_code")  # in code: by `formerly=`
        # With the new name as its `formerly`, the group takes the work back on purpose.
        if was_renamed_by_command and rename["new"] not in (group, formerly):
            _warn_of_old_name(rename)
    stored_names = [rename["old"] for rename in topic_renames if rename["new"] == group]
    return OtherNames(
        earlier=[name for name in dict.fromkeys([*declared_names, *stored_names]) if name != group],
        linked=[name for name in list_linked_names(renames, topic, group) if name != formerly],
    )


def list_linked_names(renames: Iterable[Rename], topic: str, group: str) -> list[str]:
    """Return the names that `formerly=` has linked to a group in a topic. One may be `HIDDEN_NAME`.

    A link is a stored rename with `in_code`. The rollback to the old code first reverses it, and then moves the waiting
    retries back. That may be interrupted, so both directions count.
    """
    names = set()
    for rename in renames:
        if rename.get("in_code") and rename["topic"] == topic and group in (rename["old"], rename["new"]):
            names |= {rename["old"], rename["new"]}
    return sorted(names - {group})


def _warn_of_old_name(rename: Rename) -> None:
    """Log that a service has started with a name that `redbroker group rename` has replaced."""
    group = rename["old"]
    new_name = rename["new"]
    log.warning(
        "Group %r was renamed to %s, which continues its work in %s. This service ends the rename, and both groups"
        " handle each record. Fix: stop it, and start it with the new name. To roll back instead, stop the"
        " other service, and move its waiting retries back: `%s`.",
        group,
        repr(new_name) if new_name else "another group",
        rename["topic"],
        format_command("group rename", new_name or "NEW_NAME", group, options=["--retries-only"]),
    )
