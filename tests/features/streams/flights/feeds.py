"""The ways in which the same records reach an app: when they are written, and where their times are."""

from collections import defaultdict
from collections.abc import Collection
from itertools import product
from typing import NamedTuple

from tests.features.streams.flights.data import (
    DAY_MS,
    END_MS,
    EVENT_TOPICS,
    FIRST_MS,
    HOUR_MS,
    MINUTE_MS,
    REFERENCE_TOPICS,
    Record,
    load_records,
)

AGES_MS = {"today": 0, "week": 10 * DAY_MS, "year": 365 * DAY_MS}
"""How old the first event is. After `week`, the last event is older than the default retention, too."""
BEHIND_MS = 20 * MINUTE_MS
BEHIND_TOPICS = ("weather", "landings")
ROUND_MS = 2 * HOUR_MS
ROUND_OFFSET_MS = 15 * MINUTE_MS
"""The producers write at a quarter past every other hour. So one that is behind has not finished the hour before."""
LATE_LOAD_ROUND = 7
"""With `after`, a live app gets its reference data in this round: in the afternoon of the first day."""
EDIT_ROUND = 17
"""In this round, a plane without flights is added. That must change no other result."""
LAST_ROUND = (END_MS - FIRST_MS) // ROUND_MS + 1


class Feed(NamedTuple):
    """One way to write the records.

    pace    `backlog`: all are written before the app runs. `live`: it runs, and gets new events every two hours
    age     one of `AGES_MS`
    times   `value`: the app reads event times with `timestamp=`. `record`: they are the timestamps of the records
    order   `before` or `after`: when the reference data is loaded, compared with the first events. `behind`: as
            `before`, and the `BEHIND_TOPICS` are written `BEHIND_MS` later than the flights
    """

    pace: str
    age: str
    times: str
    order: str

    def __str__(self) -> str:
        return "-".join(self)

    def applies_to(self, topics: Collection[str]) -> bool:
        """Return whether this feed differs from the one with `before`, for a program that reads these topics."""
        if self.order == "after":
            return any(topic in REFERENCE_TOPICS for topic in topics)
        if self.order == "behind":
            return "flights" in topics and any(topic in BEHIND_TOPICS for topic in topics)
        return True


PACES_AND_AGES = (("backlog", "week"), ("backlog", "year"), ("live", "today"), ("live", "week"), ("live", "year"))
FEEDS = tuple(
    Feed(pace, age, times, order)
    for (pace, age), times, order in product(PACES_AND_AGES, ("value", "record"), ("before", "after", "behind"))
)
Rounds = dict[int, list[Record]]
"""The records that are written together, by the number of their round."""


def plan_rounds(feed: Feed, topics: Collection[str], start_ms: int) -> Rounds:
    """Return what is written to these topics, in this order, if the feed begins at the time `start_ms`."""
    shift_ms = start_ms - AGES_MS[feed.age] - FIRST_MS
    shift_ms -= shift_ms % HOUR_MS
    rounds = defaultdict(list)
    for topic in REFERENCE_TOPICS:
        if topic in topics:
            rounds[choose_load_round(feed)] += load_records()[topic]
    if "planes" in topics and feed.order != "after":
        rounds[EDIT_ROUND].append(rounds[0].pop(rounds[0].index(load_records()["planes"][-1])))
    events = [event for topic in EVENT_TOPICS if topic in topics for event in load_records()[topic]]
    for event in sorted(events, key=lambda event: event.value["ms"]):
        shifted_value = {**event.value, "ms": event.value["ms"] + shift_ms}
        rounds[choose_event_round(feed, event)].append(event._replace(value=shifted_value))
    return dict(sorted(rounds.items()))


def choose_load_round(feed: Feed) -> int:
    if feed.order != "after":
        return 0
    return LATE_LOAD_ROUND if feed.pace == "live" else LAST_ROUND + 1


def choose_event_round(feed: Feed, event: Record) -> int:
    ready_ms = event.value["ms"] - FIRST_MS
    if feed.order == "behind" and event.topic in BEHIND_TOPICS:
        ready_ms += BEHIND_MS
    return (ready_ms - ROUND_OFFSET_MS) // ROUND_MS + 1
