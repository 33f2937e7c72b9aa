"""A planned change of the master loses no write, not even with acks=1."""

import asyncio
import time
from types import SimpleNamespace
from unittest import mock

import pytest

from redbroker import Producer
from redbroker.engine.storage import StorageError
from redbroker.features.quorum import copy_changes
from redbroker.features.quorum.copy_changes import lead
from redbroker.settings.config import Settings
from tests.support.quorum import Quorum
from tests.support.servers import Server, free_port, started

pytestmark = pytest.mark.slow


WRITERS = 5


def records(master: Server) -> int:
    """The number of records that the master has."""
    keys = master.command("KEYS", "rb:{moved:*state")
    return sum(int(master.command("HGET", key, "next")) for key in keys)


def test_the_master_changes_under_load_without_loss(quorum: Quorum) -> None:
    async def work() -> tuple[int, float]:
        sent = 0
        longest_s = 0.0

        async def write(producer: Producer) -> None:
            nonlocal sent, longest_s
            while True:
                began = time.monotonic()
                await producer.send("moved", b"%d" % sent)
                sent = sent + 1
                longest_s = max(longest_s, time.monotonic() - began)

        async with Producer(storage_url=quorum.url, acks=1) as producer:
            await producer.send("moved", b"first")
            writing = [asyncio.create_task(write(producer)) for _ in range(WRITERS)]
            for server in (*quorum.shards[0][1:], quorum.shards[0][0]):
                await asyncio.to_thread(quorum.wait_in_sync)
                await asyncio.sleep(0.1)
                await lead(quorum.settings, 0, server.address)
            for task in writing:
                task.cancel()
            await asyncio.wait(writing)
        return sent, longest_s

    sent, longest_s = asyncio.run(work())
    assert sent > 10 * WRITERS
    assert 0 < records(quorum.master()) - sent <= 1 + WRITERS, "the last record of each writer was cancelled"
    assert longest_s < 4, "0.1 s on a quiet machine; the pause would end after 5 s"


async def test_a_forced_election_refuses_a_copy_that_would_lose_more_than_another(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The master is gone, and it was the only copy in sync. Only the state of the voters is made up."""
    with started([Server(), Server()]) as (empty, behind):
        behind.command("SET", "record", "1")
        master = f"127.0.0.1:{free_port()}"
        shard = SimpleNamespace(master=master, copies=(master, empty.address, behind.address), in_sync={master: "old"})
        state = SimpleNamespace(shards=[shard], redis_cluster=False)
        monkeypatch.setattr(copy_changes, "newest_state", mock.AsyncMock(return_value=state))
        settings = Settings(storage_url=f"redis+voters://{master}")

        with pytest.raises(StorageError, match=f"{master} does not reply"):
            await copy_changes.check_forced_election(settings, 0, master)
        with pytest.raises(StorageError, match=f"{empty.address} is empty, and {behind.address} has data"):
            await copy_changes.check_forced_election(settings, 0, empty.address)
        _, run_id = await copy_changes.check_forced_election(settings, 0, behind.address)
        assert f"run_id:{run_id}".encode() in behind.command("INFO", "server")
