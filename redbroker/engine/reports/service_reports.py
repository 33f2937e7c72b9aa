"""What each process writes and reads, for the map of services: two parts of `engine.activity`.

    processes   the report of each process, for 30 minutes after its last one
    services    the last report of each service that has groups or an outbox, for a week. It says whose work waits

A process of the SDK reports about itself, and a worker about its Kafka clients (`service_reporter.py`).
"""

import hashlib
import math
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, get_args

import orjson

from redbroker.base.troubles import FAILED_EVENTS, Owner, State, Trouble
from redbroker.base.types import BROADCAST
from redbroker.engine.rules.member_label import shorten_name

if TYPE_CHECKING:
    from redbroker.engine.reports.activity import Activity, ClusterPart

REFRESH_S = 15.0
"""A process that has nothing new to report repeats its report at this interval."""
QUIET_REFRESH_S = 30.0
"""The interval for a process without records and without trouble. Two more attempts fit into `FRESH_MS`."""
FRESH_MS = 45_000
"""A process runs if its report is at most this old. That is as long as the session of a member."""
FLOWS_MAX = 200
"""The topics that a report has of each direction: those with the highest rates."""
REPORT_BYTES_MAX = 16_384
TROUBLES_MAX = 20
TROUBLE_BYTES_MAX = REPORT_BYTES_MAX // 3
"""The troubles of a report take at most so much of it. Of too many, the mildest and newest ones are left out."""
TEXT_CHARACTERS_MAX = 400
SHARES_MAX = 10
"""The functions with failed work that a report has: those with the most."""
SHARE_BYTES_MAX = REPORT_BYTES_MAX // 6
FAILURES_MIN = 10
"""Fewer failed records or jobs say nothing about a share."""
MOST_SHARE = 0.5
NUMBER_MAX = 1e15
ERROR_CHARACTERS_MAX = 100
OUTBOX_STUCK_S = 5.0
"""A relay that works has sent each row within this time."""
ERASED_REASON = "an erasure has removed the error message; see the log of the service"
REFUSED = "RefusedDatabase"
"""The `error` of a run whose group belongs to another database."""
PENDING = ""
"""The `version` of an app that has not described its types yet."""


class Flow(NamedTuple):
    """The records that a process writes to a topic, or with a `group`, reads from it."""

    topic: str
    group: str = ""
    dead_letter_topic: str = ""

    @property
    def has_group(self) -> bool:
        """Whether it is read by a real group or queue, and not by broadcast handlers."""
        return self.group not in ("", BROADCAST)


class OutboxState(NamedTuple):
    """The rows of an outbox that are not sent. `failed` ones are among the `waiting` ones.

    outage_s   for how long it cannot use its database, or 0. The other numbers are from before that
    """

    waiting: int
    failed: int
    oldest_s: float
    outage_s: float = 0.0

    @property
    def is_stuck(self) -> bool:
        """Whether it has rows that do not simply pass through."""
        return self.failed > 0 or self.oldest_s >= OUTBOX_STUCK_S


class Run(NamedTuple):
    """The run of an app that has work. It reports its start and its end, so if it falls silent, it was killed.

    error   the type of the exception with which it has failed. The message can contain the values of a record
    """

    age_s: float
    has_failed: bool = False
    error: str = ""


class FailureShare(NamedTuple):
    """The work of a function in the last `window_s`: see `app/calls/failures.py`.

    error    the commonest one: its type and line. The message can contain the values of a record
    others   the work that the other functions of its subscription or queue have done meanwhile
    most_s   for how long `MOST_SHARE` of its work had failed at its last failure

    That failure was `last_age_s` ago. A process of 0.12.0 reports no such age.
    """

    group: str
    topic: str
    function: str
    error: str
    failed: int
    succeeded: int
    others: int
    window_s: float
    most_s: float
    last_age_s: float = 0.0


class Rest(NamedTuple):
    """A process has finished no work for `age_s`. `healthy_per_s` is that of its report before."""

    age_s: float
    healthy_per_s: float


class ServiceReport(NamedTuple):
    """What a process says about itself, or a worker about a client. The name is not checked.

    process   `host:pid` as in the labels of members; empty for a Kafka client
    rates     records per second
    run       None if it only sends
    version   of its manifest (`declarations.py`), or `PENDING`. None if it is no app
    """

    service: str
    kind: Literal["sdk", "kafka"]
    process: str
    rates: dict[Flow, float]
    outbox: OutboxState | None = None
    has_stopped: bool = False
    run: Run | None = None
    troubles: tuple[Trouble, ...] = ()
    failures: tuple[FailureShare, ...] = ()
    version: str | None = None
    rest: Rest | None = None

    @property
    def healthy_per_s(self) -> float:
        """The records per second that it finishes in the groups and topics in which nothing fails."""
        failing = {(share.group, share.topic) for share in self.failures}
        return sum(rate for flow, rate in self.rates.items() if flow.group and (flow.group, flow.topic) not in failing)

    @property
    def groups(self) -> set[str]:
        """The groups and queues in which it reads."""
        return {flow.group for flow in self.rates if flow.has_group}

    def find_topics(self, owner: Owner) -> set[str]:
        """Return the topics that a trouble of this owner is about. A group without a topic means all that it reads."""
        if owner.topic:
            return {owner.topic}
        return {flow.topic for flow in self.rates if flow.has_group and flow.group == owner.group}

    @property
    def can_leave_work(self) -> bool:
        """Whether work can wait for this process when it has stopped."""
        return self.run is not None or self.outbox is not None or bool(self.groups)


class SeenReport(NamedTuple):
    """A report, and when Redis has stored it."""

    time_ms: int
    report: ServiceReport

    def is_running(self, now_ms: int) -> bool:
        """Return whether its process still runs."""
        return not self.report.has_stopped and now_ms - self.time_ms <= FRESH_MS


def encode_report(report: ServiceReport) -> bytes:
    """Return a report as JSON within `REPORT_BYTES_MAX`. Of too many topics, the quietest ones are left out."""
    busiest_first = sorted(report.rates.items(), key=lambda item: (-item[1], item[0]))
    writes = [(flow.topic, rate) for flow, rate in busiest_first if not flow.group]
    reads = [(flow.topic, rate, flow.group, flow.dead_letter_topic) for flow, rate in busiest_first if flow.group]
    troubles = _encode_troubles(report.troubles)
    failures = _encode_failures(report.failures)
    count = FLOWS_MAX
    while True:
        value: dict[str, object] = {
            "service": shorten_name(report.service),
            "kind": report.kind,
            "process": shorten_name(report.process),
            "writes": writes[:count],
            "reads": reads[:count],
            "outbox": report.outbox and tuple(report.outbox),
            "stopped": report.has_stopped,
            "run": report.run and tuple(report.run),
        }
        if troubles:
            value["troubles"] = troubles
        if failures:
            value["failures"] = failures
        if report.rest is not None:
            value["rest"] = tuple(report.rest)
        if report.version is not None:
            value["version"] = report.version
        text = orjson.dumps(value)
        if len(text) <= REPORT_BYTES_MAX or count == 0:
            return text
        count = count * 3 // 4


def _encode_troubles(troubles: tuple[Trouble, ...]) -> list[tuple[object, ...]]:
    """Return the ongoing problems of a process as rows for JSON, the worst first. Those over the limits are cut."""
    worst_first = sorted(troubles, key=lambda trouble: get_args(State).index(trouble.state))
    rows: list[tuple[object, ...]] = []
    for trouble in worst_first[:TROUBLES_MAX]:
        texts = map(_shorten, (trouble.cause, trouble.reason, trouble.remedy, trouble.function))
        numbers = (trouble.age_s, trouble.amount, trouble.ends_in_s, trouble.reason_age_s)
        rows.append((*trouble.owner, trouble.state, *texts, *numbers))
    while len(orjson.dumps(rows)) > TROUBLE_BYTES_MAX:
        rows.pop()
    return rows


def _encode_failures(shares: tuple[FailureShare, ...]) -> list[tuple[object, ...]]:
    """Return the failure counts of functions as rows for JSON, the highest first. Those over the limits are cut."""
    worst = sorted(shares, key=lambda share: -share.failed)[:SHARES_MAX]
    shortened = [share._replace(function=_shorten(share.function), error=_shorten(share.error)) for share in worst]
    rows: list[tuple[object, ...]] = list(map(tuple, shortened))
    while len(orjson.dumps(rows)) > SHARE_BYTES_MAX:
        rows.pop()
    return rows


def _shorten(text: str) -> str:
    """Return the text within `TEXT_CHARACTERS_MAX`, with `?` for what UTF-8 cannot encode."""
    if len(text) > TEXT_CHARACTERS_MAX:
        text = text[: TEXT_CHARACTERS_MAX - 1] + "…"
    return text.encode(errors="replace").decode()


def decode_report(text: bytes) -> ServiceReport | None:
    """Return a report, or None if it is malformed. A later version may add keys, and items to each list."""
    try:
        value = orjson.loads(text)
    except orjson.JSONDecodeError:
        return None
    match value:
        case {
            "service": str(service),
            "kind": "sdk" | "kafka" as kind,
            "process": str(process),
            "writes": list(writes),
            "reads": list(reads),
        } if service:
            return ServiceReport(
                service=shorten_name(service),
                kind=kind,
                process=shorten_name(process),
                rates=_decode_rates(writes, reads),
                outbox=_decode_outbox(value.get("outbox")),
                has_stopped=value.get("stopped") is True,
                run=_decode_run(value.get("run")),
                troubles=_decode_troubles(value.get("troubles")),
                failures=_decode_failures(value.get("failures")),
                version=shorten_name(value["version"]) if isinstance(value.get("version"), str) else None,
                rest=_decode_rest(value.get("rest")),
            )
    return None


def _decode_rates(writes: list[Any], reads: list[Any]) -> dict[Flow, float]:
    """Return the records per second of each topic that is written, or read by a group. Malformed rows are skipped."""
    rates = {}
    for row in writes[:FLOWS_MAX]:
        match row:
            case [str(topic), rate, *_] if _is_amount(rate):
                rates[Flow(topic)] = float(rate)
    for row in reads[:FLOWS_MAX]:
        match row:
            case [str(topic), rate, str(group), str(dead_letter_topic), *_] if group and _is_amount(rate):
                rates[Flow(topic, group, dead_letter_topic)] = float(rate)
    return rates


def _decode_outbox(row: Any) -> OutboxState | None:
    match row:
        case [waiting, failed, oldest_s, outage_s, *_] if all(map(_is_amount, (waiting, failed, oldest_s, outage_s))):
            return OutboxState(int(waiting), int(failed), float(oldest_s), float(outage_s))
    return None


def _decode_run(row: Any) -> Run | None:
    match row:
        case [age_s, bool(has_failed), str(error), *_] if _is_amount(age_s):
            return Run(float(age_s), has_failed, error[:ERROR_CHARACTERS_MAX] if error.isidentifier() else "")
    return None


def _decode_rest(row: Any) -> Rest | None:
    match row:
        case [age_s, healthy_per_s, *_] if _is_amount(age_s) and _is_amount(healthy_per_s):
            return Rest(float(age_s), float(healthy_per_s))
    return None


def _decode_troubles(rows: Any) -> tuple[Trouble, ...]:
    if not isinstance(rows, list):
        return ()
    return tuple(filter(None, map(_decode_trouble, rows[:TROUBLES_MAX])))


def _decode_trouble(row: Any) -> Trouble | None:
    """Return one ongoing problem from a row of `_encode_troubles`, or None if the row is malformed."""
    match row:
        case [
            str(group),
            str(topic),
            bool(is_outbox),
            state,
            cause,
            reason,
            remedy,
            function,
            age_s,
            amount,
            ends_in_s,
            *rest,
        ]:
            has_texts = all(isinstance(text, str) for text in (cause, reason, remedy, function))
            if state not in get_args(State) or not has_texts or not all(map(_is_amount, (age_s, amount, ends_in_s))):
                return None
            return Trouble(
                owner=Owner(group, topic, is_outbox),
                cause=_shorten(cause),
                state=state,
                reason=_shorten(reason),
                remedy=_shorten(remedy),
                age_s=float(age_s),
                amount=int(amount),
                function=_shorten(function),
                ends_in_s=float(ends_in_s),
                reason_age_s=float(rest[0]) if rest and _is_amount(rest[0]) else None,
            )
    return None


def _decode_failures(rows: Any) -> tuple[FailureShare, ...]:
    """Return the failure counts of functions from the rows of `_encode_failures`. Malformed rows are skipped."""
    if not isinstance(rows, list):
        return ()
    shares = []
    for row in rows[:SHARES_MAX]:
        match row:
            case [str(group), str(topic), str(function), str(error), int(failed), int(), int(), _, _, *_]:
                numbers = row[4 : len(FailureShare._fields)]
                if group and failed and all(map(_is_amount, numbers)):
                    shares.append(FailureShare(group, topic, _shorten(function), _shorten(error), *numbers))
    return tuple(shares)


def _is_amount(value: object) -> bool:
    return isinstance(value, int | float) and math.isfinite(value) and 0 <= value <= NUMBER_MAX


async def store_report(activity: Activity, report_id: str, report: ServiceReport, owner: str = "") -> None:
    """Store the report of a process. `owner` is the user of the Kafka port, if it came that way. Raises KafkaError."""
    text = encode_report(report)
    await activity.store_cluster_report("processes", owner, report_id, text)
    if report.can_leave_work:
        # Keep it a second time, for longer, to show whose work waits when no process runs any more. The processes of a
        # service share this entry, unless they have other groups or differ in having an outbox.
        work = (report.service, sorted(report.groups), report.outbox is not None)
        name = hashlib.sha256(repr(work).encode()).hexdigest()[:24]
        await activity.store_cluster_report("services", owner, name, text)


async def load_reports(activity: Activity, part: ClusterPart) -> list[SeenReport]:
    """Load the reports of a part, the newest first. Raises KafkaError."""
    seen_reports = []
    for stored in (await activity.read_cluster_reports(part)).values():
        report = decode_report(stored.text)
        if report is not None:
            seen_reports.append(SeenReport(stored.time_ms, report))
    return seen_reports


def hide_erased_reasons(report: ServiceReport, time_ms: int, erased_ms: Mapping[str, int]) -> ServiceReport:
    """Replace each reason that is older than the last erasure in its topic, because an error can quote a record.

    `time_ms` is the time of the report, and `erased_ms` has that of the erasures by topic. Both are of Redis's clock.
    """
    troubles = []
    for trouble in report.troubles:
        reason_age_s = trouble.age_s if trouble.reason_age_s is None else trouble.reason_age_s
        noted_ms = time_ms - round(reason_age_s * 1000)
        topics = set(erased_ms)
        if trouble.cause != FAILED_EVENTS:
            topics &= report.find_topics(trouble.owner)
        is_erased = any(noted_ms <= erased_ms[topic] for topic in topics)
        troubles.append(trouble._replace(reason=ERASED_REASON) if is_erased else trouble)
    return report._replace(troubles=tuple(troubles))


async def remove_reasons(activity: Activity, erased_ms: Mapping[str, int]) -> None:
    """Apply `hide_erased_reasons` to the reports that are stored already. Raises KafkaError."""
    parts: tuple[ClusterPart, ...] = ("processes", "services")
    for part in parts:
        for field, stored in (await activity.read_cluster_reports(part)).items():
            report = decode_report(stored.text)
            if report is None:
                continue
            cleaned_report = hide_erased_reasons(report, stored.time_ms, erased_ms)
            if cleaned_report != report:
                await activity.correct_cluster_report(part, field, stored._replace(text=encode_report(cleaned_report)))
