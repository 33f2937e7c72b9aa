"""Reading the settings of real servers, some of which are unreachable or forbid it."""

from collections.abc import Callable

import pytest

from redbroker.engine.redis.inspection import inspect
from redbroker.settings.config import Settings
from tests.support.clusters import a_cluster, a_master
from tests.support.servers import Server
from tests.support.storages import opened


async def findings(server: Server) -> list[str]:
    async with opened(server.url) as storage:
        return [finding.sentence for finding in await inspect(storage, storage.settings)]


async def test_the_settings_of_a_server_are_checked():
    with Server("--maxmemory-policy", "allkeys-lru", "--appendonly", "no") as server:
        expected = ["maxmemory-policy is allkeys-lru", "appendonly is no", "there are no replicas"]
        assert await findings(server) == expected


async def test_a_server_that_forbids_config_can_be_used():
    with Server("--appendonly", "yes") as server:
        server.command("ACL", "SETUSER", "default", "-config")
        assert "CONFIG GET is forbidden here (usual for managed Redis)" in await findings(server)


async def test_a_replica_without_persistence_is_a_risk():
    options = ("--appendfsync", "always", "--repl-timeout", "10", "--repl-ping-replica-period", "2")
    with a_master(1, *options) as (master, replica):
        master.command("CONFIG", "SET", "appendonly", "yes", "appendfsync", "always")
        async with opened(master.url) as storage:
            found = await inspect(storage, storage.settings)
            risks = [(finding.server, finding.sentence) for finding in found if finding.level == "risk"]
            assert risks == [(replica.address, "appendonly is no")]
            replica.command("CONFIG", "SET", "appendonly", "yes")
            assert replica.address not in {each.server for each in await inspect(storage, Settings())}
            replica.command("CONFIG", "SET", "requirepass", "other")
            [unseen] = [each for each in await inspect(storage, Settings()) if each.server == replica.address]
            assert (unseen.level, "rejects the Redis user" in unseen.sentence) == ("note", True)


@pytest.mark.slow
@pytest.mark.parametrize("is_away", [Server.stop, Server.kill], ids=["silent", "killed"])
async def test_an_unreachable_master_is_a_risk_and_the_others_are_checked(is_away: Callable[[Server], None]):
    with a_cluster(3, 0, "--cluster-node-timeout", "60000") as cluster:
        async with opened(cluster.url, storage_timeout_ms=500) as storage:
            settings = storage.settings
            away = cluster.nodes[1]
            is_away(away)
            found = await inspect(storage, settings)
            assert {each.server for each in found} == {node.address for node in cluster.nodes}
            [risk] = [each for each in found if each.server == away.address]
            assert (risk.level, "could not be checked" in risk.sentence) == ("risk", True)
