"""Checks what a service promises its user.

Each record that is in the log at the end has had its effect (once, with `exactly_once`) or is a dead letter. Each job
that is stored has ended. Or the service has reported why not.

| anomaly | what it is |
|---|---|
| record-lost | an acknowledged record is not in the log; tolerated if a loss of its topic can have taken it |
| record-unhandled | no call of the handler has succeeded for a record, and it is no dead letter |
| effect-missing | a call has succeeded, but its result, or the record or job that it has sent, is not there |
| effect-doubled | with `exactly_once`: a record has an effect twice, or an effect and a dead letter |
| effect-of-failure | a result of a call that has not succeeded; with `exactly_once`, also what such a call has sent |
| sent-again | a retry has stored a record that equals one of an earlier attempt, and no handover explains it |
| out-of-order | a call or a result has passed an earlier record of its key, which is no dead letter |
| wrong-dead-letter | a record is one before its last attempt, and no crashes explain it |
| too-many-attempts | a record is beyond its last attempt |
| job-unended | no call has succeeded for a stored job, and it is no dead letter |
| nothing-checked | the history has no final logs of a service, or they have no record |

It reads these lines of the history. A value is `service/writer/number`, and an output is a value and the name of the
call that has sent it. With `sends="same record"`, the handler sends only the value.

    {"f": "service-send", "type": "invoke" | "ok" | "fail" | "info", "kind": "record" | "job", "value": v}
    {"f": "service-call", "type": "invoke" | "ok" | "fail", "kind": …, "value": v, "call": "runs-0#7", "attempt": 1}
    {"f": "log", "type": "info", "level": "error", "text": "…"}
    {"f": "service", "type": "ok", "name": …, "handler": {…}, "jobs": {…}}
    {"f": "service-log", "type": "ok", "service": …, "role": "records", "log": "t:0", "records": [[offset, v], …]}

The order and the equal sends are not checked with `keep_order=False`, or if a process has run 0.12.0. Neither are they
after a loss of the storage, which gives records other offsets.

A job without a dead-letter topic has also ended if the log says that it has failed for the last time.

**A missing or doubled effect** is tolerated only if a loss of the storage has caused it, and a report covers it.
`loss_reports.py` knows the losses and the reports. Other warnings and `health()` excuse nothing, because after the
faults nothing keeps a service from working.

| the effect is | if the storage has lost | and a report covers |
|---|---|---|
| missing | the output, the retry or the dead letter | the offset of that record |
| missing | a delayed job | the delayed jobs of its process |
| doubled | the commit, and has kept an output | the commit of the record |
| doubled once | the commit of a failed call, and has kept its retry | the commit of the record |
| doubled | a record that was not acknowledged, so that its producer has sent it again | the offset of the first one |

Without a report, only the cases pass that `details/durability.md` lists as not reported, and only with their proof:

- The process that wrote what is lost has ended before it could notice that. The storage has kept the other half.
- Another process has handled the record again before the one whose commit is lost could notice that.
- A delayed job was due before the storage went down, and no call of it had begun.
"""

import itertools
import math
import re
from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from tests.system.faults.drawn_options import HANDLER_DELAY_S, HandlerOptions, JobOptions, ServiceOptions, choose_key
from tests.system.faults.loss_reports import REMOVED, Loss, LossReports, LostRecord
from tests.system.faults.verdict import Verdict

GIVEN_UP = re.compile(r"(?:^|\s)(\S+:\d+:\d+) failed for the last time\. To keep such jobs")
STORED_WITHIN_S = 10.0
"""What a call has sent, and its commit, are stored so long after its end at the latest, unless the storage is down."""
ANY_CALL = ""
"""The sender of an output that does not name its call."""
REBALANCE_S = 5.0
"""For so long after a process has come or gone, partitions may still change hands."""
DELIVERY_LIMIT = 5
"""With `dlq=`, a record becomes a dead letter after so many crashes."""


@dataclass
class Span:
    """A send or a call. `outcome` is the type of its last line, and `position` that of the record of a call."""

    process: str
    position: str
    began_s: float
    attempt: int = 1
    ended_s: float = math.inf
    outcome: str = "invoke"

    @property
    def log_and_offset(self) -> tuple[str, int]:
        log, _, offset = self.position.rpartition(":")
        return log, int(offset)

    @property
    def topic(self) -> str:
        return self.position.partition(":")[0]

    def meets(self, loss: Loss, longer_by_s: float = 0) -> bool:
        return self.began_s <= loss.until_s and self.ended_s + longer_by_s >= loss.since_s


class PromiseChecker:
    """`add` each operation in order, then `check` once."""

    def __init__(self, verdict: Verdict) -> None:
        self._verdict = verdict
        self._services: list[ServiceOptions] = []
        self._sends: dict[str, dict[str, Span]] = {"record": {}, "job": {}}
        self._calls: dict[str, dict[str, dict[str, Span]]] = {"record": defaultdict(dict), "job": defaultdict(dict)}
        """By kind, value and name."""
        self._last_called: dict[str, str] = {}
        """The value of the last call at each position. After a loss, another value can get the position."""
        self._given_up: set[str] = set()
        self._given_up_uncalled: dict[str, float] = {}
        """The positions of reports without an earlier call, and the time of the report."""
        self._reports = LossReports()
        self._logs: dict[tuple[str, str], list[tuple[str, str]]] = defaultdict(list)
        """The position and the value of each final record, by service and role."""
        self._has_old_release = False
        self._starts_and_stops_s: list[float] = []
        self._crashes_s: list[float] = []
        """When a process was killed, or has learnt that its group has removed it."""

    def add(self, op: dict[str, Any]) -> None:
        """Remember an operation."""
        self._reports.add(op)
        match op["f"]:
            case "service-send":
                note_span(self._sends[op["kind"]], op["value"], op)
            case "service-call":
                note_span(self._calls[op["kind"]][op["value"]], op["call"], op)
                if op["type"] == "invoke":
                    self._last_called[op["position"]] = op["value"]
            case "service-start" | "close":
                self._starts_and_stops_s.append(op["at"])
                self._has_old_release |= not op.get("waits_by_default", True)
            case "killed":
                self._crashes_s.append(op["at"])
            case "log" if REMOVED.search(op["text"]):
                self._crashes_s.append(op["at"])
            case "log" if report := GIVEN_UP.search(op["text"]):
                self._note_report(report[1], op["at"])
            case "service":
                options = ServiceOptions(op["name"], HandlerOptions(**op["handler"]), JobOptions(**op["jobs"]))
                self._services.append(options)
            case "service-log":
                records = [(f"{op['log']}:{offset}", value) for offset, value in op["records"]]
                self._logs[op["service"], op["role"]] += records

    def check(self) -> None:
        """Compare the calls with the final logs."""
        written = {value.partition("/")[0] for value in self._sends["record"]}
        for name in sorted(written):
            if not self._logs[name, "records"] or all(service.name != name for service in self._services):
                self._verdict.add("nothing-checked", True, name)
        for service in self._services:
            self._check_sends(service)
            self._check_records(service)
            self._check_attempts(service)
            if not (service.handler.has_retry_topics or self._has_old_release or self._reports.losses):
                self._check_order_of_calls(service)
                self._check_order_of_outputs(service)
                self._check_equal_sends(service)
            self._check_jobs(service)

    # --- records -------------------------------------------------------------------------------------------------

    def _check_sends(self, service: ServiceOptions) -> None:
        stored = {value for _, value in self._logs[service.name, "records"]}
        losses = [loss for loss in self._reports.losses if loss.takes_topic(service.name)]
        for value, send in self._sends["record"].items():
            if value.startswith(f"{service.name}/") and send.outcome == "ok" and value not in stored:
                is_excused = any(map(send.meets, losses))
                self._verdict.add("record-lost", not is_excused, f"{value}, acknowledged at {send.ended_s:.2f}")

    def _check_records(self, service: ServiceOptions) -> None:
        records = self._logs[service.name, "records"]
        copies = Counter(value for _, value in records)
        letters = Counter(value for _, value in self._logs[service.name, "letters"])
        effects = self._find_effects(service)
        for position, value in records:
            self._verdict.counts["service records"] += 1
            calls = self._calls["record"][value]
            successes = [name for name, call in calls.items() if call.outcome == "ok"]
            story = f"{value} at {position}: {describe_calls(calls)}, {letters[value]} dead letters"
            if not successes and not letters[value]:
                is_excused = self._is_missing_excused(service, value, f"{service.name}.dlq")
                self._verdict.add("record-unhandled", not is_excused, story)
                continue
            senders = {topic: outputs[value] for topic, outputs in effects.items()}
            for topic, names in senders.items():
                if not names and not letters[value]:
                    is_excused = self._is_missing_excused(service, value, topic)
                    self._verdict.add("effect-missing", not is_excused, f"{story}, nothing in {topic}")
                must_succeed = service.handler.exactly_once or topic.endswith(".results")
                if must_succeed and not set(names) <= {*successes, ANY_CALL}:
                    self._verdict.add("effect-of-failure", True, f"{story}, {names} in {topic}")
            ends = letters[value] + max(map(len, senders.values()), default=0)
            if service.handler.exactly_once and ends > copies[value]:
                is_excused = self._is_lost_commit_excused(service, value) or self._is_resend_excused(service, value)
                is_excused = is_excused or ends <= copies[value] + self._count_kept_retries(service, value)
                self._verdict.add("effect-doubled", not is_excused, f"{story}, {senders}")

    def _find_effects(self, service: ServiceOptions) -> dict[str, dict[str, list[str]]]:
        """Return for each topic that the handler writes to, and for each value, the calls whose outputs are there."""
        roles = {}
        if service.handler.has_results:
            roles[f"{service.name}.results"] = "results"
        if service.handler.sends in ("record", "same record"):
            roles[f"{service.name}.sends"] = "sends"
        elif service.handler.sends != "nothing":
            roles[service.queue] = "jobs"
        effects: dict[str, dict[str, list[str]]] = {}
        for topic, role in roles.items():
            effects[topic] = defaultdict(list)
            for _, output in self._logs[service.name, role]:
                value, _, call = output.partition(" ")
                effects[topic][value].append(call)
        return effects

    def _is_missing_excused(self, service: ServiceOptions, value: str, topic: str) -> bool:
        """Return whether a loss has taken a value's output in `topic`, its retry or its dead letter, and may do so."""
        calls = self._calls["record"][value]
        for loss in self._reports.losses:
            for record in loss.records.get(value, ()):
                is_copy = record.topic == f"{service.name}.dlq" or is_retry_topic(record.topic, service)
                if is_copy:
                    writers = list_failed_calls(calls.values(), loss)
                elif record.topic == topic and record.value == value:
                    writers = [call for call in calls.values() if call.meets(loss, STORED_WITHIN_S)]
                elif record.topic == topic:
                    writers = [calls[record.value.partition(" ")[2]]]
                else:
                    continue
                if self._is_lost_record_excused(record, loss, writers, group=service.name):
                    return True
            is_delayed = topic == service.queue and service.handler.sends == "delayed job"
            if is_delayed and loss.takes_topic(topic) and self._is_lost_delayed_job_excused(service, value, loss):
                return True
        return False

    def _is_lost_record_excused(self, record: LostRecord, loss: Loss, writers: list[Span], group: str) -> bool:
        """Return whether a report covers a record, or the process of one of the calls `writers` could not give one."""
        if self._reports.covers_record(loss, record.log, record.offset):
            return True
        if loss.takes_group(group):  # the work is then done again
            return False
        return any(self._reports.has_ended_unaware(call.process, loss) for call in writers)

    def _is_lost_delayed_job_excused(self, service: ServiceOptions, value: str, loss: Loss) -> bool:
        """Return whether a loss can have taken the delayed job of a call, and it is reported or need not be."""
        for name, call in self._calls["record"][value].items():
            if call.outcome != "ok" or not call.meets(loss, STORED_WITHIN_S):
                continue
            if self._reports.covers_delayed_jobs(loss, call.process, service.queue):
                return True
            if loss.takes_group(service.name):  # the record is then handled again
                continue
            was_due = call.began_s + HANDLER_DELAY_S <= loss.down_s
            was_fetched = bool(self._calls["job"].get(f"{value} {name}"))
            if (was_due and not was_fetched) or self._reports.has_ended_unaware(call.process, loss):
                return True
        return False

    def _is_lost_commit_excused(self, service: ServiceOptions, value: str) -> bool:
        """Return whether a loss can have taken the commit of a call and kept its output, and may do so."""
        outputs = [topic for topic, role in service.topics.items() if role in ("results", "sends", "letters")]
        calls = self._calls["record"][value].values()
        for call in calls:
            for loss in self._reports.losses:
                if not loss.takes_group(service.name) or not call.meets(loss, STORED_WITHIN_S):
                    continue
                has_kept_output = not all(map(loss.takes_topic, [*outputs, service.queue]))
                can_be_half_stored = call.ended_s <= loss.since_s
                is_reported = self._reports.covers_commit(loss, *call.log_and_offset)
                if is_reported and (has_kept_output or can_be_half_stored):
                    return True
                if not has_kept_output:
                    continue
                has_ended = self._reports.has_ended_unaware(call.process, loss)
                if has_ended or self._was_overtaken(service, call, calls, loss):
                    return True
        return False

    def _count_kept_retries(self, service: ServiceOptions, value: str) -> int:
        """Return how many failed calls of a value have lost their commit and kept their retry, and may do so.

        Both the record and its retry are then handled, so each such call explains one more effect.
        """
        calls = list(self._calls["record"][value].values())
        kept_count = 0
        for call in calls:
            losses = self._reports.losses
            if call.outcome == "fail" and any(self._has_kept_retry(service, call, calls, loss) for loss in losses):
                kept_count += 1
        return kept_count

    def _has_kept_retry(self, service: ServiceOptions, call: Span, calls: list[Span], loss: Loss) -> bool:
        """Return whether a failed call and its retry both ran after a loss of only the commit, and may do so."""
        if not loss.takes_group(service.name) or not call.meets(loss, STORED_WITHIN_S):
            return False
        later_calls = [other for other in calls if other.began_s >= loss.down_s and other is not call]
        was_repeated = any(other.position == call.position for other in later_calls)
        retry_topic = name_next_retry_topic(call.topic, service)
        was_retried = any(other.topic == retry_topic for other in later_calls)
        if not was_repeated or not was_retried or loss.takes_topic(retry_topic):
            return False
        is_reported = self._reports.covers_commit(loss, *call.log_and_offset)
        has_ended = self._reports.has_ended_unaware(call.process, loss)
        return is_reported or has_ended or self._was_overtaken(service, call, calls, loss)

    def _was_overtaken(self, service: ServiceOptions, call: Span, calls: Iterable[Span], loss: Loss) -> bool:
        """Return whether another process has repeated a call after a loss, before the first has checked its commits."""
        check_s = self._reports.find_next_check_s(call.process, service.name, loss)
        repetitions = [other for other in calls if other.process != call.process and other.position == call.position]
        return any(loss.down_s <= other.began_s and other.ended_s < check_s for other in repetitions)

    def _is_resend_excused(self, service: ServiceOptions, value: str) -> bool:
        """Return whether only the log lost a handled record that was not acknowledged yet, and a report covers it."""
        send = self._sends["record"][value]
        for loss in self._reports.losses:
            is_partial = loss.takes_topic(service.name) and not loss.takes_group(service.name)
            if not is_partial or not (send.began_s <= loss.until_s and loss.down_s <= send.ended_s):
                continue
            for call in self._calls["record"][value].values():
                if call.meets(loss) and self._reports.covers_record(loss, *call.log_and_offset):
                    return True
        return False

    # --- retries -------------------------------------------------------------------------------------------------

    def _check_attempts(self, service: ServiceOptions) -> None:
        handler = service.handler
        letters = {value for _, value in self._logs[service.name, "letters"]}
        for _, value in self._logs[service.name, "records"]:
            calls = self._calls["record"][value]
            last_attempt = max((call.attempt for call in calls.values()), default=0)
            if last_attempt > handler.attempts_max:
                self._verdict.add("too-many-attempts", True, f"{value}: {describe_calls(calls)}")
            if (
                value in letters
                and last_attempt < handler.attempts_max
                and not self._may_be_buried_early(service, value)
            ):
                self._verdict.add("wrong-dead-letter", True, f"{value}: {describe_calls(calls)}")

    def _may_be_buried_early(self, service: ServiceOptions, value: str) -> bool:
        """Return whether a record can be a dead letter although the history lacks its last attempt."""
        handler = service.handler
        if handler.attempts_max == math.inf:
            return False
        if handler.batch and handler.timeout_s:  # the batch can time out before it gets to this record
            return True
        has_delivery_limit = handler.has_dlq or self._has_old_release
        crash_count = sum(at_s > self._sends["record"][value].began_s for at_s in self._crashes_s)
        return has_delivery_limit and crash_count >= DELIVERY_LIMIT

    def _list_values_by_key(self, service: ServiceOptions) -> list[list[str]]:
        """Return for each key the values that are no dead letters, in the order of their log."""
        letters = {value for _, value in self._logs[service.name, "letters"]}
        values_by_key = defaultdict(list)
        for _, value in self._logs[service.name, "records"]:
            if value not in letters:
                values_by_key[choose_key(value)].append(value)
        return list(values_by_key.values())

    def _check_order_of_calls(self, service: ServiceOptions) -> None:
        """A record is called after the one before it has succeeded. A batch can also have it earlier, but not only."""
        for values in self._list_values_by_key(service):
            for earlier, later in itertools.pairwise(values):
                earlier_calls = self._calls["record"][earlier].values()
                later_calls = self._calls["record"][later]
                done_s = min((call.ended_s for call in earlier_calls if call.outcome == "ok"), default=-math.inf)
                pick = max if service.handler.batch else min
                if pick((call.began_s for call in later_calls.values()), default=math.inf) < done_s:
                    story = f"{later}: {describe_calls(later_calls)}, but {earlier} is done at {done_s:.2f}"
                    self._verdict.add("out-of-order", True, story)

    def _check_order_of_outputs(self, service: ServiceOptions) -> None:
        """Without their repeats, the results and the sent records of a key are in the order of one sequential run."""
        for role in ("results", "sends"):
            indexes: dict[str, int] = {}
            for index, (_, output) in enumerate(self._logs[service.name, role]):
                indexes.setdefault(output.partition(" ")[0], index)
            for values in self._list_values_by_key(service):
                for earlier, later in itertools.pairwise(value for value in values if value in indexes):
                    if indexes[later] < indexes[earlier]:
                        self._verdict.add("out-of-order", True, f"{later} is before {earlier} in the {role}")

    def _check_equal_sends(self, service: ServiceOptions) -> None:
        """Each call may store its record, unless it is the next attempt in a process that has kept the partition."""
        if service.handler.sends != "same record":
            return
        for value, count in Counter(value for _, value in self._logs[service.name, "sends"]).items():
            calls = self._calls["record"][value]
            retry_count = sum(itertools.starmap(self._is_plain_retry, itertools.pairwise(calls.values())))
            self._verdict.counts["service retries with equal sends"] += retry_count
            if count > len(calls) - retry_count:
                self._verdict.add("sent-again", True, f"{value} is stored {count} times: {describe_calls(calls)}")

    def _is_plain_retry(self, call: Span, next_call: Span) -> bool:
        if call.process != next_call.process or next_call.attempt != call.attempt + 1:
            return False
        changes_s = self._starts_and_stops_s + self._crashes_s
        return not any(call.began_s - REBALANCE_S < at_s < next_call.began_s for at_s in changes_s)

    # --- jobs ----------------------------------------------------------------------------------------------------

    def _note_report(self, position: str, at_s: float) -> None:
        if position in self._last_called:
            self._given_up.add(self._last_called[position])
        else:  # its process died between taking and calling it
            self._given_up_uncalled[position] = at_s

    def _check_jobs(self, service: ServiceOptions) -> None:
        letters = {value for _, value in self._logs[service.name, "job-letters"]}
        for value, position in self._find_stored_jobs(service).items():
            self._verdict.counts["service jobs"] += 1
            calls = self._calls["job"][value]
            if value in letters or any(call.outcome == "ok" for call in calls.values()):
                continue
            if not service.jobs.has_dlq and self._is_reported(value, position):
                self._verdict.counts["service jobs reported"] += 1
                continue
            is_excused = self._is_lost_job_letter_excused(service, value)
            self._verdict.add("job-unended", not is_excused, f"{value} at {position}: {describe_calls(calls)}")

    def _find_stored_jobs(self, service: ServiceOptions) -> dict[str, str | None]:
        """Return the jobs in the final logs with their positions, and others that were acknowledged and not lost."""
        topics = [topic for topic, role in service.topics.items() if role == "jobs"]
        losses = [loss for loss in self._reports.losses if any(map(loss.takes_topic, topics))]
        jobs: dict[str, str | None] = {}
        for value, send in self._sends["job"].items():
            is_acknowledged = value.startswith(f"{service.name}/") and send.outcome == "ok"
            if is_acknowledged and not any(map(send.meets, losses)):
                jobs[value] = None
        return jobs | {value: position for position, value in self._logs[service.name, "jobs"]}

    def _is_reported(self, value: str, position: str | None) -> bool:
        """Return whether a report has named this job, and not an earlier one with its position."""
        if value in self._given_up:
            return True
        origin = value.partition(" ")[0]
        send = self._sends["job"].get(origin) or self._sends["record"][origin]
        return position in self._given_up_uncalled and send.began_s < self._given_up_uncalled[position]

    def _is_lost_job_letter_excused(self, service: ServiceOptions, value: str) -> bool:
        """Return whether a loss has taken the dead letter of a job, and may do so."""
        origin = value.partition(" ")[0]
        for loss in self._reports.losses:
            for record in loss.records.get(origin, ()):
                if record.topic != f"{service.queue}.dlq" or record.value != value:
                    continue
                writers = list_failed_calls(self._calls["job"][value].values(), loss)
                if self._is_lost_record_excused(record, loss, writers, group=service.queue):
                    return True
        return False


def list_failed_calls(calls: Iterable[Span], loss: Loss) -> list[Span]:
    """Return the calls that can have written a retry or a dead letter which a loss has taken."""
    return [call for call in calls if call.outcome == "fail" and call.meets(loss, STORED_WITHIN_S)]


def is_retry_topic(topic: str, service: ServiceOptions) -> bool:
    """Return whether a topic has the retries of a service's handler."""
    return topic.startswith(f"{service.name}.") and ".retry-" in topic


def name_next_retry_topic(topic: str, service: ServiceOptions) -> str:
    """Return the topic that gets the retry of a call which has failed for a record of `topic`."""
    number = int(topic.rpartition("-")[2]) if is_retry_topic(topic, service) else 0
    return f"{service.name}.{service.name}.retry-{number + 1}"


def note_span(spans: dict[str, Span], name: str, op: dict[str, Any]) -> None:
    """Begin or end the span with this name."""
    if op["type"] == "invoke":
        spans[name] = Span(op["by"], op.get("position", ""), op["at"], op.get("attempt", 1))
    else:
        spans[name].ended_s = op["at"]
        spans[name].outcome = op["type"]


def describe_calls(calls: dict[str, Span]) -> str:
    """Describe the calls of one value for an example."""
    descriptions = [f"{name} {call.outcome} ({call.began_s:.2f})" for name, call in calls.items()]
    return ", ".join(descriptions) or "no call"
