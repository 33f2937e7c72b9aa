"""Dead letters have the record as its producer wrote it, or a readable result. Sending them again doubles nothing."""

from datetime import UTC, datetime
from typing import Any

import pytest

from redbroker import RedBroker
from redbroker.admin.dead_letters.resending import ResendOutcome, Selection, resend
from redbroker.admin.dead_letters.senders import RedisSender
from redbroker.app.testing.app_test import AppTest
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.client.failure_headers import parse_history
from redbroker.features.streams.run.tasks.dead_letters import DeadLetters
from tests.features.streams.run.tasks.test_left_out import sums
from tests.features.streams.run.tasks.test_pipeline import final_results, results_of_timers, timers
from tests.support.streams import send_together


async def resent(app: RedBroker, t: AppTest, selection: Selection | None = None) -> ResendOutcome:
    outcome = await resend(
        RedisSender(app.connection, ADMIN_EXTENSIONS, t.engine.topics.all()["dead"]), selection or Selection()
    )
    await t.settle()
    return outcome


async def test_behind_two_internal_topics_and_the_origin_reaches_no_function_or_topic(app: RedBroker) -> None:
    seen = list[Any]()
    wrong = {3}

    def check(value: int, ctx: Any) -> None:
        seen.append(tuple(ctx.headers))
        ctx.forward(1 // (value not in wrong))

    numbers = app.stream("in", partitions=2, dlq="dead").map(lambda value: value["n"])
    numbers.select_key(lambda n: "x").repartition().group_by(lambda n: "y").process(check).to("out")
    async with app.test(start=datetime.now(UTC)) as t:
        headers = [("own", b"1"), ("rb-origin", b"in/0/0/0")]
        for value in {"n": 1}, {"n": 3}:
            await t.send("in", value, key="a", headers=headers)
        [letter] = await t.records("dead")
        [_, sent] = await t.records("in")
        assert (letter.key, letter.value, list(letter.headers[:2])) == (b"a", b'{"n":3}', headers)
        assert parse_history(letter)[2:6] == sent[:4]
        wrong.clear()
        assert (await resent(app, t)).sent == {"in": 1}
        assert [tuple(each.headers) for each in await t.records("out")] == [(("own", b"1"),)] * 2
        assert set(seen) == {(("own", b"1"),)}


async def test_only_the_part_of_a_record_that_has_failed_is_sent_again(app: RedBroker) -> None:
    wrong = {"be"}
    words = app.stream("in", partitions=1, dlq="dead").flat_map(str.split).group_by(lambda word: word)
    words.aggregate(lambda: 0, lambda word, count: count + 1 // (word not in wrong), store="counts")
    async with app.test(start=datetime.now(UTC)) as t:
        await t.send("in", "to be")
        assert await t.sent("dead") == [b"to be"]
        wrong.clear()
        await resent(app, t)
        assert {word: count async for word, count in app.query("counts").items()} == {"to": 1, "be": 1}


async def test_a_record_that_a_join_keeps_is_sent_again_only_by_name(app: RedBroker) -> None:
    one, two = (app.stream(name, partitions=1, dlq="dead") for name in ("one", "two"))
    one.join(two, lambda a, b: a - b, within="1m", grace="0s").to("out")
    async with app.test(start=datetime.now(UTC)) as t:
        await t.send("one", "x", key="a")
        await t.send("two", 1, key="a")
        [reason] = (await resent(app, t)).skipped
        assert "could come twice" in reason
        await resent(app, t, Selection(frozenset({(0, 0)}), again=True, corrected=b"5"))
        assert await t.sent("out") == [b"4"]
        assert t.failures


async def test_a_row_that_is_sent_again_counts_once(app: RedBroker) -> None:
    wrong = {7}
    rows = app.table("orders", partitions=1, dlq="dead").group_by(lambda order: "R")
    rows.aggregate(lambda: 0, lambda row, total: total + row // (row not in wrong), lambda row, total: total - row).to(
        "out"
    )
    async with app.test(start=datetime.now(UTC)) as t:
        for row in 5, 7:
            await t.send("orders", row, key="a")
        wrong.clear()
        await resent(app, t)
        assert await t.sent("out") == [b"5", b"7"]
        assert t.failures


async def test_a_row_that_retention_has_deleted_is_readable(app: RedBroker, monkeypatch: pytest.MonkeyPatch) -> None:
    read = DeadLetters._read_records

    async def after_retention(self: DeadLetters, name: str, *place: int, **limits: int) -> Any:
        await t.engine.log.trim([(t.engine.topics.all()[name], 0, 1)])
        return await read(self, name, *place, **limits)

    monkeypatch.setattr(DeadLetters, "_read_records", after_retention)
    sums(app.table("orders", partitions=1, dlq="dead"))
    async with app.test() as t:
        await t.send("orders", {"city": "Rome"}, key="1")
        assert [(each.key, each.value) for each in await t.records("dead")] == [(b"Rome", b'{"city":"Rome"}')]


@pytest.mark.slow
@pytest.mark.parametrize("policy", [{"dlq": "dead"}, {"on_failure": "skip"}])
@pytest.mark.parametrize(
    ("make", "letter"),
    [(final_results, (b"k30@0/10", b"1")), (timers, (b"k30", None)), (results_of_timers, (b"k30", b"k30"))],
)
async def test_what_is_due_and_fails_is_counted(app: RedBroker, make: Any, letter: Any, policy: Any) -> None:
    make(app.stream("in", partitions=1, **policy)).to("out")
    async with app.test() as t:
        await send_together(t, "in", [("k29", 1, 1), ("k30", 1, 1), ("end", 1, 10)])
        counts = app.health()["streams"]["operations"].values()
        dead, skipped = (sum(each[event] for each in counts) for event in ("dead", "skipped"))
        assert (dead, skipped) == ((1, 0) if "dlq" in policy else (0, 1))
        if dead:
            assert [(each.key, each.value) for each in await t.records("dead")] == [letter]
            [reason] = (await resent(app, t)).skipped
            assert "not from a topic" in reason
        assert t.failures
