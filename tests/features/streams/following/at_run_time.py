"""Programs that get advice about their functions, keys and times while they run."""

import zlib
from dataclasses import dataclass
from enum import Enum
from typing import Any

from redbroker import RedBroker, session, tumbling
from redbroker.engine.janitor.compaction import Compaction
from redbroker.engine.janitor.stats import JanitorStats
from redbroker.features.streams.advice import (
    blocked_idle,
    compacted_rows,
    functions,
    key_forms,
    key_layouts,
    missed_changes,
    order_check,
    partitioners,
    times,
    unmatched,
)
from redbroker.features.streams.plan import change_notices as notices
from redbroker.features.streams.run import query
from redbroker.features.streams.state.values import own_types
from redbroker.wire.partitioner import choose_partition
from tests.features.streams.following.deployments import Deployments, Send, Step, Wait, follows

ONE = [Send("in", "a", 1)]
WITH_TOMBSTONE = [Send("in", "a", 1), Send("in", "a", None, 1)]
CHANGED = [notices.OTHER_FUNCTION]


def pair(left: Any, right: Any) -> list[Any]:
    return [left, right]


def forward_key(key: str, ctx: Any) -> None:
    ctx.forward([key])


def remind_soon(value: Any, ctx: Any) -> None:
    ctx.set_timer(ctx.timestamp_ms + 10_000)


def remind_of_big(value: int, ctx: Any) -> None:
    if value > 1:
        remind_soon(value, ctx)


# --- functions ---------------------------------------------------------------------------------------------------


@follows(functions.CHANGED_WITHOUT_RETURN, [[1]], notices=CHANGED)
def forgets_to_return(app: RedBroker, is_fixed: bool) -> list[Step]:
    update = (lambda value, values: [*values, value]) if is_fixed else (lambda value, values: values.append(value))
    app.stream("in").group_by_key().aggregate(list, update).to_stream().to("out")
    return [*ONE]


@follows(functions.NO_ON_TIMER, [["b"], ["a"]], notices=CHANGED)
def lacks_on_timer(app: RedBroker, is_fixed: bool) -> list[Step]:
    app.stream("in").process(remind_soon, on_timer=forward_key if is_fixed else None).to("out")
    return [Send("in", "a", 1), Send("in", "b", 1, 60)]


@follows(functions.GENERATOR_RESULT, [1, 1])
def hides_generator(app: RedBroker, is_fixed: bool) -> list[Step]:
    stream = app.stream("in", on_failure="skip")
    (stream.flat_map if is_fixed else stream.map)(lambda value: (value for _ in range(2))).to("out")
    return [*ONE]


@follows(functions.CANNOT_TAKE_NONE, [2])
def cannot_take_none(app: RedBroker, is_fixed: bool) -> list[Step]:
    def add_one(value: int) -> int:
        return value + 1

    stream = app.stream("in")
    if is_fixed:
        stream = stream.filter(lambda value: value is not None)
    stream.map(add_one).to("out")
    return [*WITH_TOMBSTONE]


@follows(functions.WINDOWS_SKIP_NONE, [1, 1])
def windows_skip_none(app: RedBroker, is_fixed: bool) -> list[Step]:
    stream = app.stream("in")
    if is_fixed:
        stream = stream.map(lambda value: value or 0)
    stream.group_by_key().windowed_by(tumbling("1m", grace="0s")).aggregate(
        int, lambda v, total: total + v
    ).to_stream().to("out")
    return [*WITH_TOMBSTONE]


@follows(functions.WINDOWS_PASS_NONE, [1, 2])
def windows_pass_none(app: RedBroker, is_fixed: bool) -> list[Step]:
    def count(value: Any, total: int) -> int:
        return total + 1

    count.__annotations__ = {"value": int | None} if is_fixed else {}
    app.stream("in").group_by_key().windowed_by(tumbling("1m", grace="0s")).aggregate(int, count).to_stream().to("out")
    return [*WITH_TOMBSTONE]


class Size(Enum):
    SMALL = "small"


SIZES = {1: Size.SMALL}


@follows(own_types.TYPE_NOT_RESTORED, [[False], [True]], notices=CHANGED)
def stores_unknown_enum(app: RedBroker, is_fixed: bool) -> list[Step]:
    def remember(value: int, ctx: Any) -> None:
        ctx.forward([isinstance((ctx.state or [None])[0], Enum)])
        ctx.state = [SIZES[value]]

    def remember_by_name(value: int, ctx: Any) -> None:
        ctx.forward([isinstance((ctx.state or [None])[0], Size)])
        ctx.state = [SIZES[value]]

    app.stream("in").process(remember_by_name if is_fixed else remember).to("out")
    return [*ONE, *ONE]


def count_in_old_store(app: RedBroker) -> list[Step]:
    app.stream("in").group_by_key().count(store="old")
    return [*ONE]


@follows(query.STORE_NOT_WRITTEN, [2], earlier=count_in_old_store)
def queries_removed_store(app: RedBroker, is_fixed: bool) -> list[Step]:
    app.stream("in").group_by_key().reduce(lambda total, value: total + value, store="new").to_stream().to("out")
    return [*ONE, lambda run: app.query("new" if is_fixed else "old").get("a")]


# --- keys --------------------------------------------------------------------------------------------------------


@follows(key_forms.EQUAL_KEYS_DIFFER, [1, 2, 3, 4], notices=CHANGED)
def groups_by_int_and_float(app: RedBroker, is_fixed: bool) -> list[Step]:
    key = (lambda value: int(value)) if is_fixed else (lambda value: value)
    app.stream("in").group_by(key).count().to_stream().to("out")
    return [Send("in", "a", 10), Send("in", "a", 10.0)]


@follows(key_forms.KEY_FORMS_DIFFER, [[7, 1]])
def looks_up_by_other_type(app: RedBroker, is_fixed: bool) -> list[Step]:
    rows = app.stream("rows").select_key(lambda value: "7").to_table()
    on = (lambda value: str(value)) if is_fixed else (lambda value: value)
    orders = app.table("in")
    orders.join(rows, pair, on=on).to_stream().filter(lambda key, value: key == "fixed").to("out")
    return [Send("in", "fixed", 7, 1)] if is_fixed else [Send("rows", "x", 1), Send("in", "a", 7, 1)]


@dataclass(frozen=True)
class Account:
    id: int
    tenant: int


@follows(key_layouts.KEY_LAYOUTS_DIFFER, [[1, 5], [1, 5]])
def joins_keys_in_other_order(app: RedBroker, is_fixed: bool) -> list[Step]:
    if is_fixed:
        rows = app.stream("rows", key=Account).repartition().to_table()
        app.stream("in", key=Account).repartition().join(rows, pair).to("out")
    else:
        app.stream("in", key=dict).join(app.table("rows", key=dict), pair).to("out")
    return [Send("rows", b'{"id":1,"tenant":7}', 5), Send("in", b'{"tenant":7,"id":1}', 1, 1)]


@follows(partitioners.KEY_IN_OTHER_PARTITION, [[1, 5], [1, 5]])
def joins_keys_of_other_partitioner(app: RedBroker, is_fixed: bool) -> list[Step]:
    stream = app.stream("in", partitions=2)
    if is_fixed:
        stream.repartition().join(app.stream("rows", partitions=2).repartition().to_table(), pair).to("out")
    else:
        stream.join(app.table("rows", partitions=2), pair).to("out")
    key = next(key for key in (b"k%d" % n for n in range(99)) if choose_partition(key, 2) == zlib.crc32(key) % 2 == 0)
    return [Send("rows", key, 5), Send("in", key, 1, 1, partition=1)]


# --- times -------------------------------------------------------------------------------------------------------


@follows(times.UNLIKELY_TIME, [1, 1], notices=CHANGED)
def returns_seconds(app: RedBroker, is_fixed: bool) -> list[Step]:
    timestamp = (lambda seconds: seconds * 1_000) if is_fixed else (lambda seconds: seconds)
    app.stream("in", timestamp=timestamp).group_by_key().windowed_by(tumbling("1m", grace="0s")).count().to_stream().to(
        "out"
    )
    return [Send("in", "a", lambda time_ms: time_ms // 1_000, second) for second in (0, 60)]


@follows(times.LATE_RECORDS, [1, 1, 2])
def is_late_for_window(app: RedBroker, is_fixed: bool) -> list[Step]:
    windows = tumbling("1m", grace="5m") if is_fixed else tumbling("1m", grace="0s")
    app.stream("in").group_by_key().windowed_by(windows).count().to_stream().to("out")
    return [Send("in", "a", 1, second) for second in (0, 120, 1)]


@follows(times.LATE_RECORDS, [[1, 2]])
def is_late_for_join(app: RedBroker, is_fixed: bool) -> list[Step]:
    grace = "5m" if is_fixed else "0s"
    joined = app.stream("in").join(app.stream("other"), pair, within="10s", grace=grace, how="left")
    joined.filter(lambda values: values[0] == 1 and values[1]).to("out")
    return [Send("other", "a", 2), Send("in", "b", 3, 120), Send("other", "b", 3, 120), Send("in", "a", 1, 1)]


@follows(times.LATE_RECORDS, [2])
def is_late_after_idle(app: RedBroker, is_fixed: bool) -> list[Step]:
    windows = app.stream("in").group_by_key().windowed_by(tumbling("1m", grace="0s"), idle="10m" if is_fixed else "30s")
    windows.final().count().to("out")
    return [Send("in", "a", 1), Wait(200), Send("in", "a", 1, 1), Wait(1_000)]


@follows(times.BESIDE_CLOSED_SESSION, [1, 3])
def is_late_for_session(app: RedBroker, is_fixed: bool) -> list[Step]:
    windows = session("1m", grace="5m") if is_fixed else session("1m", grace="0s")
    app.stream("in").group_by_key().windowed_by(windows).final().count().to("out")
    return [*(Send("in", "a", 1, second) for second in (0, 100, 50)), Send("in", "end", 1, 1_000)]


@follows(times.TIME_AHEAD, [1], settings={"timestamp_after_max_ms": 2 * 3_600_000})
def is_ahead_of_clock(app: RedBroker, is_fixed: bool) -> list[Step]:
    app.stream("in").group_by_key().windowed_by(tumbling("1m", grace="0s")).count().to_stream().to("out")
    return [Send("in", "a", 1, 3_600 + 1_800)]


@follows(times.UNTIMED_DELETION, [[1, 5], [1, None]], notices=CHANGED, skips_reset=True)
def deletes_without_time(app: RedBroker, is_fixed: bool) -> list[Step]:
    rows = app.table("rows", timestamp=None if is_fixed else lambda row: row["ms"])
    app.stream("in").join(rows, lambda value, row: [value, row and 5], how="left").to("out")
    row = Send("rows", "a", lambda time_ms: {"ms": time_ms})
    return [row, Send("in", "a", 1, 1), Send("rows", "a", None, 2), Send("in", "a", 1, 3)]


@follows(times.UNTIMED_DELETION, [1, 1])
def deletes_without_time_before_windows(app: RedBroker, is_fixed: bool) -> list[Step]:
    rows = app.table("rows", timestamp=None if is_fixed else lambda row: row["ms"])
    joined = app.stream("in").join(rows, lambda value, row: value)
    joined.group_by_key().windowed_by(tumbling("1h", grace="0s")).count().to("out")
    row = Send("rows", "a", lambda time_ms: {"ms": time_ms})
    return [row, Send("in", "a", 1, 1), Send("rows", "a", None, 2), Send("in", "a", 1, 3)]


@follows(blocked_idle.ONLY_FAILING_RECORDS, [9])
def gets_only_failing_records(app: RedBroker, is_fixed: bool) -> list[Step]:
    shares = app.stream("in", on_failure="skip").map(lambda value: 1 // value)
    shares.group_by_key().windowed_by(tumbling("1h", grace="0s"), idle="30s").final().count().to("out")
    steps: list[Step] = [Send("in", "a", 1)]
    for second in range(8):
        steps += [Wait(10), Send("in", "a", int(is_fixed), second)]
    return [*steps, Wait(7_200)]


@follows(order_check.EXPIRED_ON_ARRIVAL, [None, 1, 2])
def expires_on_arrival(app: RedBroker, is_fixed: bool) -> list[Step]:
    app.table("in", ttl="1h" if is_fixed else "10s").to_stream().to("out")
    return [Send("in", "a", 1, 100), Send("in", "b", 2)]


@follows(order_check.OUT_OF_ORDER, [["a"], ["d"]], settings={"strict_order": True})
def holds_result_in_quiet_partition(app: RedBroker, is_fixed: bool) -> list[Step]:
    reminders = app.stream("in", partitions=2).process(remind_of_big, on_timer=forward_key, idle="1h")
    reminders.select_key(lambda value: "all").to_table().to_stream().to("out")
    return [Send("in", "a", 2), Send("in", "d", 2, 20), Send("in", "d", 1, 60), Send("in", "a", 1, 70)]


# --- lookups -----------------------------------------------------------------------------------------------------


@follows(times.ROW_NOT_KEPT, [[1, 5], [1, 5]])
def misses_replaced_row(app: RedBroker, is_fixed: bool) -> list[Step]:
    app.stream("in").join(app.table("rows", history="1h" if is_fixed else None), pair).to("out")
    return [Send("rows", "a", 5), Send("rows", "a", 6, 20), Send("in", "b", 1, 30), Send("in", "a", 1, 10)]


@follows(missed_changes.ROW_DELETED_LATER, [[1, 5], [1, 5]])
def misses_deleted_row(app: RedBroker, is_fixed: bool) -> list[Step]:
    app.stream("in").join(app.table("rows", history="1h" if is_fixed else None), pair).to("out")
    return [Send("rows", "a", 5), Send("rows", "a", None, 20), Send("in", "b", 1, 30), Send("in", "a", 1, 10)]


@follows(missed_changes.MISSED_ROW_OF_TOPIC, [[1, 6], [1, 6]])
def misses_change(app: RedBroker, is_fixed: bool) -> list[Step]:
    rows = app.table("rows", history="1h" if is_fixed else None)
    app.stream("in").join(rows, pair, grace="1m" if is_fixed else None).to("out")
    return [Send("rows", "a", 5), Send("in", "a", 1, 20), Send("rows", "a", 6, 10), Send("in", "b", 1, 200)]


@follows(missed_changes.MISSED_OTHER_RESULT, [[1, 2]])
def misses_aggregated_record(app: RedBroker, is_fixed: bool) -> list[Step]:
    app.stream("in").join(app.stream("rows").group_by_key().count(), pair).to("out")
    steps: list[Step] = [Send("rows", "a", 5, 10), Send("in", "a", 1, 20)]
    return steps if is_fixed else steps[::-1]


@follows(missed_changes.MISSED_DELAYED_RESULT, [[1, 5]], notices=[notices.NEW_STORE, notices.UNUSED_STORE])
def misses_delayed_result(app: RedBroker, is_fixed: bool) -> list[Step]:
    rows = app.stream("rows")
    lonely = rows.join(rows.filter(lambda value: False), lambda value, _: value, how="left", within="20s", grace="0s")
    if is_fixed:
        app.stream("in").join(lonely, pair, before="1m", after="0s", grace="1m", name="pairs").to("out")
    else:
        app.stream("in").join(lonely.to_table(), pair).to("out")
    return [Send("rows", "a", 5), Send("in", "a", 1, 10), Send("in", "b", 1, 100)]


@follows(missed_changes.MISSED_HELD_RESULT, [[1, 1]], settings={"strict_order": True})
def misses_held_result(app: RedBroker, is_fixed: bool) -> list[Step]:
    clicks = app.stream("in", partitions=2)
    reminders = clicks.process(remind_of_big, on_timer=forward_key)
    clicks.join(reminders.group_by(lambda key: "k2").reduce(lambda one, other: other).map(len), pair).to("out")
    return [Send("in", "k3", 2), Send("in", "k2", 1, 10), Send("in", "k3", 1, 11)]


@follows(missed_changes.WINDOW_NOT_KEPT, [[1, 1]])
def misses_closed_window(app: RedBroker, is_fixed: bool) -> list[Step]:
    counts = app.stream("in").group_by_key().windowed_by(tumbling("1s", grace="1h")).count()
    rows = (
        app.stream("rows")
        .group_by_key()
        .windowed_by(tumbling("1s", grace="0s"), retention="1h" if is_fixed else None)
        .count()
    )
    counts.to_stream().join(rows, pair).to("out")
    return [Send("rows", "a", 1), Send("rows", "b", 1, 5), Send("in", "a", 1, 0.01)]


def send_many(count: int, key: str = "a", second: int = 1) -> list[Step]:
    """Return records of the stream, and the time after which a join says why they have found no row."""
    return [*[Send("in", key, 1, second)] * count, Wait(10)]


@follows(unmatched.EMPTY_TABLE, [[1, 5]] * 20)
def joins_empty_table(app: RedBroker, is_fixed: bool) -> list[Step]:
    app.stream("in").join(app.table("rows"), pair).to("out")
    return [Send("rows", "a", 5), *send_many(20)] if is_fixed else send_many(20)


@follows(unmatched.ROWS_ARE_LATER, [[1, 5]] * 40)
def joins_later_rows(app: RedBroker, is_fixed: bool) -> list[Step]:
    read_table = app.global_table if is_fixed else app.table
    rows = read_table("rows", timestamp=lambda row: row["ms"])
    app.stream("in").join(rows, lambda value, row: [value, 5]).to("out")
    if is_fixed:
        return send_many(20)

    async def send_as_backlog(run: Deployments) -> None:
        async with run.backlog():
            for _ in range(20):
                await run.send_step(Send("in", "a", 1))
            await run.send_step(Send("rows", "a", lambda time_ms: {"ms": time_ms}, 1_800))

    return [send_as_backlog, Wait(10)]


@follows(unmatched.KEYS_ENCODED_DIFFERENTLY, [[1, 5]] * 40)
def joins_quoted_keys(app: RedBroker, is_fixed: bool) -> list[Step]:
    stream = app.stream("in")
    if is_fixed:
        stream = stream.select_key(lambda key, value: key.strip('"'))
    stream.join(app.table("rows"), pair).to("out")
    return [Send("rows", "a", 5), *send_many(20, key='"a"')]


@follows(unmatched.KEYS_UNRELATED, [[1, 5]] * 200)
def joins_by_other_key(app: RedBroker, is_fixed: bool) -> list[Step]:
    stream = app.stream("in")
    if is_fixed:
        stream = stream.select_key(lambda value: "b")
    stream.join(app.table("rows"), pair).to("out")
    return [Send("rows", "b", 5), *send_many(100)]


async def keep_rows_longer(run: Deployments, warning: str) -> None:
    await run.run_topic_command("redbroker topic config rows --set min.compaction.lag.ms=604800000")


@follows(compacted_rows.COMPACTED_ROWS, [[1, 5]], command=keep_rows_longer)
def replays_after_compaction(app: RedBroker, is_fixed: bool) -> list[Step]:
    async def send_and_compact(run: Deployments) -> None:
        await run.stop()
        for step in Send("rows", "a", 5), Send("in", "a", 1, 1), Send("rows", "a", 6, 2), Send("rows", "b", 7, 3):
            await run.send_step(step)
        engine = run.engine
        partition = engine.log.partitions.get(engine.topics.get("rows"), 0)
        await Compaction(engine.storage, engine.log.partitions, partition, engine.settings, JanitorStats()).run()
        await run.deploy(app)

    app.stream("in").join(app.table("rows"), pair).to("out")
    return [send_and_compact]
