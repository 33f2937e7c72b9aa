"""Which attempts a record gets, the pauses between them, and the names of retry topics."""

import doctest
from dataclasses import dataclass, replace
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from redbroker import Context, RedBroker
from redbroker.app import retries
from redbroker.app.retries import Retry
from redbroker.base.retry_topics import build_retry_pattern, choose_retry_topic
from redbroker.engine.metadata.topic import check_name
from redbroker.engine.rules.subscriptions import compile_pattern

pytestmark = pytest.mark.slow


def test_the_example_is_correct() -> None:
    assert doctest.testmod(retries).failed == 0


def test_the_fields_of_a_subclass_follow_on() -> None:
    @dataclass(frozen=True)
    class JitteredRetry(Retry):
        jitter: float = 0.0

    arguments: Any = (3, "exp", 1, 300, 2, (TimeoutError,), 0.5)
    assert JitteredRetry(*arguments).jitter == 0.5


def test_a_long_first_delay_needs_no_second_option() -> None:
    assert [Retry(backoff_s="10m").pause_s(attempt) for attempt in (1, 2)] == [600, 600]
    assert [Retry(backoff_s="10m", backoff_max_s="1d").pause_s(attempt) for attempt in (1, 2)] == [600, 1200]


@pytest.mark.parametrize("attempt", [1_024, 1_025, 10**8])
def test_the_delay_of_a_late_attempt_does_not_overflow(attempt: int) -> None:
    assert Retry(attempts=None, backoff_s=2, factor=2).pause_s(attempt) == 300
    assert Retry(attempts=None, backoff_s=0).pause_s(attempt) == 0


@pytest.mark.parametrize(
    ("options", "attempts"),
    [
        ({}, None),
        ({"retry": Retry()}, None),
        ({"retry": Retry(on=(OSError,))}, None),
        ({"retry": replace(Retry(), backoff_s=1)}, None),
        ({"retry": Retry(keep_order=False)}, None),
        ({"retry": Retry(attempts=None), "dlq": "billing.dlq"}, None),
        ({"delivery_limit": 1}, None),
        ({"dlq": "billing.dlq"}, 1),
        ({"retry": Retry(), "dlq": "billing.dlq"}, 5),
        ({"retry": Retry(attempts=5)}, 5),
        ({"retry": Retry(attempts=5, on=(OSError,))}, 1),
        ({"retry": Retry(attempts=22, keep_order=False)}, 22),
    ],
    ids=str,
)
async def test_only_a_dlq_or_a_number_makes_dead_letters(options: dict[str, Any], attempts: int | None) -> None:
    app = RedBroker()
    app.topic("orders", value=int, partitions=1).subscribe(group="billing", **options)(lambda order: 1 / order)
    async with app.test() as t:
        await t.send("orders", 0, key=b"ann")
        await t.advance("90m")
        if attempts is None:
            assert len(t.failures) > 22
            assert await t.records("billing.dlq") == []
        else:
            assert len(t.failures) == attempts
            assert len(await t.records("billing.dlq")) == 1


@pytest.mark.parametrize(
    ("retry", "key", "is_overtaken"),
    [
        (None, b"ann", False),
        (Retry(), b"ann", False),
        (Retry(attempts=3), b"ann", False),
        (Retry(attempts=3, keep_order=False), b"ann", True),
        (None, None, False),
        (Retry(attempts=3), None, True),
        (Retry(attempts=3, keep_order=True), None, False),
    ],
    ids=str,
)
async def test_which_records_overtake_a_failed_one(retry: Retry | None, key: bytes | None, is_overtaken: bool) -> None:
    app = RedBroker()
    saved = []

    @app.topic("addresses", value=str, partitions=1).subscribe(group="crm", retry=retry)
    async def save(address: str, ctx: Context) -> None:
        if address == "old" and ctx.attempt == 1:
            raise TimeoutError
        saved.append(address)

    async with app.test() as t:
        await t.send("addresses", "old", key=key)
        await t.send("addresses", "new", key=key)
        await t.advance(1)
        assert len(t.failures) == 1
        has_retry_topics = any("retry" in name for name in t.engine.topics.all())
    assert saved == (["new", "old"] if is_overtaken else ["old", "new"])
    assert has_retry_topics == (retry is not None and retry.keep_order is False)


@pytest.mark.parametrize(
    ("options", "is_buried"),
    [({}, False), ({"retry": Retry(attempts=2)}, True), ({"dlq": "billing.dlq", "undecodable": "raise"}, False)],
    ids=str,
)
async def test_an_undecodable_record_waits_without_a_limit(options: dict[str, Any], is_buried: bool) -> None:
    app = RedBroker()
    billed = []
    app.topic("orders", value=int, partitions=1).subscribe(group="billing", **options)(billed.append)
    async with app.test() as t:
        await app.send_bytes("orders", b"{", key=b"ann")
        await t.send("orders", 1, key=b"ann")
        await t.send("orders", 2, key=b"bob")
        await t.advance(60)
        assert t.failures
        assert len(await t.records("billing.dlq")) == is_buried
    assert billed == ([1, 2] if is_buried else [2])


async def test_a_job_keeps_its_five_attempts() -> None:
    app = RedBroker()
    divide = app.queue("sums", retry=Retry()).function(name="divide")(lambda number: 1 / number)
    async with app.test() as t:
        await divide.send(0)
        await t.advance("1h")
        assert len(t.failures) == 5


def test_pauses_grow_up_to_backoff_max_s_or_are_fixed() -> None:
    grows = Retry(attempts=9, backoff_s=1, backoff_max_s=10)
    assert [grows.pause_s(attempt) for attempt in range(1, 7)] == [1, 2, 4, 8, 10, 10]
    assert [Retry(backoff="fixed", backoff_s=3).pause_s(attempt) for attempt in (1, 4)] == [3, 3]


def test_listed_exceptions_are_retried_until_the_last_attempt() -> None:
    retry = Retry(attempts=2, on=(OSError,))
    assert retry.again(1, ConnectionError())
    assert not retry.again(1, ValueError())
    assert not retry.again(2, ConnectionError())
    assert retry.again(1, ExceptionGroup("of a task group", [ConnectionError(), TimeoutError()]))
    assert not retry.again(1, ExceptionGroup("of a task group", [ConnectionError(), ValueError()]))


@pytest.mark.parametrize(
    ("wrong", "name"),
    [
        ({"attempts": 0}, "attempts"),
        ({"attempts": -1}, "attempts"),
        ({"backoff": "linear"}, "backoff"),
        ({"backoff_s": 301, "backoff_max_s": 300.0}, "backoff_s"),
        ({"factor": 0.5}, "factor"),
        ({"on": [OSError]}, "on"),
        ({"on": ("OSError",)}, "on"),
    ],
)
def test_an_invalid_retry_is_rejected_with_the_name_of_its_argument(wrong: dict[str, float], name: str) -> None:
    with pytest.raises(ValueError, match=f"^{name} = "):
        Retry(**wrong)  # type: ignore[arg-type]


# --- names of retry topics ------------------------------------------------------------------------------------------

NAMES = st.text("ab._-", min_size=1, max_size=6) | st.text(min_size=1, max_size=40)
TOPICS = st.text("ab._-", min_size=1, max_size=6).filter(lambda name: name not in (".", ".."))


def test_retry_topics_contain_the_name_of_the_group() -> None:
    assert choose_retry_topic("orders", "billing", 1) == "orders.billing.retry-1"
    assert choose_retry_topic("orders", "data/x:y", 2).startswith("orders.data-x-y.")


@given(TOPICS | st.just("t" * 249), NAMES | st.just("g" * 300), st.integers(1, 20))
def test_the_pattern_matches_all_retry_topics_of_a_group(topic: str, group: str, attempt: int) -> None:
    name = choose_retry_topic(topic, group, attempt)
    check_name(name)
    assert compile_pattern(build_retry_pattern(topic, group))(name)
    assert not compile_pattern(build_retry_pattern(topic, group))(topic)


@given(st.tuples(TOPICS, NAMES), st.tuples(TOPICS, NAMES))
@example(("orders", "eu.billing"), ("orders", "eu_billing"))
@example(("orders", "eu.billing"), ("orders.eu", "billing"))
def test_two_groups_never_share_a_retry_topic(one: tuple[str, str], other: tuple[str, str]) -> None:
    """Their names also differ if `.` and `_` are equal, as in Kafka's check for colliding topics."""
    alike = [topic.replace(".", "_") for topic, _ in (one, other)]
    if one != other and (one[0] == other[0] or alike[0] != alike[1]):
        assert len({choose_retry_topic(*each, 1).replace(".", "_") for each in (one, other)}) == 2


def test_retry_topics_with_plain_names_are_still_read() -> None:
    assert compile_pattern(build_retry_pattern("orders", "eu.billing"))("orders.eu.billing.retry-3")


def test_outage_on_matches_subclasses_causes_and_members_of_groups() -> None:
    retry = Retry(outage_on=(ConnectionError,))
    wrapped = RuntimeError()
    wrapped.__context__ = ConnectionResetError()
    wrapped.__context__.__context__ = wrapped
    assert retry._lists_as_outage(ExceptionGroup("", [ValueError(), wrapped]))
    wrapped.__cause__ = None  # as `raise … from None` does
    assert not retry._lists_as_outage(wrapped)
    with pytest.raises(ValueError, match=r"outage_on = .* is wrong"):
        Retry(outage_on=[ConnectionError])  # type: ignore[arg-type]
