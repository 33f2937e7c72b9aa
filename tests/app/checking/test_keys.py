"""A verdict on keys holds when the sender's keys are really encoded, and decoded by the reader."""

from dataclasses import dataclass
from itertools import product
from typing import Any, Literal
from uuid import UUID

import pytest

from redbroker import RedBroker
from redbroker.app.checking.pairs import check_pairs
from redbroker.app.checking.samples import Sample, Sent
from redbroker.client.errors import DeserializationError
from redbroker.client.types import ConsumerRecord
from redbroker.client.values.windowed_key import WindowedKey
from tests.app.checking.deploys import build_cluster, get_verdict


@dataclass
class Seat:
    row: int


@dataclass
class NumberedSeat:
    row: int
    number: int


KEYS: dict[Any, list[Any]] = {
    str: ["ann", "7"],
    int: [7],
    float: [0.5],
    UUID: [UUID(int=7)],
    Literal["ann"]: ["ann"],
    tuple[int, str]: [(7, "ann")],
    Seat: [Seat(7)],
    NumberedSeat: [NumberedSeat(7, 1)],
    WindowedKey[str]: [WindowedKey("ann", 0, 1)],
    WindowedKey[int]: [WindowedKey(7, 0, 1)],
}


def build_app(key: Any, *, reads: bool = False, **options: Any) -> RedBroker:
    app = RedBroker("redis://127.0.0.1:1")
    topic = app.topic("orders", key=key, value=Seat, **options)
    if reads:
        topic.subscribe(group="billing")(lambda event: None)
    return app


def can_read(sender: RedBroker, reader: RedBroker, key: Any) -> bool:
    try:
        reader.topics["orders"].decode(ConsumerRecord("orders", 0, 0, 0, *sender.topics["orders"].encode(key, Seat(1))))
    except DeserializationError:
        return False
    return True


def test_each_pair_of_key_types_gets_a_true_verdict() -> None:
    senders = {key: build_app(key) for key in KEYS}
    readers = {key: build_app(key, reads=True) for key in (*KEYS, bytes)}
    for (sent, sender), (read, reader) in product(senders.items(), readers.items()):
        verdict = get_verdict(check_pairs(build_cluster("shop", sender, {"billing": reader})))
        assert verdict == get_verdict(check_pairs(build_cluster("billing", reader, {"shop": sender})))
        works = all(can_read(sender, reader, key) for key in KEYS[sent])
        assert verdict != ("breaks" if works else "safe"), (sent, read)
        if read in (sent, str, bytes):
            assert verdict == "safe", (sent, read)
        if not works and "Windowed" not in str(read):
            assert verdict == "breaks", (sent, read)


@pytest.mark.parametrize(
    ("sent", "read", "as_release", "newest_key", "verdict"),
    [
        (bytes, int, "", b"7", "unknown"),
        (bytes, int, "", None, "safe"),
        (bytes, str, "", b"ann", "safe"),
        (bytes, str, "", b"\xff", "unknown"),
        (int, int, "shop", b"7", "unknown"),
        (int, str, "shop", b"7", "safe"),
        (int, bytes, "shop", b"7", "safe"),
    ],
)
def test_a_sender_without_a_stored_key_type(
    sent: Any, read: Any, as_release: str, newest_key: bytes | None, verdict: str
) -> None:
    parties = build_cluster("billing", build_app(read, reads=True), {"shop": build_app(sent)}, as_release=as_release)
    parties.sample = Sample([Sent(ConsumerRecord("orders", 0, 0, 0, newest_key, b"{}"), {"row": 1})])
    assert get_verdict(check_pairs(parties)) == verdict


def test_a_reader_of_the_last_release_is_unknown_if_the_key_changes() -> None:
    deployed = {"shop": build_app(int), "billing": build_app(int, reads=True)}
    for key, verdict in ((int, "safe"), (UUID, "unknown")):
        assert (
            get_verdict(check_pairs(build_cluster("shop", build_app(key), deployed, as_release="billing"))) == verdict
        )


def test_a_key_with_its_own_serializer_is_safe_only_as_bytes() -> None:
    sender = build_app(int, key_serializer=int.to_bytes, key_deserializer=int.from_bytes)
    for key, verdict in ((int, "unknown"), (str, "unknown"), (bytes, "safe")):
        assert (
            get_verdict(check_pairs(build_cluster("shop", sender, {"billing": build_app(key, reads=True)}))) == verdict
        )
