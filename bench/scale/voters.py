"""What voters cost while idle, by the number of shards: `python -m bench.scale.voters [SHARDS …]`.

The servers and voters are real. One process asks the voters as often as `--workers` workers do, with their code.
"""

import argparse
import asyncio
import itertools
import socket
import time
from collections.abc import Callable

from bench.scale.masters import exact_cpu_seconds
from redbroker.base.background import TaskSet
from redbroker.engine.redis.target import parse_target
from redbroker.features.quorum.changes import newest_status
from redbroker.features.quorum.redis.discovery import discover_by_voters
from tests.support.quorum import Quorum, Voter, a_quorum
from tests.support.servers import Server, wait_until

PORTS = range(31_000, 32_768)
"""A process of the tests has too few of its own."""
SETTLE_S = 3
MEASURED_S = 5
COPY_TIMEOUT_MS = 2_000
"""The default. Tests have a shorter one."""


def measure(shards: int, workers: int, *, redis_cluster: bool = False) -> None:
    """Print the CPU time of three voters without and with workers, and how long they need to replace a master."""
    ports = filter(is_free, PORTS)

    def new_copy(*options: str, binary: str | None) -> Server:
        return Server(*options, binary=binary, port=None if redis_cluster else next(ports))

    def prepare(_: list[Server], voters: list[Voter]) -> None:
        for voter in voters:
            voter.settings["copy_timeout_ms"] = str(COPY_TIMEOUT_MS)

    with a_quorum(shards=shards, redis_cluster=redis_cluster, new_copy=new_copy, prepare=prepare) as quorum:
        time.sleep(SETTLE_S)
        print(f"{shards} shards of 3 copies, a state of {len(quorum.state().to_json())} bytes. CPU time per second:")
        print(f"  without workers: {cpu_times(quorum, lambda: time.sleep(MEASURED_S))}")
        print(f"  with {workers} workers: {cpu_times(quorum, lambda: asyncio.run(ask(quorum, workers)))}")
        killed = failover_s(quorum, 0, Server.kill)
        hung = failover_s(quorum, shards - 1, Server.stop)
        print(f"  a master is replaced {killed:.2f} s after it was killed, and {hung:.2f} s after it began to hang")


def is_free(port: int) -> bool:
    """Whether a server can listen there."""
    try:
        socket.create_server(("127.0.0.1", port)).close()
    except OSError:
        return False
    return True


def cpu_times(quorum: Quorum, meanwhile: Callable[[], object]) -> str:
    """What each voter needs per second."""
    leader = int(asyncio.run(newest_status(quorum.settings)).leader.partition(":")[0])
    pids = [voter.process.pid for voter in quorum.voters if voter.process]
    before = [exact_cpu_seconds(pid) for pid in pids]
    began_s = time.monotonic()
    meanwhile()
    took_s = time.monotonic() - began_s
    used = [f"{1000 * (exact_cpu_seconds(pid) - began) / took_s:.0f}" for pid, began in zip(pids, before, strict=True)]
    return f"the leader {used.pop(leader - 1)} ms, the followers {' and '.join(used)} ms"


async def ask(quorum: Quorum, workers: int) -> None:
    """Read the masters as so many workers do: each once in `metadata_refresh_ms`."""
    target = parse_target(quorum.settings)
    pause_s = quorum.settings.metadata_refresh_ms / 1000 / workers
    known = [master.address for master in (await discover_by_voters(target)).masters]
    asking = TaskSet()
    began_s = time.monotonic()
    for number in itertools.takewhile(lambda number: number * pause_s < MEASURED_S, itertools.count()):
        await asyncio.sleep(began_s + number * pause_s - time.monotonic())
        asking.start(discover_by_voters(target, known))
    await asyncio.gather(*asking)


def failover_s(quorum: Quorum, shard: int, fail: Callable[[Server], None]) -> float:
    """The time from the failure of a master until one of its replicas is a master."""
    master = quorum.master(shard)
    replicas = quorum.replicas(shard)
    began_s = time.monotonic()
    fail(master)
    wait_until(lambda: any(each.command("ROLE")[0] == b"master" for each in replicas), what="a new master")
    took_s = time.monotonic() - began_s
    master.restart()
    quorum.wait_in_sync()
    return took_s


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m bench.scale.voters", description=__doc__)
    parser.add_argument("shards", type=int, nargs="*", default=[1, 10, 100], help="3 servers each; default: 1 10 100")
    parser.add_argument("--workers", type=int, default=1_000, help="default: 1000")
    parser.add_argument("--redis-cluster", action="store_true", help="the servers are a Redis Cluster: up to 80 shards")
    arguments = parser.parse_args()
    for count in arguments.shards:
        measure(count, arguments.workers, redis_cluster=arguments.redis_cluster)
