"""Refuses a group that is new in a topic which its service has read under a name that it no longer has."""

import re
from typing import TYPE_CHECKING

from redbroker.admin.reports import ReportRequest, catalog
from redbroker.admin.reports.namesakes import load_namesakes
from redbroker.app.handlers.reports import load_names
from redbroker.app.handlers.subscription import DECLARED_GROUPS, Subscription
from redbroker.base.client_names import UNNAMED
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.rules.member_label import DATE, is_generated

if TYPE_CHECKING:
    from redbroker.engine.interface import ClientEngine
    from redbroker.engine.rules.member_label import MemberLabel

RANDOM_WORD = re.compile(r"[0-9a-f]{8,}|(?=.*[0-9])[0-9a-f]{6,}|(?=.{8})(.*[0-9][a-z]){2}.*")
"""What may be a word of a UUID, a token or a timestamp. It is wide, so that no process is refused by chance."""


async def refuse_forgotten_rename(engine: ClientEngine, subscription: Subscription, label: MemberLabel) -> None:
    """Raise INVALID_REQUEST if a new group seems to be a renamed one. Raises retriable errors, too.

    Call it before the group is joined. It stores nothing, so each further start is refused as well.
    """
    if old_names := await _load_names_of_handler(engine, subscription, label):
        reader = f"The handler {label.handler} of the service {label.service}"
    elif old_names := await _load_dropped_names(engine, subscription, label):
        reader = f"The service {label.service}"
    else:
        return
    raise KafkaError(ErrorCode.INVALID_REQUEST, _describe_refusal(subscription, reader, old_names))


async def _load_names_of_handler(engine: ClientEngine, subscription: Subscription, label: MemberLabel) -> list[str]:
    """Return the groups under which the same function has read the topic, and which this app no longer has."""
    names = await _load_namesakes(engine, subscription, service=label.service, handler=label.handler)
    names = [name for name in names if name not in subscription.other_groups]
    prefix = _find_own_prefix(subscription, label)
    return names if prefix is None else [name for name in names if not name.startswith(prefix)]


async def _load_dropped_names(engine: ClientEngine, subscription: Subscription, label: MemberLabel) -> list[str]:
    """Return the groups under which any function of the service has read the topic, and which no app here declares.

    People rename a group and its function together. Groups that are made for one process are no sign of that.
    """
    if label.service == UNNAMED or _find_own_prefix(subscription, label) is not None:
        return []
    declared_names = DECLARED_GROUPS.get(subscription.topic.name, set()).copy()
    prefixes = [find_process_prefix(name, host=label.host, pid=label.pid) for name in declared_names]
    process_prefixes = tuple(prefix for prefix in prefixes if prefix)
    dropped_names = []
    for name in await _load_namesakes(engine, subscription, service=label.service, handler=""):
        own_prefix = find_process_prefix(name, host=label.host, pid=label.pid)
        is_of_process = own_prefix is not None or name.startswith(process_prefixes)
        if name not in declared_names and not is_of_process:
            dropped_names.append(name)
    return dropped_names


async def _load_namesakes(engine: ClientEngine, subscription: Subscription, *, service: str, handler: str) -> list[str]:
    options = {"topic": subscription.topic.name, "service": service, "handler": handler}
    request = ReportRequest(subscription.group, options=options)
    return await load_names(engine, catalog.GROUP_NAMESAKES, load_namesakes, request)


def _find_own_prefix(subscription: Subscription, label: MemberLabel) -> str | None:
    """Return the `find_process_prefix` of a group such as `cache-HOST`, which gives each process all events on purpose.

    That cannot be the purpose with the option `inbox`, which is there to handle each event only once.
    """
    if subscription.options["inbox"] is not None:
        return None
    return find_process_prefix(subscription.group, host=label.host, pid=label.pid)


def find_process_prefix(group: str, *, host: str, pid: int) -> str | None:
    """Return what stands before the host, process id or random word in a name, or None if it has none of these.

    Such a name seems to be made for one process, and those of the other processes begin in the same way.
    """
    words = re.finditer(r"[A-Za-z0-9]+", group)
    starts = [word.start() for word in words if _may_be_random(word[0].lower(), pid=pid)]
    short_host = host.partition(".")[0]
    is_one_of_many = re.search(r"[0-9]", short_host) is not None  # the host `billing` may be named after its service
    if is_one_of_many and short_host in group:
        starts.append(group.index(short_host))
    return group[: min(starts)] if starts else None


def _may_be_random(word: str, *, pid: int) -> bool:
    """Return whether a word of a name may differ for each process. A date alone is a person's choice."""
    return not DATE.fullmatch(word) and (is_generated(word, pid=pid) or RANDOM_WORD.fullmatch(word) is not None)


def _describe_refusal(subscription: Subscription, reader: str, old_names: list[str]) -> str:
    """Say why the group does not start, and what to write for a rename and for a new group."""
    group = subscription.group
    topic = subscription.topic.name
    if subscription.formerly is None:
        problem = f"Group {group!r} does not start: it is new in {topic}, so it would repeat or skip records."
    else:
        problem = f"formerly = {subscription.formerly!r} is wrong: that group has no offsets in {topic}."
    last_name = repr(old_names[0]) if len(old_names) == 1 else '"ITS_LAST_NAME"'
    return (
        f"{problem} {reader} has read this topic as the group {' and '.join(map(repr, old_names))}. Fix: if you have"
        f" renamed that group, write formerly={last_name} beside the new name. If {group!r} is meant as a new group, as"
        " for a rebuild, write formerly=False. If that was another service, give each its own service_name."
    )
