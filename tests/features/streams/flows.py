"""Fixed streams whose results depend on the order of time. The model in `results/` says what they must give.

Records with the key `END` come last, and only end the time.
"""

import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

import orjson

from redbroker import RedBroker, tumbling
from tests.features.streams.results.operations import (
    Row,
    Windows,
    collect_until_quiet,
    collect_updates,
    collect_windows,
    keep_last,
    pair_streams,
    pair_with_table,
)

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


class Flow(NamedTuple):
    """Some operations on the records of the kinds "a" and "b".

    declare   adds them to `stream(kind)`, which has the records of a kind by key
    expect    returns the values of their results for the rows of both kinds
    """

    declare: Callable[[Callable[[str], Any]], Any]
    expect: Callable[[list[Row], list[Row]], list[Any]]

    def list_results(self, events: Iterable[Event]) -> list[str]:
        """Return the expected values as JSON. The events must be in the order of time, and without `END`."""
        rows: dict[str, list[Row]] = {"a": [], "b": []}
        for event in events:
            rows[event.kind].append(Row(event.key, tuple(event.value), event.time_ms))
        return [orjson.dumps(value).decode() for value in self.expect(rows["a"], rows["b"])]


def list_times(values: list[tuple[str, int]]) -> list[int]:
    return [time_ms for _, time_ms in values]


def declare_join(how: str, stream: Callable[[str], Any]) -> Any:
    return stream("a").join(stream("b"), lambda one, two: [one, two], within=WITHIN, grace="0s", how=how)


def expect_join(how: str, a: list[Row], b: list[Row]) -> list[Any]:
    return [row.value for row in pair_streams(a, b, how=how, before_ms=WITHIN_MS, after_ms=WITHIN_MS)]


def declare_rows(stream: Callable[[str], Any]) -> Any:
    return stream("a").join(stream("b").to_table(), lambda value, row: [value, row], how="left")


def expect_rows(a: list[Row], b: list[Row]) -> list[Any]:
    return [row.value for row in pair_with_table(a, keep_last(b), how="left")]


def declare_visits(stream: Callable[[str], Any]) -> Any:
    """What each key did until it paused. Timers end a visit."""

    def add(value: Any, ctx: Any) -> None:
        ctx.state = [*(ctx.state or []), value[1]]
        ctx.set_timer(ctx.timestamp_ms + WITHIN_MS)

    def end(key: str, ctx: Any) -> None:
        ctx.forward([key, ctx.state])
        ctx.state = None

    return stream("a").merge(stream("b")).process(add, on_timer=end)


def expect_visits(a: list[Row], b: list[Row]) -> list[Any]:
    return [[visit.key, list_times(visit.value)] for visit in collect_until_quiet(a + b, WITHIN_MS)]


def declare_lists(stream: Callable[[str], Any]) -> Any:
    both = stream("a").merge(stream("b")).map(lambda value: [value[1]])
    return both.group_by_key().reduce(lambda before, more: before + more).to_stream()


def expect_lists(a: list[Row], b: list[Row]) -> list[Any]:
    return [list_times(update.value) for update in collect_updates(a + b)]


def declare_windows(stream: Callable[[str], Any]) -> Any:
    """The windows of all keys, in the order in which they end, through a second internal topic."""
    counted = stream("a").merge(stream("b")).group_by_key().windowed_by(tumbling(WITHIN, grace="0s")).final()
    latest = counted.aggregate(lambda: 0, lambda value, latest: max(latest, value[1]))
    return latest.map(lambda latest: [latest]).group_by(lambda _: "all").reduce(lambda one, two: one + two).to_stream()


def expect_windows(a: list[Row], b: list[Row]) -> list[Any]:
    windows = collect_windows(a + b, Windows("tumbling", WITHIN_MS))
    latest = [Row("all", max(list_times(window.value)), window.ms) for window in windows]
    return [update.value for update in collect_updates(latest)]


def declare_regrouped(stream: Callable[[str], Any]) -> Any:
    """Counts of a join, whose results without a partner come after later ones. Their group has only the last count."""
    joined = stream("a").join(stream("b"), lambda one, two: one, within=WITHIN, grace=5 * WITHIN, how="left")
    counts = joined.group_by_key().count()
    rows = counts.group_by(lambda key, count: key).aggregate(
        list,
        lambda count, row: [*row, count],
        lambda count, row: [other for other in row if other != count],
    )
    return rows.to_stream().filter(lambda key, row: key != END).map(lambda key, row: [key, *row])


def expect_regrouped(a: list[Row], b: list[Row]) -> list[Any]:
    joined = pair_streams(a, b, how="left", before_ms=WITHIN_MS, after_ms=WITHIN_MS)
    return [[update.key, len(update.value)] for update in collect_updates(joined)]


FLOWS = {
    "inner join": Flow(partial(declare_join, "inner"), partial(expect_join, "inner")),
    "left join": Flow(partial(declare_join, "left"), partial(expect_join, "left")),
    "outer join": Flow(partial(declare_join, "outer"), partial(expect_join, "outer")),
    "rows of a table": Flow(declare_rows, expect_rows),
    "timers": Flow(declare_visits, expect_visits),
    "reduce": Flow(declare_lists, expect_lists),
    "windows, and again by another key": Flow(declare_windows, expect_windows),
    "counts of a left join, grouped again": Flow(declare_regrouped, expect_regrouped),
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
        FLOWS[name].declare(stream).to(output)


def flows_app(storage: str | None = None) -> RedBroker:
    """An app that has only `add_flows`. `python -m tests.features.streams.flows URL` runs a process of it."""
    app = RedBroker(storage, application_id="flows", session_timeout_ms=6_000)
    add_flows(app, "events", partitions=4)
    return app


def expected_results(events: Iterable[Event]) -> dict[str, Counter[str]]:
    """What each output of `add_flows` must have, without the records that end the time."""
    by_key = defaultdict[str, list[Event]](list)  # the joins of the model take quadratic time
    for event in sorted(events):
        by_key[event.key].append(event)
    by_key.pop(END, None)
    return {
        output: Counter(value for group in by_key.values() for value in FLOWS[name].list_results(group))
        for output, name in CHECKED.items()
    }


if __name__ == "__main__":
    flows_app(sys.argv[1]).run()
