"""Compares a history with the job guides. Each rule has its promise as its docstring, and yields what breaks it."""

import itertools
import math
import re
from collections.abc import Iterator

from tests.system.job_options.choices import collect_arguments
from tests.system.job_options.history import History, Run, Send
from tests.system.job_options.service import CONCURRENCY

ROUNDING_S = 0.002
PAUSE_S = 2
"""The help of `queue pause` says that it takes so long."""
IDLE_S = 3
"""A job that can start does so within this time. It is longer than the backoffs and the spans of the rates."""
EXPECTED_WARNING = re.compile(r"planned|the outage|still ran after drain_s|TimeoutError|SoftTimeout")


def has_failed(run: Run) -> bool:
    return run.outcome not in ("succeeded", "CancelledError")


def is_last_failure(job: Send, run: Run) -> bool:
    return has_failed(run) and run.attempt == job.options["retry"].attempts


def find_due_s(history: History, job: Send) -> float:
    """Return the earliest time at which a job may start."""
    due_s = job.began_s + job.options.get("delay", 0)
    return min([due_s, *(action.start_s for action in history.list_actions("run", job.id))])


def find_ending(history: History, job: Send) -> tuple[str, float]:
    """Return how and when a job has ended, or "lost" if nothing explains why it did not run again."""
    runs = history.list_runs(job.id)
    last_s = runs[-1].end_s if runs else job.began_s
    if runs and runs[-1].outcome == "succeeded":
        return "succeeded", last_s
    if runs and is_last_failure(job, runs[-1]) and job.id in history.dead_ids:
        return "failed", last_s
    if cancels := history.list_actions("cancel", job.id):
        return "cancelled", max(last_s, cancels[0].start_s)
    if job.is_new is None and not runs and list_rivals(history, job):
        return "duplicate", last_s
    if "expires" in job.options and all(run.outcome == "ConnectionError" for run in runs):
        return "expired", max(last_s, find_due_s(history, job) + job.options["expires"])
    if job.route == "schedule" and job.options["skip_if_busy"]:  # it has the name of its schedule, and ends with it
        cancelled_s = history.list_actions("schedule")[0].end_s
        if last_s <= cancelled_s:
            return "cancelled", cancelled_s
    return "lost", math.inf


def list_rivals(history: History, job: Send) -> list[Send]:
    """Return the other jobs with the same `unique` key and priority."""
    if "unique" not in job.options:
        return []
    return [
        other
        for other in history.list_jobs()
        if other is not job and all(other.options.get(name) == job.options.get(name) for name in ("unique", "priority"))
    ]


def find_hold_end_s(history: History, job: Send) -> float:
    """Return when the jobs that a follower or a set waits for have ended. `expires` counts from then."""
    for final in history.list_jobs():
        if job.id in final.member_ids:
            rivals = [rival for rival in list_rivals(history, final) if rival.began_s < final.began_s]
            runs = [run for rival in rivals for run in history.list_runs(rival.id)]
            return max((run.end_s for run in runs), default=-math.inf)
    if job.options.get("unique_until") != "start":
        return -math.inf
    earlier_jobs = [rival for rival in list_rivals(history, job) if rival.began_s < job.began_s]
    end_times_s = [find_ending(history, earlier)[1] for earlier in earlier_jobs if history.list_runs(earlier.id)]
    return max(end_times_s, default=-math.inf)


def list_running(runs: list[Run], time_s: float) -> list[Run]:
    return [run for run in runs if run.start_s <= time_s < run.end_s]


def was_redriven(history: History, job: Send) -> bool:
    return job.id in history.dead_ids and bool(history.list_actions("redrive"))


def check_endings(history: History) -> Iterator[str]:
    """Each job succeeds, becomes a dead letter, is cancelled or expires, and its status says which."""
    if history.unfinished_count:
        yield f"{history.unfinished_count} jobs or sets stay in the queue"
    for job in history.list_jobs():
        ending, end_s = find_ending(history, job)
        if ending == "lost":
            yield f"{job.id} is lost"
        elif ending != "duplicate" and history.states.get(job.id, ending) != ending:
            yield f"{job.id} has {ending}, but its status is {history.states[job.id]}"
        redrives = history.list_actions("redrive")
        may_be_duplicate = list_rivals(history, job) or job.options.get("skip_if_busy")  # it then stays a dead letter
        if ending == "failed" and redrives and not may_be_duplicate and end_s + history.slack_s < redrives[-1].start_s:
            yield f"{job.id} did not run after the redrive"


def check_attempts(history: History) -> Iterator[str]:
    """A job runs again only after a failure and its backoff, a stop of its process, or a redrive."""
    for job in history.list_jobs():
        runs = history.list_runs(job.id)
        if runs and runs[0].attempt != 1:
            yield f"{job.id} has used an attempt while it waited"
        for run, next_run in itertools.pairwise(runs):
            earliest_s = run.end_s
            attempts = set()
            if run.outcome in ("CancelledError", "ConnectionError"):
                attempts.add(run.attempt)
            if is_last_failure(job, run):
                if any(action.end_s > run.end_s for action in history.list_actions("redrive")):
                    attempts.add(1)
            elif has_failed(run) or (run.outcome == "CancelledError" and "expires" in job.options):
                attempts.add(run.attempt + 1)
            if has_failed(run) and next_run.attempt > run.attempt and not history.list_actions("run", job.id):
                earliest_s += job.options["retry"].pause_s(run.attempt) - ROUNDING_S
            if next_run.attempt not in attempts or next_run.start_s < earliest_s:
                yield f"{job.id} runs again at {next_run.start_s:.3f}, as attempt {next_run.attempt}"


def check_dead_letters(history: History) -> Iterator[str]:
    """Each last failure makes one dead letter, and one call of `on_failure`."""
    for job in history.list_jobs():
        failures = [run for run in history.list_runs(job.id) if is_last_failure(job, run)]
        least = sum(run.outcome != "ConnectionError" for run in failures)
        if history.list_actions("cancel", job.id):
            least = 0
        if not least <= history.dead_ids.count(job.id) <= len(failures):
            yield f"{job.id} has {history.dead_ids.count(job.id)} dead letters for {len(failures)} last failures"
    if "on_failure" in history.names and sorted(history.on_failure_ids) != sorted(history.dead_ids):
        yield f"on_failure got {history.on_failure_ids}, but the dead letters are {history.dead_ids}"


def check_start_times(history: History) -> Iterator[str]:
    """No job starts before it is due, after it has expired or was cancelled, or while its queue is paused."""
    for job in history.list_jobs():
        runs = history.list_runs(job.id)
        if not runs:
            continue
        if runs[0].start_s < find_due_s(history, job) - ROUNDING_S:
            yield f"{job.id} starts before it is due"
        due_s = runs[0].due_s if job.route == "final" else job.stored_s + job.options.get("delay", 0)
        due_s = max(due_s, find_hold_end_s(history, job))
        if runs[0].start_s > due_s + job.options.get("expires", math.inf) + history.slack_s:
            yield f"{job.id} starts after it has expired"
        for cancel in history.list_actions("cancel", job.id):
            if runs[-1].start_s > cancel.end_s + history.slack_s:
                yield f"{job.id} starts after it was cancelled"
        for pause, run in itertools.product(history.list_actions("pause"), runs):
            if job.route != "sub-job" and pause.start_s + PAUSE_S < run.start_s < pause.end_s:
                yield f"{job.id} starts during the pause"


def check_time_limits(history: History) -> Iterator[str]:
    """An attempt is stopped at the time limit of its send, or else its function, or else its queue, and not before."""
    for job in history.list_jobs():
        limit_s = job.options.get("soft_timeout_s") or job.options.get("timeout_s", math.inf)
        for run in history.list_runs(job.id):
            duration_s = run.end_s - run.start_s
            is_early = run.outcome in ("TimeoutError", "SoftTimeout") and duration_s < limit_s - history.slack_s
            if is_early or duration_s > limit_s + history.slack_s:
                yield f"{job.id} ends after {duration_s:.3f} s, but its limit is {limit_s} s"
            causes = history.list_actions("cancel", job.id) + history.list_actions("stop", run.service)
            if run.outcome == "CancelledError" and all(cause.start_s > run.end_s for cause in causes):
                yield f"{job.id} is interrupted without a cause"


def check_limits(history: History) -> Iterator[str]:
    """The limits of a queue and of a function hold for all processes that have them, and `concurrency` for each."""
    for level in ("queue", "function"):
        limits = collect_arguments(history.names, level)
        runs = [run for run in history.runs if run.has_limits and (level == "queue" or run.function == "work")]
        for run in runs:
            keys = [other.key for other in list_running(runs, run.start_s)]
            if len(keys) > limits.get("max_running", math.inf):
                yield f"{run.id} exceeds max_running of the {level}"
            if keys.count(run.key) > limits.get("max_running_per_key", math.inf):
                yield f"{run.id} exceeds max_running_per_key of the {level}"
            start_count = sum(0 <= run.start_s - other.start_s < 1 - history.slack_s for other in runs)
            if "rate" in limits and start_count > int(limits["rate"].removesuffix("/s")):
                yield f"{run.id} exceeds the rate of the {level}"
    if any(run.function == "sub_job" for run in history.runs):
        return  # jobs that wait for a result make room beyond `concurrency`
    for run in history.runs:
        if sum(other.service == run.service for other in list_running(history.runs, run.start_s)) > CONCURRENCY:
            yield f"{run.id} exceeds concurrency"


def check_order(history: History) -> Iterator[str]:
    """Jobs of one key start in the order of sending, unless one is retried, delayed or has a priority."""
    starts = []
    if not all(run.has_limits for run in history.runs if run.function == "work"):
        return
    for job in history.list_jobs():
        runs = history.list_runs(job.id)
        is_plain = "delay" not in job.options and job.options.get("priority", "normal") == "normal"
        if runs and is_plain and "max_running_per_key" in job.options and job.route in ("send", "outbox", "member"):
            starts.append((job, runs[0]))
    for (job, run), (later_job, later_run) in itertools.combinations(starts, 2):
        if "partitions" in history.names and ("unique" in job.options) != ("unique" in later_job.options):
            continue  # unique jobs are always in the first partition
        if job.options.get("unique_until") == "start":
            continue  # it can be delayed until the end of the previous job with its `unique` key
        if job.route == "member" and job.began_s < find_hold_end_s(history, job):
            continue  # its set is delayed until the end of the last final job with that set's `unique` key
        is_same_line = (job.route, job.function, run.key) == (later_job.route, later_job.function, later_run.key)
        if is_same_line and later_run.start_s < run.start_s:
            yield f"{later_job.id} starts before {job.id}"


def find_release_s(history: History, holder: Send) -> float:
    """Return when a job frees its `unique` key."""
    runs = history.list_runs(holder.id)
    if runs and holder.options.get("unique_until") == "start":
        return runs[0].start_s
    failure_times_s = [run.end_s for run in runs if is_last_failure(holder, run) and holder.id in history.dead_ids]
    return min([find_ending(history, holder)[1], *failure_times_s])


def is_under_way(history: History, job: Send, time_s: float) -> bool:
    """Return whether a job is between its first start and its end. A redrive gives its runs a new due time."""
    runs = history.list_runs(job.id)
    return any(first.due_s == last.due_s and first.start_s <= time_s < last.end_s for first in runs for last in runs)


def check_early_send(history: History, send: Send, rival: Send, release_s: float) -> Iterator[str]:
    """Before the end of its rival, only a set is stored: after the rival's members. Its own wait for that end."""
    jobs = {job.id: job for job in history.list_jobs()}
    end_times_s = [find_release_s(history, jobs[member_id]) for member_id in rival.member_ids]
    if rival.route != "final" or send.stored_s < max(end_times_s, default=-math.inf) - history.slack_s:
        yield f"{send.id} is stored while {rival.id} holds its key"
    for member_id in send.member_ids:
        if any(run.start_s < release_s - history.slack_s for run in history.list_runs(member_id)):
            yield f"the member {member_id} starts while {rival.id} holds its key"


def check_unique_keys(history: History) -> Iterator[str]:
    """A send is dropped if, and only if, a job or set holds its `unique` key. Jobs of one key never run at once."""
    for send in history.sends:
        rivals = list_rivals(history, send)
        if send.is_new is False and send.id not in [rival.id for rival in rivals]:
            yield f"the send at {send.began_s:.3f} is dropped for {send.id}, which has another key"
        for rival in rivals:
            release_s = find_release_s(history, rival)
            if send.is_new is False:
                # The expiry of a final job counts from the end of its members, and its set holds the key until then.
                is_known = not was_redriven(history, rival) and (rival.route != "final" or history.list_runs(rival.id))
                if not history.list_runs(rival.id) and find_ending(history, rival)[0] == "expired":
                    release_s = max(release_s, find_hold_end_s(history, rival) + rival.options["expires"])
                if rival.id == send.id and is_known and send.began_s > release_s + history.slack_s:
                    yield f"the send at {send.began_s:.3f} is dropped, although {rival.id} has freed its key"
                continue
            if send.is_new and rival.is_new and rival.stored_s < send.stored_s < release_s - history.slack_s:
                yield from check_early_send(history, send, rival, release_s)
            for run in history.list_runs(send.id):
                if is_under_way(history, rival, run.start_s):
                    yield f"{send.id} starts while {rival.id} runs or awaits a retry"


def check_sets(history: History) -> Iterator[str]:
    """A final job starts when all members have ended, and waits for each member that runs, also after a repair."""
    jobs = {job.id: job for job in history.list_jobs()}
    for final in jobs.values():
        for run, member_id in itertools.product(history.list_runs(final.id), final.member_ids):
            is_unfinished = any(other.due_s < run.start_s < other.end_s for other in history.list_runs(member_id))
            if is_unfinished or run.start_s < find_release_s(history, jobs[member_id]) - ROUNDING_S:
                yield f"the final job {final.id} starts at {run.start_s:.3f}, before the end of {member_id}"


def check_schedule(history: History) -> Iterator[str]:
    """One job is sent at each scheduled time. With `skip_if_busy`, none is sent while the previous is unfinished."""
    jobs = sorted((job for job in history.sends if job.route == "schedule"), key=lambda job: job.began_s)
    for job, next_job in itertools.pairwise(jobs):
        if next_job.began_s == job.began_s:
            yield f"{job.id} and {next_job.id} are sent for the same time"
        if job.options["skip_if_busy"] and history.list_runs(next_job.id)[0].start_s < find_release_s(history, job):
            yield f"{next_job.id} starts before {job.id} has ended"
    skipping_options = {"skip_if_busy", "expires", "function_expires", "queue_defaults"}
    may_skip = skipping_options & set(history.names) or history.list_actions("downtime")
    for schedule in history.list_actions("schedule"):
        if not may_skip and len(jobs) < int(schedule.end_s - schedule.start_s - history.slack_s) - 1:
            yield f"the schedule has run only {len(jobs)} jobs"


def check_progress(history: History) -> Iterator[str]:
    """The services are not idle while a job could start, for example because a stopped process has kept its key."""
    busy_spans = [(run.start_s, run.end_s) for run in history.runs]
    busy_spans += [(run.end_s, run.end_s + 10) for run in history.runs if run.outcome == "ConnectionError"]
    busy_spans += [(action.start_s, action.end_s) for action in history.actions]
    for job in history.list_jobs():
        busy_spans.append((job.began_s, job.stored_s + job.options.get("delay", 0)))
        if job.route == "member":  # its set notices a cancellation at its next check
            busy_spans += [(cancel.start_s, cancel.end_s + 60) for cancel in history.list_actions("cancel", job.id)]
    for run in history.runs:
        busy_until_s = max((end_s for start_s, end_s in busy_spans if start_s < run.start_s), default=0)
        if run.start_s > busy_until_s + IDLE_S + history.slack_s:
            yield f"{run.id} starts after {run.start_s - busy_until_s:.1f} idle seconds"


def check_log(history: History) -> Iterator[str]:
    """A correct program gets no warnings or exceptions, except about the failures of its own jobs."""
    has_timeouts = any(run.outcome in ("TimeoutError", "SoftTimeout") for run in history.runs)
    for warning in history.warnings:
        explains_timeout = has_timeouts and "a job got no result" in warning
        if not explains_timeout and not EXPECTED_WARNING.search(warning):
            yield warning
    for run in history.runs:
        if has_failed(run) and run.outcome not in ("ValueError", "ConnectionError", "TimeoutError", "SoftTimeout"):
            yield f"{run.id} ends with {run.outcome}"


RULES = (
    check_endings,
    check_attempts,
    check_dead_letters,
    check_start_times,
    check_time_limits,
    check_limits,
    check_order,
    check_unique_keys,
    check_sets,
    check_schedule,
    check_progress,
    check_log,
)


def find_faults(history: History) -> list[str]:
    return [f"{rule.__name__}: {fault}" for rule in RULES for fault in rule(history)]
