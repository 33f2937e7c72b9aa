"""Rows with their versions. test_stream_model.py compares versioned tables with Kafka Streams."""

import math
from unittest import mock

import pytest

from redbroker.features.streams.state.stores import history
from redbroker.features.streams.state.stores.history import History, Versions
from redbroker.features.streams.state.stores.store import Store


def test_the_versions_of_a_row_are_stored_as_before() -> None:
    """Each has its time, whether the row exists then, its size and its value."""
    first, deleted = (bytes.fromhex(f"00000000000003{each}") for each in ("e8 01 00000002 3130", "f0 00 00000000"))
    versions = Versions(first + deleted)
    assert versions.times_ms == [1000, 1008]
    assert [versions.get_value(0), versions.get_value(1)] == [b"10", None]
    assert not versions.set(1000, b"11")
    assert not versions.set(1004, b"12")
    assert versions.set(1008, None)
    assert versions.encode() == first[:-1] + b"1" + bytes.fromhex("00000000000003ec 01 00000002 3132") + deleted
    versions.delete_oldest(3)
    assert versions.encode() is None


def new_history() -> tuple[Store, History]:
    store = Store(mock.Mock(written=None), b"store", is_new=True)
    return store, History(store, 3_600_000, mock.Mock(limit_ms=math.inf, complete_ms=math.inf))


async def test_a_batch_that_fails_changes_no_version() -> None:
    """Whether it fails before the row is saved or after that."""
    store, rows = new_history()
    await rows.load([b"u1"], [1600])
    for time_ms in 1000, 2000:
        rows.add(b"u1", time_ms, b"Rome", time_ms)
    await rows.save()
    store.accept()
    for saved in True, False:
        await rows.load([b"u1"], [1600])
        rows.add(b"u1", 1500, b"Oslo", 2000)
        assert rows.get_value_at(b"u1", 1600) == b"Oslo"
        if saved:
            await rows.save()
        store.roll_back()
        await rows.load([b"u1"], [1600])
        assert rows.get_value_at(b"u1", 1600) == b"Rome"


async def test_decoded_rows_stay_until_they_need_too_much_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "DECODED_BYTES", 20_000)
    _, rows = new_history()
    most = 0
    for number in range(500):
        field = b"u%d" % (number % 100)
        await rows.load([field], [number])
        rows.add(field, number, b"%d" % number, number)
        await rows.save()
        assert rows.get_value_at(field, number) == b"%d" % number
        assert rows.get_value_at(field, number - 100) == (b"%d" % (number - 100) if number >= 100 else None)
        most = max(most, sum(versions.nbytes for versions in rows._decoded.values()))
    assert 10_000 < most < 22_000


async def test_a_version_from_the_future_deletes_no_other_and_makes_none_too_old() -> None:
    _, rows = new_history()
    await rows.load([b"u1", b"u2"], [1000, 1000])
    for time_ms, city in (1000, b"Rome"), (2000, b"Oslo"), (9_000_000, b"Bern"):
        assert rows.add(b"u1", time_ms, city, min(time_ms, 2000))
    assert rows.add(b"u2", 2001, b"Riga", 2001)
    assert [rows.get_value_at(b"u1", time_ms) for time_ms in (1500, 2500, 9_000_000)] == [b"Rome", b"Oslo", b"Bern"]
