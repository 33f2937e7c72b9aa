"""Streams whose results depend on the order of time, and the same results in a few lines of Python.

A flow gets `stream`, which returns the records of the kind "a" or "b" by key. Its model gets all records in the order
of time. Records with the key `END` come last, and only end the time.
"""

from __future__ import annotations

import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import timedelta
from itertools import takewhile
from typing import Any, NamedTuple

import orjson

from redbroker import RedBroker, tumbling

WITHIN_MS = 12_000
WITHIN = timedelta(milliseconds=WITHIN_MS)
END = "end"


class Event(NamedTuple):
    """One record. Its key does not decide about its partition, so the app must send it to another one."""

    time_ms: int
    kind: str
    partition: int
    key: str

    @property
    def value(self) -> list[Any]:
        return [self.key, self.time_ms]


Flow = Callable[[RedBroker, Callable[[str], Any]], Any]
Model = Callable[[Sequence[Event]], Iterator[Any]]


def join(how: Any) -> Flow:
    def build(app: RedBroker, stream: Callable[[str], Any]) -> Any:
        return stream("a").join(stream("b"), lambda one, two: [one, two], within=WITHIN, how=how)

    return build


def pairs(how: str) -> Model:
    def model(events: Sequence[Event]) -> Iterator[Any]:
        met = set()
        for place, one in enumerate(events):
            near = takewhile(lambda each: each.time_ms <= one.time_ms + WITHIN_MS, events[place + 1 :])  # noqa: B023
            for two in near:
                if one.key == two.key and one.kind != two.kind:
                    met |= {one, two}
                    yield [one.value, two.value] if one.kind == "a" else [two.value, one.value]
        for each in events:
            if each not in met and each.key != END:
                if each.kind == "a" and how != "inner":
                    yield [each.value, None]
                if each.kind == "b" and how == "outer":
                    yield [None, each.value]

    return model


def rows(app: RedBroker, stream: Callable[[str], Any]) -> Any:
    return stream("a").join(stream("b").to_table(), lambda value, row: [value, row], how="left")


def latest_rows(events: Sequence[Event]) -> Iterator[Any]:
    known: dict[str, Any] = {}
    for each in events:
        if each.kind == "b":
            known[each.key] = each.value
        else:
            yield [each.value, known.get(each.key)]


def visits(app: RedBroker, stream: Callable[[str], Any]) -> Any:
    """What each key did until it paused. Timers end a visit."""

    def add(value: Any, ctx: Any) -> None:
        ctx.state = [*(ctx.state or []), value[1]]
        ctx.set_timer(ctx.timestamp_ms + WITHIN_MS)

    def end(key: str, ctx: Any) -> None:
        ctx.forward([key, ctx.state])
        ctx.state = None

    return stream("a").merge(stream("b")).process(add, on_timer=end)


def pauses(events: Sequence[Event]) -> Iterator[Any]:
    found: defaultdict[str, list[int]] = defaultdict(list)
    for each in events:
        times_ms = found[each.key]
        if times_ms and each.time_ms >= times_ms[-1] + WITHIN_MS:
            yield [each.key, times_ms[:]]
            times_ms.clear()
        times_ms.append(each.time_ms)
    yield from ([key, times_ms] for key, times_ms in found.items() if key != END)


def lists(app: RedBroker, stream: Callable[[str], Any]) -> Any:
    both = stream("a").merge(stream("b")).map(lambda value: [value[1]])
    return both.group_by_key().reduce(lambda before, more: before + more).to_stream()


def growing_lists(events: Sequence[Event]) -> Iterator[Any]:
    found: defaultdict[str, list[int]] = defaultdict(list)
    for each in events:
        found[each.key].append(each.time_ms)
        yield found[each.key][:]


def windows(app: RedBroker, stream: Callable[[str], Any]) -> Any:
    """The windows of all keys, in the order in which they end, through a second internal topic."""
    counted = stream("a").merge(stream("b")).group_by_key().windowed_by(tumbling(WITHIN)).final()
    latest = counted.aggregate(lambda: 0, lambda value, latest: max(latest, value[1]))
    return latest.map(lambda latest: [latest]).group_by(lambda _: "all").reduce(lambda one, two: one + two).to_stream()


def growing_windows(events: Sequence[Event]) -> Iterator[Any]:
    found = {(each.key, each.time_ms // WITHIN_MS): each.time_ms for each in events if each.key != END}
    times_ms = sorted(found.values())
    yield from (times_ms[:count] for count in range(1, len(times_ms) + 1))


def regrouped(app: RedBroker, stream: Callable[[str], Any]) -> Any:
    """Counts of a join, whose results without a partner come after later ones. Their group has only the last count."""
    joined = stream("a").join(stream("b"), lambda one, two: one, within=WITHIN, grace=5 * WITHIN, how="left")
    counts = joined.group_by_key().count()
    rows = counts.group_by(lambda key, count: key).aggregate(
        list, lambda count, row: [*row, count], lambda count, row: [each for each in row if each != count]
    )
    return rows.to_stream().filter(lambda key, row: key != END).map(lambda key, row: [key, *row])


def last_counts(events: Sequence[Event]) -> Iterator[Any]:
    counts = Counter(one[0] for one, _ in pairs("left")(events) if one[0] != END)
    yield from ([key, count] for key, total in counts.items() for count in range(1, total + 1))


FLOWS: dict[str, tuple[Flow, Model]] = {
    "inner join": (join("inner"), pairs("inner")),
    "left join": (join("left"), pairs("left")),
    "outer join": (join("outer"), pairs("outer")),
    "rows of a table": (rows, latest_rows),
    "timers": (visits, pauses),
    "reduce": (lists, growing_lists),
    "windows, and again by another key": (windows, growing_windows),
    "counts of a left join, grouped again": (regrouped, last_counts),
}


# --- several flows in one app ----------------------------------------------------------------------------------------


CHECKED = {"joined": "left join", "rows": "rows of a table", "visits": "timers"}
"""The flows of `add_flows`, by the topic of their results."""


def add_flows(app: RedBroker, topic: str, partitions: int) -> None:
    """Let an app process the records of a topic in several ways."""
    events = app.stream(topic, partitions=partitions)

    def stream(kind: str) -> Any:
        some = events.filter(lambda value: value[2] == kind).map(lambda value: value[:2])
        return some.select_key(lambda value: value[0])

    for output, name in CHECKED.items():
        FLOWS[name][0](app, stream).to(output)


def flows_app(storage: str | None = None) -> RedBroker:
    """An app that has only `add_flows`. `python -m tests.support.stream_models URL` runs a process of it."""
    app = RedBroker(storage, application_id="flows", session_timeout_ms=6_000)
    add_flows(app, "events", partitions=4)
    return app


def expected_results(events: Iterable[Event]) -> dict[str, Counter[str]]:
    """What each output of `add_flows` must have, without the records that end the time."""
    by_key = defaultdict[str, list[Event]](list)
    for each in sorted(events):
        by_key[each.key].append(each)
    by_key.pop(END, None)
    return {
        output: Counter(orjson.dumps(each).decode() for some in by_key.values() for each in FLOWS[name][1](some))
        for output, name in CHECKED.items()
    }


if __name__ == "__main__":
    flows_app(sys.argv[1]).run()
