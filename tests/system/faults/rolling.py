"""A rolling update from an earlier version to today's, and back, while clients work.

    workers   old ─► today's, one after another                              ─► old
    apps      old ────────────────────────────► today's, one after another ──────────► old

With `--redis`, the servers are updated before the way back: from the redis-server of the system to Valkey.

So old apps meet new workers, and new apps old ones. Members of one group, tasks of one stream application and handlers
of one queue have different versions for most of the time. Kafka's clients continue all the time.
"""

import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING

from examples.processes import STOP_S
from tests.support.clusters import Cluster
from tests.support.servers import Server, valkey_binary, wait_until
from tests.system.faults.place import REMOTE
from tests.system.faults.versions import TODAY, Version

if TYPE_CHECKING:
    from tests.system.faults.nemesis import Nemesis
    from tests.system.faults.run import Plan
    from tests.system.faults.shards import Shards
    from tests.system.faults.world import Pair

SYNC_S = 120.0
Step = tuple[str, str, Callable[[], object]]
"""What is replaced, its name, and the function that does it."""

APPS = ("sdk-", "tasks-", "orders-", "streams-", "jobs-", "delayed-", "reminders-", REMOTE)
"""Clients that import `redbroker`, so that they have a version."""
REMOTE_QUEUES = ("remote-jobs-writes", "remote-delayed-writes", "remote-sdk-members")
REMINDER_CLIENTS = (
    "reminders-writes",
    "reminders-transactions",
    "reminders-reads",
    "remote-reminders-reads",
    "remote-reminders-writes",
    "remote-reminders-transactions",
)
CLIENTS = {
    "plain": (
        "confluent-writes",
        "aiokafka-writes",
        "confluent-reads",
        "confluent-joins",
        "confluent-joins",
        "aiokafka-joins",
        "committed-offsets",
        "sdk-writes",
        "sdk-reads",
        "sdk-joins",
        "sdk-joins",
        "tasks-writes",
        "tasks-writes",
        "sdk-handlers",
        "sdk-handlers",
        "remote-sdk-writes",
        "remote-sdk-joins",
        "remote-sdk-handlers",
    ),
    "transactions": (
        "confluent-transactions",
        "confluent-chains",
        "committed-reads",
        "stable-offsets",
        "sdk-transactions",
        "sdk-chains",
        "sdk-chains",
        "remote-sdk-transactions",
        "remote-sdk-chains",
    ),
    "streams": ("orders-writes", "events-writes", "streams", "streams"),
    "queues": ("jobs-writes", "delayed-writes", "confluent-members", "sdk-members", "sdk-members", *REMOTE_QUEUES),
    "reminders": REMINDER_CLIENTS,
}


def clients_of(load: str) -> tuple[str, ...]:
    """Return the clients of a load. For one that `CLIENTS` lacks, return all."""
    if load in CLIENTS:
        return CLIENTS[load]
    return tuple(client for clients in CLIENTS.values() for client in clients)


def has_version(client: str) -> bool:
    """Return whether a client runs with the earlier version at first."""
    return f"{client}-".startswith(APPS)


def roll(nemesis: Nemesis, plan: Plan) -> None:
    """Update everything and go back, in steps that share the time of the plan."""
    world = nemesis.world
    old = plan.released
    assert old is not None

    def workers(version: Version) -> Iterator[Step]:
        for worker in world.workers:
            yield "worker", worker.address, partial(worker.update, version)

    def apps(version: Version) -> Iterator[Step]:
        for name in [name for name in world.clients if has_version(name)]:
            yield "app", name, partial(world.update_client, name, version)

    def servers() -> Iterator[Step]:
        for server in sorted(world.storage.nodes, key=world.masters().__contains__) if plan.binary else ():
            yield "redis", server.address, partial(update_server, world.storage, server)

    count = 2 * len([*workers(old), *apps(old)]) + len([*servers()])
    for word, steps in (
        ("update", workers(TODAY)),
        ("update", apps(TODAY)),
        ("update", servers()),
        ("restore", workers(old)),
        ("restore", apps(old)),
    ):
        for what, target, change in steps:
            time.sleep(plan.seconds / count)
            nemesis.made += 1
            words = {"id": nemesis.made, "name": f"{word}-{what}", "target": target}
            nemesis.history.add("fault", "invoke", **words)
            change()
            nemesis.history.add("fault", "ok", **words)
            nemesis.history.add("healed", "ok")


def update_server(storage: Cluster | Pair | Shards, server: Server) -> None:
    """Start a server again with Valkey. In a cluster, its replica becomes the master before."""
    replica = None
    if isinstance(storage, Cluster) and server.command("ROLE")[0] == b"master":
        replica = storage.replica_of(server)
        replica.command("CLUSTER", "FAILOVER")
        wait_until(lambda: replica.command("ROLE")[0] == b"master", what="the replica is the master")
    assert server.process
    server.process.terminate()
    server.process.wait(STOP_S)
    server.binary = valkey_binary()
    server.start()
    if replica:  # Valkey does not follow the new master by itself: Redis 7.0 gives each node another shard id
        server.command("CLUSTER", "REPLICATE", replica.command("CLUSTER", "MYID"))
    wait_until(storage.healthy, SYNC_S, "all servers are in sync")
