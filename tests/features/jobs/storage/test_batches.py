"""The beginning of a job's batch gives the same key and value as the whole batch, or nothing."""

import pytest

from redbroker.features.jobs.storage.batches import parse_job_start
from redbroker.wire.records import Record, build_batch


@pytest.mark.parametrize("key", [None, b"", b"k" * 200])
@pytest.mark.parametrize("value", [None, b"", b"short", bytes(range(256))])
def test_a_batch_may_be_cut_anywhere(key: bytes | None, value: bytes | None) -> None:
    batch = bytes(build_batch([Record(0, 1_000, key, value, [("name", b"header")])]))
    expected = (key, value and value[:100])
    results = [parse_job_start(batch[:end], value_bytes=100) for end in range(len(batch) + 1)]
    assert set(results) == {None, expected}
    assert results.count(None) <= 75 + len(key or b"") + 100


def test_the_beginning_of_a_compressed_batch_is_not_used() -> None:
    batch = bytes(build_batch([Record(0, 1_000, None, bytes(10_000), [])], "gzip"))
    assert parse_job_start(batch, value_bytes=1) is None
