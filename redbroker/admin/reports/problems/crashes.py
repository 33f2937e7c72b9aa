"""Services that have ended without being stopped.

A process has crashed if it has ended with an error, or has fallen silent without reporting a stop. A service is in a
crash loop if it has started and crashed three times, one after another, within 30 minutes, and last within 10.
"""

from collections import defaultdict
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, NamedTuple

from redbroker.admin.reports.problem_rows import Problem, build_problem
from redbroker.admin.wording import format_duration
from redbroker.engine.reports.service_reporter import find_longest_silence_s
from redbroker.engine.reports.service_reports import REFUSED

if TYPE_CHECKING:
    from redbroker.admin.reports.service_facts import ServiceFacts
    from redbroker.admin.reports.service_rows import ServiceMap
    from redbroker.engine.reports.service_reports import SeenReport

LOOP_CRASHES = 3
WINDOW_MS = 1_800_000
CALM_MS = 600_000
"""A loop ends after so long without a crash. Kubernetes waits up to half of it before it starts a process again."""


class Crash(NamedTuple):
    """A process that has crashed at some time between `seen_ms` and `dead_ms`."""

    process: str
    groups: Collection[str]
    started_ms: int
    seen_ms: int
    dead_ms: int
    has_failed: bool
    error: str


def has_crashed(facts: ServiceFacts, service: str, groups: Collection[str]) -> bool:
    """Return whether the last process of a service, or the last one in these groups, has failed or was killed."""
    # The last member of an abandoned group has fallen silent instead of leaving.
    if any(facts.groups[group].is_abandoned for group in groups if group in facts.groups):
        return True
    ended = []
    for seen in (*facts.runs, *facts.remembered):
        own_groups = seen.report.groups
        has_other_work = groups and own_groups and own_groups.isdisjoint(groups)
        if seen.report.service == service and not has_other_work and not facts.is_running(seen):
            ended.append(seen)
    # `remembered` has copies of reports. One can have the same time as the final report, which must win.
    last = max(ended, key=lambda seen: (seen.time_ms, seen.report.has_stopped), default=None)
    return last is not None and _find_crash(facts, last) is not None


def find_crash_loops(facts: ServiceFacts, service_map: ServiceMap) -> list[Problem]:
    """Return a problem for each service that crashes again and again."""
    crashes_by_service = defaultdict[str, list[Crash]](list)
    for seen in reversed(facts.runs):
        crash = _find_crash(facts, seen)
        # A preview that is refused has the name of the service, but says nothing about it.
        if crash is not None and crash.error != REFUSED and facts.now_ms - crash.seen_ms <= WINDOW_MS:
            crashes_by_service[seen.report.service].append(crash)
    return [
        _describe_loop(facts, service_map, service, crashes)
        for service, crashes in crashes_by_service.items()
        if facts.now_ms - crashes[-1].seen_ms <= CALM_MS and _has_series(crashes)
    ]


def _find_crash(facts: ServiceFacts, seen: SeenReport) -> Crash | None:
    """Return the crash of a process. It is None if the process runs, was stopped, or does not report how it ends."""
    report = seen.report
    run = report.run
    if run is None or facts.is_running(seen) or (report.has_stopped and not run.has_failed):
        return None
    silence_s = 0.0 if report.has_stopped else find_longest_silence_s(run)
    return Crash(
        process=report.process,
        groups=report.groups,
        started_ms=seen.time_ms - round(run.age_s * 1000),
        seen_ms=seen.time_ms,
        dead_ms=seen.time_ms + round(silence_s * 1000),
        has_failed=run.has_failed,
        error=run.error,
    )


def _has_series(crashes: Sequence[Crash]) -> bool:
    """Return whether `LOOP_CRASHES` of these processes have each followed the one before.

    A process follows another if it has started after the last report of that one, and has outlived it for certain. So
    processes that lose their machine or their Redis together count once. A process is also dead when another one has
    its host and pid, as after the restart of a container.
    """
    # Each round keeps the crashes that can be the next one of a series.
    successors = crashes
    for _ in range(LOOP_CRASHES - 1):
        if not successors:
            return False
        first = min(successors, key=lambda crash: crash.dead_ms)
        first_seen_ms = {crash.process: crash.seen_ms for crash in reversed(successors)}
        successors = [
            crash for crash in successors if _follows(crash, first) or crash.started_ms > first_seen_ms[crash.process]
        ]
    return bool(successors)


def _follows(crash: Crash, earlier: Crash) -> bool:
    return crash.started_ms > earlier.seen_ms and crash.seen_ms > earlier.dead_ms


def _describe_loop(facts: ServiceFacts, service_map: ServiceMap, service: str, crashes: Sequence[Crash]) -> Problem:
    """Return the problem of a service with these crashes, the oldest first."""
    since_ms = crashes[0].seen_ms
    last = crashes[-1]
    if last.has_failed:
        end = f"ended with {last.error or 'an error'}"
    else:
        end = "was killed or ended abruptly, for example for lack of memory"
    duration = format_duration(max(0, facts.now_ms - since_ms) / 1000)
    ago = format_duration(max(0, facts.now_ms - last.seen_ms) / 1000)
    is_running = any(row["name"] == service and row["state"] == "running" for row in service_map["services"])
    state = "It has been started again." if is_running else "It does not run now."
    groups = {group for crash in crashes for group in crash.groups}
    links = [link for link in service_map["links"] if link["service"] == service]
    return build_problem(
        "crash_loop",
        "critical",
        "service",
        service,
        sentence=f"Service {service} keeps crashing",
        effect=f"It has crashed {len(crashes):,} times in the last {duration}."
        f" The last time, about {ago} ago, {last.process} {end}. {state}",
        remedy=f"Read its log, and fix the cause."
        f" Then dismiss this problem, or it ends {CALM_MS // 60_000} minutes after the last crash.",
        since_ms=since_ms,
        count=len(crashes),
        services=[service],
        readers=[(link["group"], link["topic"]) for link in links if link["group"] in groups],
        fingerprint=str(last.seen_ms),
    )
