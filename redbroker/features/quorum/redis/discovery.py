"""Asks the voters for their status, and for the masters.

A process that knows the masters asks only one voter, and not their leader, which has enough to do. It asks the others,
too, unless this voter replies at once that it is current. A state that the process has is not sent again.
"""

import asyncio
import random
from collections.abc import Iterable, Sequence
from functools import lru_cache

from redbroker.base.background import cancel_and_wait, start_own_task
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.redis.connection import ReplyError, connected
from redbroker.engine.redis.discovery import OTHER_REPLIES_S, SINGLE_SLOT, select_newest
from redbroker.engine.redis.queries import TIMEOUT_S, describe_connection_error
from redbroker.engine.redis.replicas import Replica
from redbroker.engine.redis.storage import RedisStorage
from redbroker.engine.redis.target import Access, Target
from redbroker.engine.redis.topology import Master, Topology
from redbroker.engine.storage import Address, Storage, StorageError, VotedState, parse_address
from redbroker.features.quorum.rules.report import QuorumReport, VoterStatus
from redbroker.features.quorum.rules.state import QuorumState
from redbroker.features.quorum.rules.voter import Entry, compute_state_digest

VOTERS_MAX = 64

_statuses: dict[Address, VoterStatus] = {}
"""The last reply of each voter to this process."""


async def read_status(address: Address, access: Access, timeout_s: float = TIMEOUT_S) -> VoterStatus:
    """Ask one voter for its status, and return it. Raises OSError or `StorageError`.

    The status is also cached for this address. The next request sends the digest of the cached state, so that the voter
    can omit a state that has not changed.
    """
    last_status = _statuses.get(address)
    known_state = last_status.entry.state if last_status else ""
    async with connected(address, access, timeout_s) as connection, asyncio.timeout(timeout_s):
        (reply,) = await connection.ask(("STATUS", compute_state_digest(known_state)))
    if isinstance(reply, ReplyError):
        raise StorageError(ErrorCode.INVALID_CONFIG, f"{address} is no voter. fix: name the ports of the voters")
    if isinstance(reply, Exception):
        raise reply
    cluster_id, voter, term, leader, silent_ms, entry_term, version, state, is_current, *_ = reply
    is_unchanged = state == 0  # the voter omits a state that has the digest in the request
    status = VoterStatus(
        cluster_id=cluster_id.decode(),
        voter=voter,
        term=term,
        leader=leader.decode(),
        silent_ms=silent_ms,
        entry=Entry(entry_term, version, known_state if is_unchanged else state.decode()),
        current=bool(is_current),
    )
    if len(_statuses) >= VOTERS_MAX:
        _statuses.clear()
    _statuses[address] = status
    return status


async def read_report(known_state: QuorumState, access: Access, timeout_s: float = TIMEOUT_S) -> QuorumReport:
    """Ask all voters for their status, and return a report with the newest state that any of them has.

    It begins with the voters in `known_state`. If a newer state names further voters, these are asked too. It never
    fails: the report's `errors` has the reason for each voter without a usable reply.
    """
    voters: dict[int, VoterStatus] = {}
    errors: dict[int, str] = {}
    emptied_voters: set[int] = set()
    state = known_state
    newest_entry = Entry()

    async def ask_voter(voter: int, address: str) -> None:
        try:
            status = await read_status(parse_address(address), access, timeout_s)
        except (OSError, KafkaError) as error:
            errors[voter] = describe_connection_error(error)
            return
        if (status.cluster_id, status.voter) == (known_state.cluster_id, voter):
            voters[voter] = status
        elif status.cluster_id:
            errors[voter] = f"is voter {status.voter} of another cluster, {status.cluster_id}"
        else:
            errors[voter] = "belongs to no cluster: its disk was emptied"
            emptied_voters.add(voter)

    while unasked := state.voters.keys() - voters.keys() - errors.keys():
        await asyncio.gather(*(ask_voter(voter, state.voters[voter]) for voter in unasked))
        entry = max((status.entry for status in voters.values()), default=newest_entry)
        if entry.state and entry > newest_entry:
            state = QuorumState.from_json(entry.state)
            newest_entry = entry
    # The newest state may no longer have some of the voters that were asked.
    member_statuses = {voter: voters[voter] for voter in sorted(voters) if voter in state.voters}
    member_errors = {voter: errors[voter] for voter in sorted(errors) if voter in state.voters}
    return QuorumReport(state, member_statuses, member_errors, frozenset(emptied_voters & state.voters.keys()))


def as_full_state(state: VotedState) -> QuorumState:
    """Return the state of a topology with all its fields. The engine's type for it has only some."""
    assert isinstance(state, QuorumState)  # only `discover_by_voters` creates such topologies
    return state


async def read_storage_report(storage: Storage, timeout_s: float) -> QuorumReport:
    """Return what the voters of a storage report now. Never fails: the report has the errors."""
    assert isinstance(storage, RedisStorage)
    assert storage.quorum is not None
    return await read_report(as_full_state(storage.quorum), storage.target.seed_access, timeout_s)


def _pick_follower(voters: Sequence[Address]) -> Address | None:
    """Return a random voter that is not the leader, or the leader if there is no other.

    The choice is based on the voters' last replies to this process. Returns None if there are none, or if they name
    different clusters. The caller must then ask all voters, and compare their replies.
    """
    statuses: dict[Address, VoterStatus] = {}
    for address in voters:
        status = _statuses.get(address)
        if status and status.cluster_id:
            statuses[address] = status
    cluster_ids = {status.cluster_id for status in statuses.values()}
    if len(cluster_ids) != 1:
        return None
    newest_status = max(statuses.values(), key=lambda status: status.term)
    leader_id = newest_status.leader.partition(":")[0]  # the leader's voter id precedes the colon
    followers = [address for address in voters if address not in statuses or str(statuses[address].voter) != leader_id]
    return random.choice(followers or voters)


async def discover_by_voters(
    target: Target, known_masters: Iterable[Address] = (), *, timeout_s: float = TIMEOUT_S
) -> Topology:
    """Read the topology from the voters.

    With `known_masters`, one voter is asked alone first. Its reply is enough if it arrives quickly and is marked as
    current: the voter has just confirmed a heartbeat of its leader, so others are unlikely to know more. Otherwise all
    voters are asked, and the newest state is used.
    """
    # Asking a single voter first keeps the load of the voters low.
    first_voter = _pick_follower(target.seeds) if known_masters else None
    has_current_reply = False

    async def ask_voter(address: Address) -> Topology:
        nonlocal has_current_reply
        status = await read_status(address, target.seed_access, timeout_s)
        topology = _build_topology(status.entry)
        if status.current and first_voter is not None:
            has_current_reply = True
        return topology

    started_tasks: dict[Address, asyncio.Task[Topology]] = {}
    try:
        if first_voter:
            started_tasks[first_voter] = start_own_task(ask_voter(first_voter))
            await asyncio.wait(started_tasks.values(), timeout=OTHER_REPLIES_S)
            if has_current_reply:
                return started_tasks[first_voter].result()
        voters = dict.fromkeys(target.seeds)  # without duplicates
        requests = [started_tasks.get(address) or ask_voter(address) for address in voters]
        return await select_newest(voters, requests, timeout_s, has_enough=lambda: has_current_reply)
    finally:
        await cancel_and_wait(*(task for task in started_tasks.values() if not task.done()))


@lru_cache(4)
def _build_topology(entry: Entry) -> Topology:
    """Return the topology that a voter's stored entry describes. Raises ConnectionError if the entry is empty."""
    if not entry.state:
        raise ConnectionError("this voter belongs to no cluster: run `redbroker cluster init`")
    state = QuorumState.from_json(entry.state)
    has_slots = len(state.shards) > 1 or state.redis_cluster
    masters = []
    for shard in state.shards:
        replicas = tuple(_build_replica(copy) for copy in shard.copies if copy != shard.master)
        master = Master(
            parse_address(shard.master),
            ranges=shard.slots if has_slots else SINGLE_SLOT,
            replicas=len(shard.copies) - 1,
            node_ids=(shard.master,),
            named_replicas=replicas,
        )
        masters.append(master)
    epoch = entry.term << 32 | entry.version  # sorts by the term, then by the version
    return Topology(cluster=has_slots, masters=tuple(masters), epoch=epoch, quorum=state)


def _build_replica(copy: str) -> Replica:
    """Return the replica that the voters know as `host:port`. Its master lists it under the same name."""
    address = parse_address(copy)
    name = (address.host.encode(), b"%d" % address.port)
    return Replica(address, names=(name,))
