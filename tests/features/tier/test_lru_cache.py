"""The entries that were used last are kept."""

from redbroker.features.tier.lru_cache import LruCache


def test_the_least_recently_used_entries_leave_first() -> None:
    kept: LruCache[str, bytes] = LruCache(10, len)
    for key in "abc":
        kept.keep(key, bytes(3))
    assert kept.use("a") == bytes(3)
    kept.keep("d", bytes(4))
    assert kept.use("b") is None
    assert kept.weight == 10
    kept.forget("a")
    assert kept.weight == 7


def test_one_entry_may_exceed_the_limit() -> None:
    kept: LruCache[str, bytes] = LruCache(10, len)
    kept.keep("a", bytes(5))
    assert kept.keep("b", bytes(50)) == bytes(50)
    assert (kept.use("a"), kept.weight) == (None, 50)
    kept.keep("b", bytes(2))
    assert kept.weight == 2
