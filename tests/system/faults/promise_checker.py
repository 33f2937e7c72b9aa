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
| job-unended | no call has succeeded for a stored job, and it is no dead letter |
| nothing-checked | the history has no final logs of a service, or they have no record |

It reads these lines of the history. A value is `service/writer/number`, and an output is a value and the name of the
call that has sent it.

    {"f": "service-send", "type": "invoke" | "ok" | "fail" | "info", "kind": "record" | "job", "value": v}
    {"f": "service-call", "type": "invoke" | "ok" | "fail", "kind": …, "value": v, "call": "runs-0#7", "attempt": 1}
    {"f": "log", "type": "info", "level": "error", "text": "…"}
    {"f": "went-back", "type": "info", "since": 81.2, "topics": ["t", …] | null, "groups": ["g", …] | null}
    {"f": "service", "type": "ok", "name": …, "handler": {…}, "jobs": {…}}
    {"f": "service-log", "type": "ok", "service": …, "role": "records", "log": "t:0", "records": [[offset, v], …]}

**A report** is one of these lines in the log. Other warnings and `health()` excuse nothing, because after the faults
nothing keeps a service from working.

- A job has failed for the last time. It excuses this job, if its queue keeps no dead letters.
- A topic has lost records that the process has sent. It excuses outputs that are missing there, if their call was in
  this process and in the time of that loss.
- A commit is lost. It excuses a second effect of an earlier record of this partition, if the storage went back to the
  moment after its call. Its transaction can then be half stored.

**A loss of the storage** is a line `went-back`, which the nemesis writes when the storage is back: these topics and the
state of these groups may lack what was written between `since` and `at`. null stands for all. If the storage loses only
one of two things that belong together, no service can repair that. So a loss excuses a call in its time if it takes

- an output, a retry or a dead letter, and leaves the commit: then an effect can be missing;
- the commit, and leaves the outputs: then an effect can be doubled.

Without a report, a loss of everything excuses no record. Neither does a loss of the topic that the handler reads.
"""

from __future__ import annotations

import math
import re
from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from tests.system.faults.drawn_options import HandlerOptions, JobOptions, ServiceOptions
from tests.system.faults.verdict import Verdict

GIVEN_UP = re.compile(r"(?:^|\s)(\S+:\d+:\d+) failed for the last time\. To keep such jobs")
LOST_WRITES = re.compile(r"(?:^|\s)(\S+):\d+ has lost records that this process has sent")
LOST_COMMIT = re.compile(r"(?:^|\s)(\S+:\d+): .+ has lost the commit of offset (\d+)")
STORED_WITHIN_S = 10.0
"""What a call has sent, and its commit, are stored so long after its end at the latest, unless the storage is down."""
REPORTED_WITHIN_S = 80.0
"""A process looks for losses every 10 s. Before that, it can be paused for a minute."""


@dataclass
class Span:
    """A send or a call. `outcome` is the type of its last line, and `position` that of the record of a call."""

    process: str
    position: str
    began_s: float
    ended_s: float = math.inf
    outcome: str = "invoke"


@dataclass(frozen=True)
class Loss:
    """A line `went-back`."""

    since_s: float
    until_s: float
    topics: list[str] | None
    groups: list[str] | None

    def takes_topic(self, topic: str) -> bool:
        return self.topics is None or topic in self.topics

    def takes_group(self, group: str) -> bool:
        return self.groups is None or group in self.groups

    def takes_retries(self, service: ServiceOptions) -> bool:
        if service.handler.keeps_order:  # they wait in memory
            return False
        if self.topics is None:
            return True
        return any(is_retry_topic(topic, service) for topic in self.topics)

    def explains(self, report_s: float) -> bool:
        return self.until_s <= report_s <= self.until_s + REPORTED_WITHIN_S

    def meets(self, span: Span, longer_by_s: float = 0) -> bool:
        return span.began_s <= self.until_s and span.ended_s + longer_by_s >= self.since_s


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
        self._lost_writes: list[tuple[str, str, float]] = []
        """The process, the topic and the time of each such report."""
        self._lost_commits: list[tuple[str, int, float]] = []
        """The partition, the offset and the time of each such report."""
        self._losses: list[Loss] = []
        self._logs: dict[tuple[str, str], list[tuple[str, str]]] = defaultdict(list)
        """The position and the value of each final record, by service and role."""

    def add(self, op: dict[str, Any]) -> None:
        """Remember an operation."""
        match op["f"]:
            case "service-send":
                note_span(self._sends[op["kind"]], op["value"], op)
            case "service-call":
                note_span(self._calls[op["kind"]][op["value"]], op["call"], op)
                if op["type"] == "invoke":
                    self._last_called[op["position"]] = op["value"]
            case "log" if report := GIVEN_UP.search(op["text"]):
                self._note_report(report[1], op["at"])
            case "log" if report := LOST_WRITES.search(op["text"]):
                self._lost_writes.append((op["by"], report[1], op["at"]))
            case "log" if report := LOST_COMMIT.search(op["text"]):
                self._lost_commits.append((report[1], int(report[2]), op["at"]))
            case "went-back":
                self._losses.append(Loss(op["since"], op["at"], op["topics"], op["groups"]))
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
            self._check_jobs(service)

    # --- records -------------------------------------------------------------------------------------------------

    def _check_sends(self, service: ServiceOptions) -> None:
        stored = {value for _, value in self._logs[service.name, "records"]}
        losses = [loss for loss in self._losses if loss.takes_topic(service.name)]
        for value, send in self._sends["record"].items():
            if value.startswith(f"{service.name}/") and send.outcome == "ok" and value not in stored:
                is_excused = any(loss.meets(send) for loss in losses)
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
                is_excused = self._has_lost_output(service, f"{service.name}.dlq", calls.values())
                self._verdict.add("record-unhandled", not is_excused, story)
                continue
            senders = {topic: outputs[value] for topic, outputs in effects.items()}
            for topic, names in senders.items():
                if not names and not letters[value]:
                    is_excused = self._has_lost_output(service, topic, calls.values())
                    self._verdict.add("effect-missing", not is_excused, f"{story}, nothing in {topic}")
                must_succeed = service.handler.exactly_once or topic.endswith(".results")
                if must_succeed and not set(names) <= set(successes):
                    self._verdict.add("effect-of-failure", True, f"{story}, {names} in {topic}")
            ends = letters[value] + max(map(len, senders.values()), default=0)
            if service.handler.exactly_once and ends > copies[value]:
                is_excused = self._has_lost_commit(service, calls.values()) or self._was_sent_again(service, value)
                self._verdict.add("effect-doubled", not is_excused, f"{story}, {senders}")

    def _find_effects(self, service: ServiceOptions) -> dict[str, dict[str, list[str]]]:
        """Return for each topic that the handler writes to, and for each value, the calls whose outputs are there."""
        roles = {}
        if service.handler.has_results:
            roles[f"{service.name}.results"] = "results"
        if service.handler.sends == "record":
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

    def _has_lost_output(self, service: ServiceOptions, topic: str, calls: Iterable[Span]) -> bool:
        """Return whether the storage may have lost what a call wrote to `topic`, or its retry, and kept its commit."""
        for call in calls:
            for loss in self._losses:
                has_lost_retry = call.outcome != "ok" and loss.takes_retries(service)
                if not (loss.takes_topic(topic) or has_lost_retry) or not loss.meets(call, STORED_WITHIN_S):
                    continue
                reported = self._list_reported_topics(call.process, loss)
                is_retry_reported = has_lost_retry and any(is_retry_topic(name, service) for name in reported)
                if not loss.takes_group(service.name) or topic in reported or is_retry_reported:
                    return True
        return False

    def _list_reported_topics(self, process: str, loss: Loss) -> list[str]:
        """Return the topics of which a process has said, soon after a loss, that they lack records that it has sent."""
        return [topic for reporter, topic, at_s in self._lost_writes if reporter == process and loss.explains(at_s)]

    def _is_lost_commit_reported(self, call: Span, loss: Loss) -> bool:
        """Return whether a report soon after a loss names a commit that had covered the record of a call."""
        log, _, offset = call.position.rpartition(":")
        for reported_log, end_offset, at_s in self._lost_commits:
            if reported_log == log and int(offset) < end_offset and loss.explains(at_s):
                return True
        return False

    def _has_lost_commit(self, service: ServiceOptions, calls: Iterable[Span]) -> bool:
        """Return whether the storage may have lost the commit of a call, and kept what the call has sent."""
        outputs = [topic for topic, role in service.topics.items() if role in ("results", "sends", "letters")]
        for call in calls:
            for loss in self._losses:
                has_kept_output = not all(map(loss.takes_topic, [*outputs, service.queue]))
                if not loss.takes_group(service.name) or not loss.meets(call, STORED_WITHIN_S):
                    continue
                if has_kept_output or (call.ended_s <= loss.since_s and self._is_lost_commit_reported(call, loss)):
                    return True
        return False

    def _was_sent_again(self, service: ServiceOptions, value: str) -> bool:
        """Return whether only the log lost a record that was not acknowledged yet. Its producer then sends another."""
        send = self._sends["record"][value]
        for loss in self._losses:
            is_partial = loss.takes_topic(service.name) and not loss.takes_group(service.name)
            if is_partial and send.began_s <= loss.until_s <= send.ended_s:
                return True
        return False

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
            is_excused = self._has_lost_job_letter(service, calls.values())
            self._verdict.add("job-unended", not is_excused, f"{value} at {position}: {describe_calls(calls)}")

    def _find_stored_jobs(self, service: ServiceOptions) -> dict[str, str | None]:
        """Return the jobs in the final logs with their positions, and others that were acknowledged and not lost."""
        topics = [topic for topic, role in service.topics.items() if role == "jobs"]
        losses = [loss for loss in self._losses if any(map(loss.takes_topic, topics))]
        jobs: dict[str, str | None] = {}
        for value, send in self._sends["job"].items():
            is_acknowledged = value.startswith(f"{service.name}/") and send.outcome == "ok"
            if is_acknowledged and not any(loss.meets(send) for loss in losses):
                jobs[value] = None
        return jobs | {value: position for position, value in self._logs[service.name, "jobs"]}

    def _is_reported(self, value: str, position: str | None) -> bool:
        """Return whether a report has named this job, and not an earlier one with its position."""
        if value in self._given_up:
            return True
        origin = value.partition(" ")[0]
        send = self._sends["job"].get(origin) or self._sends["record"][origin]
        return position in self._given_up_uncalled and send.began_s < self._given_up_uncalled[position]

    def _has_lost_job_letter(self, service: ServiceOptions, calls: Iterable[Span]) -> bool:
        """Return whether the storage may have lost the dead letter of a job, and kept that the job has ended."""
        topic = f"{service.queue}.dlq"
        for call in calls:
            for loss in self._losses:
                if not (service.jobs.has_dlq and loss.takes_topic(topic) and loss.meets(call, STORED_WITHIN_S)):
                    continue
                if not loss.takes_group(service.queue) or topic in self._list_reported_topics(call.process, loss):
                    return True
        return False


def is_retry_topic(topic: str, service: ServiceOptions) -> bool:
    """Return whether a topic has the retries of a service's handler."""
    return topic.startswith(f"{service.name}.") and ".retry-" in topic


def note_span(spans: dict[str, Span], name: str, op: dict[str, Any]) -> None:
    """Begin or end the span with this name."""
    if op["type"] == "invoke":
        spans[name] = Span(op["by"], op.get("position", ""), op["at"])
    else:
        spans[name].ended_s = op["at"]
        spans[name].outcome = op["type"]


def describe_calls(calls: dict[str, Span]) -> str:
    """Describe the calls of one value for an example."""
    descriptions = [f"{name} {call.outcome} ({call.began_s:.2f})" for name, call in calls.items()]
    return ", ".join(descriptions) or "no call"
