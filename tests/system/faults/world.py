"""The processes of a run: Redis servers, workers and clients.

A run stops its processes by their ids. A restarted server uses its old data folder.
"""

import contextlib
import logging
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest import mock

import hiredis

from examples.processes import Listener, Process, stop_all
from redbroker.engine.slots import key_slot
from tests.support.bad_bucket import BadBucket
from tests.support.clusters import NODE_TIMEOUT_MS, Cluster, a_cluster
from tests.support.quorum import Voter, a_quorum
from tests.support.s3 import S3Server
from tests.support.sentinels import DOWN_AFTER_MS, Watched, watched
from tests.support.servers import Server, free_port, started, wait_until
from tests.support.service import Service, a_service
from tests.system.faults.apart import Network, NotPermitted, Party, a_network
from tests.system.faults.disk import Disk, a_disk
from tests.system.faults.late import LateRequests
from tests.system.faults.shards import TIMEOUT_S, Shards
from tests.system.faults.versions import TODAY, Version

if TYPE_CHECKING:
    from tests.system.faults.lossy_kafka import LossyKafka
    from tests.system.faults.lossy_redis import LossyRedis

log = logging.getLogger(__name__)

CLIENT_END_S = 90.0
BACKLOG_END_S = 600.0
"""The members of the job queue and the services first work off their backlog. They end when they stop progressing."""
CLIENT_GROUPS = 30_001
DURABLE = (
    *("--appendonly", "yes", "--appendfsync", "always", "--no-appendfsync-on-rewrite", "no", "--repl-timeout", "5"),
    *("--cluster-replica-validity-factor", "10", "--cluster-allow-replica-migration", "no"),
    *("--cluster-require-full-coverage", "no"),
)  # as docs/guides/durability.md recommends
VOTERS_CLUSTER = (
    *("--cluster-replica-no-failover", "yes", "--cluster-allow-replica-migration", "no"),
    *("--cluster-allow-reads-when-down", "yes", "--cluster-node-timeout", "15000"),
    *("--repl-timeout", "10", "--repl-ping-replica-period", "2"),
)  # as in docs/guides/quorum.md and deploy/quorum.yml
DEBUG = ("--enable-debug-command", "local")  # to delay the handover of slots

TIER_SETTINGS = {
    "REDBROKER_TIER_OBJECT_BYTES": "20000",
    "REDBROKER_TIER_UPLOAD_MS": "2000",
    "REDBROKER_TIER_CACHE_BYTES": "1048576",
    "REDBROKER_RETENTION_CHECK_MS": "1000",
    "REDBROKER_RETENTION_BYTES_CHECK_MS": "1000",
    "REDBROKER_JANITOR_LEASE_MS": "1000",
}
"""Small objects, and a lease that a paused worker loses. So records are copied and removed from Redis all the time."""
SHARE_SETTINGS = {
    "REDBROKER_GROUP_SHARE_HEARTBEAT_INTERVAL_MS": "1000",
    "REDBROKER_GROUP_SHARE_SESSION_TIMEOUT_MS": "6000",
}
"""Share groups remove a dead member soon."""


def party_of(node: Server | Voter) -> Party:
    """A Redis server or a voter in the network: its port, and its cluster bus port."""
    return Party(node.port, (node.port, node.port + 10_000))


def joined(network: Network | str | None, party: Party) -> int | None:
    """The group id that identifies a process in the network; None if the run has no network of its own."""
    if not isinstance(network, Network):
        return None
    network.join(party)
    return party.group


def wait_or_kill(process: subprocess.Popen[bytes], timeout_s: float) -> int | None:
    """Return the exit code of a process. If it does not end in time, kill it and return None."""
    try:
        return process.wait(timeout_s)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
        return None


class Worker:
    """One worker, which has the same ports after a restart. Its clients at `late_address` use a proxy."""

    def __init__(
        self,
        storage: str,
        late: LateRequests,
        network: Network | None = None,
        environment: dict[str, str] | None = None,
        version: Version = TODAY,
        listener: Listener | None = None,
    ) -> None:
        port = free_port()
        behind = free_port()
        proxy = free_port()
        late.forward(proxy, behind)
        self.late_address = f"127.0.0.1:{proxy}"
        direct = f"direct=plaintext://127.0.0.1:{port}"
        behind_proxy = f"late=plaintext://127.0.0.1:{behind},advertise={self.late_address}"
        listeners = ("--listener", direct, "--listener", behind_proxy)
        self.words = ("worker", "--storage", storage, *listeners)
        self.party = Party(port, (port, proxy))
        self.group = joined(network, self.party)
        self.environment = environment
        self.version = version
        self.listener = listener
        self.process = self._started()
        self.address = self.process.address
        self.paused = False
        self._starting = threading.Lock()

    def _started(self) -> Process:
        settings = {"group": self.group, "environment": self.environment, "listener": self.listener}
        return Process(*self.words, cwd=self.version.root, **settings)

    def update(self, version: Version) -> None:
        """Stop it cleanly, and start another version."""
        code = self.process.stop()
        assert code == 0, f"worker {self.address} ended with {code}"
        self.version = version
        self.heal()

    def kill(self) -> None:
        """SIGKILL."""
        self.process.kill()

    def pause(self) -> None:
        """SIGSTOP."""
        self.process.running.send_signal(signal.SIGSTOP)
        self.paused = True

    def heal(self) -> None:
        """Continue or restart it. A start that fails because the storage is down is repeated."""
        if self.paused and self.process.running.poll() is None:
            self.process.running.send_signal(signal.SIGCONT)
        self.paused = False
        with self._starting:
            for attempt in range(5):
                if self.process.running.poll() is None:
                    return
                try:
                    self.process = self._started()
                except RuntimeError as error:
                    log.info("%s", error)
                    if attempt == 4:
                        raise
                    time.sleep(0.5)


class Pair:
    """A master and its replica without a cluster: the replica is never promoted, and acks=all waits for both."""

    def __init__(self, master: Server, replica: Server) -> None:
        self.nodes = [master, replica]
        self.master = master
        self.replica = replica
        self.url = master.url

    def master_of(self, slot: int) -> Server:
        """The only one."""
        return self.master

    def replica_of(self, master: Server) -> Server:
        """The only one."""
        return self.replica

    def healthy(self) -> bool:
        """Whether the replica is in sync with the master."""
        return "state=online" in self.master.info("slave0") and self.replica.info("master_link_status") == "up"

    def heal(self) -> None:
        """Continue paused servers, restart dead ones, and wait until they are in sync."""
        for node in self.nodes:
            if node.process is not None and node.process.poll() is None:
                node.cont()
            else:
                node.start()
        wait_until(self.healthy, 30, "the pair heals")


class World:
    """Storage, workers and clients of one run."""

    def __init__(
        self,
        storage: Cluster | Pair | Service | Shards | Watched | LossyRedis | LossyKafka,
        history: Path,
        network: Network | str,
        disks: dict[int, Disk] | str,
    ) -> None:
        """The run's network, and small disks by server port; or the reason why there are none."""
        self.storage = storage
        self._network = network
        self._disks = disks
        self.history = history
        self.workers: list[Worker] = []
        self.clients: dict[str, subprocess.Popen[bytes]] = {}
        self._words: dict[str, list[str]] = {}  # the commands that start the clients
        self._codes: dict[str, int | None] = {}  # of the clients that were stopped during the run
        self.versions: dict[str, Version] = {}
        self.parties: dict[str, Party] = {}
        self.late = LateRequests()
        self.maxmemory = 0
        self.bucket: BadBucket | None = None
        """The proxy in front of the bucket, if topics are tiered."""
        self.voters = isinstance(storage, Shards)
        timeouts_s = {Cluster: NODE_TIMEOUT_MS / 1_000, Shards: TIMEOUT_S, Watched: DOWN_AFTER_MS / 1_000}
        self.node_timeout_s = timeouts_s.get(type(storage), 0.0)
        """After this time, a master that does not respond is replaced; 0: never."""

    @property
    def network(self) -> Network:
        """The run's network; raises NotPermitted if there is none."""
        if isinstance(self._network, str):
            raise NotPermitted(self._network)
        return self._network

    @property
    def disks(self) -> dict[int, Disk]:
        """Small disks by server port; raises NotPermitted if there are none."""
        if isinstance(self._disks, str):
            raise NotPermitted(self._disks)
        return self._disks

    @property
    def bootstrap(self) -> str:
        """Every worker."""
        return ",".join(worker.address for worker in self.workers)

    @property
    def valkey(self) -> bool:
        """Whether the server is Valkey 9, which migrates slots atomically."""
        return self.storage.nodes[0].binary.endswith("valkey-server") or "valkey" in self.storage.nodes[0].binary

    @property
    def server(self) -> str:
        """Name and version of the server."""
        info = self.storage.nodes[0].info
        valkey = info("valkey_version")
        return f"Valkey {valkey}" if valkey else f"Redis {info('redis_version')}"

    def slot(self, topic: str, partition: int) -> int:
        """The slot of a partition."""
        return key_slot(f"rb:{{{topic}:{partition}}}:log".encode())

    def masters(self) -> list[Server]:
        """The current masters."""
        found = []
        for node in self.storage.nodes:
            with contextlib.suppress(OSError, hiredis.ReplyError):
                if node.command("ROLE", timeout_s=0.5)[0] == b"master":
                    found.append(node)
        return found

    @property
    def late_bootstrap(self) -> str:
        """Every worker, behind the proxies that can delay requests."""
        return ",".join(worker.late_address for worker in self.workers)

    def client(
        self, kind: str, topic: str, partitions: int, rate: float, *, late: bool = False, version: Version = TODAY
    ) -> None:
        """Start one client process. `late`: behind the proxies."""
        bootstrap = self.late_bootstrap if late else self.bootstrap
        self._new_client(kind, [self.history.absolute(), bootstrap, self.storage.url, topic, partitions, rate], version)

    def topic_of(self, name: str) -> str:
        """Return the topic of a client."""
        _, _, _, topic, *_ = self._words[name]
        return str(topic)

    def _new_client(self, kind: str, words: list[Any], version: Version) -> str:
        name = f"{kind}-{len(self._words)}"
        self._words[name] = words
        self.versions[name] = version
        self.parties[name] = Party(CLIENT_GROUPS + len(self.parties))
        self.start_client(name)
        return name

    def start_client(self, name: str) -> None:
        """Start a client, or start it again after it was killed."""
        group = joined(self._network, self.parties[name])
        version = self.versions[name]
        kind = name.rpartition("-")[0]
        words = [sys.executable, "-m", "tests.system.faults.clients", kind, name, *map(str, self._words[name])]
        self.clients[name] = subprocess.Popen(words, stdin=subprocess.PIPE, group=group, cwd=version.clients)

    def stop_clients(self, names: Sequence[str]) -> None:
        """Stop clients cleanly, all at once. Others continue their work. Their exit codes count at the end."""
        for name in names:
            stdin = self.clients[name].stdin
            assert stdin
            stdin.write(b"replaced")
            stdin.close()
        for name in names:
            self._codes[name] = wait_or_kill(self.clients[name], CLIENT_END_S)

    def replace_client(self, name: str, version: Version) -> str:
        """Start the successor of a client that has ended, and return its name."""
        del self.clients[name]
        return self._new_client(name.rpartition("-")[0], self._words[name], version)

    def update_client(self, name: str, version: Version) -> None:
        """Stop a client cleanly, and start one of another version. Return when it works."""
        before = self.history.stat().st_size
        self.stop_clients([name])
        assert self._codes[name] == 0, f"{name} ended with {self._codes[name]}"
        new = self.replace_client(name, version)

        def works() -> bool:
            """Whether it has written how it works, and what it did first."""
            with self.history.open("rb") as lines:
                lines.seek(before)
                return lines.read().count(b'"by":"%s"' % new.encode()) > 1

        wait_until(works, CLIENT_END_S, f"{new} works")

    def end_clients(self) -> dict[str, int | None]:
        """Stop the clients; those that handle records when all are sent.

        Returns name -> exit code; None for one that had to be killed.
        """
        codes = dict(self._codes)
        last = ("-members-", "-handlers-", "-runs-")
        members = {name: process for name, process in self.clients.items() if any(each in name for each in last)}
        others = {name: process for name, process in self.clients.items() if name not in members}
        for clients in (others, members):
            for process in clients.values():
                assert process.stdin
                process.stdin.close()
            began_s = time.monotonic()
            for name, process in clients.items():
                has_backlog = "-members-" in name or "-runs-" in name
                deadline = began_s + (BACKLOG_END_S if has_backlog else CLIENT_END_S)
                codes[name] = wait_or_kill(process, max(0.1, deadline - time.monotonic()))
        self.clients.clear()
        return codes

    def heal(self) -> None:
        """Restart everything, and wait until every replica is in sync."""
        self.late.active = False
        if self.bucket is not None:
            self.bucket.fail(None)
        if isinstance(self._network, Network):
            self._network.repair()
        for disk in () if isinstance(self._disks, str) else self._disks.values():
            disk.free()
        self.storage.heal()
        for node in self.storage.nodes:
            node.command("CONFIG", "SET", "maxmemory", self.maxmemory)
        for worker in self.workers:
            worker.heal()

    def close(self) -> None:
        """Kill the clients, and stop the workers."""
        for process in self.clients.values():
            process.kill()
            process.wait()
        for worker in self.workers:
            if worker.paused:
                worker.process.running.send_signal(signal.SIGCONT)
        stop_all([worker.process for worker in self.workers])


@contextlib.contextmanager
def a_world(
    history: Path,
    *,
    cluster: bool = True,
    shards: int = 0,
    redis_cluster: bool = False,
    sentinel: bool = False,
    spare: bool = False,
    workers: int = 2,
    binary: str | None = None,
    options: tuple[str, ...] = DURABLE,
    apart: bool = True,
    tier: bool = False,
    service: bool = False,
    version: Version = TODAY,
    listener: Listener | None = None,
) -> Iterator[World]:
    """Start three masters with a replica each, or one master with one, and workers.

    `shards`: so many masters with two replicas each, and three voters. `redis_cluster`: these form a Redis Cluster.
    `sentinel`: one master with two replicas, and three Sentinels. `spare`: two replicas per master of the cluster.
    `apart`: in a network of their own, if this is allowed.
    `tier`: with an S3 server for tiered topics, behind a proxy that can fail.
    `service`: one master with a replica, behind the model of Redis Cloud.
    `version`: of the workers. `listener` is called with each line that they print.
    """
    with contextlib.ExitStack() as stack:
        network: Network | str = "not asked for"
        if apart:
            try:
                network = stack.enter_context(a_network())
            except NotPermitted as why:
                network = str(why)
        own = network if isinstance(network, Network) else None

        disks: dict[int, Disk] = {}
        no_disks = network if isinstance(network, str) else ""

        def prepare(nodes: list[Server], voters: Sequence[Voter] = ()) -> None:
            nonlocal no_disks
            for node in (*nodes, *voters):
                node.group = joined(own, party_of(node))
            for number, voter in enumerate(voters, 1):
                voter.log_path = history.with_suffix(f".voter-{number}.log")
                voter.log_path.unlink(missing_ok=True)
            try:
                for node in () if no_disks else (nodes[0], nodes[len(nodes) // 2]):  # a master and its replica
                    disks[node.port] = stack.enter_context(a_disk(node.directory))
            except NotPermitted as why:
                no_disks = str(why)

        storage: Cluster | Pair | Service | Shards | Watched
        if service:
            storage = stack.enter_context(a_service(*options, binary=binary, prepare=prepare))
            stack.enter_context(mock.patch.dict(os.environ, REDBROKER_REPLICAS="1"))
        elif shards:
            extra = (*VOTERS_CLUSTER, *DEBUG) if redis_cluster else ()
            quorum = a_quorum(3, shards, 3, 2, *extra, redis_cluster=redis_cluster, binary=binary, prepare=prepare)
            storage = Shards(stack.enter_context(quorum))
        elif sentinel:
            storage = stack.enter_context(watched(*options, binary=binary, prepare=prepare))
        elif cluster:
            storage = stack.enter_context(a_cluster(3, 1 + spare, *options, *DEBUG, binary=binary, prepare=prepare))
        else:
            master = Server(*options, binary=binary)
            replica = Server("--replicaof", f"127.0.0.1 {master.port}", *options, binary=binary)
            prepare([master, replica])
            stack.enter_context(started([master, replica]))
            storage = Pair(master, replica)
            wait_until(storage.healthy, what="replica connects")
        world = World(storage, history, network, no_disks or disks)
        stack.callback(world.late.close)
        environment = SHARE_SETTINGS
        if tier:
            s3 = stack.enter_context(S3Server())
            world.bucket = stack.enter_context(BadBucket(s3))
            addresses = {"AWS_ENDPOINT_URL": world.bucket.endpoint, "REDBROKER_TIER_URL": s3.url}
            environment = {**SHARE_SETTINGS, **s3.environment, **TIER_SETTINGS, **addresses}
        stack.callback(world.close)
        for _ in range(workers):
            world.workers.append(Worker(storage.url, world.late, own, environment, version, listener))
        yield world
