"""`auto` compresses batches that shrink, and rarely tries the others."""

from redbroker.engine.log.compression import SKIPPED_MAX, SMALL_BYTES, AutoCompression


def test_small_batches_are_not_compressed() -> None:
    compression = AutoCompression()
    assert not compression.should_try(SMALL_BYTES - 1)
    assert compression.should_try(SMALL_BYTES)


def test_batches_that_do_not_shrink_are_tried_less_often() -> None:
    compression = AutoCompression()
    tried = []
    for number in range(200):
        if compression.should_try(10_000):
            tried.append(number)
            assert not compression.judge_result(10_000, 9_500)
    assert tried == [0, 5, 22, 87, 152]
    left = SKIPPED_MAX - 47
    assert [compression.should_try(10_000) for _ in range(left + 1)] == [False] * left + [True]
    assert compression.judge_result(10_000, 2_000)
    assert compression.should_try(10_000)
