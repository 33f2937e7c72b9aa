"""The headers of retries and dead letters."""

from hypothesis import given
from hypothesis import strategies as st

from redbroker.client.failure_headers import History, build_failure_headers, parse_history
from redbroker.client.types import ConsumerRecord

FIRST = ConsumerRecord("orders", 3, 41, 1_000, b"k", b"v", [("trace", b"7f"), ("nothing", None)])


def test_a_record_keeps_its_origin_and_headers_over_all_attempts() -> None:
    once = ConsumerRecord(
        "orders.billing.retry-1",
        0,
        7,
        2_000,
        b"k",
        b"v",
        build_failure_headers(FIRST, ValueError("no such customer"), "billing", 5_000),
    )
    assert parse_history(FIRST) == History(0, 0, "orders", 3, 41, 1_000)
    assert parse_history(once) == History(1, 5_000, "orders", 3, 41, 1_000, "billing")
    dead = build_failure_headers(once, TimeoutError("bank"), "billing")
    assert dead == [
        ("trace", b"7f"),
        ("nothing", None),
        ("redbroker-attempt", b"2"),
        ("redbroker-group", b"billing"),
        ("redbroker-origin", b"orders/3/41/1000"),
        ("redbroker-cause", b"TimeoutError: bank"),
    ]


def test_a_cause_is_truncated_and_may_contain_any_text() -> None:
    headers = dict(build_failure_headers(FIRST, ValueError("\ud800" + "x" * 5_000), "g"))
    assert len(headers["redbroker-cause"] or b"") <= 1_000


@given(st.lists(st.tuples(st.sampled_from(["redbroker-attempt", "redbroker-due-ms", "redbroker-origin"]), st.binary())))
def test_invalid_headers_are_ignored(headers: list[tuple[str, bytes]]) -> None:
    record = FIRST._replace(headers=headers)
    assert parse_history(record).attempts >= 0
    build_failure_headers(record, ValueError(), "g")
