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

APPS = ("sdk-", "tasks-", "orders-", "streams-", "jobs-", "delayed-")
"""Clients that import `redbroker`, so that they have a version."""
NEED_NEW_WORKERS = ("remote-reminders-writes", "remote-reminders-transactions")
"""They have today's version all the time. Workers up to 0.11 reject their delayed events."""
REMINDER_CLIENTS = (
    "reminders-writes",
    "reminders-transactions",
    "reminders-reads",
    "remote-reminders-reads",
    *NEED_NEW_WORKERS,
)
"""In a rolling update, only the reader through the workers begins with the earlier version."""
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
    "streams": ("orders-writes", "streams", "streams"),
    "queues": ("jobs-writes", "delayed-writes", "confluent-members", "sdk-members", "sdk-members"),
    "reminders": REMINDER_CLIENTS,
}
REMOTE_QUEUES = ("remote-jobs-writes", "remote-delayed-writes", "remote-sdk-members")
"""Workers of earlier versions lack the APIs for them."""
PARTS = {"transactions": "engine/transactions", "streams": "streams", "queues": "engine/shares"}
"""Folders of the package that the first version did not have. `events-writes` is missing, because f633b629 has wrong
results for it: its timers depend on the order of arrival, and its joins can stop at a late record after a restart.
"""


def clients_of(version: Version, load: str) -> tuple[str, ...]:
    """The clients of a load that this version can serve."""
    loads = [load] if load in CLIENTS else CLIENTS
    served = [each for each in loads if each not in PARTS or version.has(PARTS[each])]
    if not served:
        raise RuntimeError(f"version {version.name} has no {load}. Fix: choose another --load")
    remote = REMOTE_QUEUES if "queues" in served and version.has("remote/queues") else ()
    return (*(client for each in served for client in CLIENTS[each]), *remote)


def has_version(client: str, version: Version) -> bool:
    """Whether a client runs with the earlier version at first. If its SDK lacks `kafka://`, today's does that."""
    if client.startswith(NEED_NEW_WORKERS):
        return False
    if client.startswith(REMOTE):
        return version.has("remote")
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
        for name in [name for name in world.clients if has_version(name, old)]:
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
