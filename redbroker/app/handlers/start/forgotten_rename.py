"""Finds out whether a group is new in a topic that the same handler of the same service has read under another name."""

import logging
import os
import re
import socket
from typing import TYPE_CHECKING

from redbroker.admin.reports import ReportRequest, catalog
from redbroker.admin.reports.namesakes import load_namesakes
from redbroker.app.handlers.reports import load_names
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.rules.member_label import is_generated

if TYPE_CHECKING:
    from redbroker.app.handlers.subscription import Subscription
    from redbroker.engine.interface import ClientEngine
    from redbroker.engine.rules.member_label import MemberLabel

log = logging.getLogger(__name__)

ORDINAL = re.compile(r"(?<![v0-9])[0-9]+")
"""A number that is no version."""


async def check_for_rename(engine: ClientEngine, subscription: Subscription, label: MemberLabel) -> None:
    """Log a warning if a new group seems to be a renamed one. Raises retriable errors.

    Raises INVALID_REQUEST instead if the group has `formerly`: it is meant to continue, but has found no offsets.
    """
    group = subscription.group
    topic = subscription.topic.name
    if is_generated(group, pid=os.getpid()):  # each process has a new group on purpose
        return
    request = ReportRequest(group, options={"topic": topic, "service": label.service, "handler": label.handler})
    # The groups under which the same handler of the same service has read the topic.
    old_names = await load_names(engine, catalog.GROUP_NAMESAKES, load_namesakes, request)
    old_names = [name for name in old_names if name not in subscription.other_groups]  # this app still uses those
    # Names such as `cache-1` and `cache-2` give each process all events on purpose, and are no rename. That cannot be
    # the purpose with the option `inbox`, which is there to handle each event only once.
    if subscription.options["inbox"] is None:
        old_names = [name for name in old_names if not are_per_process_names(name, group, host=socket.gethostname())]
    if old_names and subscription.formerly is not None:
        raise KafkaError(
            ErrorCode.INVALID_REQUEST,
            f"formerly = {subscription.formerly!r} is wrong: that group has no offsets in {topic}. The handler"
            f" {label.handler} of the service {label.service} has read this topic as the group"
            f" {' and '.join(map(repr, old_names))}. Fix: write formerly={old_names[0]!r}, or remove formerly if"
            f" {group!r} is meant as a new group.",
        )
    if old_names:
        log.warning(
            "Group %r is new in %s, but the handler %s of the service %s has read this topic as the group %s. The new"
            " group does not continue there: it can handle the same records again, also with an inbox. If this is a"
            " rename, stop the service now, and add formerly=%s beside the name of the group. If it is meant as a new"
            " group, there is nothing to do, and this warning ends with its first commit.",
            group,
            topic,
            label.handler,
            label.service,
            " and ".join(map(repr, old_names)),
            repr(old_names[0]) if len(old_names) == 1 else '"ITS_LAST_NAME"',
        )


def are_per_process_names(other: str, own: str, *, host: str) -> bool:
    """Return whether two names seem to be those of two processes: they differ in a number, or in the host."""
    short_host = host.partition(".")[0]
    prefix, found_host, _ = own.partition(short_host)
    differs_in_host = bool(found_host) and short_host not in other and other.startswith(prefix)
    differs_in_number = ORDINAL.sub("#", other) == ORDINAL.sub("#", own)
    return differs_in_host or differs_in_number
