"""Reports on the requests about waiting keys: what a member has to do, and what the members have done."""

from typing import TYPE_CHECKING, NotRequired, TypedDict

from redbroker.admin.reports.waiting_keys import NO_MEMBER, load_reports
from redbroker.base.errors import UsageError
from redbroker.engine.reports.key_reports import NAME_SUFFIX, ReportedKey
from redbroker.engine.reports.key_requests import (
    ANSWERS_SUFFIX,
    BEGIN_WITHIN_MS,
    Action,
    Answer,
    KeyRequest,
    decode_request,
    find_answer,
)
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.admin.reports import ReportRequest
    from redbroker.engine import Engine


class RequestRow(TypedDict):
    """A `KeyRequest` for one member. It has an age instead of a time, because the member has another clock."""

    id: str
    action: Action
    topics: list[str]
    age_ms: int
    positions: list[str]
    cause: str


class Readiness(TypedDict):
    """The time of the group's Redis."""

    now_ms: int
    older_members: list[str]
    """Always empty. Commands of 0.12.0 require this key."""


class RequestProgress(TypedDict):
    """The sum of the answers to a request. The first five keys are those of `Answer`."""

    dead: int
    succeeded: int
    failed: int
    moved: int
    pending: int
    silent_members: int
    """They may still begin the request."""
    lost_members: int
    """They have left the group before their last answer, or have not begun in time."""
    has_left_keys: NotRequired[bool]
    """Whether it has ended, and keys wait that it has not reached. A worker of 0.12.0 leaves this key out."""


async def load_requests(engine: Engine, request: ReportRequest) -> list[RequestRow]:
    """Return the requests that the member in the option `member` may still begin, the oldest first.

    With a request, an operator asks to give up, or to try at once, keys that wait behind a failed record. It applies to
    those that had failed `age_ms` ago.
    """
    stored_requests = await engine.activity.read(request.name, "key_requests")
    now_ms = await engine.activity.now_ms(request.name) if stored_requests else 0
    rows = []
    for stored in reversed(stored_requests.values()):
        key_request = decode_request(stored.text)
        topics = [topic for topic in key_request.topics if request.allows(Permission.READ_TOPIC, topic)]
        is_addressed = request.options.get("member") in key_request.members
        if is_addressed and topics and now_ms - stored.time_ms <= BEGIN_WITHIN_MS:
            row = RequestRow(
                id=key_request.id,
                action=key_request.action,
                topics=topics,
                age_ms=max(now_ms - key_request.until_ms, now_ms - stored.time_ms),
                positions=key_request.positions,
                cause=key_request.cause,
            )
            rows.append(row)
    return rows


async def load_readiness(engine: Engine, request: ReportRequest) -> Readiness:
    """Return what a command must know before it makes a request."""
    return {"now_ms": await engine.activity.now_ms(request.name), "older_members": []}


async def load_progress(engine: Engine, request: ReportRequest) -> RequestProgress:
    """Return what has become of the request in the option `id`. Raises `UsageError` if there is none.

    It adds up the answers of the members that the request addresses. A silent member may still answer. A lost one has
    left before it was done, or has not begun in time.
    """
    request_id = request.options.get("id", "")
    stored = (await engine.activity.read(request.name, "key_requests", [request_id])).get(request_id)
    if stored is None:
        raise UsageError("Redis no longer has this request; see in the group which keys still wait")
    key_request = decode_request(stored.text)
    member_ids = key_request.members
    # Load the group before the answers: a member that is gone by then has stored its last one.
    group = await engine.groups.get(request.name)
    is_too_late = await engine.activity.now_ms(request.name) - stored.time_ms > BEGIN_WITHIN_MS
    names = [member_id + suffix for member_id in member_ids for suffix in (NAME_SUFFIX, ANSWERS_SUFFIX)]
    # The waiting keys and the answers of each member are stored beside its outages.
    reports = await engine.activity.read(request.name, "outages", names)
    answers = []
    silent_count = 0
    lost_count = 0
    for member_id in member_ids:
        report = reports.get(member_id + ANSWERS_SUFFIX)
        answer = None if report is None else find_answer(report.text, request_id)
        has_left = group is None or member_id not in group.members
        has_keys = member_id + NAME_SUFFIX in reports
        if answer is None and not (has_keys or has_left):
            continue  # its keys have gone on or moved before it saw the request, so it no longer looks for one
        if answer is None and not (has_left or is_too_late):
            silent_count += 1
        elif answer is None or (has_left and answer.pending):
            lost_count += 1
            answers.append((answer or Answer())._replace(pending=0))
        else:
            answers.append(answer)
    progress: RequestProgress = {
        "dead": sum(answer.dead for answer in answers),
        "succeeded": sum(answer.succeeded for answer in answers),
        "failed": sum(answer.failed for answer in answers),
        "moved": sum(answer.moved for answer in answers),
        "pending": sum(answer.pending for answer in answers),
        "silent_members": silent_count,
        "lost_members": lost_count,
        "has_left_keys": False,
    }
    has_ended = not (progress["pending"] or silent_count)
    # Records that still wait after they were given up have a reason of their own: their dead letters are refused.
    is_refused = key_request.action == "give-up" and progress["failed"]
    if has_ended and not is_refused and not key_request.positions:
        progress["has_left_keys"] = await _has_left_keys(engine, request, key_request)
    return progress


async def _has_left_keys(engine: Engine, request: ReportRequest, key_request: KeyRequest) -> bool:
    """Return whether keys wait that a request for all, or for all with a cause, has not reached.

    Only the keys that wait now can show that. Those that were counted before may have gone on by themselves, and a
    process that takes over from a killed one finds its keys one by one.
    """
    reports = await load_reports(engine, request.name)
    for member_id, report in reports.items():
        for key in report.oldest:
            if not request.allows(Permission.READ_TOPIC, key.topic) or not _has_cause(key, key_request.cause):
                continue
            is_untried = member_id == NO_MEMBER or key.is_inherited  # any other key has had an attempt since
            if key_request.action == "give-up" or is_untried:
                return True
    return False


def _has_cause(key: ReportedKey, cause: str) -> bool:
    return cause in key.reason or cause in key.cause
