"""Encoded topics are dropped when their state changes, or when there are too many."""

from uuid import uuid4

from redbroker.broker.state.encoded_topics import ENTRY_BYTES, EncodedTopics

KEYS = [(uuid4(), 12) for _ in range(4)]
ORDERS = KEYS[0]
FLIGHTS = KEYS[1]


def test_a_topic_is_kept_as_long_as_its_state_consists_of_the_same_objects() -> None:
    kept = EncodedTopics()
    topic = object()
    epochs = (1, 2)
    kept.put(ORDERS, (topic, epochs), b"x")
    assert kept.get(ORDERS, (topic, epochs)) == b"x"
    assert kept.get(ORDERS, (object(), epochs)) is None
    assert kept.get(ORDERS, (topic, tuple(range(1, 3)))) is None, "equal, but another object"
    assert kept.get(FLIGHTS, (topic, epochs)) is None


def test_the_bytes_of_all_topics_are_limited() -> None:
    kept = EncodedTopics(nbytes_max=3 * ENTRY_BYTES + 30)
    for _ in range(5):  # a replaced topic does not count
        for key in KEYS[:3]:
            kept.put(key, (), b"x" * 10)
    assert [kept.get(key, ()) for key in KEYS[:3]] == [b"x" * 10] * 3
    kept.put(KEYS[3], (), b"x")
    assert [kept.get(key, ()) for key in KEYS] == [None, None, None, b"x"]


def test_a_deleted_topic_makes_room_for_another_one() -> None:
    kept = EncodedTopics(nbytes_max=2 * (ENTRY_BYTES + 1))
    kept.put(ORDERS, (), b"x")
    kept.put(FLIGHTS, (), b"y")
    kept.keep_only({FLIGHTS[0]})
    kept.put(KEYS[2], (), b"z")
    assert [kept.get(key, ()) for key in KEYS[:3]] == [None, b"y", b"z"]
