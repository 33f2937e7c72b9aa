"""Asks the members of a group to give up many waiting records, or to try them now, and follows what they do."""

import asyncio
import secrets
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple, get_args

from redbroker.admin.giving_up import build_takeover_error, find_owner_rows, load_key_snapshot, require_dlq
from redbroker.admin.reports import catalog
from redbroker.admin.reports.waiting_keys import (
    NO_MEMBER,
    WaitingKeyRow,
    format_position,
    list_refusals,
    parse_position,
)
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.units import format_count
from redbroker.engine.reports.key_requests import (
    CAUSE_CHARACTERS_MAX,
    POSITIONS_MAX,
    REQUEST_BYTES_MAX,
    Action,
    KeyRequest,
    encode_request,
)
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.admin.caller import Caller
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.reports.groups import GroupSnapshot
    from redbroker.admin.reports.key_requests import RequestProgress
    from redbroker.engine.reports.activity import Activity

POLL_S = 0.5
SETTLE_S = 3.0
"""A key that has just gone on can still be listed for so long, until its member has committed and reported."""
ID_CHARACTERS_MAX = 64


class KeyPlan(NamedTuple):
    """A request, and the listed keys that it means. `key_count` is an upper limit unless it `is_exact`."""

    request: KeyRequest
    rows: list[WaitingKeyRow]
    key_count: int
    is_exact: bool

    def describe(self) -> str:
        """Return what the request does: `give up the records of 20 waiting keys`."""
        keys = format_count(self.key_count, "waiting key")
        if not self.is_exact:
            keys = f"up to {keys}"
        if self.request.cause:
            keys += f" whose error contains {self.request.cause!r}"
        return f"give up {keys}" if self.request.action == "give-up" else f"try {keys} now"


async def plan_key_request(
    cluster: Cluster, group: str, action: Action, *, positions: Sequence[str] = (), cause: str = ""
) -> KeyPlan:
    """Return the request for these positions, for the keys with this cause, or else for all that wait now.

    Raises a KafkaError if the caller may not make it, or no member can follow it.

    A key waits until its failed record is finished. The request asks the members to give up these records, or to try
    them now. `cause` is a part of their error.
    """
    await cluster.require_permission(Permission.READ_GROUP, group)
    parsed_positions = sorted(set(map(parse_position, positions)))
    snapshot = await load_key_snapshot(cluster, group)
    if not snapshot["members"]:
        raise KafkaError(ErrorCode.INVALID_REQUEST, f"No process of group {group} runs. Fix: start its service.")
    if parsed_positions:
        topics = {topic for topic, _, _ in parsed_positions}
        owner_rows = [row for position in parsed_positions for row in find_owner_rows(snapshot, *position)]
        rows = [row for row in snapshot["waiting_keys"] if _get_position(row) in parsed_positions]
        key_count = len(parsed_positions)
        is_exact = True
    else:
        topics = _list_waiting_topics(snapshot)
        rows = [row for row in snapshot["waiting_keys"] if _has_cause(row, cause)]
        unlisted_count = snapshot["waiting_key_count"] - len(snapshot["waiting_keys"])
        # The snapshot lists only some keys. The others may have the cause, too, so then each listed member is asked.
        owner_rows = snapshot["waiting_keys"] if unlisted_count else rows
        key_count = len(rows) + unlisted_count
        is_exact = not (cause and unlisted_count)
    for topic in sorted(topics):
        await cluster.require_permission(Permission.READ_TOPIC, topic)
    if owner_rows and all(row["member"] == NO_MEMBER for row in owner_rows):
        raise build_takeover_error(group)
    owner_rows = [row for row in owner_rows if row["member"] != NO_MEMBER]
    if action == "give-up":
        for row in owner_rows:
            require_dlq(group, row)
    members = sorted({row["member"] for row in owner_rows})
    readiness = await cluster.load_report(catalog.GROUP_KEY_READINESS, group)
    request = KeyRequest(
        id=secrets.token_hex(8),
        action=action,
        members=members,
        topics=sorted(topics),
        until_ms=readiness["now_ms"],  # keys that begin to wait later are not meant
        positions=[format_position(*position) for position in parsed_positions],
        cause=cause,
    )
    _check_request(request)
    return KeyPlan(request, rows, key_count, is_exact)


def _get_position(row: WaitingKeyRow) -> tuple[str, int, int]:
    return row["topic"], row["partition"], row["offset"]


def _has_cause(row: WaitingKeyRow, cause: str) -> bool:
    error = row["error"] or ""
    return cause in error or cause in (row["cause"] or "")


def _list_waiting_topics(snapshot: GroupSnapshot) -> set[str]:
    """Return the topics in which keys wait, or in which unlisted ones may.

    A snapshot lists only a limited number of keys. The others can be in any partition in which a member with listed
    keys has uncommitted records.
    """
    rows = snapshot["waiting_keys"]
    topics = {row["topic"] for row in rows}
    if len(rows) < snapshot["waiting_key_count"]:
        members = {row["member"] for row in rows}
        for owned in snapshot["partitions"]:
            if owned["member"] in members and (owned["committed"] or 0) < owned["end"]:
                topics.add(owned["topic"])
    return topics


def _check_request(request: KeyRequest) -> None:
    """Raise INVALID_REQUEST if a request is malformed or too large."""
    if request.action not in get_args(Action):
        problem = "The action must be give-up or try-now."
    elif len(request.positions) > POSITIONS_MAX:
        problem = f"A request can name {POSITIONS_MAX:,} records. Fix: use --all or --cause."
    elif len(request.cause) > CAUSE_CHARACTERS_MAX:
        problem = f"A cause can have {CAUSE_CHARACTERS_MAX:,} characters. Fix: give only a part of it."
    elif not 0 < len(request.id) <= ID_CHARACTERS_MAX or not 0 <= request.until_ms < 2**53:
        problem = "The request has no valid id or time."
    elif len(encode_request(request)) > REQUEST_BYTES_MAX:
        problem = f"A request can have {REQUEST_BYTES_MAX:,} bytes."
    else:
        return
    raise KafkaError(ErrorCode.INVALID_REQUEST, problem)


async def store_key_request(activity: Activity, caller: Caller, group: str, request: KeyRequest) -> None:
    """Store an operator's request to give up or retry waiting records, for the group's members to find.

    This writes the audit line, too. A request that is stored already changes nothing.
    """
    _check_request(request)
    if await activity.read(group, "key_requests", [request.id]):
        return
    event = "give up records" if request.action == "give-up" else "try records now"
    subject = {"group": group, "topics": " ".join(request.topics)}
    if request.positions:
        subject["records"] = " ".join(request.positions)
    else:
        subject["records"] = "by cause" if request.cause else "all"  # an error can quote the content of a record
    async with caller.audit_block(event, **subject):
        await activity.store(group, "key_requests", {request.id: encode_request(request)})


async def request_and_wait(cluster: Cluster, group: str, request: KeyRequest, *, stall_s: float) -> RequestProgress:
    """Make a request, and return its progress when it has ended, or has stood still for `stall_s`."""
    await cluster.request_keys(group, request)
    progress = await cluster.load_report(catalog.GROUP_KEY_PROGRESS, group, id=request.id)
    changed_s = time.monotonic()
    while time.monotonic() - changed_s < _choose_patience_s(progress, stall_s):
        await asyncio.sleep(POLL_S)
        earlier_progress = progress
        progress = await cluster.load_report(catalog.GROUP_KEY_PROGRESS, group, id=request.id)
        if progress != earlier_progress:
            changed_s = time.monotonic()
    return progress


def _choose_patience_s(progress: RequestProgress, stall_s: float) -> float:
    """Return for how long to wait for a change of this progress."""
    if is_running(progress):
        return stall_s
    return SETTLE_S if progress.get("has_left_keys") else 0.0


async def load_refusals(cluster: Cluster, group: str) -> list[str]:
    """Return a sentence for each reason for which the dead letters or retries of a group's waiting keys are refused."""
    snapshot = await load_key_snapshot(cluster, group)
    return list_refusals(row.get("refusal") for row in snapshot["waiting_keys"])


async def explain_refused(cluster: Cluster, group: str, subject: str) -> list[str]:
    """Return sentences about records that were given up, but whose dead letters are refused. `subject` names them."""
    refusals = await load_refusals(cluster, group) or ["The log of the service says why."]
    return [f"{subject} must go on waiting. The service tries again by itself to store dead letters.", *refusals]


def is_running(progress: RequestProgress) -> bool:
    return bool(progress["pending"] or progress["silent_members"])


def count_records(progress: RequestProgress) -> int:
    """Return how many records the members have chosen."""
    return progress["dead"] + progress["succeeded"] + progress["failed"] + progress["moved"] + progress["pending"]


def describe_outcomes(progress: RequestProgress) -> str:
    """Return what has become of the records whose attempt has ended: `tried 20 records: 20 succeeded`."""
    counts = {"dead": progress["dead"], "succeeded": progress["succeeded"], "failed again": progress["failed"]}
    parts = [
        format_count(count, "dead letter") if outcome == "dead" else f"{count:,} {outcome}"
        for outcome, count in counts.items()
        if count
    ]
    if not parts:
        return "no record was tried"
    return f"tried {format_count(sum(counts.values()), 'record')}: {', '.join(parts)}"


def list_open_parts(progress: RequestProgress) -> list[str]:
    """Return a sentence for each part of a request that is not done."""
    sentences = []
    if progress["pending"]:
        sentences.append(
            f"The service still has to finish the attempt of {format_count(progress['pending'], 'record')}."
        )
    if progress["silent_members"]:
        sentences.append(f"No answer has come yet from {format_count(progress['silent_members'], 'member')}.")
    if progress["moved"]:
        records = format_count(progress["moved"], "record")
        sentences.append(f"A rebalance has ended the request for {records}. Repeat it for those that fail again.")
    if progress["lost_members"]:
        members = format_count(progress["lost_members"], "member")
        sentences.append(f"{members} stopped, or did not answer. Repeat the request for the keys that still wait.")
    elif progress.get("has_left_keys"):
        sentences.append(
            "Keys still wait that the request has not reached: they have failed later, or their process has stopped."
            " Repeat it for them."
        )
    return sentences
