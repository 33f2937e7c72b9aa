"""Which records of stored batches a member has locked."""

from redbroker.client.errors import BrokenBatchError
from redbroker.engine.log.log import StoredBatch
from redbroker.engine.shares.reader import Delivery
from redbroker.engine.shares.shares import AcquiredRange
from redbroker.features.jobs.app.records import BatchDecoder
from redbroker.wire.records import Record, build_batch


def stored(first: int, offsets: list[int]) -> StoredBatch:
    records = [Record(offset - first, 1000, None, b"%d" % offset) for offset in offsets]
    return StoredBatch(build_batch(records), first, offsets[-1] + 1, 1)


def locked(batches: list[StoredBatch], *ranges: tuple[int, int, int]) -> list[tuple[int, bytes, int]]:
    delivery = Delivery(batches, [AcquiredRange(*each, False, b"=ann") for each in ranges])
    decoder = BatchDecoder(1 << 20)
    found, again = (
        [
            (record.offset, record.value, each.attempts)
            for record, each in decoder.iter_locked_records("jobs", 0, delivery)
        ]
        for _ in range(2)
    )
    assert found == again, "also from the last decoded batch"
    return found


def test_only_locked_records_are_returned() -> None:
    batches = [stored(0, [0, 1, 2]), stored(3, [3]), stored(4, [4, 5, 6, 7])]
    assert locked(batches, (1, 4, 1), (6, 6, 2)) == [
        (1, b"1", 1),
        (2, b"2", 1),
        (3, b"3", 1),
        (4, b"4", 1),
        (6, b"6", 2),
    ]


def test_offsets_without_a_record_are_skipped() -> None:
    assert locked([stored(0, [0, 3, 4])], (1, 3, 1)) == [(3, b"3", 1)]


def test_a_batch_that_cannot_be_decoded_is_the_value_of_its_records() -> None:
    broken = stored(4, [4, 5])
    broken = broken._replace(batch=broken.batch[:-4])
    [(offset, value, _), _] = locked([broken], (4, 5, 1))
    assert offset == 4
    assert isinstance(value, BrokenBatchError)
    assert (value.first, value.batch) == (4, broken.batch)
