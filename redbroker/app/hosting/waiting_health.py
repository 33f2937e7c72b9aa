"""The entries of `app.health()` for runners that do not exist yet, because the app waits for Redis.

They have the keys of runners that are joining. As in a stall, the lag is unknown, and so is never reported as 0.
"""

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from redbroker.base.progress import RERUN_CAUSES

if TYPE_CHECKING:
    from redbroker.app.handlers.subscription import Subscription


def describe_waiting_subscriptions(subscriptions: Iterable[Subscription], waited_s: float) -> list[dict[str, Any]]:
    """Return the entry `subscriptions` for an app that has waited for `waited_s`."""
    return [
        _describe_subscription(subscription.topic.name, subscription.group, waited_s) for subscription in subscriptions
    ]


def describe_joining_runner() -> dict[str, Any]:
    """Return the keys that all runners share."""
    return {"state": "joining", "stalls": [], "reruns": dict.fromkeys(RERUN_CAUSES, 0)}


def describe_joining_calls() -> dict[str, Any]:
    """Return the keys that subscriptions and queues share."""
    counts = dict.fromkeys(("partitions", "handled", "retried", "dead", "inbox_skipped", "outages"), 0)
    return {**describe_joining_runner(), **counts, "outage": None, "timed_out_calls": []}


def _describe_subscription(topic: str, group: str, waited_s: float) -> dict[str, Any]:
    return {
        "topic": topic,
        "group": group,
        **describe_joining_calls(),
        "lag_records": 1,
        "lag_s": waited_s,
        "in_flight": 0,
        "held_back": 0,
        "waiting_key_s": 0.0,
        "oldest_s": 0.0,
        "skipped": 0,
        "unhandled": 0,
    }
