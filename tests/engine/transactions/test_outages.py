"""Deadlines of transactions move by the length of an outage."""

from redbroker.engine.memory.storage import MemoryStorage
from redbroker.engine.transactions.outages import START_MS, Outages


def replies(outages: Outages, first_ms: int, last_ms: int, address: str = "a") -> None:
    for now_ms in range(first_ms, last_ms + 1, 1_000):
        outages.record_reply(address, now_ms)


async def test_a_deadline_moves_by_the_outages_in_its_transaction() -> None:
    outages = Outages(MemoryStorage(lambda: 0))
    replies(outages, 0, 100_000)
    assert outages.deadline_ms("a", 90_000, 20_000, 100_000) == 110_000
    replies(outages, 130_000, 140_000)
    assert outages.deadline_ms("a", 90_000, 20_000, 140_000) == 140_000, "30 s without Redis"
    assert outages.deadline_ms("a", 120_000, 20_000, 140_000) == 150_000, "10 of them were in this transaction"
    assert outages.deadline_ms("a", 131_000, 20_000, 140_000) == 151_000


async def test_the_longer_pauses_of_a_large_cluster_are_no_outages() -> None:
    outages = Outages(MemoryStorage(lambda: 0), lambda: 4)
    for now_ms in (0, 5_000, 10_000, 16_000):
        outages.record_reply("a", now_ms)
    assert outages.deadline_ms("a", 0, 20_000, 21_000) == 26_000


async def test_an_outage_counts_before_it_ends() -> None:
    outages = Outages(MemoryStorage(lambda: 0))
    replies(outages, 0, 100_000)
    assert outages.deadline_ms("a", 99_000, 1_000, 101_000) == 100_000
    assert outages.deadline_ms("a", 99_000, 1_000, 110_000) == 110_000


async def test_clients_have_a_moment_after_the_process_has_started() -> None:
    outages = Outages(MemoryStorage(lambda: 0))
    replies(outages, 50_000, 60_000)
    assert outages.deadline_ms("a", 1_000, 10_000, 60_000) == 50_000 + START_MS
    assert outages.deadline_ms("a", 51_000, 1_000, 60_000) == 52_000


async def test_a_new_master_continues_where_the_old_one_stopped() -> None:
    outages = Outages(MemoryStorage(lambda: 0))
    replies(outages, 0, 50_000, "old")
    outages.record_reply("new", 60_000)
    assert outages.deadline_ms("new", 45_000, 5_000, 60_000) == 60_000


async def test_consumers_do_not_wait_longer_if_the_clock_is_set_back() -> None:
    outages = Outages(MemoryStorage(lambda: 0))
    replies(outages, 3_000_000, 3_010_000)
    replies(outages, 3_060_000, 3_100_000)
    assert outages.deadline_ms("a", 3_099_000, 10_000, 90_000) == 100_000, "not noticed yet"
    replies(outages, 90_000, 100_000)
    assert outages.deadline_ms("a", 3_099_000, 10_000, 100_000) == 100_000
    assert outages.deadline_ms("a", 99_000, 10_000, 100_000) == 109_000
