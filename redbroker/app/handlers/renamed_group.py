"""Finds out at the start of a subscription whether its group was renamed, or has got its name by a rename."""

from __future__ import annotations

import logging
import shlex
from typing import TYPE_CHECKING

from redbroker.base.earlier_names import get_earlier_logger_name
from redbroker.base.errors import KafkaError
from redbroker.base.timeouts import timeout
from redbroker.engine.groups.renames import find_new_name

if TYPE_CHECKING:
    from redbroker.engine.interface import ClientEngine

log = logging.getLogger(get_earlier_logger_name("redbroker.app.handlers.runner"))

LOOKUP_S = 5.0
"""The longest that this delays the start."""


async def load_earlier_names(engine: ClientEngine, topic: str, group: str) -> list[str]:
    """Return the names under which a group has read a topic before. Log a warning if `group` is such a name itself.

    Call this before the group is joined, because a member ends the rename of its group. After an error, there are none.
    """
    try:
        async with timeout(LOOKUP_S):
            renames = await engine.load_renames()
    except (KafkaError, TimeoutError) as error:
        log.warning(
            "Group %r cannot load its earlier names: %r. If it was renamed, an inbox does not recognise the events"
            " of the old name. Fix: restart the service.",
            group,
            error,
        )
        return []
    new_name = find_new_name(renames, group, topic)
    if new_name is not None:
        log.warning(
            "Group %r was renamed to %s, which continues its work in %s. This service ends the rename, and both groups"
            " handle each record. Fix: stop it, and start it with the new name. To roll back instead, stop the"
            " other service, and move its waiting retries back: `redbroker group rename %s %s --retries-only`.",
            group,
            repr(new_name) if new_name else "another group",
            topic,
            shlex.quote(new_name or "NEW_NAME"),
            shlex.quote(group),
        )
    return [rename["old"] for rename in renames if (rename["new"], rename["topic"]) == (group, topic)]
