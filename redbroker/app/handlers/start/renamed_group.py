"""Finds out at the start of a subscription whether its group was renamed, or has got its name by a rename."""

import logging
from collections.abc import Iterable
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError

if TYPE_CHECKING:
    from redbroker.app.handlers.subscription import Subscription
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
    first: str
    """The one with which it has begun, which may be its own. No other group has the same."""


async def load_other_names(engine: ClientEngine, subscription: Subscription) -> OtherNames:
    """Return the other names of a group in a topic. Raise if `redbroker group rename` has renamed it.

    `earlier` are those under which it has read the topic. `linked` are those that `formerly=` in another version of the
    code has connected with it: it takes back their work, as after a rollback.

    Call this before the group is joined, because a member that joins under an old name ends that rename. Raises
    retriable errors. After any other error, it returns only `formerly`.
    """
    topic = subscription.topic.name
    group = subscription.group
    formerly = subscription.formerly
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
        return OtherNames(earlier=declared_names, linked=[], first=_find_first_name([], subscription))
    topic_renames = [rename for rename in renames if rename["topic"] == topic]
    for rename in topic_renames:
        was_renamed_by_command = rename["old"] == group and not rename.get("in_code")  # in code: by `formerly=`
        # With the new name as its `formerly`, the group takes the work back. An app with both names wants two groups.
        is_intended = subscription.is_meant_as_new or rename["new"] in (group, formerly, *subscription.other_groups)
        if was_renamed_by_command and not is_intended:
            raise _build_old_name_error(rename)
    stored_names = [rename["old"] for rename in topic_renames if rename["new"] == group]
    return OtherNames(
        earlier=[name for name in dict.fromkeys([*declared_names, *stored_names]) if name != group],
        linked=[name for name in list_linked_names(renames, topic, group) if name != formerly],
        first=_find_first_name(topic_renames, subscription),
    )


def _find_first_name(topic_renames: list[Rename], subscription: Subscription) -> str:
    """Return the name with which a group has begun to read its topic. No rename or rollback changes it."""
    group = subscription.group
    newest_name = group
    for rename in topic_renames:
        is_rollback = rename["old"] == group and rename.get("in_code") and not subscription.is_meant_as_new
        if is_rollback and rename["new"] not in (HIDDEN_NAME, *subscription.other_groups):
            newest_name = rename["new"]
    own_renames = [rename for rename in topic_renames if rename["new"] == newest_name]
    if own_renames:
        first_name = min((rename["old"] for rename in own_renames if not rename.get("is_later")), default=newest_name)
    else:
        first_name = subscription.formerly or group
    return group if first_name in subscription.other_groups else first_name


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


def _build_old_name_error(rename: Rename) -> KafkaError:
    """Return the error for a service that starts with a name that `redbroker group rename` has replaced."""
    new_name = repr(rename["new"]) if rename["new"] else "NEW_NAME"
    return KafkaError(
        ErrorCode.INVALID_REQUEST,
        f"Group {rename['old']!r} does not start: it was renamed, and would repeat what its new name handles in"
        f" {rename['topic']}. Fix: write group={new_name}. To take the work back, keep the name, and write"
        f" formerly={new_name}. If both groups are to handle each record, write formerly=False.",
    )
