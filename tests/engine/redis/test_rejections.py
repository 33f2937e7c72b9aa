"""Why a real server rejects writes, as workers, `doctor` and the console report it."""

from typing import Any

import pytest

from redbroker.engine.health.rejections import REJECTIONS, parse_rejection_reason
from redbroker.engine.redis.inspection import inspect
from tests.engine.redis.replicated import BINARIES
from tests.support.clusters import a_cluster
from tests.support.servers import Server
from tests.support.storages import opened
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("binary", BINARIES)
async def test_each_reason_has_a_name_while_it_lasts(binary: str) -> None:
    async def reasons() -> list[str]:
        return list((await storage.rejections(5)).values())

    async def risks() -> list[str]:
        return [each.sentence for each in await inspect(storage, storage.settings) if each.level == "risk"]

    with Server("--appendonly", "yes", "--save", "3600 1000000", binary=binary) as server:
        async with opened(server.url) as storage:
            assert await reasons() == []
            (server.directory / "dump.rdb").mkdir()  # a folder in its place, so no snapshot can be written
            server.command("BGSAVE")
            await until(lambda: server.info("rdb_last_bgsave_status") == "err")
            assert await reasons() == ["snapshot"]
            assert await risks() == ["its last snapshot has failed"]
            server.command("CONFIG", "SET", "stop-writes-on-bgsave-error", "no")
            assert (await reasons(), await risks()) == ([], [])
            server.command("CONFIG", "SET", "min-replicas-to-write", "1")
            assert await reasons() == ["replicas"]
            server.command("CONFIG", "SET", "min-replicas-to-write", "0", "maxmemory", "1")
            assert await reasons() == ["memory"]
            server.command("CONFIG", "SET", "maxmemory", "0")
            server.command("REPLICAOF", "127.0.0.1", "1")
            assert await reasons() == ["replica"]
            assert await risks() == ["it is a replica"]
            server.command("REPLICAOF", "NO", "ONE")
            assert await reasons() == []


async def test_a_cluster_without_a_slot_rejects_writes_on_all_masters() -> None:
    with a_cluster(3, 0) as cluster:
        async with opened(cluster.url) as storage:
            assert await storage.rejections(5) == {}
            for node in cluster.nodes:
                node.command("CLUSTER", "DELSLOTS", 0)

            async def all_reject() -> bool:
                return await storage.rejections(5) == {node.address: "cluster" for node in cluster.nodes}

            await until(all_reject)


@pytest.mark.parametrize(
    ("reply", "reason"),
    [
        ("MISCONF Errors writing to the AOF file: No space left on device", "append-only-file"),
        ("LOADING Redis is loading the dataset in memory", "loading"),
        ("ERR unknown command", None),
        ("1", None),
    ],
)
def test_reasons_that_need_a_full_disk_or_a_large_one(reply: Any, reason: str | None) -> None:
    assert parse_rejection_reason(reply) == reason
    assert reason is None or reason in REJECTIONS
