"""The entries of `app.health()` for runners that do not exist yet, because the app waits for Redis.

They have the keys of runners that are joining. As in a stall, the lag is unknown, and so is never reported as 0.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from redbroker.base.progress import RERUN_CAUSES

if TYPE_CHECKING:
    from redbroker.app.declarations.declarations import Declarations


def describe_waiting_runners(declared: Declarations, queues: Iterable[str], waited_s: float) -> dict[str, Any]:
    """Return `subscriptions`, `queues` and `streams` for an app that has waited for `waited_s`."""
    subscriptions = [
        _describe_subscription(subscription.topic.name, subscription.group, waited_s)
        for subscription in declared.subscriptions
    ]
    return {
        "subscriptions": subscriptions,
        "queues": [_describe_queue(queue, waited_s) for queue in queues],
        "streams": _describe_streams(declared.application_id, waited_s) if declared.has_streams else None,
    }


def _describe_runner() -> dict[str, Any]:
    return {"state": "joining", "stalls": [], "reruns": dict.fromkeys(RERUN_CAUSES, 0)}


def _describe_calls() -> dict[str, Any]:
    """Return the keys that subscriptions and queues share."""
    counts = dict.fromkeys(("partitions", "handled", "retried", "dead", "inbox_skipped", "outages"), 0)
    return {**_describe_runner(), **counts, "outage": None, "timed_out_calls": []}


def _describe_subscription(topic: str, group: str, waited_s: float) -> dict[str, Any]:
    return {
        "topic": topic,
        "group": group,
        **_describe_calls(),
        "lag_records": 1,
        "lag_s": waited_s,
        "in_flight": 0,
        "held_back": 0,
        "waiting_key_s": 0.0,
        "oldest_s": 0.0,
        "skipped": 0,
        "unhandled": 0,
    }


def _describe_queue(queue: str, waited_s: float) -> dict[str, Any]:
    return {
        "queue": queue,
        **_describe_calls(),
        "waiting": 1,
        "oldest_waiting_s": waited_s,
        "running": 0,
        "awaiting_results": 0,
        "oldest_running_s": 0.0,
        "at_limit": False,
        "expired": 0,
        "results_dropped": 0,
        "functions": [],
    }


def _describe_streams(application_id: str, waited_s: float) -> dict[str, Any]:
    return {
        "application": application_id,
        **_describe_runner(),
        "problem": None,
        "tasks": 0,
        "lag_records": 1,
        "lag_s": waited_s,
        "undelivered": 0,
        "commits": 0,
        "stream_time_ms": {},
        "operations": {},
        "stores": {},
    }
