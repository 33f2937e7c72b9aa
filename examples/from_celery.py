"""Moves the jobs that wait in Celery's Redis to functions of RedBroker. Stop Celery's workers first.

python -m examples.from_celery redis://localhost:6379/0 celery mails      # Celery's broker, and its queues

A job is stored here before it is removed there, so you can stop the script and run it again. What it cannot move stays.
"""

# kombu and redis lack annotations.
# pyright: reportUnknownMemberType=false, reportUnknownArgumentType=false

import base64
import json
import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

from kombu.utils.json import loads  # Celery's JSON, with its dates, decimals and UUIDs
from redis import Redis

from redbroker import RedBroker

app = RedBroker()  # import your own app and functions instead
mails = app.queue("mails")


@mails.function
def welcome(address: str, language: str = "en") -> None:
    """Was a task of Celery."""
    print("welcome,", address, language)


FUNCTIONS = {"shop.tasks.welcome": welcome}  # by the name of the task
# global_keyprefix and sep, if your broker_transport_options have them
PREFIX = ""
SEP = "\x06\x16"


def move(celery: Any, queues: Sequence[str], functions: Mapping[str, Any]) -> Counter[str]:
    """Move all jobs of these queues. Returns how many were moved, and why others stay."""
    counts = Counter[str]()
    for tag, entry in celery.hscan_iter(f"{PREFIX}unacked"):  # a worker had them when it died, also those with an ETA
        message, _, route = json.loads(entry)
        outcome = send(json.dumps(message), functions) if route in queues else f"stays: a worker of {route} has it"
        counts[outcome] += 1
        if not outcome.startswith("stays"):
            celery.pipeline().hdel(f"{PREFIX}unacked", tag).zrem(f"{PREFIX}unacked_index", tag).execute()
    for key in [f"{PREFIX}{name}{SEP}{level}" if level else PREFIX + name for name in queues for level in range(10)]:
        left = 0
        for _ in range(celery.llen(key)):
            if (message := celery.lindex(key, -1 - left)) is None:
                break
            counts[outcome := send(message, functions)] += 1
            if outcome.startswith("stays"):
                left += 1
            else:
                celery.lrem(key, -1, message)
    return counts


def send(text: str | bytes, functions: Mapping[str, Any]) -> str:
    """Send one job. With its id as `unique`, it is stored once, even if the script was stopped right after this."""
    try:
        message = json.loads(text)
        headers = message["headers"]
        task = message["headers"]["task"]
        if task not in functions:
            return f"stays: FUNCTIONS has no {task}"
        if message["content-type"] != "application/json" or headers.get("compression"):
            return f"stays: {task} is not plain JSON"
        args, kwargs, following = loads(base64.b64decode(message["body"]))
        if any(following.values()):
            return f"stays: {task} has a chain, chord or callback"
        expires = datetime.fromisoformat(headers["expires"]) if headers.get("expires") else None
        if expires and expires < datetime.now(UTC):
            return f"expired: {task}"
        at = datetime.fromisoformat(headers["eta"]) if headers.get("eta") else None
        functions[task].options(at=at, expires=expires, unique=headers["id"]).blocking.send(*args, **kwargs)
    except (KeyError, TypeError, ValueError) as error:  # no task, or its arguments do not fit
        return f"stays: {error!r}"
    return f"moved: {task}"


if __name__ == "__main__":
    outcomes = move(Redis.from_url(sys.argv[1]), sys.argv[2:] or ["celery"], FUNCTIONS)
    for name, count in sorted(outcomes.items()):
        print(count, name)
    sys.exit(any(name.startswith("stays") for name in outcomes))
