"""A queue as docs/guides/queues.md and docs/guides/jobs.md describe it, with one process that runs jobs.
It imports no RedBroker.

    delayed ─► waiting ─► running ─► succeeded │ failed: a dead letter ─► redrive: waiting
                            ▲ ▼
                          retrying           from each of these four: cancelled │ removed, if the queue is emptied

The manual promises no order. So the product chooses which job begins, and the model says whether it may.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

UNFINISHED = ("waiting", "running", "retrying", "delayed")
ATTEMPTS = 2
PAUSE_S = 3.5
RETRIED = ConnectionError
CONCURRENCY = 2


@dataclass(eq=False)
class Job:
    """`attempts` count against the limit; `began` is the last one that has begun."""

    label: str
    priority: str
    due: float
    unique: str | None = None
    result: bool = False
    state: str = "waiting"
    attempts: int = 0
    began: int = 0
    error: type[Exception] | None = None


@dataclass
class Schedule:
    priority: str
    every: int
    next: float


@dataclass
class Model:
    """Times are in seconds. `running` also has jobs that were removed while they ran."""

    now: float
    jobs: list[Job] = field(default_factory=list)
    running: list[Job] = field(default_factory=list)
    dead: list[Job] = field(default_factory=list)
    schedules: dict[str, Schedule] = field(default_factory=dict)
    has_worker: bool = False
    is_paused: bool = False

    def having(self, *states: str) -> list[Job]:
        return [job for job in self.jobs if job.state in states]

    def named(self, unique: str | None) -> list[Job]:
        """The unfinished jobs with a text: one for each priority."""
        return [job for job in self.having(*UNFINISHED) if unique and job.unique == unique]

    def holder(self, job: Job) -> Job | None:
        return next((each for each in self.named(job.unique) if each.priority == job.priority), None)

    def due(self) -> list[Job]:
        return [job for job in self.having("waiting", "retrying") if job.due <= self.now]

    def is_behind(self) -> bool:
        """Whether a process would find work."""
        return bool(self.due()) or any(each.next <= self.now for each in self.schedules.values())

    def can_begin(self) -> list[Job]:
        return self.due() if self.has_worker and not self.is_paused and len(self.running) < CONCURRENCY else []

    # --- senders and time ----------------------------------------------------------------------------------------

    def send(self, job: Job) -> Job:
        """Returns this job, or the one that has its text."""
        if other := self.holder(job):
            return other
        job.state = "delayed" if job.due > self.now else "waiting"
        self.jobs.append(job)
        return job

    def schedule(self, name: str, priority: str, every: int) -> None:
        old = self.schedules.get(name)
        self.schedules[name] = Schedule(priority, every, old.next if old and old.every == every else self._next(every))

    def catch_up(self) -> None:
        """Do what is due by `now`. One job makes up for all times of a schedule at which no process ran."""
        for job in self.having("delayed"):
            job.state = "delayed" if job.due > self.now else "waiting"
        for name, each in self.schedules.items():
            if self.has_worker and each.next <= self.now:
                self.send(Job(f"{name}@{each.next:.1f}", each.priority, each.next))
                each.next = self._next(each.every)

    def _next(self, every: int) -> float:
        return (self.now // every + 1) * every

    # --- the process ---------------------------------------------------------------------------------------------

    def begin(self, job: Job) -> None:
        job.state, job.attempts, job.began = "running", job.attempts + 1, job.attempts + 1
        self.running.append(job)

    def finish(self, job: Job, error: type[Exception] | None) -> None:
        self.running.remove(job)
        job.error = error
        if error is None:
            job.state = "succeeded"
        elif job.attempts == ATTEMPTS or error is not RETRIED:
            job.state = "failed"
            self.dead.append(job)
        elif job.state == "running":
            job.state = "retrying"
            job.due = self.now + PAUSE_S

    def stop(self) -> None:
        """The jobs go back at once, and that is no attempt."""
        for job in self.having("running"):
            job.state, job.attempts = "retrying" if job.attempts > 1 else "waiting", job.attempts - 1
        self.has_worker = False
        self.running = []

    # --- operators -----------------------------------------------------------------------------------------------

    def cancel(self, jobs: Iterable[Job], stops: bool = True) -> bool:
        """Only a job with a result can be stopped while it runs. Returns whether one was cancelled."""
        found = [job for job in jobs if (stops and job.result if job in self.running else job.state in UNFINISHED)]
        for job in found:
            job.state = "cancelled"
        self.running = [job for job in self.running if job not in found]
        return bool(found)

    def run_now(self, jobs: Iterable[Job]) -> bool:
        found = [job for job in jobs if job.state in ("delayed", "waiting", "retrying")]
        for job in found:
            job.due = min(job.due, self.now)
        return bool(found)

    def redrive(self) -> None:
        """A letter stays if an unfinished job has its text."""
        for job in list(self.dead):
            if not self.holder(job):
                job.state = "waiting"
                job.due = self.now
                job.attempts = 0
                job.began = 0
                job.error = None
                self.dead.remove(job)

    def empty(self, priorities: Collection[str], *, with_running: bool = True) -> int:
        """Schedules and dead letters stay. Returns the number of removed jobs."""
        found = [job for job in self.having(*UNFINISHED) if with_running or job.state != "running"]
        found = [job for job in found if job.priority in priorities]
        for job in found:
            job.state = "removed"
        return len(found)

    def delete(self) -> None:
        self.empty(("high", "normal", "low"))
        self.dead = []
        self.schedules = {}
        self.is_paused = False
