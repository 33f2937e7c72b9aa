"""Responses as short text. It has numbers of tasks, because an assignor may choose any of equal tasks."""

from typing import Any

from redbroker.wire.tables import Message
from tests.kafka_clients.transactions.producer import error_name

ROLES = ("active_tasks", "standby_tasks", "warmup_tasks")
STATUS = (
    "STALE_TOPOLOGY",
    "MISSING_SOURCE_TOPICS",
    "INCORRECTLY_PARTITIONED_TOPICS",
    "MISSING_INTERNAL_TOPICS",
    "SHUTDOWN_APPLICATION",
    "ASSIGNMENT_DELAYED",
    "MISSING_CLIENT_TAGS",
)
WORDING = ("error_message", "status_detail")


def heartbeat(response: Any) -> str:
    """Return a response of StreamsGroupHeartbeat."""
    if response.error_code:
        return error_name(response.error_code)
    parts = [f"epoch {response.member_epoch}"]
    if any(getattr(response, role) is not None for role in ROLES):
        parts.append(f"tasks {_tasks(response)}")
    parts += ["no status"] if response.status is None else [STATUS[each.status_code] for each in response.status]
    if response.endpoint_information_epoch:
        parts.append(f"endpoint epoch {response.endpoint_information_epoch}")
    if response.partitions_by_user_endpoint is not None:
        endpoints = [
            f"{each.user_endpoint.port}: {_count(each.active_partitions)}/{_count(each.standby_partitions)}"
            for each in response.partitions_by_user_endpoint
        ]
        parts.append(f"endpoints ({', '.join(sorted(endpoints))})")
    return ", ".join(parts)


def group(found: Any) -> str:
    """Return a group of StreamsGroupDescribe."""
    if found.error_code:
        return error_name(found.error_code)
    members = [
        f"{each.member_id}: epoch {each.member_epoch}, {_tasks(each.assignment)} of {_tasks(each.target_assignment)}"
        for each in found.members
    ]
    state = f"{found.group_state}, epoch {found.group_epoch}, assigned {found.assignment_epoch}"
    return "; ".join([state, *sorted(members)])


def whole(value: Any, name: str = "") -> str:
    """Return all fields, without the wording of messages. Lists are sorted."""
    if isinstance(value, Message):
        return "(" + ", ".join(f"{each} {whole(getattr(value, each), each)}" for each in value.__slots__) + ")"
    if isinstance(value, list | tuple):
        return "[" + " ".join(sorted(whole(each) for each in value)) + "]"
    return "some text" if value and name in WORDING else repr(value)


def _tasks(assignment: Any) -> str:
    return "/".join(_count(getattr(assignment, role)) for role in ROLES)


def _count(lists: Any) -> str:
    return "null" if lists is None else str(sum(len(each.partitions) for each in lists))
