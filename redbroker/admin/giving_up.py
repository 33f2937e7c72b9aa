"""Checks whether the record for which a key waits can be given up.

Only the member that has the record can do that. It finds the request when it next reports its waiting keys.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from redbroker.admin.groups import load_snapshot
from redbroker.admin.reports.waiting_keys import WaitingKeyRow, format_position
from redbroker.base.command_lines import format_command
from redbroker.base.errors import ErrorCode, KafkaError, UsageError
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.reports.groups import GroupSnapshot


def parse_position(position: str) -> tuple[str, int, int]:
    """Return the parts of `TOPIC:PARTITION:OFFSET`. Raises `UsageError`."""
    match = re.fullmatch(r"([^:]+):([0-9]{1,9}):([0-9]{1,18})", position)
    if match is None:
        raise UsageError(f"name the record as TOPIC:PARTITION:OFFSET, such as orders:0:17, not {position!r}")
    return match[1], int(match[2]), int(match[3])


async def plan_give_up(cluster: Cluster, group: str, topic: str, partition: int, offset: int) -> WaitingKeyRow:
    """Return the key that waits for a record. Raises a KafkaError if the caller cannot give that record up."""
    await cluster.require_permission(Permission.READ_GROUP, group)
    await cluster.require_permission(Permission.READ_TOPIC, topic)
    snapshot = await load_snapshot(cluster, group)
    if "waiting_keys" not in snapshot:
        raise KafkaError(ErrorCode.UNSUPPORTED_VERSION, "This needs Redis, or workers of this version.")
    row = find_waiting_key(snapshot, topic, partition, offset)
    if row is None:
        fix = (
            f"choose one of `{format_command('group describe', group)}`" if snapshot["members"] else "start its service"
        )
        position = format_position(topic, partition, offset)
        raise KafkaError(
            ErrorCode.INVALID_REQUEST, f"Group {group} lists no key that waits for {position}. Fix: {fix}."
        )
    if row["command"] is None:
        raise KafkaError(
            ErrorCode.INVALID_REQUEST,
            f"Group {group} has no dead-letter topic, so the record would be lost. Fix: add dlq= to its handler.",
        )
    return row


def find_waiting_key(snapshot: GroupSnapshot, topic: str, partition: int, offset: int) -> WaitingKeyRow | None:
    """Return the listed key that waits for this record, or None."""
    for row in snapshot.get("waiting_keys", []):
        if (row["topic"], row["partition"], row["offset"]) == (topic, partition, offset):
            return row
    return None
