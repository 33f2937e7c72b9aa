"""Records that fail are skipped, become dead letters, or hold their task. They leave no state or output."""

import operator
import re
from typing import Any

import pytest

from redbroker import Producer, RedBroker, tumbling
from redbroker.app.testing.app_test import AppTest
from redbroker.client.errors import BrokenBatchError
from redbroker.client.failure_headers import parse_history
from redbroker.engine.log.log import Append
from redbroker.wire.records import Record, build_batch
from tests.support.streams import send_together

NOW_MS = 1_767_225_600_000
HOUR_MS = 3_600_000


def inverses(**policy: Any) -> RedBroker:
    """An app that counts 1/value per key. Its function fails behind an internal topic, for 0."""
    app = RedBroker(application_id="test")
    app.topic("out", key=str, value=float, partitions=1)
    numbers = app.stream("in", partitions=1, **policy)
    numbers.group_by(lambda key, value: key).aggregate(lambda: 0, lambda value, total: total + 1 / value).to("out")
    return app


async def results(t: AppTest) -> list[tuple[str, float]]:
    return [(record.key, record.value) for record in await t.records("out")]


async def test_a_failed_record_is_skipped_and_the_others_of_its_batch_are_not() -> None:
    async with inverses(on_failure="skip").test() as t:
        await send_together(t, "in", [("a", 1, 1), ("a", 0, 2), ("b", 2, 3), ("a", 4, 4), ("a", 0, 5)])
        assert await results(t) == [("a", 1.0), ("b", 0.5), ("a", 1.25)]
        assert t.failures


async def test_a_failed_record_becomes_a_dead_letter_like_those_of_subscriptions() -> None:
    async with inverses(dlq="in.dlq").test() as t:
        await send_together(t, "in", [("a", 1, 1), ("a", "x", 2), ("a", 2, 3)])
        [letter] = await t.records("in.dlq")
        assert await results(t) == [("a", 1.0), ("a", 1.5)]
        headers = dict(letter.headers)
        origin = parse_history(letter)
        assert (letter.key, letter.value, letter.timestamp_ms) == (b"a", b'"x"', NOW_MS)
        assert (origin.topic, origin.offset, origin.timestamp_ms, origin.attempts) == ("in", 1, 2, 1)
        assert headers["redbroker-group"] == b"test"
        assert headers["redbroker-cause"].startswith(b"TypeError: unsupported operand")
        assert b"test_failures.py" in headers["redbroker-traceback"]


@pytest.mark.parametrize("policy", [{}, {"on_failure": "raise"}])
async def test_by_default_the_task_waits_before_the_record(policy: dict[str, Any]) -> None:
    app = inverses(**policy)
    async with app.test() as t:
        await send_together(t, "in", [("a", 1, 1), ("a", 0, 2), ("a", 1, 3)])
        assert [type(error) for _, error in t.failures] == [ZeroDivisionError]
        assert await results(t) == [("a", 1.0)]
        assert "repartition-1:0:1 cannot be processed: ZeroDiv" in app.health()["streams"]["problem"]


def add_inverses(numbers: Any) -> None:
    """Add up 1/value behind an internal topic. That fails for 0."""
    numbers.group_by(lambda value: "all").aggregate(lambda: 0, lambda value, total: total + 1 / value).to("out")


def invert_final_sums(numbers: Any) -> None:
    """Send 1/sum of each closed window. That fails for 0, at a time when no record is processed."""
    windows = numbers.group_by_key().windowed_by(tumbling("1s", grace="0s")).final()
    windows.reduce(operator.add).map(lambda total: 1 / total).to("out")


@pytest.mark.slow
@pytest.mark.parametrize("add_failing_step", [add_inverses, invert_final_sums])
@pytest.mark.parametrize("table_policy", [{}, {"dlq": "rows.dlq"}, {"on_failure": "skip"}])
@pytest.mark.parametrize("is_rekeyed", [False, True])
async def test_a_table_that_is_looked_up_does_not_decide_about_failures_behind_the_join(
    app: RedBroker, add_failing_step: Any, table_policy: dict[str, Any], is_rekeyed: bool
) -> None:
    numbers = app.stream("in", partitions=1, dlq="in.dlq")
    if is_rekeyed:
        numbers = numbers.select_key(lambda key, value: key)
    rows = app.table("rows", partitions=1, **table_policy)
    add_failing_step(numbers.join(rows, lambda number, row: number))
    async with app.test() as t:
        await t.send("rows", 1, key="a", timestamp_ms=1)
        for number, time_ms in (0, 2), (2, 5_000), (4, 10_000):
            await t.send("in", number, key="a", timestamp_ms=time_ms)
        assert await t.sent("in.dlq") == [b"0"]
        first_result, *_ = await t.sent("out")
        assert first_result == b"0.5"


@pytest.mark.parametrize(
    ("value", "advice"),
    [
        (b"{", "The record cannot be decoded. If its declared type is wrong, correct that."),
        (b"{}", "Correct the function."),
        (b'{"n": "x"}', "If your code is at fault, correct it."),
    ],
)
async def test_a_function_is_blamed_only_for_its_own_error(value: bytes, advice: str) -> None:
    app = RedBroker(application_id="test")
    app.topic("out", value=int)
    app.stream("in", value=dict, partitions=1).map(lambda row: row["n"]).to("out")
    async with app.test() as t, Producer(app.connection) as producer:
        await producer.send("in", value, timestamp_ms=NOW_MS)
        await t.advance(1)
        assert t.failures
        assert f"tries again. {advice} If the record" in app.health()["streams"]["problem"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("continuing_topics", "sources_to_fix"),
    [
        ([], "the stream of one and the table of two"),
        (["rows"], "the stream of one and the table of two"),
        (["one"], "the table of two"),
        (["two"], "the stream of one"),
    ],
)
async def test_the_error_names_the_sources_that_need_a_dlq(continuing_topics: list[str], sources_to_fix: str) -> None:
    async def fail_one_record(topics_with_dlq: list[str]) -> tuple[str | None, list[Any]]:
        app = RedBroker(application_id="test")
        dlqs = dict.fromkeys(topics_with_dlq, "dead")
        one = app.stream("one", partitions=1, dlq=dlqs.get("one"))
        two = app.table("two", partitions=1, dlq=dlqs.get("two"))
        rows = app.table("rows", partitions=1, dlq=dlqs.get("rows"))
        add_inverses(one.merge(two.to_stream()).join(rows, lambda number, row: number, how="left"))
        async with app.test() as t:
            await t.send("one", 0, key="a")
            assert t.failures
            return app.health()["streams"]["problem"], await t.sent("dead")

    problem, _ = await fail_one_record(continuing_topics)
    assert str(problem).endswith(f"on_failure='skip' for {sources_to_fix}.")
    named_topics = re.findall(r"of (\w+)", sources_to_fix)
    assert await fail_one_record(continuing_topics + named_topics) == (None, [b"0"])


@pytest.mark.parametrize(
    ("value", "time_ms", "reason"),
    [
        (1, -1, "its timestamp is -1"),
        (1, NOW_MS + HOUR_MS + 1, "too far in the future"),
        (b"{", 1, "EOF while parsing"),
    ],
)
async def test_wrong_values_and_timestamps(
    value: Any, time_ms: int, reason: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with inverses(on_failure="skip").test() as t:
        data = value if isinstance(value, bytes) else b"%d" % value
        await append(t, build_batch([Record(0, time_ms, b"a", data), Record(1, NOW_MS + HOUR_MS, b"a", b"1")]))
        assert await results(t) == [("a", 1.0)]
        assert t.failures
    assert reason in caplog.text


async def test_a_batch_that_cannot_be_decoded_is_one_failed_record() -> None:
    async with inverses(dlq="in.dlq").test() as t:
        await append(t, build_batch([Record(0, 1, b"a", b"1")]))
        broken = bytearray(build_batch([Record(0, 1, b"a", b"1"), Record(1, 1, b"a", b"2")]))
        broken[61] = 0x7F  # the length of the first record
        await append(t, bytes(broken))
        await append(t, build_batch([Record(0, 1, b"a", b"1")]))
        assert await results(t) == [("a", 1.0), ("a", 2.0)]
        [letter] = await t.records("in.dlq")
        assert letter.value[61:] == broken[61:]
        assert parse_history(letter).offset == 2


async def test_a_batch_that_cannot_be_decoded_fails_in_each_attempt() -> None:
    async with inverses().test() as t:
        broken = bytearray(build_batch([Record(0, 1, b"a", b"1")]))
        broken[61] = 0x7F  # the length of the record
        await append(t, bytes(broken))
        await t.advance(1)
        assert [type(error) for _, error in t.failures] == [BrokenBatchError, BrokenBatchError]


async def append(t: AppTest, batch: bytes) -> None:
    topic = t.engine.topics.all()["in"]
    await t.engine.log.append([Append.of(topic, 0, batch)], acks=-1, timeout_ms=1000)
    await t.settle()


async def test_an_output_that_its_topic_rejects_fails_the_record(app: RedBroker) -> None:
    app.topic("out", key=str, value=str, partitions=1, configs={"max.message.bytes": 20_000})
    app.stream("in", partitions=1, on_failure="skip").map(lambda size: "x" * size).to("out")
    async with app.test() as t:
        await send_together(t, "in", [("a", 3, 1), ("a", 30_000, 2), ("a", 19_000, 3)])
        assert [len(value) for value in await t.sent("out")] == [3, 19_000]
        assert t.failures


async def test_what_a_function_has_forwarded_before_it_fails_is_discarded(app: RedBroker) -> None:
    def forward(value: int, ctx: Any) -> None:
        ctx.state = (ctx.state or 0) + value
        ctx.forward(ctx.state)
        1 / value

    app.topic("out", key=str, value=int, partitions=1)
    app.stream("in", partitions=1, on_failure="skip").process(forward, store="sums").to("out")
    async with app.test() as t:
        await send_together(t, "in", [("a", 1, 1), ("a", 2, 2), ("a", 0, 3)])
        assert await t.sent("out") == [1, 3]
        assert t.failures


@pytest.mark.parametrize(
    ("policy", "error"),
    [
        ({"on_failure": "ignore"}, "raise, skip or dead-letter"),
        ({"on_failure": "dead-letter"}, "needs dlq"),
        ({"dlq": "in"}, "the topic itself"),
    ],
)
def test_wrong_policies(policy: dict[str, Any], error: str) -> None:
    with pytest.raises(ValueError, match=error):
        RedBroker(application_id="test").stream("in", **policy)
