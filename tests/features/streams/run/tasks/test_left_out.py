"""A bad record spoils only itself: not the total of its group, and not its partners in a join."""

import random
from collections import Counter
from typing import Any

import pytest

from redbroker import RedBroker, tumbling
from redbroker.app.testing.app_test import AppTest
from redbroker.client.failure_headers import parse_history
from redbroker.features.streams.declare.table import Table
from tests.support.apps import instance_of
from tests.support.repetitions import in_long, seeds
from tests.support.streams import send_together

pytestmark = pytest.mark.slow


def sums(orders: Table[Any, Any]) -> Table[Any, Any]:
    return orders.group_by(lambda order: order["city"]).aggregate(
        lambda: 0,
        lambda order, total: total + order["cents"],
        lambda order, total: total - order["cents"],
        store="sums",
    )


async def totals(app: RedBroker) -> dict[str, int]:
    return {city: total async for city, total in app.query("sums").items() if total}


async def letters(t: AppTest) -> list[tuple[str, int]]:
    """Topic and offset of the records that are dead letters."""
    return [(parse_history(each).topic, parse_history(each).offset) for each in await t.records("dead")]


async def restart(app: RedBroker, t: AppTest) -> None:
    """Let all tasks begin again with what Redis has."""
    streams = instance_of(app).streams
    assert streams is not None
    await streams.on_revoked(streams.consumer.assignment())
    await streams.on_assigned(streams.consumer.assignment())
    await t.settle()


@pytest.mark.parametrize("seed", seeds(quick=1, total=2))
async def test_a_group_has_the_last_good_value_of_each_of_its_rows(app: RedBroker, seed: int) -> None:
    sums(app.table("orders", partitions=1, dlq="dead"))
    draw = random.Random(seed)
    counted = dict[str, Any]()
    bad = list[int]()
    async with app.test() as t:
        for step in range(12):
            changes = []
            for offset in range(5 * step, 5 * step + 5):
                key = draw.choice("abc")
                city = draw.choice("RRO")
                cents = draw.choice([None, 1 << offset % 40])
                row = None if draw.random() < 0.2 else {"city": city, "cents": cents}
                changes.append((key, row, offset))
                if row is None or counted.get(key, row)["city"] != city:
                    counted.pop(key, None)
                if row is not None and cents is not None:
                    counted[key] = row
                bad += [offset] if row is not None and cents is None else []
            await send_together(t, "orders", changes)
            assert await totals(app) == sum(
                (Counter({row["city"]: row["cents"]}) for row in counted.values()), Counter()
            )
            if step % 4 == 0:
                await restart(app, t)
        assert await letters(t) == [("orders", offset) for offset in bad]


async def test_rows_without_a_header_are_known_by_their_values(app: RedBroker, monkeypatch: Any) -> None:
    monkeypatch.setattr("redbroker.features.streams.run.operators.table_aggregate.ROW", "other")
    sums(app.table("orders", partitions=1, on_failure="skip"))
    async with app.test() as t:
        for key, cents in [("a", 1), ("b", 2), ("a", None), ("b", None), ("a", "x"), ("a", 10), ("b", 20)]:
            await t.send("orders", {"city": "R", "cents": cents}, key=key)
        assert await totals(app) == {"R": 30}
        assert t.failures


async def test_rows_are_corrected_also_if_their_changes_have_no_header_any_more(
    app: RedBroker, monkeypatch: Any
) -> None:
    sums(app.table("orders", partitions=1, on_failure="skip"))
    async with app.test() as t:
        for key, cents in [("a", 1), ("b", 2), ("c", 4), ("c", None), ("a", None), ("b", None), ("c", 40)]:
            await t.send("orders", {"city": "R", "cents": cents}, key=key)
        monkeypatch.setattr("redbroker.features.streams.run.operators.table_aggregate.ROW", "other")
        for key, cents in [("a", 10), ("b", 20)]:
            await t.send("orders", {"city": "R", "cents": cents}, key=key)
        assert await totals(app) == {"R": 70}
        assert t.failures


@pytest.mark.parametrize(("first", "results", "dead"), [(1, [b"3", b"4"], 1), (0, [b"4"], 2)])
async def test_a_record_that_fails_does_not_let_a_window_close_twice(
    app: RedBroker, first: int, results: list[bytes], dead: int
) -> None:
    """If the result of the window fails, too, it is closed for good."""
    windows = app.stream("a", partitions=1, dlq="dead").group_by_key().windowed_by(tumbling("1m", grace="0s")).final()
    windows.aggregate(int, lambda value, total: total + value).filter(lambda total: 1 / total).to("out")
    async with app.test() as t:
        for value, second in [(first, 10), ("bad", 65), (2, 20), (4, 70), (8, 130)]:
            await t.send("a", value, key="k", timestamp_ms=second * 1000)
        assert (await t.sent("out"), len(await t.records("dead"))) == (results, dead)


async def test_a_row_is_subtracted_although_the_total_then_fails(app: RedBroker) -> None:
    sums(app.table("orders", partitions=1, dlq="dead")).map(lambda total: 12 // total).to("out")
    async with app.test() as t:
        rows = [("a", {"city": "R", "cents": 2}), ("a", None), ("b", {"city": "R", "cents": 3})]
        rows += [("c", {"city": "R", "cents": -3}), ("c", {"city": "R", "cents": 1})]
        await send_together(t, "orders", [(key, row, 1) for key, row in rows])
        assert (await totals(app), await t.sent("out")) == ({"R": 4}, [b"6", b"4", b"3"])
        assert [(each.key, each.value) for each in await t.records("dead")] == [
            (b"R", b"0"),
            (b"c", b'{"city":"R","cents":-3}'),
        ]


async def test_a_row_that_cannot_leave_its_group_says_that_a_resend_does_not_help(app: RedBroker) -> None:
    rows = app.table("orders", partitions=1, dlq="dead").group_by(lambda row: row["city"])
    rows.aggregate(int, lambda row, total: total + row["cents"], lambda row, total: total - row["missing"])
    async with app.test() as t:
        await t.send("orders", {"city": "R", "cents": 2}, key="moves")
        await t.send("orders", {"city": "P", "cents": 2}, key="moves")
        await t.send("orders", {"city": "O"}, key="cannot be added")
        is_warned = {letter.key: "stays in that total" in str(letter.headers) for letter in await t.records("dead")}
        assert is_warned == {b"moves": True, b"cannot be added": False}


def merge_rows(order: Any, city: Any) -> Any:
    """Pass a bad row on, so that it fails in a later operation."""
    return {**order, **city}


def pick_fields(order: Any, city: Any) -> Any:
    """Fail in the join if a row is bad."""
    return {"cents": +order["cents"], "city": city["city"]}


def get_key(key: str, order: Any) -> str:
    return key


@pytest.mark.parametrize(
    ("joiner", "on"), [(merge_rows, None), (pick_fields, get_key), *in_long((merge_rows, get_key), (pick_fields, None))]
)
async def test_joined_tables_are_right_when_the_bad_rows_are_corrected(app: RedBroker, joiner: Any, on: Any) -> None:
    orders, cities, flags = (app.table(name, partitions=1, dlq="dead") for name in ("orders", "cities", "flags"))
    sums(orders.join(cities, joiner, on=on).join(flags, lambda order, flag: order))
    draw = random.Random(1)
    last = dict[tuple[str, str], Any]()
    async with app.test() as t:
        for step in range(40):
            topic = draw.choice(["orders", "cities", "flags"])
            key = draw.choice("abc")
            good = {"orders": {"cents": 1 << step}, "cities": {"city": draw.choice("RO")}, "flags": step}[topic]
            last[topic, key] = row = draw.choice([good, good, {}, None]) if topic != "flags" else good
            await send_together(t, topic, [(key, row, step)])
        await restart(app, t)
        for topic, good in ("orders", {"cents": 7}), ("cities", {"city": "R"}), ("flags", 1):
            for key in "abc":
                if not last.get((topic, key)):  # good rows are not sent again
                    last[topic, key] = good
                    await send_together(t, topic, [(key, good, 50)])
        each = (Counter({last["cities", key]["city"]: last["orders", key]["cents"]}) for key in "abc")
        assert await totals(app) == sum(each, Counter())
        assert await letters(t)


async def test_a_batch_of_joined_totals_knows_the_rows_that_were_left_out(app: RedBroker) -> None:
    """The corrected row can be subtracted without an error, but the total does not have it."""
    rows = app.table("orders", partitions=1, dlq="dead").group_by(lambda order: "R")
    total = rows.aggregate(lambda: 0, lambda row, total: total + row * (row // row), lambda row, total: total - row)
    total.join(rows.count(), lambda total, count: [total, count], store="both")
    async with app.test() as t:
        await send_together(t, "orders", [("a", 5, 1), ("a", 0, 2)])
        await send_together(t, "orders", [("a", 7, 3), ("b", 1, 4)])
        assert await app.query("both").get("R") == [8, 2]
        assert t.failures


def balance(order: Any, payment: Any) -> int:
    return int(order["cents"] - payment["paid"])


async def joined(app: RedBroker, records: list[tuple[str, str, Any]], later: bool) -> tuple[Any, Any]:
    """Results and letters. `later`: the function after the join fails, and not the joiner."""
    orders, payments = (app.stream(name, partitions=1, dlq="dead") for name in ("cents", "paid"))
    pairs = orders.join(payments, (lambda *both: both) if later else balance, within="1m", grace="0s")
    (pairs.map(lambda both: balance(*both)) if later else pairs).to("out")
    async with app.test() as t:
        for topic, key, amount in records:
            await t.send(topic, {topic: amount}, key=key)
        return list(map(int, await t.sent("out"))), await letters(t)


@pytest.mark.parametrize("later", [False, True])
async def test_a_stored_record_is_blamed_once_if_its_partners_have_other_pairs(app: RedBroker, later: bool) -> None:
    records = [("cents", "a", None), ("cents", "a", 9), ("paid", "a", 1), ("paid", "a", 2), ("cents", "a", 20)]
    assert await joined(app, records, later) == ([8, 7, 19, 18], [("cents", 0)])


@pytest.mark.parametrize(("first", "second"), [("cents", "paid"), ("paid", "cents")])
async def test_the_last_good_pair_shows_which_record_is_wrong(app: RedBroker, first: str, second: str) -> None:
    records = [(first, "a", 1), (second, "a", 1), (first, "b", None), (second, "b", 1), (first, "b", 1)]
    records += [(first, "c", 1), (second, "c", None), (second, "c", 1)]
    assert await joined(app, records, False) == ([0, 0, 0], [(first, 1), (second, 2)])


async def test_without_evidence_both_records_stay(app: RedBroker, caplog: pytest.LogCaptureFixture) -> None:
    assert await joined(app, [("cents", "a", None), ("paid", "a", 1), ("cents", "a", 9)], False) == ([8], [("paid", 0)])
    assert "It or its partner is wrong, so join-1 keeps both: ({'cents': None}, {'paid': 1})" in caplog.text


@pytest.mark.parametrize("with_table", [False, True])
async def test_a_record_that_fails_after_it_has_waited_is_a_dead_letter(app: RedBroker, with_table: bool) -> None:
    orders = app.stream("orders", partitions=1, dlq="dead")
    other: Any = app.table("other", partitions=1, history="1m") if with_table else app.stream("other", partitions=1)
    wait: Any = {"grace": "1s"} if with_table else {"within": "1s", "grace": "0s"}
    orders.join(other, lambda order, _: 6 // order, how="left", **wait).to("out")
    async with app.test() as t:
        await send_together(t, "orders", [("a", 2, 1), ("b", 0, 2), ("c", 3, 3), ("d", 1, 9_000)])
        assert (await t.sent("out"), await letters(t)) == ([b"3", b"2"], [("orders", 1)])


async def test_a_bad_row_is_named_if_a_record_cannot_join_it(app: RedBroker, caplog: pytest.LogCaptureFixture) -> None:
    app.stream("in", partitions=1, dlq="dead").join(app.global_table("rates"), lambda a, rate: a // rate).to("out")
    async with app.test() as t:
        await t.send("rates", 0, key="a")
        await t.send("in", 6, key="a")
        assert await letters(t) == [("in", 0)]
    assert "The row that it is joined with is wrong" in caplog.text


async def test_a_batch_of_a_stream_finds_the_last_good_row_of_joined_tables(app: RedBroker) -> None:
    cents, shares = (app.table(name, partitions=1, dlq="dead") for name in ("cents", "shares"))
    prices = cents.join(shares, lambda total, count: total // count)
    app.stream("orders", partitions=1, dlq="dead").join(prices, lambda _, price: price).to("out")
    async with app.test() as t:
        await send_together(t, "cents", [("a", 6, 1), ("b", 8, 1)])
        await send_together(t, "shares", [("a", 2, 2), ("b", 2, 2)])
        await send_together(t, "shares", [("a", 0, 3)])
        await send_together(t, "orders", [("a", 1, 4), ("b", 1, 4)])
        assert await t.sent("out") == [b"3", b"4"]
        assert await letters(t) == [("shares", 2)]
