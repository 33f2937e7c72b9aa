"""Masters are found through Sentinel, through voters, and through any reachable node of a cluster."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

import pytest

from redbroker.app.wiring.engine import EXTENSIONS
from redbroker.engine.redis import discovery
from redbroker.engine.redis.storage import RedisStorage
from redbroker.engine.redis.target import Access, Target
from redbroker.engine.storage import Address, StorageError, parse_info
from redbroker.features.quorum.port_access import PortAccess
from redbroker.features.quorum.redis import discovery as voter_discovery
from redbroker.features.quorum.redis.discovery import discover_by_voters
from redbroker.features.quorum.rules.state import QuorumState, Shard
from redbroker.features.quorum.rules.voter import compute_state_digest
from redbroker.features.quorum.voter_port import VoterPort
from redbroker.settings.config import Settings
from tests.support.background import running
from tests.support.clusters import SLOTS, Cluster, a_master, a_sentinel
from tests.support.servers import Server
from tests.support.storages import ONCE, Load, keys_of, opened
from tests.support.waiting import until

pytestmark = pytest.mark.slow


def test_info_is_parsed_with_any_sections() -> None:
    assert parse_info(b"# Server\r\nredis_version:7.0.15\r\n\r\n# Cluster\r\nnonsense\r\nurl:a:b\r\n") == {
        "redis_version": "7.0.15",
        "url": "a:b",
    }


async def test_sentinel_reports_the_master_and_its_successor() -> None:
    with a_sentinel() as servers:
        async with opened(servers.url) as storage:
            assert not storage.cluster and storage.topology.masters[0].address.port == servers.master.port
            async with Load(storage, ["s0", "s1", "s2"], replicas=1) as acked, Load(storage, ["s3"]) as plain:
                await acked.goes_on()
                servers.kill_master()
                await plain.goes_on()
                assert storage.topology.masters[0].address.port == servers.replica.port
                # The old master comes back as a replica (Sentinel would take ten seconds) and acknowledges.
                servers.master.options += ("--replicaof", f"127.0.0.1 {servers.replica.port}")
                await asyncio.to_thread(servers.master.start)
                await acked.goes_on()
            await acked.check()
        with pytest.raises(StorageError, match=r"storage_url.*No such master"):
            await RedisStorage.open(Settings(storage_url=servers.url.replace("mymaster", "unknown")), EXTENSIONS)
        with pytest.raises(StorageError, match=r"is a Sentinel. fix: write storage_url as redis\+sentinel://127"):
            await RedisStorage.open(Settings(storage_url=servers.sentinel.url), EXTENSIONS)


async def test_unreachable_seeds_are_ignored(cluster: Cluster) -> None:
    dead, live = (cluster.replica_of(cluster.master_of(slot)) for slot in (0, SLOTS - 1))
    dead.kill()
    async with opened(f"redis://{dead.address},{live.address}") as storage:
        assert await storage.run(ONCE, keys_of("c4"), [1, b""]) == 1


async def test_an_old_master_that_returns_after_a_failover_is_not_used(caplog: pytest.LogCaptureFixture) -> None:
    with a_master() as (old, new):
        url = f"redis://{old.address},{new.address}"
        async with opened(url) as storage:
            old.kill()
            new.command("REPLICAOF", "NO", "ONE")
            assert await storage.run(ONCE, keys_of("m"), [1, b""]) == 1
            await asyncio.to_thread(old.start)
            for _ in range(3):
                storage.masters.refresh_soon()
                await until(lambda: storage.masters.refresh_task is None)
            assert storage.topology.masters[0].address.port == new.port
            warnings = [line for line in caplog.messages if "2 masters that are not a cluster" in line]
            assert len(warnings) == 1
            assert old.address in warnings[0] and new.address in warnings[0]
        for _ in range(3):  # the servers are asked in random order
            with pytest.raises(StorageError, match=r"2 masters that are not a cluster.*REPLICAOF HOST PORT"):
                await RedisStorage.open(Settings(storage_url=url), EXTENSIONS)
        old.command("REPLICAOF", "127.0.0.1", new.port)
        async with opened(url) as storage:
            assert storage.topology.masters[0].address.port == new.port


async def test_one_master_can_have_two_addresses(valkey: Server) -> None:
    async with opened(f"redis://127.0.0.1:{valkey.port},localhost:{valkey.port}") as storage:
        assert await storage.run(ONCE, keys_of("a"), [1, b""]) == 1


async def test_an_unreachable_storage_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    with Server() as master, Server("--replicaof", f"127.0.0.1 {master.port}") as replica:
        async with opened(f"redis://{master.address},{replica.address}") as storage:
            master.kill()
            for _ in range(5):
                storage.masters.refresh_soon()
                await until(lambda: storage.masters.refresh_task is None)
    assert len([line for line in caplog.messages if "masters of Redis cannot be determined" in line]) == 1


class FakeVoter:
    """A voter whose leader is voter 1. The master in its state has the version as its port."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.cluster_id = "c"
        self.version = 1
        self.current = True
        self.hangs = False
        self.asked = 0
        self.states_sent = 0

    async def run(self, name: str, arguments: list[bytes]) -> Any:
        if name != "STATUS":
            return b"OK"
        self.asked += 1
        if self.hangs:
            await asyncio.Event().wait()
        master = f"127.0.0.1:{self.version}"
        state = QuorumState(self.cluster_id, {}, (Shard(master, (master,), {}),)).to_json()
        same = arguments == [compute_state_digest(state)]
        self.states_sent += not same
        return [self.cluster_id, self.number, 1, "1:a", 0, 1, self.version, 0 if same else state, self.current]


@contextlib.asynccontextmanager
async def three_voters() -> AsyncIterator[tuple[Target, list[FakeVoter]]]:
    voters = [FakeVoter(number) for number in (1, 2, 3)]
    ports = [VoterPort(PortAccess(Access()), voter.run) for voter in voters]
    seeds = tuple(Address(*port.listen("127.0.0.1", 0)) for port in ports)
    async with running(ports[0].accept), running(ports[1].accept), running(ports[2].accept):
        yield Target(seeds, Access(), voters=True), voters


KNOWN = [Address("127.0.0.1", 1)]


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """No voter counts as slow on a busy machine, and no earlier test is remembered."""
    monkeypatch.setattr(discovery, "OTHER_REPLIES_S", 1.0)
    monkeypatch.setattr(voter_discovery, "OTHER_REPLIES_S", 1.0)
    monkeypatch.setattr(voter_discovery, "_statuses", {})


@pytest.mark.usefixtures("patient")
async def test_while_all_is_well_one_follower_is_asked_and_sends_no_state() -> None:
    async with three_voters() as (target, (leader, second, third)):
        first = await discover_by_voters(target)
        for _ in range(40):
            assert await discover_by_voters(target, KNOWN) is first
        assert (leader.asked, second.asked + third.asked) == (1, 42)
        assert min(second.asked, third.asked) > 1
        assert [each.states_sent for each in (leader, second, third)] == [1, 1, 1]
        second.version = 2
        third.version = 2
        assert (await discover_by_voters(target, KNOWN)).masters[0].address.port == 2


@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize(("name", "value"), [("current", False), ("hangs", True)])
async def test_all_voters_are_asked_if_a_follower_may_be_behind(name: str, value: bool) -> None:
    async with three_voters() as (target, (leader, *followers)):
        await discover_by_voters(target)
        leader.version = 2
        for follower in followers:
            setattr(follower, name, value)
        assert (await discover_by_voters(target, KNOWN)).masters[0].address.port == 2


@pytest.mark.usefixtures("patient")
async def test_a_process_does_not_alternate_between_the_voters_of_two_clusters() -> None:
    async with three_voters() as (target, (leader, second, third)):
        leader.version = 2
        second.version = 2
        third.cluster_id = "other"
        for _ in range(20):
            assert (await discover_by_voters(target, KNOWN)).masters[0].address.port == 2
