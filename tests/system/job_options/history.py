"""What the user of a queue can observe. All times are seconds since the program began."""

import math
import time
from dataclasses import dataclass, field
from typing import Any

from redbroker import Job
from redbroker.client.failure_headers import parse_origin


@dataclass
class Send:
    """One job that the program has sent. A duplicate has the id of the earlier job."""

    id: str
    route: str
    """send, outbox, schedule, member, final or sub-job"""
    function: str
    options: dict[str, Any]
    """Those of the send, with the defaults of its function and its queue."""
    began_s: float
    stored_s: float
    is_new: bool | None = True
    """None if the sender cannot know it."""
    member_ids: list[str] = field(default_factory=list)


@dataclass
class Run:
    """One attempt, as an `around_job` hook sees it."""

    id: str
    function: str
    key: str | None
    attempt: int
    service: int
    has_limits: bool
    due_s: float
    start_s: float
    end_s: float = math.inf
    outcome: str = "running"
    """The class of the exception, or `succeeded`."""


@dataclass
class Action:
    """What an operator has done: stop, downtime, pause, cancel, run or redrive."""

    kind: str
    target: str | int | None
    start_s: float
    end_s: float


@dataclass
class History:
    """All that the checker knows of one program."""

    names: list[str]
    slack_s: float
    """How long a step of RedBroker may take, such as from the end of a function to the end of its job."""
    zero_s: float
    sends: list[Send] = field(default_factory=list)
    runs: list[Run] = field(default_factory=list)
    actions: list[Action] = field(default_factory=list)
    dead_ids: list[str] = field(default_factory=list)
    on_failure_ids: list[str] = field(default_factory=list)
    states: dict[str, str | None] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)
    unfinished_count: int = 0
    """What `redbroker queue list` shows at the end."""
    first_ids: dict[str, str] = field(default_factory=dict)
    """By the first position of a job, and by each of its ids."""

    def note_id(self, job: Job) -> str:
        """Remember and return the id with which a job was sent. Without `result=`, a redrive gives it another one."""
        origin = parse_origin(job.record)
        position = f"{origin.topic}/{origin.partition}/{origin.offset}"
        if resent_from := dict(job.record.headers).get("rb-resent-from"):
            position = resent_from.decode().rsplit("/", 2)[0]
        first_id = self.first_ids.setdefault(position, job.id)
        self.first_ids[job.id] = first_id
        return first_id

    def now_s(self) -> float:
        return time.time() - self.zero_s

    def list_jobs(self) -> list[Send]:
        return [send for send in self.sends if send.is_new is not False]

    def list_runs(self, job_id: str) -> list[Run]:
        return [run for run in self.runs if run.id == job_id]

    def list_actions(self, kind: str, target: str | int | None = None) -> list[Action]:
        return [action for action in self.actions if (action.kind, action.target) == (kind, target)]

    def format(self) -> str:
        """Return a line for each send, run and action, in the order of time."""
        lines = []
        for send in self.sends:
            options = {name: value for name, value in send.options.items() if name != "retry"}
            text = f"{send.route} {send.function} {send.id} is_new={send.is_new} {options}"
            lines.append((send.began_s, send.stored_s, text))
        for run in self.runs:
            text = f"  service {run.service} runs {run.id} ({run.key}), attempt {run.attempt}: {run.outcome}"
            lines.append((run.start_s, run.end_s, text))
        for action in self.actions:
            text = f"{action.kind.upper()} {action.target}"
            lines.append((action.start_s, action.end_s, text))
        return "\n".join(f"{start_s:7.3f} {end_s:7.3f} {text}" for start_s, end_s, text in sorted(lines))
