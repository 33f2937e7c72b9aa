"""Pauses between attempts, and names of retry topics."""

import doctest
from dataclasses import dataclass
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from redbroker import RedBroker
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


@pytest.mark.parametrize("attempts", [21, None])
def test_a_handler_has_at_most_20_attempts(attempts: int | None) -> None:
    with pytest.raises(ValueError, match="at most 20 attempts"):
        RedBroker().topic("orders").subscribe(group="a", retry=Retry(attempts))(lambda order: None)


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
