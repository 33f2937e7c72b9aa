"""Finds the masters: with INFO and CLUSTER SLOTS from any node, or through Sentinel or voters.

All known servers are asked at once. After the first reply, others have a short time to reply too. The reply with the
highest configuration epoch is used, so a node that has missed a failover does not decide. Without a cluster there
are no epochs: two masters are an error, because one of them lacks the newer records.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import replace
from typing import Any

from redbroker.base.background import cancel_and_wait, ensure_own_future
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.redis.connection import IDENTITY_COMMANDS, read_master_ids
from redbroker.engine.redis.connection_errors import classify_connection_errors
from redbroker.engine.redis.queries import TIMEOUT_S, ask, describe_connection_error, read_info
from redbroker.engine.redis.replicas import Replica, parse_replication_clients
from redbroker.engine.redis.target import Access, Target
from redbroker.engine.redis.topology import (
    Master,
    Topology,
    count_nodes_in_shards,
    read_cluster_nodes,
    read_cluster_shards,
    read_cluster_slots,
)
from redbroker.engine.redis.url_options import build_url_error
from redbroker.engine.storage import Address, StorageError, parse_hash, parse_info

ASKED_NODES_MAX = 8
OTHER_REPLIES_S = 0.05
OTHER_MASTERS_S = 0.5  # without a cluster: a second master must not be overlooked
REASON_S = 0.1  # a request that has timed out can still report why
CLIENTS_MAX = 32
CLIENT_TIMEOUT_S = 0.5
CLUSTER_COMMANDS = (("CLUSTER", "SLOTS"), ("CLUSTER", "INFO"), ("CLUSTER", "SHARDS"))
SINGLE_SLOT = ((0, 0),)
"""The slot ranges of a master without a cluster."""


async def discover(target: Target, known_masters: Iterable[Address] = (), *, timeout_s: float = TIMEOUT_S) -> Topology:
    """Return the masters and their replicas. `known_masters` are those seen before, which are asked too.

    With voters, use `Voters.discover` instead. Raises `StorageError` with the errors of all servers that were asked.
    """
    if target.sentinel:
        requests = [_ask_sentinel(seed, target, timeout_s) for seed in target.seeds]
        return await select_newest(target.seeds, requests, timeout_s)
    addresses = list(dict.fromkeys((*target.seeds, *known_masters)))
    random.shuffle(addresses)
    addresses = addresses[:ASKED_NODES_MAX]
    requests = [ask_node(address, target.access, timeout_s) for address in addresses]
    return await select_newest(addresses, requests, timeout_s)


async def select_newest(
    addresses: Iterable[Address],
    requests: Iterable[Awaitable[Topology]],
    timeout_s: float,
    has_enough: Callable[[], bool] = lambda: False,
) -> Topology:
    """Run the requests to these addresses concurrently, and return the topology with the highest epoch.

    After the first success, the other requests have a short time to end too, unless `has_enough()` is true. Raises
    `StorageError` if none succeeds, or if two different masters reply that are not a cluster.
    """
    address_by_task = {
        ensure_own_future(request): address for address, request in zip(addresses, requests, strict=True)
    }
    pending: set[asyncio.Future[Topology]] = set(address_by_task)
    topologies: list[Topology] = []
    failures: list[tuple[Address, Exception]] = []

    def collect(done: Iterable[asyncio.Future[Topology]]) -> None:
        for task in done:
            error = task.exception()
            if error is None:
                topologies.append(task.result())
            elif isinstance(error, Exception):
                failures.append((address_by_task[task], error))

    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + timeout_s + REASON_S
    try:
        while pending and not topologies:
            left_s = deadline_s - loop.time()
            done, pending = await asyncio.wait(pending, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)
            if not done:
                break
            collect(done)
        if pending and topologies and not has_enough():
            # Without a cluster, Sentinel or voters, wait longer: a second master must not be overlooked.
            grace_s = OTHER_MASTERS_S if topologies[0].follows_address else OTHER_REPLIES_S
            done, pending = await asyncio.wait(pending, timeout=grace_s)
            collect(done)
    finally:
        await cancel_and_wait(*pending)
    if topologies:
        _reject_second_master(topologies)
        return max(topologies, key=lambda topology: topology.epoch)
    failures.extend((address_by_task[task], TimeoutError()) for task in pending)
    raise _combine_errors(failures)


def _reject_second_master(topologies: Iterable[Topology]) -> None:
    """Raise `StorageError` if the topologies show two different masters that are not a cluster.

    Masters are compared by their replication ids, because one server can have several addresses.
    """
    masters = {
        topology.replication_id: topology.masters[0].address for topology in topologies if topology.replication_id
    }
    if len(masters) > 1:
        addresses = ", ".join(sorted(map(str, masters.values())))
        raise StorageError(
            ErrorCode.BROKER_NOT_AVAILABLE,
            f"storage_url names {len(masters)} masters that are not a cluster: {addresses}."
            " Each has records that the others lack. If one was replaced by a failover, stop it, or make it a replica"
            " of the new master: REPLICAOF HOST PORT.",
        )


def _combine_errors(failures: list[tuple[Address, Exception]]) -> StorageError:
    """Return the first `StorageError`, because it names a fix. Without one, return an error that lists all reasons."""
    for _, error in failures:
        if isinstance(error, StorageError):
            return error
    reasons = "; ".join(sorted(f"{address}: {describe_connection_error(error)}" for address, error in failures))
    message = f"No Redis master can be reached by storage_url ({reasons})."
    kind = classify_connection_errors(error for _, error in failures)
    return StorageError(ErrorCode.BROKER_NOT_AVAILABLE, message, kind=kind)


async def find_replicas(info: bytes, access: Access) -> tuple[Replica, ...]:
    """Return the replicas among the replication clients in a master's INFO reply. Each client is asked what it is.

    A client that cannot be reached counts as an unverified replica. A replica that still loads its first copy is
    "online" too, but has acknowledged no offset.
    """
    replication_id = parse_info(info).get("master_replid", "")
    clients = list(parse_replication_clients(info).items())[:CLIENTS_MAX]
    addresses = [Address(host.decode(), int(port)) for (host, port), _ in clients]
    verdicts = await asyncio.gather(*(is_replica(address, access, replication_id) for address in addresses))
    replicas = []
    for address, (name, offset), verdict in zip(addresses, clients, verdicts, strict=True):
        if verdict is not False:  # None: the client is unreachable
            replicas.append(Replica(address, (name,), loading=not offset, unverified=verdict is None))
    return tuple(replicas)


async def is_replica(address: Address, access: Access, replication_id: str) -> bool | None:
    """Ask a replication client whether it is a replica of the master with this replication id.

    Return None if that cannot be found out, for example because the address is unreachable. Return False if the client
    has announced no port, or a port on which nothing listens: that is what migration tools do.
    """
    if not address.port:
        return False
    try:
        info = await read_info(address, access, "replication", CLIENT_TIMEOUT_S)
    except ConnectionRefusedError:
        return False
    except StorageError:
        return True  # a Redis server that rejects our credentials
    except OSError:
        return None
    has_same_id = info.get("master_replid") == replication_id
    if info.get("role") == "slave":
        # A replica whose link is not up yet still has its old id.
        return has_same_id or info.get("master_link_status") != "up"
    # The server is a master. With the same id it is the master itself: behind NAT, a replica's address can lead there.
    return None if has_same_id else False


async def is_connected_replica(address: Address | None, access: Access) -> bool:
    """Return whether a server replies that it is a replica and connected to its master."""
    if address is None:
        return False
    try:
        info = await read_info(address, access, "replication", CLIENT_TIMEOUT_S)
    except OSError, KafkaError:
        return False
    return info.get("master_link_status") == "up"


async def ask_node(address: Address, access: Access, timeout_s: float = TIMEOUT_S) -> Topology:
    """Read the topology from a Redis server: that of its cluster, or the server itself as the only master.

    Raises ConnectionError if it is a replica outside of a cluster, and `StorageError` if it is a Sentinel.
    """
    cluster, replication, server = await ask(
        address, access, ("INFO", "cluster"), *IDENTITY_COMMANDS, timeout_s=timeout_s
    )
    if b"_mode:sentinel" in server:
        raise build_url_error(f"{address} is a Sentinel. fix: write storage_url as redis+sentinel://{address}/NAME")
    if parse_info(cluster).get("cluster_enabled") == "1":
        return await _ask_cluster_node(address, access, timeout_s)
    server_ids = read_master_ids(replication, server)
    replicas = await find_replicas(replication, access)
    return Topology(
        cluster=False,
        masters=(_build_single_master(address, replicas),),
        lists_unreachable=False,
        replication_id=parse_info(replication).get("master_replid", ""),
        server_ids=server_ids,
    )


async def _ask_cluster_node(address: Address, access: Access, timeout_s: float) -> Topology:
    """Read the topology from a node of a Redis Cluster. Raises ConnectionError if no slots are served yet.

    CLUSTER SLOTS omits unreachable replicas. These are read from CLUSTER SHARDS or, if that is not enough, from
    CLUSTER NODES. If both are forbidden, they stay unknown.
    """
    # With `optional=1`, the last command may be forbidden. Its reply is None then.
    slots, info, shards = await ask(address, access, *CLUSTER_COMMANDS, timeout_s=timeout_s, optional=1)
    nodes = None
    if needs_node_list(info, shards):
        (nodes,) = await ask(address, access, ("CLUSTER", "NODES"), timeout_s=timeout_s, optional=1)
    return parse_cluster_topology(address, slots, info, shards, nodes)


def needs_node_list(info_reply: bytes, shards_reply: object) -> bool:
    """Return whether only CLUSTER NODES shows all nodes: CLUSTER SHARDS is forbidden, or has omitted some."""
    if not isinstance(shards_reply, list):
        return True
    known_count = int(parse_info(info_reply).get("cluster_known_nodes", 0))
    return count_nodes_in_shards(shards_reply) < known_count


def parse_cluster_topology(
    address: Address, slots_reply: Sequence[Any], info_reply: bytes, shards_reply: object, nodes_reply: object
) -> Topology:
    """Return the topology in a node's replies to `CLUSTER_COMMANDS` and CLUSTER NODES. The last two may have failed.

    Raises ConnectionError if no slots are served yet.
    """
    info = parse_info(info_reply)
    epoch = int(info.get("cluster_current_epoch", 0))
    shards = None
    if isinstance(nodes_reply, bytes):
        shards = read_cluster_nodes(nodes_reply)
    elif isinstance(shards_reply, list):
        shards = read_cluster_shards(shards_reply)
    topology = read_cluster_slots(slots_reply, address, epoch, shards)
    if not topology.masters:
        raise ConnectionError("its cluster serves no slots yet, or it was removed from its cluster")
    has_all_nodes = isinstance(nodes_reply, bytes) or not needs_node_list(info_reply, shards_reply)
    # With this flag, a node that is not listed counts as removed. A server that is cut off cannot know that.
    return replace(topology, lists_all_nodes=has_all_nodes and info.get("cluster_state") == "ok")


async def _ask_sentinel(address: Address, target: Target, timeout_s: float) -> Topology:
    """Ask a Sentinel for the master's address, and ask the Sentinel and that master for its replicas.

    Raises ConnectionError if the server that Sentinel names is unreachable, or no master.
    """
    commands = (("SENTINEL", "MASTER", target.sentinel), ("SENTINEL", "REPLICAS", target.sentinel))
    master_reply, replica_replies = await ask(address, target.seed_access, *commands, timeout_s=timeout_s)
    master_fields = parse_hash(master_reply)
    replica_fields = [parse_hash(reply) for reply in replica_replies]
    master_address = _find_sentinel_master(master_fields, replica_fields)
    try:
        (info,) = await ask(master_address, target.access, ("INFO", "replication"), timeout_s=timeout_s)
    except OSError as error:
        raise ConnectionError(
            f"names {master_address}, which is unreachable: {describe_connection_error(error)}"
        ) from error
    if parse_info(info).get("role") != "master":
        raise ConnectionError(f"names {master_address}, which is not a master (any more)")
    # Sentinel lists every replication client there ever was. Only those with a run id are Redis servers.
    sentinel_replica_count = sum(1 for fields in replica_fields if fields.get("runid"))
    replicas = await find_replicas(info, target.access)
    master = _build_single_master(master_address, replicas, sentinel_replica_count)
    return Topology(cluster=False, masters=(master,), epoch=int(master_fields["config-epoch"]))


def _find_sentinel_master(master_fields: dict[str, bytes], replica_fields: list[dict[str, bytes]]) -> Address:
    """Return the address of the master in the replies to SENTINEL MASTER and SENTINEL REPLICAS.

    Near the end of a failover, SENTINEL MASTER reports the new epoch, but still the address of the old master. The new
    master is then the replica that is marked as promoted.
    """
    if master_fields.get("failover-state") == b"reconf_slaves":
        for fields in replica_fields:
            if b"promoted" in fields["flags"]:
                return Address(fields["ip"].decode(), int(fields["port"]))
    return Address(master_fields["ip"].decode(), int(master_fields["port"]))


def _build_single_master(address: Address, replicas: tuple[Replica, ...], sentinel_replica_count: int = 0) -> Master:
    """Return a master without a cluster. `sentinel_replica_count` also includes replicas that are not connected."""
    return Master(
        address,
        ranges=SINGLE_SLOT,
        replicas=max(sentinel_replica_count, len(replicas)),
        loading=sum(replica.loading for replica in replicas),
        named_replicas=replicas,
    )
