"""Which records a selection means, and the shape of what is left."""

from unittest.mock import patch

import pytest

from redbroker.engine.erasure.selection import Selection, erase_from_batch, split_off_filler
from redbroker.wire.record_set import to_varint
from redbroker.wire.records import Record, build_batch, build_batch_from_payload, read_header
from tests.support.erasure import decode_records


def test_a_selection_does_not_show_its_key() -> None:
    assert "ann" not in repr(Selection(b"ann"))


def test_origins_select_the_dead_letters_of_one_topic() -> None:
    headers = [[("from", b"orders/0/7")], [("from", b"orders2/0/7")], [("to", b"orders")], [("from", None)], []]
    batch = build_batch([Record(i, 1, b"ann", b"", each) for i, each in enumerate([*headers, [("from", b"orders")]])])
    erased = erase_from_batch(batch, 10, Selection(b"ann", origins=(("from", b"orders"),)))
    assert erased is not None and erased.offsets == [10, 15]


def test_records_from_the_end_offset_on_stay() -> None:
    batch = build_batch([Record(i, 1, b"ann", b"") for i in range(3)])
    erased = erase_from_batch(batch, 10, Selection(b"ann"), end_offset=12)
    assert erased is not None and erased.offsets == [10, 11]
    assert erase_from_batch(batch, 10, Selection(b"ann"), end_offset=10) is None


def test_an_empty_key_is_not_a_missing_key() -> None:
    erased = erase_from_batch(build_batch([Record(0, 1, None, b""), Record(1, 1, b"", b"")]), 0, Selection(b""))
    assert erased is not None and erased.offsets == [1]


def test_a_batch_is_not_decoded_for_a_part_of_a_key_or_value() -> None:
    batch = build_batch([Record(0, 1, b"170", b'{"count": 17}'), Record(1, 1, b"517", b"")])
    with patch("redbroker.engine.erasure.selection.iter_slices") as iter_slices:
        assert erase_from_batch(batch, 0, Selection(b"17")) is None
    iter_slices.assert_not_called()


@pytest.mark.parametrize(
    ("size", "key"), [(b"\x04", b"17"), (b"\x84\0", b"17"), (b"\x84\x80\0", b"17"), (b"\x80\x01", b"7" * 64)]
)
def test_a_key_is_found_behind_each_form_of_its_size(size: bytes, key: bytes) -> None:
    record = b"\0\0\0" + size + key + b"\0\0"
    batch = build_batch_from_payload(to_varint(len(record)) + record, 1, last_delta=0, first_ms=1, max_ms=1)
    assert [record.key for record in decode_records(batch, 0)] == [key]
    erased = erase_from_batch(batch, 0, Selection(key))
    assert erased is not None and erased.offsets == [0]


def test_a_batch_keeps_its_offsets_producer_and_codec() -> None:
    records = [Record(10 + i, 1, key, b"") for i, key in enumerate([b"ann", b"bob", b"ann", b"ann"])]
    batch = build_batch(records, "zstd", base_offset=10, leader_epoch=3, producer_id=5, transactional=True)
    erased = erase_from_batch(batch, 10, Selection(b"ann"))
    assert erased is not None
    assert read_header(erased.batch)._replace(length=0, crc=0, count=4) == read_header(batch)._replace(length=0, crc=0)
    parts = split_off_filler(erased.batch, last_offset=13)
    assert [(last_offset, read_header(part).last_offset_delta) for last_offset, part in parts] == [(11, 1), (13, 1)]
    assert [record.offset for last_offset, part in parts for record in decode_records(part, last_offset)] == [11]
