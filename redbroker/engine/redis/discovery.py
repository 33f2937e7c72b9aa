"""Finds the masters: with INFO and CLUSTER SLOTS from any node, or through Sentinel or voters.

All known servers are asked at once. After the first reply, others have a short time to reply too. The reply with the
highest configuration epoch is used, so a node that has missed a failover does not decide. Without a cluster there
are no epochs: two masters are an error, because one of them lacks the newer records.

A process that knows the masters asks only one voter, and not their leader, which has enough to do. It asks the others,
too, unless this voter replies at once that it is current. A state that the process has is not sent again.
"""

from __future__ import annotations

import asyncio
import os
import random
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import lru_cache
from typing import Any

import hiredis

from redbroker.base.background import stop
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.timeouts import timeout
from redbroker.engine.redis.connection import INFO, connected, master_ids
from redbroker.engine.redis.replicas import Replica, replication_clients
from redbroker.engine.redis.reply_errors import ACL, ENABLE
from redbroker.engine.redis.target import Access, Target, wrong
from redbroker.engine.redis.tls import fix_of
from redbroker.engine.redis.topology import (
    Master,
    Topology,
    read_cluster_nodes,
    read_cluster_shards,
    read_cluster_slots,
)
from redbroker.engine.storage import Address, Argument, StorageError, parse_hash, parse_info, read_address
from redbroker.machines.quorum.report import QuorumReport, VoterStatus
from redbroker.machines.quorum.state import QuorumState
from redbroker.machines.quorum.voter import Entry, digest_of

ASKED_MAX = 8
OTHER_REPLIES_S = 0.05
OTHER_MASTERS_S = 0.5  # without a cluster: a second master must not be overlooked
TIMEOUT_S = 2.0
REASON_S = 0.1  # a request that has timed out can still report why
CLIENTS_MAX = 32
CLIENT_TIMEOUT_S = 0.5
VOTERS_MAX = 64

_statuses: dict[Address, VoterStatus] = {}
"""The last reply of each voter to this process."""


async def discover(target: Target, known: Iterable[Address] = (), *, timeout_s: float = TIMEOUT_S) -> Topology:
    """Return the masters and their replicas. `known`: masters seen before, which are asked too.

    Raises `StorageError` with the errors of all servers that were asked.
    """
    if target.sentinel:
        return await _best(target.seeds, [_ask_sentinel(seed, target, timeout_s) for seed in target.seeds], timeout_s)
    if target.voters:
        return await _ask_voters(target, _a_follower(target.seeds) if known else None, timeout_s)
    addresses = list(dict.fromkeys((*target.seeds, *known)))
    random.shuffle(addresses)
    addresses = addresses[:ASKED_MAX]
    return await _best(addresses, [_ask_node(each, target.access, timeout_s) for each in addresses], timeout_s)


async def _best(
    addresses: Iterable[Address],
    requests: Iterable[Awaitable[Topology]],
    timeout_s: float,
    enough: Callable[[], bool] = bool,
) -> Topology:
    """Run all requests, and return the topology with the highest epoch. `enough`: no other reply is needed."""
    tasks = {asyncio.ensure_future(request): address for address, request in zip(addresses, requests, strict=True)}
    pending: set[asyncio.Task[Topology]] = set(tasks)
    found: list[Topology] = []
    failed: list[tuple[Address, Exception]] = []
    deadline = asyncio.get_running_loop().time() + timeout_s + REASON_S
    try:
        while pending and not found:
            left_s = deadline - asyncio.get_running_loop().time()
            done, pending = await asyncio.wait(pending, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)
            if not done:
                break
            _collect(done, tasks, found, failed)
        if pending and found and not enough():
            left_s = OTHER_MASTERS_S if found[0].replication_id else OTHER_REPLIES_S
            done, pending = await asyncio.wait(pending, timeout=left_s)
            _collect(done, tasks, found, failed)
    finally:
        await stop(*pending)
    if found:
        _reject_second_master(found)
        return max(found, key=lambda topology: topology.epoch)
    failed += [(tasks[task], TimeoutError()) for task in pending]
    raise _combined(failed)


def _reject_second_master(found: Iterable[Topology]) -> None:
    """Raise `StorageError` if there are two masters without a cluster. One server can have several addresses."""
    masters = {each.replication_id: each.masters[0].address for each in found if each.replication_id}
    if len(masters) > 1:
        addresses = ", ".join(sorted(map(str, masters.values())))
        raise StorageError(
            ErrorCode.BROKER_NOT_AVAILABLE,
            f"storage_url names {len(masters)} masters that are not a cluster: {addresses}."
            " Each has records that the others lack. If one was replaced by a failover, stop it, or make it a replica"
            " of the new master: REPLICAOF HOST PORT.",
        )


def _collect(
    done: Iterable[asyncio.Task[Topology]],
    tasks: dict[asyncio.Task[Topology], Address],
    found: list[Topology],
    failed: list[tuple[Address, Exception]],
) -> None:
    for task in done:
        error = task.exception()
        if error is None:
            found.append(task.result())
        elif isinstance(error, Exception):
            failed.append((tasks[task], error))


def _combined(failed: list[tuple[Address, Exception]]) -> StorageError:
    for _, error in failed:
        if isinstance(error, StorageError):
            return error
    reasons = "; ".join(sorted(f"{address}: {reason(error)}" for address, error in failed))
    return StorageError(ErrorCode.BROKER_NOT_AVAILABLE, f"No Redis master can be reached by storage_url ({reasons}).")


def reason(error: Exception) -> str:
    """The text of an error, without the address that asyncio repeats."""
    if isinstance(error, ConnectionRefusedError | FileNotFoundError | PermissionError) and error.errno:
        return os.strerror(error.errno)
    return (str(error) or "no reply") + fix_of(error)


async def replies_of(
    address: Address, access: Access, *commands: Sequence[Argument], timeout_s: float = TIMEOUT_S
) -> list[Any]:
    """Send commands to one server over a new connection, and return the replies. Error replies are among them."""
    first = commands if all(each[0] == "INFO" for each in commands) else ()  # harmless even if the login fails
    async with connected(address, access, timeout_s, first) as connection, timeout(timeout_s):
        replies = connection.first_replies or await connection.ask(*commands)
    for reply in replies:
        if isinstance(reply, Exception) and not isinstance(reply, hiredis.ReplyError):
            raise reply
    return replies


async def ask(
    address: Address, access: Access, *commands: Sequence[Argument], timeout_s: float = TIMEOUT_S, optional: int = 0
) -> list[Any]:
    """The same, but an error reply raises `StorageError`.

    For the last `optional` commands it is None instead: these may be forbidden, renamed or unknown.
    """
    replies = await replies_of(address, access, *commands, timeout_s=timeout_s)
    for command, reply in zip(commands[: len(commands) - optional], replies, strict=False):
        if isinstance(reply, Exception):
            message = f"Redis at {address}, named by storage_url, rejected {' '.join(map(str, command[:2]))}: {reply}."
            fix = f" {ACL}" if "NOPERM" in message else f" fix: {ENABLE}." if "unknown command" in message else ""
            raise StorageError(ErrorCode.CLUSTER_AUTHORIZATION_FAILED, message + fix)
    return [None if isinstance(reply, Exception) else reply for reply in replies]


async def read_info(address: Address, access: Access, section: str, timeout_s: float = TIMEOUT_S) -> dict[str, str]:
    """Ask one server for a section of INFO."""
    (reply,) = await ask(address, access, ("INFO", section), timeout_s=timeout_s)
    return parse_info(reply)


def read_pairs(reply: Sequence[bytes]) -> dict[str, str]:
    """The names and values in a reply of CONFIG GET or SENTINEL."""
    return {name: value.decode() for name, value in parse_hash(reply).items()}


async def replicas_of(info: bytes, access: Access) -> tuple[Replica, ...]:
    """The replicas among the replication clients in a master's INFO reply. Each client is asked what it is.

    A replica that still loads its first copy is "online" too, but has acknowledged no offset.
    """
    replication_id = parse_info(info).get("master_replid", "")
    clients = list(replication_clients(info).items())[:CLIENTS_MAX]
    addresses = [Address(host.decode(), int(port)) for (host, port), _ in clients]
    answers = await asyncio.gather(*(is_replica(address, access, replication_id) for address in addresses))
    return tuple(
        Replica(address, (name,), loading=not offset, unverified=answer is None)
        for address, (name, offset), answer in zip(addresses, clients, answers, strict=True)
        if answer is not False
    )


async def is_replica(address: Address, access: Access, replication_id: str) -> bool | None:
    """Whether a server is a replica of the master with this replication id. None: it is unreachable from here.

    A migration tool announces no port, or one on which no such server listens.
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
    same = info.get("master_replid") == replication_id
    if info.get("role") == "slave":
        return same or info.get("master_link_status") != "up"
    return None if same else False  # with NAT, a replica's address can lead to the master itself


async def is_connected_replica(address: Address | None, access: Access) -> bool:
    """Whether a server replies that it is a replica and connected to its master."""
    if address is None:
        return False
    try:
        return (await read_info(address, access, "replication", CLIENT_TIMEOUT_S)).get("master_link_status") == "up"
    except (OSError, KafkaError):
        return False


async def _ask_node(address: Address, access: Access, timeout_s: float) -> Topology:
    """Read the topology from a Redis server."""
    cluster, replication, server = await ask(address, access, ("INFO", "cluster"), *INFO, timeout_s=timeout_s)
    if b"_mode:sentinel" in server:
        raise wrong(f"{address} is a Sentinel. fix: write storage_url as redis+sentinel://{address}/NAME")
    if parse_info(cluster).get("cluster_enabled") != "1":
        server_ids = master_ids(replication, server)
        replicas = await replicas_of(replication, access)
        replication_id = parse_info(replication).get("master_replid", "")
        master = _single_master(address, replicas)
        return Topology(False, (master,), lists_unreachable=False, replication_id=replication_id, server_ids=server_ids)
    commands = (("CLUSTER", "SLOTS"), ("CLUSTER", "INFO"), ("CLUSTER", "SHARDS"))
    slots, state, listed = await ask(address, access, *commands, timeout_s=timeout_s, optional=1)
    epoch = int(parse_info(state).get("cluster_current_epoch", 0))
    shards = None if listed is None else read_cluster_shards(listed)
    if shards is None:
        (nodes,) = await ask(address, access, ("CLUSTER", "NODES"), timeout_s=timeout_s, optional=1)
        shards = None if nodes is None else read_cluster_nodes(nodes)
    topology = read_cluster_slots(slots, address, epoch, shards)
    if not topology.masters:
        raise ConnectionError("its cluster serves no slots yet")
    return topology


async def _ask_sentinel(address: Address, target: Target, timeout_s: float) -> Topology:
    """Read the master's address from Sentinel, and its replicas from both."""
    commands = (("SENTINEL", "MASTER", target.sentinel), ("SENTINEL", "REPLICAS", target.sentinel))
    reply, listed = await ask(address, target.seed_access, *commands, timeout_s=timeout_s)
    fields = parse_hash(reply)
    named = fields
    if fields.get("failover-state") == b"reconf_slaves":  # the epoch is the new one, and the address is still the old
        named = next((each for each in map(parse_hash, listed) if b"promoted" in each["flags"]), fields)
    master = Address(named["ip"].decode(), int(named["port"]))
    try:
        (info,) = await ask(master, target.access, ("INFO", "replication"), timeout_s=timeout_s)
    except OSError as error:
        raise ConnectionError(f"names {master}, which is unreachable: {reason(error)}") from error
    if parse_info(info).get("role") != "master":
        raise ConnectionError(f"names {master}, which is not a master (any more)")
    # Sentinel lists every replication client there ever was. It knows the run id only of Redis servers.
    known = sum(bool(parse_hash(each).get("runid")) for each in listed)
    replicas = await replicas_of(info, target.access)
    return Topology(False, (_single_master(master, replicas, known),), int(fields["config-epoch"]))


async def read_status(address: Address, access: Access, timeout_s: float = TIMEOUT_S) -> VoterStatus:
    """Ask one voter. Raises OSError or `StorageError`."""
    last = _statuses.get(address)
    known = last.entry.state if last else ""
    async with connected(address, access, timeout_s) as connection, timeout(timeout_s):
        (reply,) = await connection.ask(("STATUS", digest_of(known)))
        if isinstance(reply, hiredis.ReplyError):  # a voter up to 0.6
            (reply,) = await connection.ask(("STATUS",))
    if isinstance(reply, hiredis.ReplyError):
        raise StorageError(ErrorCode.INVALID_CONFIG, f"{address} is no voter. fix: name the ports of the voters")
    if isinstance(reply, Exception):
        raise reply
    cluster_id, voter, term, leader, silent_ms, entry_term, version, state, *more = reply
    entry = Entry(entry_term, version, known if state == 0 else state.decode())
    status = VoterStatus(cluster_id.decode(), voter, term, leader.decode(), silent_ms, entry, more[:1] == [1])
    if len(_statuses) >= VOTERS_MAX:
        _statuses.clear()
    _statuses[address] = status
    return status


async def read_report(known: QuorumState, access: Access, timeout_s: float = TIMEOUT_S) -> QuorumReport:
    """Ask all voters, also those that a reply names. Never fails: `errors` has the reason of each missing voter."""
    voters: dict[int, VoterStatus] = {}
    errors: dict[int, str] = {}
    state = known
    newest = Entry()

    async def read(voter: int, address: str) -> None:
        try:
            status = await read_status(read_address(address), access, timeout_s)
        except (OSError, KafkaError) as error:
            errors[voter] = reason(error)
            return
        if (status.cluster_id, status.voter) == (known.cluster_id, voter):
            voters[voter] = status
        elif status.cluster_id:
            errors[voter] = f"is voter {status.voter} of another cluster, {status.cluster_id}"
        else:
            errors[voter] = "belongs to no cluster: its disk was emptied"

    while new := state.voters.keys() - voters.keys() - errors.keys():
        await asyncio.gather(*(read(voter, state.voters[voter]) for voter in new))
        entry = max((each.entry for each in voters.values()), default=newest)
        if entry.state and entry > newest:
            state = QuorumState.from_json(entry.state)
            newest = entry
    return QuorumReport(
        state,
        {voter: voters[voter] for voter in sorted(voters) if voter in state.voters},
        {voter: errors[voter] for voter in sorted(errors) if voter in state.voters},
    )


def _a_follower(voters: Sequence[Address]) -> Address | None:
    """Any voter but the leader. None if the last replies were not of one cluster: then all must be compared."""
    known = {address: status for address in voters if (status := _statuses.get(address)) and status.cluster_id}
    if len({status.cluster_id for status in known.values()}) != 1:
        return None
    leader = max(known.values(), key=lambda status: status.term).leader.partition(":")[0]
    followers = [each for each in voters if each not in known or str(known[each].voter) != leader]
    return random.choice(followers or voters)


async def _ask_voters(target: Target, first: Address | None, timeout_s: float) -> Topology:
    """Read the masters from the voter `first`. Without one, or if it is slow or not current, read them from all."""
    current = False

    async def read(address: Address) -> Topology:
        nonlocal current
        status = await read_status(address, target.seed_access, timeout_s)
        topology = _topology_of(status.entry)
        current |= status.current and first is not None
        return topology

    asked = {first: asyncio.create_task(read(first))} if first else {}
    try:
        if first:
            await asyncio.wait(asked.values(), timeout=OTHER_REPLIES_S)
            if current:
                return asked[first].result()
        voters = dict.fromkeys(target.seeds)
        return await _best(voters, [asked.get(each) or read(each) for each in voters], timeout_s, lambda: current)
    finally:
        await stop(*(task for task in asked.values() if not task.done()))


@lru_cache(4)
def _topology_of(entry: Entry) -> Topology:
    """The masters in the entry of a voter."""
    if not entry.state:
        raise ConnectionError("this voter belongs to no cluster: run `redbroker cluster init`")
    state = QuorumState.from_json(entry.state)
    epoch = entry.term << 32 | entry.version
    masters = tuple(
        Master(
            read_address(shard.master),
            shard.slots if len(state.shards) > 1 or state.redis_cluster else ((0, 0),),
            len(shard.copies) - 1,
            node_ids=(shard.master,),
            named_replicas=tuple(_copy(copy) for copy in shard.copies if copy != shard.master),
        )
        for shard in state.shards
    )
    return Topology(len(masters) > 1 or state.redis_cluster, masters, epoch, quorum=state)


def _copy(name: str) -> Replica:
    address = read_address(name)
    return Replica(address, ((address.host.encode(), b"%d" % address.port),))


def _single_master(address: Address, replicas: tuple[Replica, ...], known: int = 0) -> Master:
    """A master without a cluster. `known`: the number of replicas that Sentinel knows, connected or not."""
    loading = sum(replica.loading for replica in replicas)
    return Master(address, ((0, 0),), max(known, len(replicas)), loading, named_replicas=replicas)
