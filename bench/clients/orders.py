"""The records of the stream benchmarks, and their right answers. It imports nothing else of the project.

Orders are JSON of 106 bytes. There is one per millisecond, and the 1,000 users take turns. So each user has one order
per second, and 20 in each window of 20 s. One last order per partition, much later, closes all windows.

    map       {"user": "u007", "cents": 1200}      one per order
    handler, exactly_once                          the same with a handler
    count     1, 2, 3 …                            for each order, the number of orders of its user
    window    20                                   once per user and window
"""

import json
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

USERS = 1_000
WINDOW_MS = 20_000
FIRST_MS = int(time.time() * 1000) // WINDOW_MS * WINDOW_MS - 3_600_000  # brokers delete what is old
LAST_MS = FIRST_MS + 1_800_000
PER_WINDOW = WINDOW_MS // USERS
CLOSING = "end"


class Order(NamedTuple):
    """One record. `key` is the user."""

    key: bytes
    value: bytes
    time_ms: int


def orders(count: int) -> Iterator[Order]:
    """The orders, without those that close the windows."""
    for number in range(count):
        user = f"u{number % USERS:03}"
        time_ms = FIRST_MS + number
        order = {
            "user": user,
            "amount": number % 90 + 10,
            "time": time_ms,
            "country": "de",
            "note": "two of the red ones, now",
        }
        yield Order(user.encode(), json.dumps(order).encode(), time_ms)


def warm_up_orders() -> list[Order]:
    """Two orders before all others. Every job has a result for them."""
    return [_border(FIRST_MS - 2 * WINDOW_MS), _border(FIRST_MS - WINDOW_MS)]


def closing_order() -> Order:
    """The order that closes the windows of a partition."""
    return _border(LAST_MS)


def _border(time_ms: int) -> Order:
    order = {"user": CLOSING, "amount": 0, "time": time_ms}
    return Order(CLOSING.encode(), json.dumps(order).encode(), time_ms)


def expected(job: str, count: int) -> int:
    """The number of results."""
    return count // PER_WINDOW if job == "window" else count


def check(job: str, count: int, results: Iterable[tuple[str, Any]]) -> None:
    """Raise AssertionError if the results of a job, as (key, value) in the order of each partition, are wrong.

    RedBroker's keys of windows are `u007@1700000000000/1700000020000`.
    """
    found: defaultdict[str, list[Any]] = defaultdict(list)
    for key, value in results:
        if not key.startswith(CLOSING):
            found[key.partition("@")[0]].append(value)
    right: defaultdict[str, list[Any]] = defaultdict(list)
    for number in range(count):
        user = f"u{number % USERS:03}"
        if job in ("map", "handler", "exactly_once"):
            right[user].append({"user": user, "cents": (number % 90 + 10) * 100})
        elif job == "count":
            right[user].append(number // USERS + 1)
        elif number % WINDOW_MS < USERS:
            right[user].append(PER_WINDOW)
    wrong = [user for user in right.keys() | found.keys() if right[user] != found[user]]
    if wrong:
        user = min(wrong)
        raise AssertionError(
            f"{job}: {len(wrong)} of {len(right)} users have wrong results; {user}: {len(found[user])} instead of"
            f" {len(right[user])}, the first are {found[user][:3]}"
        )
