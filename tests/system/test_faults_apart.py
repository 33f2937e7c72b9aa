"""Network partitions and full disks while clients work: no acknowledged record is lost.

The tests query the servers through unix sockets, which a partition does not affect.
"""

import asyncio
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from confluent_kafka.admin import AdminClient

from redbroker import Producer
from tests.support.quorum import Voter, a_quorum
from tests.support.servers import Server, wait_until
from tests.support.tools import need
from tests.system.faults.apart import NotPermitted, Party, a_network
from tests.system.faults.nemesis import FAULTS, Fault, Nemesis
from tests.system.faults.run import Plan, run
from tests.system.faults.scenarios import BURST, SETTLED, TOPIC, left_in_a_minority
from tests.system.faults.world import joined, party_of

pytestmark = [pytest.mark.slow, pytest.mark.timeout(90)]

CLIENTS = ("confluent-writes", "sdk-writes", "confluent-reads", "sdk-reads", "acks-one-writes")


@pytest.fixture(autouse=True)
def permitted() -> Iterator[None]:
    if os.geteuid() == 0:
        need("nft")
    try:
        with a_network() as network:
            network.cut([Party(1, (1,))], [Party(2, (2,))])
    except NotPermitted as why:
        pytest.skip(str(why))
    yield


def while_at_work(path: Path, name: str, see: Callable[[Nemesis, Fault], None]) -> None:
    """Cause a fault while clients work, run the checks, repair it, and check the history."""

    def faults(nemesis: Nemesis, _: Plan) -> None:
        try:
            fault = FAULTS[name](nemesis)
        except NotPermitted as why:
            pytest.skip(str(why))
        see(nemesis, fault)
        assert fault.end
        fault.end()
        nemesis.world.heal()

    plan = Plan(partitions=6, clients=CLIENTS, quiet_s=2.0)
    outcome = run(plan, path / "history.jsonl", faults)
    assert outcome.verdict.valid, outcome.verdict.findings
    assert set(outcome.codes.values()) == {0}, outcome.codes
    assert outcome.verdict.counts["acknowledged"] > 200


def node(nemesis: Nemesis, address: str) -> Server:
    return next(each for each in nemesis.world.storage.nodes if each.address == address)


def leaders(admin: AdminClient) -> set[str]:
    metadata = admin.list_topics(timeout=5)
    addresses = {each.id: f"{each.host}:{each.port}" for each in metadata.brokers.values()}
    return {addresses[each.leader] for topic in metadata.topics.values() for each in topic.partitions.values()}


def role(server: Server) -> bytes:
    return bytes(server.command("ROLE", timeout_s=1)[0])


def state(server: Server) -> str:
    return server.command("CLUSTER", "INFO").decode().partition("cluster_state:")[2].split()[0]  # type: ignore[no-any-return]


@pytest.mark.long  # `make faults` causes this fault, too
def test_an_isolated_master_is_replaced_and_still_considers_itself_a_master(tmp_path: Path) -> None:
    def see(nemesis: Nemesis, fault: Fault) -> None:
        victim = node(nemesis, fault.target)
        wait_until(lambda: len(nemesis.world.masters()) == 4, 15, "another master is elected")
        assert role(victim) == b"master"
        wait_until(lambda: state(victim) == "fail", 5, "the minority sees that it is one")
        others = [each for each in nemesis.world.storage.nodes if each is not victim]
        wait_until(lambda: all(state(each) == "ok" for each in others), 10, "the others go on")

    while_at_work(tmp_path, "isolate-master", see)


@pytest.mark.long  # it checks the harness
async def test_acks_one_loses_records_of_a_master_in_a_minority(tmp_path: Path) -> None:
    verdict = await left_in_a_minority(tmp_path / "history.jsonl", acks=1)
    assert verdict.fatal()["lost-write"] == BURST


async def test_acks_all_acknowledges_nothing_in_a_minority(tmp_path: Path) -> None:
    verdict = await left_in_a_minority(tmp_path / "history.jsonl", acks=-1)
    assert not verdict.findings
    assert (verdict.counts["acknowledged"], verdict.counts["indefinite"]) == (SETTLED, BURST)


@pytest.mark.long  # `make faults` causes this fault, too
def test_writes_leave_a_master_that_only_clients_reach(tmp_path: Path) -> None:
    async def send() -> float:
        async with Producer(storage_url=quorum.url, metadata_refresh_ms=60_000) as producer:
            await producer.send(TOPIC, b"before", partition=0)
            master = await asyncio.to_thread(quorum.master)
            rest = [party_of(each) for each in (*quorum.shards[0], *quorum.voters) if each is not master]
            network.cut([party_of(master)], rest)
            began = time.monotonic()
            await producer.send(TOPIC, b"after", partition=0)
            return time.monotonic() - began

    with a_network() as network:

        def known(servers: list[Server], voters: list[Voter]) -> None:
            for each in (*servers, *voters):
                each.group = joined(network, party_of(each))

        with a_quorum(prepare=known) as quorum:
            assert asyncio.run(send()) < 10, "1.5 s on a quiet machine"


@pytest.mark.long  # `make faults` causes this fault, too
def test_an_isolated_replica_acknowledges_nothing(tmp_path: Path) -> None:
    def see(nemesis: Nemesis, fault: Fault) -> None:
        victim = node(nemesis, fault.target)
        port = victim.command("ROLE")[2]
        (master,) = [each for each in nemesis.world.storage.nodes if each.port == port]
        wait_until(lambda: "lag=0" not in (line := master.info("slave0")) and "lag=1" not in line, 10, "it lags")
        assert role(master) == b"master"

    while_at_work(tmp_path, "isolate-replica", see)


@pytest.mark.long  # `make faults` causes this fault, too
def test_an_isolated_master_with_its_replica_serves_nothing(tmp_path: Path) -> None:
    def see(nemesis: Nemesis, fault: Fault) -> None:
        pair = [node(nemesis, address) for address in fault.target.split()]
        wait_until(lambda: all(state(each) == "fail" for each in pair), 10, "a minority serves nothing")
        assert [role(each) for each in pair] == [b"master", b"slave"]
        assert len(nemesis.world.masters()) == 3

    while_at_work(tmp_path, "split", see)


@pytest.mark.long  # `make faults` causes this fault, too
def test_a_worker_without_redis_is_replaced_even_if_clients_reach_it(tmp_path: Path) -> None:
    def see(nemesis: Nemesis, fault: Fault) -> None:
        (other,) = [each for each in nemesis.world.workers if each.address != fault.target]
        for asked in (other.address, fault.target):
            admin = AdminClient({"bootstrap.servers": asked})
            wait_until(lambda admin=admin: leaders(admin) == {other.address}, 20, f"{asked} names the new leader")  # type: ignore[misc]

    while_at_work(tmp_path, "isolate-worker", see)


@pytest.mark.long  # `make faults` causes this fault, too
def test_a_full_disk_stops_its_server_and_the_replica_takes_over(tmp_path: Path) -> None:
    def see(nemesis: Nemesis, fault: Fault) -> None:
        victim = node(nemesis, fault.target)
        with pytest.raises(OSError, match="No space left"):
            (victim.directory / "more").write_bytes(bytes(1 << 16))
        assert victim.process
        assert victim.process.wait(15) == 1
        wait_until(lambda: len(nemesis.world.masters()) == 3, 15, "there are three masters again")

    while_at_work(tmp_path, "fill-disk", see)
