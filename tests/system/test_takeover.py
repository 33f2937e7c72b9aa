"""Real processes with default options: a killed one is replaced in seconds, and one that lives loses nothing.

The referee is the file in which the processes note what they begin (`tests/support/takeover_service.py`).
"""

import asyncio
import contextlib
import itertools
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from redbroker import RedBroker
from redbroker.engine.redis.permissions import format_acl_rules
from redbroker.engine.rules.presence import GRACE_S
from redbroker.engine.slots import key_slot
from tests.support.closing_proxy import ClosingProxy
from tests.support.clusters import Cluster, a_cluster, a_sentinel
from tests.support.servers import Server, free_port, redis_binary, wait_until
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow


SERVICE = Path(__file__).parents[1] / "support" / "takeover_service.py"
PARTITIONS = 4
TAKEOVER_S = 5.0
LONGER_THAN_GRACE_S = GRACE_S + 2.5
"""A member that is absent for so long would be removed, if the others could be sure."""


class Note(NamedTuple):
    pid: int
    time_s: float


class Service:
    """The processes of the service, and a sender that reaches Redis directly."""

    def __init__(self, folder: Path, url: str, sender_url: str) -> None:
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self._url = url
        self._readers = ["handler", "transaction"]
        if not url.startswith("kafka"):
            self._readers.append("stream")
        self._notes_path = folder / "notes"
        self._notes_path.touch()
        self._numbers = itertools.count()
        self._sender_url = sender_url

    async def _send_orders(self, order: str) -> None:
        app = RedBroker(self._sender_url)
        orders = app.topic("orders", value=str, partitions=PARTITIONS)
        async with app.sending():
            await asyncio.gather(*(orders.send(order, partition=partition) for partition in range(PARTITIONS)))

    async def send_steadily(self, duration_s: float) -> None:
        app = RedBroker(self._sender_url)
        orders = app.topic("orders", value=str, partitions=PARTITIONS)
        end_s = time.monotonic() + duration_s
        async with app.sending():
            while time.monotonic() < end_s:
                await asyncio.gather(*(orders.send("load", partition=partition) for partition in range(PARTITIONS)))

    async def _send_job(self) -> None:
        app = RedBroker(self._sender_url)
        exports = app.queue("exports", value=str)
        async with app.sending():
            await exports.send("report")

    def start_process(self) -> None:
        process = subprocess.Popen([sys.executable, str(SERVICE), self._url, str(self._notes_path)])
        self.processes[process.pid] = process

    def start(self, process_count: int) -> subprocess.Popen[bytes]:
        """Start processes, wait until all have partitions and a job runs, and return the process with the job."""
        for _ in range(process_count):
            self.start_process()
        wait_until(self._do_all_read, 60, "all processes have partitions")
        asyncio.run(self._send_job())
        wait_until(lambda: self.read("job:report"), what="the job runs")
        return self.processes[self.read("job:report")[0].pid]

    def _do_all_read(self) -> bool:
        return all({note.pid for note in notes} == self.processes.keys() for notes in self.send_round().values())

    def send_round(self) -> dict[str, list[Note]]:
        """Send an order to each partition, and return the notes of each reader when all have handled these."""
        order = f"order-{next(self._numbers)}"
        asyncio.run(self._send_orders(order))
        for reader in self._readers:
            name = f"{reader}:{order}"
            wait_until(lambda name=name: len(self.read(name)) >= PARTITIONS, what=name)
        return {reader: self.read(f"{reader}:{order}") for reader in self._readers}

    def read(self, what: str) -> list[Note]:
        lines = [line.split() for line in self._notes_path.read_text().splitlines()]
        return [Note(int(pid), float(time_s)) for name, pid, time_s in lines if name == what]

    def measure_takeover_s(self, since_s: float) -> float:
        """Return how long after `since_s` all partitions were read again, and the job had begun again."""
        notes = list(itertools.chain(*self.send_round().values()))
        wait_until(lambda: len(self.read("job:report")) == 2, what="the job runs again")
        return max(note.time_s for note in [*notes, *self.read("job:report")]) - since_s

    def assert_replaced(self, victim: subprocess.Popen[bytes]) -> None:
        """Kill a process, and check that the others continue its work in time."""
        victim.kill()
        victim.wait()
        assert self.measure_takeover_s(since_s=time.time()) < TAKEOVER_S
        assert not self.read("lost")

    def close(self) -> None:
        for process in self.processes.values():
            process.kill()
            process.wait()
        if self._url.startswith("embedded:"):  # its server outlives killed processes, but not the last that disconnects
            asyncio.run(self._send_orders("last"))

    def assert_nothing_lost(self) -> None:
        time.sleep(LONGER_THAN_GRACE_S)
        assert self._do_all_read()
        assert len(self.read("job:report")) == 1
        assert not self.read("lost")


StartService = Callable[..., Service]


@pytest.fixture
def create_service(tmp_path: Path) -> Iterator[StartService]:
    services = []

    def create(url: str, sender_url: str | None = None) -> Service:
        services.append(Service(tmp_path, url, sender_url or url))
        return services[-1]

    yield create
    for service in services:
        service.close()


@contextlib.contextmanager
def stopped(process: subprocess.Popen[bytes]) -> Iterator[None]:
    """Stop a process, so that it cannot connect again, until well after the grace period behind the block."""
    process.send_signal(signal.SIGSTOP)
    yield
    time.sleep(LONGER_THAN_GRACE_S)
    process.send_signal(signal.SIGCONT)


def close_all_connections(server: Server) -> None:
    server.commands(("CLIENT", "KILL", "TYPE", "pubsub"), ("CLIENT", "KILL", "TYPE", "normal"))


def test_others_continue_the_work_of_a_killed_process(valkey: Server, create_service: StartService) -> None:
    service = create_service(valkey.url)
    service.assert_replaced(service.start(2))


@pytest.mark.long
def test_a_process_is_killed_between_its_transactions_or_in_one(valkey: Server, create_service: StartService) -> None:
    service = create_service(valkey.url)
    victim = service.start(2)
    asyncio.run(service.send_steadily(duration_s=1))
    service.assert_replaced(victim)


@pytest.mark.long
def test_all_others_continue_through_a_worker(valkey: Server, create_service: StartService) -> None:
    with WorkerProcess(valkey.url) as worker:
        service = create_service(f"kafka://127.0.0.1:{worker.wait_ready()}", valkey.url)
        service.assert_replaced(service.start(3))


@pytest.mark.long
def test_a_restarted_process_continues_its_own_work(tmp_path: Path, create_service: StartService) -> None:
    service = create_service(f"embedded:{tmp_path / 'data'}")
    victim = service.start(1)
    victim.kill()
    victim.wait()
    service.start_process()
    wait_until(lambda: len(service.read("started")) == 2, what="the new process has started")
    assert service.measure_takeover_s(since_s=service.read("started")[1].time_s) < TAKEOVER_S


@pytest.mark.long
def test_a_stopped_process_loses_nothing_if_redis_closes_all_connections(
    redis7: Server, create_service: StartService
) -> None:
    service = create_service(redis7.url)
    process = service.start(2)
    with stopped(process):
        close_all_connections(redis7)
    service.assert_nothing_lost()
    service.assert_replaced(process)


@pytest.mark.long
@pytest.mark.parametrize("through_worker", [False, True])
def test_a_stopped_process_loses_nothing_by_an_idle_timeout(create_service: StartService, through_worker: bool) -> None:
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(Server("--timeout", "2"))
        url = server.url
        if through_worker:
            worker = stack.enter_context(WorkerProcess(server.url, idle_connection_ms="3000"))
            url = f"kafka://127.0.0.1:{worker.wait_ready()}"
        service = create_service(url, server.url)
        process = service.start(2)
        with stopped(process):
            time.sleep(LONGER_THAN_GRACE_S)
        service.assert_nothing_lost()
        service.assert_replaced(process)


@pytest.mark.long
def test_a_process_loses_nothing_if_only_its_connections_are_closed(
    valkey: Server, create_service: StartService
) -> None:
    service = create_service(valkey.url)
    service.start(2)
    for line in valkey.command("CLIENT", "LIST", "TYPE", "pubsub").splitlines():
        valkey.command("CLIENT", "KILL", "ID", line.split()[0].removeprefix(b"id="))
        time.sleep(1.5)
    service.assert_nothing_lost()


@pytest.mark.long
@pytest.mark.parametrize("through_worker", [False, True])
def test_a_proxy_that_is_away_costs_nothing(valkey: Server, create_service: StartService, through_worker: bool) -> None:
    with contextlib.ExitStack() as stack:
        if through_worker:
            port = free_port()
            proxy = stack.enter_context(ClosingProxy(port))
            worker = WorkerProcess(
                valkey.url, listeners=f"plain=plaintext://127.0.0.1:{port},advertise=127.0.0.1:{proxy.port}"
            )
            stack.enter_context(worker).wait_ready()
        else:
            proxy = stack.enter_context(ClosingProxy(valkey.port))
        scheme = "kafka" if through_worker else "redis"
        service = create_service(f"{scheme}://127.0.0.1:{proxy.port}", valkey.url)
        process = service.start(2)
        with stopped(process):
            proxy.stop()
            time.sleep(LONGER_THAN_GRACE_S)
            proxy.start()
        service.assert_nothing_lost()
        service.assert_replaced(process)


@pytest.mark.long
def test_a_restart_of_redis_costs_nothing(create_service: StartService) -> None:
    with Server("--appendonly", "yes", "--appendfsync", "always") as server:
        service = create_service(server.url)
        process = service.start(2)
        with stopped(process):
            server.restart()
        service.assert_nothing_lost()
        service.assert_replaced(process)


@pytest.mark.long
def test_a_failover_with_sentinel_costs_nothing(create_service: StartService) -> None:
    with a_sentinel() as servers:
        service = create_service(servers.url)
        process = service.start(2)
        time.sleep(1)  # the replica gets the lock of the job
        servers.kill_master()
        wait_until(lambda: servers.replica.info("role") == "master", what="the replica is promoted")
        time.sleep(LONGER_THAN_GRACE_S)  # the former master comes back empty, so the processes must have left it
        servers.master.options = ("--replicaof", "127.0.0.1", str(servers.replica.port))
        servers.master.start()
        service.assert_nothing_lost()
        service.assert_replaced(process)


@pytest.mark.long
def test_a_failover_in_a_cluster_costs_nothing(cluster: Cluster, create_service: StartService) -> None:
    service = create_service(cluster.url)
    process = service.start(2)
    cluster.failover(key_slot(b"{g:exports}"))
    wait_until(cluster.healthy, what="the former master is a replica")
    cluster.failover(key_slot(b"{g:shipping}"))
    service.assert_nothing_lost()
    service.assert_replaced(process)


def move_groups(cluster: Cluster, *, is_atomic: bool) -> None:
    """Move the slots of the queue's group and of a handler's group to the other one of two masters."""
    for slot in (key_slot(b"{g:exports}"), key_slot(b"{g:shipping}")):
        [target] = [node for node in cluster.nodes if node is not cluster.master_of(slot)]
        if is_atomic:
            cluster.migrate_atomically(slot, target)
        else:
            for _ in cluster.migrate_key_by_key(slot, target):
                time.sleep(0.3)  # in all, the slot is open for longer than the grace period


@pytest.mark.long
@pytest.mark.parametrize("is_atomic", [True, False])
def test_a_move_of_slots_costs_nothing_and_hides_no_death(create_service: StartService, is_atomic: bool) -> None:
    binary = None if is_atomic else redis_binary()
    with a_cluster(2, 0, "--cluster-node-timeout", "60000", binary=binary) as cluster:
        service = create_service(cluster.url)
        process = service.start(2)
        move_groups(cluster, is_atomic=is_atomic)
        service.assert_nothing_lost()
        with stopped(process):
            move_groups(cluster, is_atomic=is_atomic)
            move_groups(cluster, is_atomic=is_atomic)
        service.assert_nothing_lost()
        move_groups(cluster, is_atomic=is_atomic)
        time.sleep(1)  # until its first check at the new master, only its timeouts apply
        service.assert_replaced(process)


@pytest.mark.long
@pytest.mark.parametrize("signal_number", [signal.SIGKILL, signal.SIGTERM])
def test_a_worker_that_ends_costs_nothing(valkey: Server, create_service: StartService, signal_number: int) -> None:
    with WorkerProcess(valkey.url) as one, WorkerProcess(valkey.url) as other:
        workers = {one.wait_ready(): one, other.wait_ready(): other}
        service = create_service("kafka://" + ",".join(f"127.0.0.1:{port}" for port in workers), valkey.url)
        process = service.start(2)
        with stopped(process):
            workers[min(workers)].process.send_signal(signal_number)  # members are present at the first address
        service.assert_nothing_lost()
        service.assert_replaced(process)


@pytest.mark.long
def test_the_redis_user_of_apps_is_enough(create_service: StartService) -> None:
    with Server() as server:
        server.command("ACL", "SETUSER", "app", ">secret", *format_acl_rules("rb", worker=False).split())
        service = create_service(f"redis://app:secret@{server.address}", server.url)
        service.assert_replaced(service.start(2))
