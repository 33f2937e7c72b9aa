"""Finds out at the start of a subscription whether its group was renamed, or has got its name by a rename."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from redbroker.base.command_lines import format_command
from redbroker.base.earlier_names import get_earlier_logger_name
from redbroker.base.errors import KafkaError

if TYPE_CHECKING:
    from redbroker.engine.groups.renames import Rename
    from redbroker.engine.interface import ClientEngine

log = logging.getLogger(get_earlier_logger_name("redbroker.app.handlers.runner"))


async def load_earlier_names(engine: ClientEngine, topic: str, group: str, formerly: str | None) -> list[str]:
    """Return the names under which a group has read a topic before. Log a warning if `group` is such a name itself.

    Call this before the group is joined, because a member ends the rename of its group. Raises retriable
    errors. After another one, only `formerly` is known.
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
        return declared_names
    own_rename = next((rename for rename in renames if (rename["old"], rename["topic"]) == (group, topic)), None)
    if own_rename is not None and own_rename["new"] not in (group, formerly):
        _warn_of_old_name(own_rename)
    names = [rename["old"] for rename in renames if (rename["new"], rename["topic"]) == (group, topic)]
    return [name for name in dict.fromkeys([*declared_names, *names]) if name != group]


def _warn_of_old_name(rename: Rename) -> None:
    group = rename["old"]
    topic = rename["topic"]
    new_name = rename["new"]
    if rename.get("in_code"):
        log.warning(
            "Group %r was renamed to %s with formerly=. It gets no records of %s while that group reserves the name,"
            " and then continues where that has stopped. If this is a rollback, add formerly=%r to get the waiting"
            " retries back, too.",
            group,
            repr(new_name) if new_name else "another group",
            topic,
            new_name or "ITS_NAME",
        )
    else:
        log.warning(
            "Group %r was renamed to %s, which continues its work in %s. This service ends the rename, and both groups"
            " handle each record. Fix: stop it, and start it with the new name. To roll back instead, stop the"
            " other service, and move its waiting retries back: `%s`.",
            group,
            repr(new_name) if new_name else "another group",
            topic,
            format_command("group rename", new_name or "NEW_NAME", group, options=["--retries-only"]),
        )
