"""Checks whether the record for which a key waits can be given up.

Only the member that has the record can do that. It finds the request when it next reports its waiting keys.
"""

from typing import TYPE_CHECKING, NamedTuple

from redbroker.admin.groups import load_snapshot
from redbroker.admin.reports import catalog
from redbroker.admin.reports.waiting_keys import NO_MEMBER, WaitingKeyRow, format_position
from redbroker.base.command_lines import format_command
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.reports.groups import GroupSnapshot


ORDER_NOTE = (
    "If you send a dead letter back, it runs after the later records of its key. To keep their order, fix the error"
    " instead."
)
OUTAGE_WARNING = (
    "The service waits for an outage, after which its records go on by themselves. Give this one up only if the fault"
    " is its own."
)


class NotWaitingError(KafkaError):
    """No key waits for the record, for example because it was given up already."""


class GiveUpPlan(NamedTuple):
    """The member that has a record, and its dead-letter topic. `row` is None if more keys wait than are listed."""

    member: str
    dlq: str
    row: WaitingKeyRow | None
    is_outage: bool


async def plan_give_up(cluster: Cluster, group: str, topic: str, partition: int, offset: int) -> GiveUpPlan:
    """Return what is known of a waiting record. Raises a KafkaError if the caller cannot give it up.

    A key waits until its failed record is finished. To give that record up makes its next attempt the last one, so that
    it becomes a dead letter if it fails again.
    """
    await cluster.require_permission(Permission.READ_GROUP, group)
    await cluster.require_permission(Permission.READ_TOPIC, topic)
    snapshot = await load_key_snapshot(cluster, group)
    owner_rows = find_owner_rows(snapshot, topic, partition, offset)
    dlq = require_dlq(group, owner_rows[0])
    is_outage = any(owner_row["is_outage"] for owner_row in owner_rows)
    return GiveUpPlan(owner_rows[0]["member"], dlq, find_waiting_key(snapshot, topic, partition, offset), is_outage)


async def load_key_snapshot(cluster: Cluster, group: str) -> GroupSnapshot:
    """Return the snapshot of a group. Raises a KafkaError if it cannot have waiting keys."""
    snapshot = await load_snapshot(cluster, group)
    if snapshot["type"] == "share":
        run_command = format_command("queue run", group, options=["--all"])
        raise KafkaError(
            ErrorCode.INVALID_REQUEST,
            f"{group} is a queue or share group, which has no waiting keys. Fix: `{run_command}` tries the retrying"
            " jobs of a queue now, and `redbroker queue cancel` drops a job.",
        )
    if await cluster.load_report(catalog.GROUP_IS_APPLICATION, group):
        raise KafkaError(
            ErrorCode.INVALID_REQUEST,
            f"{group} is a stream application, whose records no command gives up or retries. Fix: deploy it with a"
            " corrected function, or with dlq=… or on_failure='skip' for the stream. It then tries the record at once.",
        )
    return snapshot


def find_owner_rows(snapshot: GroupSnapshot, topic: str, partition: int, offset: int) -> list[WaitingKeyRow]:
    """Return the row of the key that waits for a record. Raises NotWaitingError if no key can wait for it.

    A snapshot lists only a limited number of waiting keys. If this one may be among the others, return the listed keys
    of the member that has its partition: they show that member, and its dead-letter topic.
    """
    row = find_waiting_key(snapshot, topic, partition, offset)
    owner_rows = [row] if row else _list_keys_of_owner(snapshot, topic, partition, offset)
    group = snapshot["group"]
    if row and row["member"] == NO_MEMBER:
        raise build_takeover_error(group)
    if owner_rows:
        return owner_rows
    fix = f"choose one of `{format_command('group describe', group)}`" if snapshot["members"] else "start its service"
    position = format_position(topic, partition, offset)
    message = f"Group {group} lists no key that waits for {position}. Fix: {fix}."
    raise NotWaitingError(ErrorCode.INVALID_REQUEST, message)


def build_takeover_error(group: str) -> KafkaError:
    """Return the error for keys that no running process has."""
    return KafkaError(
        ErrorCode.INVALID_REQUEST,
        f"In group {group}, keys wait whose process has stopped. Fix: start its service, or wait until another process"
        " has taken them over, and try again.",
    )


def require_dlq(group: str, row: WaitingKeyRow) -> str:
    """Return the dead-letter topic of a waiting key. Raises a KafkaError if its member of 0.12.0 has none."""
    if row["dlq"] is None:
        raise KafkaError(
            ErrorCode.INVALID_REQUEST,
            f"A process of group {group} still runs RedBroker 0.12.0, in which a handler without dlq= has no dead"
            " letters. Fix: update the service, and try again.",
        )
    return row["dlq"]


def _list_keys_of_owner(snapshot: GroupSnapshot, topic: str, partition: int, offset: int) -> list[WaitingKeyRow]:
    """Return the listed keys of the member in which an unlisted key may wait for this record, if there is one."""
    rows = snapshot["waiting_keys"]
    are_all_listed = len(rows) == snapshot["waiting_key_count"]
    if are_all_listed:
        return []
    for owned in snapshot["partitions"]:
        is_uncommitted = (owned["committed"] or 0) <= offset < owned["end"]
        if is_uncommitted and (owned["topic"], owned["partition"]) == (topic, partition):
            return [row for row in rows if row["member"] == owned["member"]]
    return []


def find_waiting_key(snapshot: GroupSnapshot, topic: str, partition: int, offset: int) -> WaitingKeyRow | None:
    """Return the listed key that waits for this record, or None."""
    for row in snapshot["waiting_keys"]:
        if (row["topic"], row["partition"], row["offset"]) == (topic, partition, offset):
            return row
    return None
