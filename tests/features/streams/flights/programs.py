"""Programs that a data team would write, each with its query.

A row of a query is the key of a result, the start and end of its window if it has one, and the parts of its value.
No program has `idle`, so a final result is due only if the last event has closed its window.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

from redbroker import KeyContext, RedBroker, Stream, Table, hopping, session, tumbling
from tests.features.streams.flights.data import HOUR_MS
from tests.features.streams.flights.database import TIME_ZONE

Value = dict[str, Any]
NO_RECORDS = "SELECT 0"


class Sources:
    """Declares the topics of a program. `timestamp` reads the time of an event; with None, its record has the time."""

    def __init__(self, app: RedBroker, timestamp: Callable[[Value], int] | None) -> None:
        self.app = app
        self.timestamp = timestamp

    def flights(self) -> Stream:
        return self.app.stream("flights", timestamp=self.timestamp)

    def takeoffs(self) -> Stream:
        return self.app.stream("takeoffs", timestamp=self.timestamp)

    def landings(self) -> Stream:
        return self.app.stream("landings", timestamp=self.timestamp)

    def weather(self) -> Table:
        return self.app.table("weather", timestamp=self.timestamp, history="1d")

    def planes(self) -> Table:
        return self.app.table("planes")


class Program(NamedTuple):
    """An app, and the queries for all that it must show.

    declare     returns the stream or table of its results
    results     the query for these results
    late        counts the records that must be counted as late
    unmatched   counts the records that must be counted because they found no row
    too_early   counts those among them whose row was written after the app had processed them
    changes     for a join of tables: counts the changes of its left rows. The manual lets it count each of them as
                unmatched, because the right row may come a moment later. So there `unmatched` is only the minimum
    """

    name: str
    topics: list[str]
    declare: Callable[[Sources], Stream | Table]
    results: str
    late: str = NO_RECORDS
    unmatched: str = NO_RECORDS
    too_early: str = NO_RECORDS
    changes: str = NO_RECORDS


PROGRAMS: dict[str, Program] = {}


def program(topics: str, results: str, **counts: str) -> Callable[[Any], Any]:
    """Add a function to `PROGRAMS`, under its name."""

    def add_program(declare: Callable[[Sources], Stream | Table]) -> Any:
        PROGRAMS[declare.__name__] = Program(declare.__name__, topics.split(), declare, results, **counts)
        return declare

    return add_program


def get_origin(flight: Value) -> str:
    return flight["origin"]


def get_delay(flight: Value) -> int | None:
    return flight["delay"]


LAST_FLIGHT = "(SELECT max(ms) FROM flights)"
HOUR = "ms / :hour * :hour"

# --- aggregations ----------------------------------------------------------------------------------------------------


@program("flights", "SELECT carrier, count(*) FROM flights GROUP BY 1")
def count_per_carrier(sources: Sources) -> Table:
    return sources.flights().group_by(lambda flight: flight["carrier"]).count()


@program("flights", "SELECT tailnum, sum(miles) FROM flights WHERE tailnum NOT NULL GROUP BY 1")
def miles_per_aircraft(sources: Sources) -> Table:
    return sources.flights().group_by_key().sum(lambda flight: flight["miles"])


@program("flights", "SELECT dest, avg(delay) FROM flights GROUP BY 1 HAVING count(delay)")
def mean_delay(sources: Sources) -> Table:
    return sources.flights().group_by(lambda flight: flight["dest"]).mean(get_delay)


@program("flights", "SELECT origin, min(delay), max(delay) FROM flights GROUP BY 1")
def range_of_delays(sources: Sources) -> Table:
    by_origin = sources.flights().group_by(get_origin)
    return by_origin.min(get_delay).join(by_origin.max(get_delay), lambda least, most: [least, most])


# --- windows ---------------------------------------------------------------------------------------------------------


@program("flights", f"SELECT origin, {HOUR}, {HOUR} + :hour, count(*) FROM flights GROUP BY 1, 2")
def count_per_hour(sources: Sources) -> Table:
    return sources.flights().group_by(get_origin).windowed_by(tumbling("1h", grace="0s")).count()


@program(
    "flights",
    f"""SELECT origin, {HOUR} - back * :hour AS start, {HOUR} + (3 - back) * :hour AS stop, avg(delay)
        FROM flights, (SELECT 0 AS back UNION SELECT 1 UNION SELECT 2)
        WHERE stop <= {LAST_FLIGHT} GROUP BY origin, start HAVING count(delay)""",
)
def moving_average(sources: Sources) -> Stream:
    return sources.flights().group_by(get_origin).windowed_by(hopping("3h", "1h", grace="0s")).final().mean(get_delay)


@program(
    "flights",
    f"""WITH counts AS (
            SELECT dest, midnight(ms, 0) AS start, midnight(ms, 1) AS stop, count(*) AS n FROM flights GROUP BY 1, 2
        ), ranks AS (
            SELECT *, row_number() OVER (PARTITION BY start ORDER BY n DESC, dest) AS rank FROM counts
        )
        SELECT 'all', start, stop, rank, dest, n FROM ranks WHERE rank <= 3 AND stop <= {LAST_FLIGHT}""",
)
def top_destinations(sources: Sources) -> Stream:
    days = tumbling("day", tz=TIME_ZONE, grace="0s")
    counts = sources.flights().group_by(lambda flight: flight["dest"]).windowed_by(days).final().count()
    return counts.top(3).flat_map(lambda pairs: [[rank, *pair] for rank, pair in enumerate(pairs, start=1)])


@program(
    "flights",
    f"""WITH counts AS (SELECT {HOUR} AS start, count(*) AS n FROM flights GROUP BY 1, origin)
        SELECT 'all', start, start + :hour, max(n) FROM counts WHERE start + :hour <= {LAST_FLIGHT} GROUP BY start""",
)
def busiest_airport(sources: Sources) -> Stream:
    counts = sources.flights().group_by(get_origin).windowed_by(tumbling("1h", grace="0s")).final().count()
    return counts.group_by(lambda count: "all").windowed_by(tumbling("1h", grace="0s")).final().reduce(max)


def query_sessions(topic: str, *, gap_hours: int) -> str:
    return f"""
        WITH gaps AS (
            SELECT key, ms, ms - lag(ms) OVER (PARTITION BY key ORDER BY ms) > {gap_hours} * :hour AS is_new
            FROM {topic} WHERE key NOT NULL
        ), numbered AS (
            SELECT *, total(is_new) OVER (PARTITION BY key ORDER BY ms) AS number FROM gaps
        )
        SELECT key, min(ms), max(ms), count(*) FROM numbered
        GROUP BY key, number HAVING max(ms) + {gap_hours} * :hour < (SELECT max(ms) FROM {topic})"""


@program("flights", query_sessions("flights", gap_hours=8))
def aircraft_sessions(sources: Sources) -> Stream:
    return sources.flights().group_by_key().windowed_by(session("8h", grace="0s")).final().count()


@program("takeoffs", query_sessions("takeoffs", gap_hours=1))
def airport_sessions(sources: Sources) -> Stream:
    return sources.takeoffs().group_by_key().windowed_by(session("1h", grace="0s")).final().count()


MOVEMENTS = f"""WITH movements AS (SELECT ms, round FROM flights UNION ALL SELECT ms, round FROM landings),
    judged AS (
        SELECT ms, {HOUR} + :hour <= (SELECT max(ms) FROM movements WHERE round < this.round) IS TRUE AS is_late
        FROM movements AS this
    )"""
"""A movement is late if one from a later hour was written in an earlier round."""


@program(
    "flights landings",
    f"{MOVEMENTS} SELECT 'all', {HOUR}, {HOUR} + :hour, count(*) FROM judged WHERE NOT is_late GROUP BY 2",
    late=f"{MOVEMENTS} SELECT count(*) FROM judged WHERE is_late",
)
def movements_per_hour(sources: Sources) -> Table:
    movements = sources.flights().merge(sources.landings())
    return movements.group_by(lambda movement: "all").windowed_by(tumbling("1h", grace="0s")).count()


# --- joins with reference data ---------------------------------------------------------------------------------------

WITH_PLANES = "flights LEFT JOIN planes ON planes.key = tailnum AND planes.round <= flights.round"
"""A live flight is not joined again when its plane arrives."""
PLANE_COUNTS = {
    "unmatched": f"SELECT count(*) FROM {WITH_PLANES} WHERE tailnum NOT NULL AND planes.key IS NULL",
    "too_early": "SELECT count(*) FROM flights JOIN planes ON planes.key = tailnum AND planes.round > flights.round",
}


@program("flights planes", f"SELECT tailnum, id, maker FROM {WITH_PLANES} WHERE planes.key NOT NULL", **PLANE_COUNTS)
def inner_join(sources: Sources) -> Stream:
    return sources.flights().join(sources.planes(), lambda flight, plane: [flight["id"], plane["maker"]])


@program("flights planes", f"SELECT tailnum, id, year FROM {WITH_PLANES} WHERE tailnum NOT NULL", **PLANE_COUNTS)
def left_join(sources: Sources) -> Stream:
    flights = sources.flights().filter(lambda flight: flight["tailnum"] is not None)
    return flights.join(sources.planes(), lambda flight, plane: [flight["id"], plane and plane["year"]], how="left")


@program(
    "flights planes",
    f"""SELECT origin, {HOUR}, {HOUR} + :hour, sum(seats) FROM {WITH_PLANES} WHERE planes.key NOT NULL GROUP BY 1, 2""",
    **PLANE_COUNTS,
)
def seats_per_hour(sources: Sources) -> Table:
    joined = sources.flights().join(sources.planes(), lambda flight, plane: {**flight, **plane})
    hours = joined.group_by(get_origin).windowed_by(tumbling("1h", grace="0s"))
    return hours.aggregate(lambda: 0, lambda flight, seats: seats + flight["seats"])


WITH_AIRPORTS = "flights LEFT JOIN airports ON airports.key = dest AND airports.round <= flights.round"


@program(
    "flights airports",
    f"SELECT tailnum, id, name FROM {WITH_AIRPORTS} WHERE airports.key NOT NULL",
    unmatched=f"SELECT count(*) FROM {WITH_AIRPORTS} WHERE airports.key IS NULL",
    too_early="SELECT count(*) FROM flights JOIN airports ON airports.key = dest AND airports.round > flights.round",
)
def global_join(sources: Sources) -> Stream:
    airports = sources.app.global_table("airports")
    return sources.flights().join(
        airports, lambda flight, airport: [flight["id"], airport["name"]], on=lambda flight: flight["dest"]
    )


@program(
    "flights planes",
    "SELECT tailnum, count(*), maker FROM flights JOIN planes ON planes.key = tailnum GROUP BY 1",
    unmatched="SELECT count(DISTINCT tailnum) FROM flights WHERE tailnum NOT IN (SELECT key FROM planes)",
    changes="SELECT count(tailnum) FROM flights",
)
def table_join(sources: Sources) -> Table:
    counts = sources.flights().group_by_key().count()
    return counts.join(sources.planes(), lambda count, plane: [count, plane["maker"]])


@program(
    "flights planes",
    "SELECT id, dest, seats FROM flights JOIN planes ON planes.key = tailnum",
    unmatched="SELECT count(*) FROM flights WHERE tailnum NOT IN (SELECT key FROM planes)",
    changes="SELECT count(tailnum) FROM flights",
)
def foreign_key_join(sources: Sources) -> Table:
    flights = sources.flights().select_key(lambda flight: flight["id"]).to_table()
    return flights.join(
        sources.planes(), lambda flight, plane: [flight["dest"], plane["seats"]], on=lambda flight: flight["tailnum"]
    )


# --- joins by time ---------------------------------------------------------------------------------------------------


def add_weather(flight: Value, weather: Value) -> list[Any]:
    return [flight["id"], weather["temp"], weather["gust"]]


@program(
    "flights weather",
    """SELECT origin, id, temp, gust FROM flights JOIN weather ON weather.key = origin AND weather.ms = (
           SELECT max(ms) FROM weather WHERE key = origin AND ms <= flights.ms AND round <= flights.round
       )""",
    # A report is late if a flight of its partition that should have seen it was written in an earlier round.
    late="""SELECT count(*) FROM weather AS report WHERE EXISTS (
                SELECT * FROM flights WHERE ms >= report.ms AND round < report.round
                AND origin IN (SELECT key FROM weather WHERE part = report.part)
            )""",
)
def weather_at_once(sources: Sources) -> Stream:
    return sources.flights().select_key(get_origin).join(sources.weather(), add_weather)


@program(
    "flights weather",
    """SELECT origin, id, temp, gust FROM flights JOIN weather ON weather.key = origin AND weather.ms = (
           SELECT max(ms) FROM weather WHERE key = origin AND ms <= flights.ms
       )
       WHERE flights.ms + 30 * :minute <= (SELECT max(ms) FROM (SELECT ms FROM flights UNION SELECT ms FROM weather))
    """,
)
def weather_with_grace(sources: Sources) -> Stream:
    return sources.flights().select_key(get_origin).join(sources.weather(), add_weather, grace="30m")


WITH_LANDINGS = "flights LEFT JOIN landings ON landings.key = id AND landings.ms - flights.ms BETWEEN 0 AND 6 * :hour"


def join_landings(sources: Sources, how: str) -> Stream:
    flights = sources.flights().select_key(lambda flight: flight["id"])
    return flights.join(
        sources.landings(),
        lambda flight, landing: [flight["dest"], landing and landing["air_minutes"]],
        how=how,
        before="0s",
        after="6h",
        grace="30m",
    )


@program("flights landings", f"SELECT id, dest, air_minutes FROM {WITH_LANDINGS} WHERE landings.key NOT NULL")
def stream_join(sources: Sources) -> Stream:
    return join_landings(sources, "inner")


@program(
    "flights landings",
    f"""SELECT id, dest, air_minutes FROM {WITH_LANDINGS} WHERE landings.key NOT NULL
        OR flights.ms + 390 * :minute < (SELECT max(ms) FROM (SELECT ms FROM flights UNION SELECT ms FROM landings))""",
)
def left_stream_join(sources: Sources) -> Stream:
    return join_landings(sources, "left")


# --- own state and timers --------------------------------------------------------------------------------------------


@program("flights", "SELECT DISTINCT tailnum, dest FROM flights WHERE tailnum NOT NULL")
def deduplication(sources: Sources) -> Stream:
    def forward_new_destination(flight: Value, ctx: KeyContext) -> None:
        destinations = ctx.state or []
        if flight["dest"] not in destinations:
            ctx.state = [*destinations, flight["dest"]]
            ctx.forward(flight["dest"])

    return sources.flights().process(forward_new_destination)


@program(
    "takeoffs",
    """WITH gaps AS (SELECT key, ms, lead(ms) OVER (PARTITION BY key ORDER BY ms) AS next_ms FROM takeoffs)
       SELECT key, ms FROM gaps WHERE ms + :hour <= coalesce(next_ms, (SELECT max(ms) FROM takeoffs))""",
)
def silent_airports(sources: Sources) -> Stream:
    """The blizzard closes one airport before the others, and no other one has records in its partition."""
    return report_silence(sources.takeoffs(), silence_ms=HOUR_MS)


@program(
    "flights",
    f"""WITH legs AS (
            SELECT tailnum, ms, lead(ms) OVER (PARTITION BY tailnum ORDER BY ms) AS next_ms
            FROM flights WHERE tailnum NOT NULL
        )
        SELECT tailnum, ms FROM legs WHERE ms + 12 * :hour <= coalesce(next_ms, {LAST_FLIGHT})""",
)
def silent_aircraft(sources: Sources) -> Stream:
    return report_silence(sources.flights(), silence_ms=12 * HOUR_MS)


def report_silence(events: Stream, *, silence_ms: int) -> Stream:
    """Return the time of the last event of each key that has had none for `silence_ms`."""

    def restart_timer(event: Value, ctx: KeyContext) -> None:
        ctx.state = event["ms"]
        ctx.set_timer(ctx.timestamp_ms + silence_ms)

    return events.process(restart_timer, on_timer=lambda key, ctx: ctx.forward(ctx.state))
