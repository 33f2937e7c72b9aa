"""What a drawn program can use, and what can happen to it. Add each new job option to `OPTIONS`."""

import itertools
import random
from collections.abc import Collection, Sequence
from typing import Any

from redbroker import Retry

OPTIONS: dict[str, dict[str, dict[str, Any]]] = {
    "delay": {"send": {"delay": 2}},
    "expires": {"send": {"expires": 1.5}},
    "function_expires": {"function": {"expires": 6}},
    "unique": {"send": {"unique_until": "end"}},
    "unique_until": {"send": {"unique_until": "start"}},
    "priority": {"queue": {"priorities": True}},
    "partitions": {"queue": {"partitions": 3}},
    "per_key": {"function": {"max_running_per_key": 1}},
    "queue_per_key": {"queue": {"max_running_per_key": 1}},
    "max_running": {"function": {"max_running": 2}},
    "queue_max_running": {"queue": {"max_running": 3}},
    "rate": {"function": {"rate": "2/s"}},
    "queue_rate": {"queue": {"rate": "3/s"}},
    "retry": {"function": {"retry": Retry(attempts=3, backoff_s=0.5)}},
    "outage_on": {"function": {"retry": Retry(attempts=3, backoff_s=0.5, outage_on=(ConnectionError,))}},
    "result": {"function": {"result": True}},
    "queue_defaults": {"queue": {"result": True, "expires": 8}},
    "queue_timeout": {"queue": {"timeout_s": 3}},
    "timeout": {"function": {"timeout_s": 4}},
    "send_timeout": {"send": {"timeout_s": 5}},
    "dlq": {"queue": {"dlq": "failed-jobs"}},
    # `Service` and `Program` look for these names.
    "on_failure": {},
    "schedule": {},
    "skip_if_busy": {},
    "member": {},
    "final": {},
    "awaits_result": {},
    "polls_status": {},
    "outbox": {},
    "burst": {},
    "own_process": {"function": {"own_process": True}},
    "soft_timeout": {"function": {"own_process": True, "soft_timeout_s": 2, "timeout_s": 4}},
}
"""The arguments of `app.queue`, of `queue.function` and of `options` for each name."""
VIRTUAL_OPTIONS = [name for name in OPTIONS if name not in ("own_process", "soft_timeout")]
"""Virtual time does not wait for a child process."""
EVENTS = ("nothing", "deploy", "downtime", "add_limits", "remove_limits", "pause", "cancel", "run", "redrive")
LIMITS = ("rate", "max_running", "max_running_per_key")


def collect_arguments(names: Collection[str], level: str) -> dict[str, Any]:
    """Return what these options pass to the "queue", the "function" or a "send"."""
    arguments: dict[str, Any] = {}
    for name, levels in OPTIONS.items():
        if name in names:
            arguments |= levels.get(level, {})
    return arguments


def cover_pairs(names: Sequence[str], size: int, seed: str) -> list[list[str]]:
    """Return few groups of `size` names, so that any two names are together in one of them."""
    rng = random.Random(seed)
    missing = set(itertools.permutations(names, 2))
    groups = []
    while missing:
        group = list(rng.choice(sorted(missing)))
        while len(group) < size:
            gains = {name: sum((name, other) in missing for other in group) for name in names if name not in group}
            group.append(max(gains, key=gains.__getitem__))
        missing -= set(itertools.permutations(group, 2))
        groups.append(sorted(group))
    return groups
