"""Refuses a group that is new in a topic which the same handler of the same service has read under another name."""

import re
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


async def refuse_forgotten_rename(engine: ClientEngine, subscription: Subscription, label: MemberLabel) -> None:
    """Raise INVALID_REQUEST if a new group seems to be a renamed one. Raises retriable errors, too.

    Call it before the group is joined. It stores nothing, so each further start is refused as well.
    """
    group = subscription.group
    topic = subscription.topic.name
    request = ReportRequest(group, options={"topic": topic, "service": label.service, "handler": label.handler})
    # The groups under which the same handler of the same service has read the topic.
    old_names = await load_names(engine, catalog.GROUP_NAMESAKES, load_namesakes, request)
    old_names = [name for name in old_names if name not in subscription.other_groups]  # this app still uses those
    # Names such as `cache-HOST` give each process all events on purpose, and are no rename. That cannot be the purpose
    # with the option `inbox`, which is there to handle each event only once.
    prefix = find_process_prefix(group, host=label.host, pid=label.pid)
    if prefix is not None and subscription.options["inbox"] is None:
        old_names = [name for name in old_names if not name.startswith(prefix)]
    if old_names:
        raise KafkaError(ErrorCode.INVALID_REQUEST, _describe_refusal(subscription, label, old_names))


def find_process_prefix(group: str, *, host: str, pid: int) -> str | None:
    """Return what stands before the host, process id or random word in a name, or None if it has none of these.

    Such a name seems to be made for one process, and those of the other processes begin in the same way.
    """
    words = re.finditer(r"[A-Za-z0-9]+", group)
    starts = [word.start() for word in words if is_generated(word[0], pid=pid)]
    short_host = host.partition(".")[0]
    is_one_of_many = re.search(r"[0-9]", short_host) is not None  # the host `billing` may be named after its service
    if is_one_of_many and short_host in group:
        starts.append(group.index(short_host))
    return group[: min(starts)] if starts else None


def _describe_refusal(subscription: Subscription, label: MemberLabel, old_names: list[str]) -> str:
    """Say why the group does not start, and what to write for a rename and for a new group."""
    group = subscription.group
    topic = subscription.topic.name
    if subscription.formerly is None:
        problem = f"Group {group!r} does not start: it is new in {topic}, so it would repeat or skip records."
    else:
        problem = f"formerly = {subscription.formerly!r} is wrong: that group has no offsets in {topic}."
    last_name = repr(old_names[0]) if len(old_names) == 1 else '"ITS_LAST_NAME"'
    return (
        f"{problem} The handler {label.handler} of the service {label.service} has read this topic as the group"
        f" {' and '.join(map(repr, old_names))}. Fix: to continue there, write formerly={last_name} beside the name of"
        f" the group. If {group!r} is meant as a new group, as for a rebuild or in another service, write"
        " formerly=False."
    )
