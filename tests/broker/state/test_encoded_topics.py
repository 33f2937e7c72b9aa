"""Encoded topics are dropped when their state changes, or when there are too many."""

from __future__ import annotations

from redbroker.broker.state.encoded_topics import ENTRY_BYTES, EncodedTopics


def test_a_topic_is_kept_as_long_as_its_state_consists_of_the_same_objects() -> None:
    kept = EncodedTopics()
    topic = object()
    epochs = (1, 2)
    kept.put("orders", (topic, epochs), b"x")
    assert kept.get("orders", (topic, epochs)) == b"x"
    assert kept.get("orders", (object(), epochs)) is None
    assert kept.get("orders", (topic, tuple(range(1, 3)))) is None, "equal, but another object"
    assert kept.get("flights", (topic, epochs)) is None


def test_the_bytes_of_all_topics_are_limited() -> None:
    kept = EncodedTopics(nbytes_max=3 * ENTRY_BYTES + 30)
    for _ in range(5):  # a replaced topic does not count
        for name in "abc":
            kept.put(name, (), b"x" * 10)
    assert [kept.get(name, ()) for name in "abc"] == [b"x" * 10] * 3
    kept.put("d", (), b"x")
    assert [kept.get(name, ()) for name in "abcd"] == [None, None, None, b"x"]
