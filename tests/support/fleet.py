"""Processes of services on a real cluster without workers, and what its servers receive from them."""

import contextlib
import json
import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import redis

from redbroker.engine.slots import key_slot
from tests.support.clusters import Cluster, a_cluster

STOP_S_MAX = 60
NODE_TIMEOUT_MS = 120_000
"""A busy machine must not cause a failover."""

Pod = subprocess.Popen[bytes]
Counts = dict[str, float]
"""The keys are:

commands        that the masters have run, also inside scripts
meta_commands   those of the master with the metadata
written_bytes   what the masters have sent to a replica; an append-only file gets the same
connects        new connections to masters and replicas
seconds         the duration
"""


class Fleet:
    """Starts the processes of `fleet_pod.py`, and reads the counters of the servers."""

    def __init__(self, cluster: Cluster, environment: Mapping[str, str]) -> None:
        self.url = cluster.url
        self.environment = os.environ | environment
        self.pods: list[Pod] = []
        self._servers: list[Any] = [redis.Redis("127.0.0.1", node.port, socket_timeout=60) for node in cluster.nodes]
        self._masters = self._servers[: cluster.masters_count]
        self._meta_master = self._servers[cluster.nodes.index(cluster.master_of(key_slot(b"meta")))]
        self._reads = 0

    def start(self, role: str, count: int = 1, **options: Any) -> list[Pod]:
        """Start processes of one role at once, and wait until they have started."""
        command = [sys.executable, "-m", "tests.support.fleet_pod", role, self.url, json.dumps(options)]
        for _ in range(count):
            pod = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=self.environment)
            self.pods.append(pod)
        new_pods = self.pods[-count:]
        for pod in new_pods:
            assert pod.stdout
            assert pod.stdout.readline(), f"a process with the role {role} did not start"
        return new_pods

    def stop(self, *pods: Pod) -> None:
        """Stop processes cleanly, one after another."""
        for pod in pods:
            pod.communicate(timeout=STOP_S_MAX)
            self.pods.remove(pod)
            assert pod.returncode == 0, f"a process ended with {pod.returncode}"

    def install(self, names: list[str], **options: Any) -> None:
        """Create the topics and groups of services, with a record in each partition. No process remains."""
        self.stop(*self.start("install", names=names, **options))

    def count(self, action: Callable[[], object], idle_rates: Counts | None = None) -> Counts:
        """Call a function, and return what the servers have received meanwhile, beyond `idle_rates`."""
        before = self._read_counters()
        began_s = time.monotonic()
        action()
        after = self._read_counters()
        seconds = time.monotonic() - began_s
        assert all(pod.poll() is None for pod in self.pods), "a process has ended, so the counts are too low"
        counts = {"seconds": seconds}
        for name in after:
            idle_count = idle_rates[name] * seconds if idle_rates else 0
            counts[name] = after[name] - before[name] - idle_count
        return counts

    def measure_rates(self, seconds: float) -> Counts:
        """Wait, and return what the servers have received per second."""
        counts = self.count(lambda: time.sleep(seconds))
        return {name: count / counts["seconds"] for name, count in counts.items()}

    def count_connections(self) -> int:
        """Return how many connections of processes are open on the master with the metadata."""
        return int(self._meta_master.info("clients")["connected_clients"]) - 1

    def _read_counters(self) -> Counter[str]:
        """Read the counters of all servers. The commands of replicas, and these reads, are left out."""
        counters = Counter[str]()
        for server in self._servers:
            info = server.info("all")
            counters["connects"] += info["total_connections_received"]
            if server in self._masters:
                commands = info["total_commands_processed"] - info["cmdstat_replconf"]["calls"] - self._reads
                counters["commands"] += commands
                counters["written_bytes"] += info["master_repl_offset"]
                if server is self._meta_master:
                    counters["meta_commands"] = commands
        self._reads += 1
        return counters

    def close(self) -> None:
        """Kill the processes, and close the connections."""
        for pod in self.pods:
            pod.kill()
            pod.communicate()
        for server in self._servers:
            server.close()


@contextlib.contextmanager
def a_fleet(environment: Mapping[str, str] | None = None) -> Iterator[Fleet]:
    """Start three masters with a replica each. `environment` is added to that of the fleet's processes."""
    with a_cluster() as cluster:
        for node in cluster.nodes:
            node.command("CONFIG", "SET", "cluster-node-timeout", NODE_TIMEOUT_MS)
        with contextlib.closing(Fleet(cluster, environment or {})) as fleet:
            yield fleet
