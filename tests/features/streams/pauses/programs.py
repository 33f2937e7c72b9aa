"""Programs whose results depend on time, each with its query, and how long they wait for a silent partition.

A result names the events that it was made of, so a difference shows which ones are missing. A row of a query is the
key, the start and end of the window if there is one, and these ids. The id of a joined pair is like `s7+r12`.

Durations are in *units*: hours for old events, and seconds for live ones.
"""

from collections.abc import Callable, Iterator
from functools import partial
from itertools import product
from operator import itemgetter
from typing import Any, NamedTuple

from redbroker import KeyContext, RedBroker, Stream, Table, hopping, session, sliding, tumbling

Value = dict[str, Any]
OUTPUT = "results"
LATE = "late"
IDLE_S = 30
LONG_WAIT_S = 900
SHORT_WAIT_S = 10
SILENCE_UNITS = 18


class Program(NamedTuple):
    """An app and its query.

    kind      a kind of window, `join`, or `ordered` (`process`, `to_table`). It decides what a late record changes
    waiters   where results wait for the time: `source` is right on one topic, and `behind` is anywhere else
    """

    name: str
    topics: tuple[str, ...]
    declare: Callable[[Builder], Stream | Table]
    query: str
    kind: str
    waiters: tuple[str, ...]
    mixes_partitions: bool = False
    """Whether it depends on the order of records from several partitions. Live, that takes `strict_order`."""
    accepts_idle: bool = True


def list_waits_s(program: Program, *, has_idle: bool) -> list[int]:
    """Return how long the steps of a program wait for a silent partition.

    Pauses below the shortest wait must lose nothing. After the longest wait, all results must come.
    """
    if has_idle and program.accepts_idle:
        return [IDLE_S]
    if program.kind == "join":
        return [SHORT_WAIT_S]
    if not program.waiters:
        return [LONG_WAIT_S]
    return [LONG_WAIT_S if waiter == "source" else SHORT_WAIT_S for waiter in program.waiters]


def merge_ids(first: Value, second: Value) -> Value:
    return {"ids": first["ids"] + second["ids"]}


def make_pair(sale: Value | None, refund: Value | None) -> Value:
    events = [event for event in (sale, refund) if event is not None]
    return {"ids": ["+".join(event["ids"][0] for event in events)], "region": events[0]["region"]}


class Builder:
    """Declares the steps of programs, with the durations that fit a feed."""

    def __init__(self, app: RedBroker, *, unit_ms: int, grace_units: int, has_idle: bool) -> None:
        self._app = app
        self._unit_ms = unit_ms
        self._grace = self._format_units(grace_units)
        self._idle = f"{IDLE_S}s" if has_idle else None

    def _format_units(self, count: int) -> str:
        return f"{count * self._unit_ms}ms"

    def _read(self, topic: str) -> Stream:
        return self._app.stream(topic, timestamp=itemgetter("ms"))

    def _collect(self, events: Stream, *, kind: str, by: str, is_final: bool, units: int = 4) -> Any:
        size = self._format_units(units)
        half = self._format_units(units // 2)
        windows = {
            "tumbling": tumbling(size, grace=self._grace),
            "hopping": hopping(size, half, grace=self._grace),
            "sliding": sliding(half, grace=self._grace),
            "session": session(half, grace=self._grace),
        }
        windowed = group(events, by).windowed_by(windows[kind], idle=self._idle, late=LATE)
        if is_final:
            windowed = windowed.final()
        return windowed.reduce(merge_ids)

    def declare_windows(self, **options: Any) -> Stream | Table:
        return self._collect(self._read("sales"), **options)

    def declare_nested(self, *, by: str) -> Stream:
        results = self.declare_windows(kind="tumbling", by=by, is_final=True)
        labelled = results.map(lambda result: {**result, "country": "all"})
        return self._collect(labelled, kind="tumbling", by="country", is_final=True, units=12)

    def declare_merge(self, **options: Any) -> Stream | Table:
        return self._collect(self._read("sales").merge(self._read("refunds")), kind="tumbling", **options)

    def declare_lookup(self, *, is_final: bool) -> Stream | Table:
        joined = self._read("sales").join(self._app.table("stores"), lambda sale, store: {"ids": sale["ids"], **store})
        return self._collect(joined, kind="tumbling", by="region", is_final=is_final)

    def declare_join(self, *, how: str, by: str) -> Stream:
        sales = self._read("sales")
        refunds = self._read("refunds")
        if by != "key":
            sales = sales.select_key(lambda sale: sale[by])
            refunds = refunds.select_key(lambda refund: refund[by])
        return sales.join(refunds, make_pair, how=how, within=self._format_units(1), grace=self._grace, idle=self._idle)

    def declare_joined_windows(self, *, how: str, is_final: bool) -> Stream | Table:
        return self._collect(self.declare_join(how=how, by="key"), kind="tumbling", by="region", is_final=is_final)

    def declare_timers(self, *, by: str) -> Stream:
        def restart_timer(sale: Value, ctx: KeyContext) -> None:
            ctx.state = sale
            ctx.set_timer(ctx.timestamp_ms + SILENCE_UNITS * self._unit_ms)

        grouped = group(self._read("sales"), by)
        return grouped.process(restart_timer, on_timer=lambda key, ctx: ctx.forward(ctx.state), idle=self._idle)

    def declare_gaps(self, *, by: str) -> Stream:
        def pair_with_previous(sale: Value, ctx: KeyContext) -> None:
            ctx.forward(make_pair(ctx.state, sale))
            ctx.state = sale

        return group(self._read("sales"), by).process(pair_with_previous, idle=self._idle)

    def declare_latest(self) -> Table:
        return self._read("sales").select_key(lambda sale: sale["region"]).to_table()


def group(events: Stream, by: str) -> Any:
    """Group by the key or a field. `twice` groups by the region, behind another internal topic."""
    if by == "twice":
        return group(events.select_key(lambda event: event["ids"][0]).repartition(), "region")
    return events.group_by_key() if by == "key" else events.group_by(lambda event: event[by])


# --- queries ---------------------------------------------------------------------------------------------------------

WINDOW_QUERIES = {
    "tumbling": "SELECT k, ms - ms % {size}, ms - ms % {size} + {size}, group_concat(id) FROM input GROUP BY 1, 2",
    "hopping": """
        SELECT k, start, start + {size}, group_concat(id) FROM (
            SELECT *, ms - ms % {half} - back AS start FROM input, (SELECT 0 AS back UNION SELECT {half})
        ) GROUP BY 1, 2""",
    "sliding": """
        SELECT k, start, start + {half}, group_concat(id)
        FROM (SELECT k, ms - {half} AS start FROM input UNION SELECT k, ms + 1 FROM input) JOIN input USING (k)
        WHERE ms BETWEEN start AND start + {half} GROUP BY 1, 2""",
    "session": """
        SELECT k, min(ms), max(ms), group_concat(id) FROM (
            SELECT *, total(is_new) OVER (PARTITION BY k ORDER BY ms) AS number FROM (
                SELECT *, ms - lag(ms) OVER (PARTITION BY k ORDER BY ms) > {half} AS is_new FROM input
            )
        ) GROUP BY k, number""",
}


def query_windows(source: str, *, by: str, kind: str = "tumbling", units: int = 4) -> str:
    select = WINDOW_QUERIES[kind].format(size=f"({units} * :unit)", half=f"({units // 2} * :unit)")
    return f"WITH input AS (SELECT {by} AS k, ms, id FROM {source}) {select}"


def query_pairs(*, how: str, by: str) -> str:
    condition = f"sales.{by} = refunds.{by} AND abs(sales.ms - refunds.ms) <= :unit"
    query = f"""
        SELECT sales.{by} AS k, sales.region, max(sales.ms, refunds.ms) AS ms, sales.id || '+' || refunds.id AS id
        FROM sales JOIN refunds ON {condition}"""
    alone = f" UNION ALL SELECT {by}, region, ms, id FROM {{}} WHERE NOT EXISTS (SELECT * FROM {{}} WHERE {condition})"
    if how != "inner":
        query += alone.format("sales", "refunds")
    if how == "outer":
        query += alone.format("refunds", "sales")
    return f"({query})"


def query_silences(*, by: str) -> str:
    return f"""
        SELECT {by}, id FROM (SELECT *, lead(ms) OVER (PARTITION BY {by} ORDER BY ms) AS next_ms FROM sales)
        WHERE next_ms IS NULL OR ms + {SILENCE_UNITS} * :unit <= next_ms"""


# --- the programs ----------------------------------------------------------------------------------------------------

SALES = ("sales",)
BOTH = ("sales", "refunds")
GROUPINGS = ("key", "region")
ENDINGS = {"final": True, "running": False}


def list_waiters(*, by: str = "region", is_final: bool = True) -> tuple[str, ...]:
    if not is_final:
        return ()
    return ("source",) if by == "key" else ("behind",)


def make_window_programs() -> Iterator[Program]:
    for kind, by, (ending, is_final) in product(WINDOW_QUERIES, GROUPINGS, ENDINGS.items()):
        yield Program(
            name=f"{kind}-{by}-{ending}",
            topics=SALES,
            declare=partial(Builder.declare_windows, kind=kind, by=by, is_final=is_final),
            query=query_windows("sales", by=by, kind=kind),
            kind=kind,
            waiters=list_waiters(by=by, is_final=is_final),
        )
    for ending, is_final in ENDINGS.items():
        yield Program(
            name=f"tumbling-twice-{ending}",
            topics=SALES,
            declare=partial(Builder.declare_windows, kind="tumbling", by="twice", is_final=is_final),
            query=query_windows("sales", by="region"),
            kind="tumbling",
            waiters=list_waiters(is_final=is_final),
        )
    for by in GROUPINGS:
        yield Program(
            name=f"nested-{by}-final",
            topics=SALES,
            declare=partial(Builder.declare_nested, by=by),
            query=query_windows("sales", by="'all'", units=12),
            kind="tumbling",
            waiters=(*list_waiters(by=by), "behind"),
        )
    for by, (ending, is_final) in product(GROUPINGS, ENDINGS.items()):
        yield Program(
            name=f"merge-{by}-{ending}",
            topics=BOTH,
            declare=partial(Builder.declare_merge, by=by, is_final=is_final),
            query=query_windows("events", by=by),
            kind="tumbling",
            waiters=list_waiters(is_final=is_final),
        )
    for ending, is_final in ENDINGS.items():
        yield Program(
            name=f"lookup-region-{ending}",
            topics=SALES,
            declare=partial(Builder.declare_lookup, is_final=is_final),
            query=query_windows("sales", by="region"),
            kind="tumbling",
            waiters=list_waiters(is_final=is_final),
        )


def make_join_programs() -> Iterator[Program]:
    for how, by in product(("inner", "left", "outer"), GROUPINGS):
        yield Program(
            name=f"join-{how}-{by}",
            topics=BOTH,
            declare=partial(Builder.declare_join, how=how, by=by),
            query=f"SELECT k, id FROM {query_pairs(how=how, by=by)}",
            kind="join",
            waiters=list_waiters(is_final=how != "inner"),
        )
    for how, ending in ("inner", "running"), ("inner", "final"), ("left", "final"):
        yield Program(
            name=f"join-{how}-windows-{ending}",
            topics=BOTH,
            declare=partial(Builder.declare_joined_windows, how=how, is_final=ENDINGS[ending]),
            query=query_windows(query_pairs(how=how, by="key"), by="region"),
            kind="join",
            waiters=list_waiters(is_final=ENDINGS[ending]),
        )


def make_ordered_programs() -> Iterator[Program]:
    for by in "key", "store", "region", "twice":  # `store` equals the key, but passes an internal topic
        yield Program(
            name=f"timer-{by}",
            topics=SALES,
            declare=partial(Builder.declare_timers, by=by),
            query=query_silences(by="region" if by == "twice" else by),
            kind="ordered",
            waiters=list_waiters(by=by),
            mixes_partitions=by in ("region", "twice"),
        )
    for by in "store", "region":
        yield Program(
            name=f"gaps-{by}",
            topics=SALES,
            declare=partial(Builder.declare_gaps, by=by),
            query=f"SELECT {by}, coalesce(lag(id) OVER (PARTITION BY {by} ORDER BY ms) || '+', '') || id FROM sales",
            kind="ordered",
            waiters=list_waiters(),
            mixes_partitions=by == "region",
        )
    yield Program(
        name="latest-region",
        topics=SALES,
        declare=Builder.declare_latest,
        query="SELECT region, id FROM sales WHERE ms IN (SELECT max(ms) FROM sales GROUP BY region)",
        kind="ordered",
        waiters=list_waiters(),
        mixes_partitions=True,
        accepts_idle=False,
    )


PROGRAMS = {
    program.name: program for program in (*make_window_programs(), *make_join_programs(), *make_ordered_programs())
}
