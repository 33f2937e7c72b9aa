"""How `redbroker cluster` changes the state: it wins a term, stores the state and resigns.

The voters then elect a leader again, and its keeper carries out what the new state needs.

    copy_changes.py    add, remove, promote copies
    voter_changes.py   add and remove voters
    creation.py        the first state

All functions raise `StorageError` if the change is impossible, or if too few voters reply.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, closing
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode
from redbroker.engine.redis.queries import ask, describe_connection_error
from redbroker.engine.redis.target import Access, Target, parse_target
from redbroker.engine.storage import Address, StorageError, parse_address
from redbroker.engine.storage_url import format_storage_name, is_embedded
from redbroker.features.quorum.redis.discovery import read_status
from redbroker.features.quorum.rules.report import VoterStatus
from redbroker.features.quorum.rules.state import QuorumState
from redbroker.features.quorum.won_term import VoterConnections, WonTerm, claim_term

if TYPE_CHECKING:
    from redbroker.settings.config import Settings

ELECTION_ATTEMPTS_MAX = 10


def command_error(message: str, code: ErrorCode = ErrorCode.INVALID_REQUEST) -> StorageError:
    """Return the error with which a command of `redbroker cluster` fails."""
    return StorageError(code, message)


def parse_voters_target(settings: Settings) -> Target:
    """Return the voters of `storage_url`, and how to log in. Raises `StorageError` if the URL has no voters."""
    url = settings.storage_url
    target = None if is_embedded(url) else parse_target(settings)
    if target is None or not target.voters:
        raise command_error(
            f"{format_storage_name(url)} has no voters. fix: --storage redis+voters://HOST:PORT,HOST:PORT,HOST:PORT",
            ErrorCode.INVALID_CONFIG,
        )
    return target


async def ask_voters(addresses: Iterable[Address], access: Access) -> dict[str, VoterStatus | Exception]:
    """Ask these voters at the same time, and return the status or the error of each, by its address."""
    address_list = list(addresses)
    calls = (read_status(address, access) for address in address_list)
    replies = await asyncio.gather(*calls, return_exceptions=True)
    statuses: dict[str, VoterStatus | Exception] = {}
    for address, reply in zip(address_list, replies, strict=True):
        if not isinstance(reply, VoterStatus | OSError | StorageError):
            raise reply
        statuses[str(address)] = reply
    return statuses


async def newest_state(settings: Settings) -> QuorumState:
    """Ask the voters of `storage_url`, and return the newest state that one has. Raises `StorageError` if none has."""
    state = (await newest_status(settings)).state
    assert state is not None
    return state


async def newest_status(settings: Settings) -> VoterStatus:
    """Ask the voters of `storage_url`, and return the status of the voter that has the newest state.

    That state may lack a change that is just being stored. Raises `StorageError` if no voter with a state replies, or
    if the voters belong to several clusters.
    """
    target = parse_voters_target(settings)
    replies = await ask_voters(target.seeds, target.seed_access)
    with_state: dict[str, VoterStatus] = {}
    errors: dict[str, Exception] = {}
    for voter, reply in replies.items():
        if isinstance(reply, Exception):
            errors[voter] = reply
        elif reply.state:
            with_state[voter] = reply
    cluster_ids = {status.cluster_id for status in with_state.values()}
    if len(cluster_ids) > 1:
        memberships = ", ".join(f"{voter} of {status.cluster_id}" for voter, status in with_state.items())
        raise command_error(
            f"These voters belong to {len(cluster_ids)} clusters: {memberships}. fix: name those of one cluster"
        )
    if with_state:
        return max(with_state.values(), key=lambda status: status.entry)
    for error in errors.values():
        if isinstance(error, StorageError):
            raise error
    if errors:
        reasons = "; ".join(f"{voter}: {describe_connection_error(error)}" for voter, error in errors.items())
        raise command_error(f"No voter with a cluster replies ({reasons})", ErrorCode.BROKER_NOT_AVAILABLE)
    raise command_error("These voters belong to no cluster yet. fix: create one with `redbroker cluster init`")


async def join_cluster(voter: str, status: VoterStatus, cluster_id: str, voter_id: int, access: Access) -> None:
    """Make a voter that has no state yet a member of a cluster, under `voter_id`.

    If `status` shows that it is a member of a cluster already, an interrupted command has left it so. It is then
    ordered to leave that cluster first.
    """
    address = parse_address(voter)
    if status.cluster_id:
        await ask(address, access, ("LEAVE", status.cluster_id, status.voter))
    no_state = ""  # the voter receives the state later
    await ask(address, access, ("JOIN", cluster_id, voter_id, no_state))


@asynccontextmanager
async def hold_term(settings: Settings) -> AsyncIterator[WonTerm]:
    """Read the newest state, and make this command the leader of the voters during the block. Resign at the end.

    Only the leader may change the state, so this replaces a voter that leads now.
    """
    state = await newest_state(settings)
    async with hold_term_with_state(state, parse_voters_target(settings).seed_access) as won_term:
        yield won_term


@asynccontextmanager
async def hold_term_with_state(state: QuorumState, access: Access) -> AsyncIterator[WonTerm]:
    """Make this command the leader of the voters of `state` during the block. Resign at the end.

    Only the leader may change the state, so this replaces a voter that leads now. Raises `StorageError` if too few
    voters accept the term.
    """
    with closing(VoterConnections(access)) as connections:
        won_term = await _win_term(connections, state)
        try:
            yield won_term
        finally:
            await won_term.resign()


async def _win_term(connections: VoterConnections, state: QuorumState) -> WonTerm:
    """Let the voters elect this command as their leader, and return the term that it has won.

    The first attempt asks for term 1. Each defeat reveals the highest term so far, and the next attempt asks for the
    term after that. Raises `StorageError` after `ELECTION_ATTEMPTS_MAX` defeats.
    """
    term = 1
    for _ in range(ELECTION_ATTEMPTS_MAX):
        # A command is no voter, so it has the id 0. It does not wait until the present leader is silent.
        outcome = await claim_term(connections, state.cluster_id, state.voters, candidate=0, term=term, quiet_ms=0)
        if isinstance(outcome, WonTerm):
            return outcome
        term = outcome + 1
    errors = "; ".join(f"{voter}: {error}" for voter, error in connections.errors.items())
    raise command_error(
        f"Nothing was changed: most voters must accept a change, and too few do ({errors or 'another command runs'})."
        " fix: start them",
        ErrorCode.BROKER_NOT_AVAILABLE,
    )


async def change_state(
    settings: Settings, transform: Callable[[QuorumState], QuorumState], event: str = ""
) -> QuorumState:
    """Win a term, store what `transform` makes of the state, resign, and return the stored state.

    `event` is added to the state's events, unless it is empty. `transform` is called twice, first only as a check: it
    may raise `StorageError` if the state does not allow the change.
    """
    newest = await newest_state(settings)
    transform(newest)  # raise before the election, so that an invalid command does not replace the leader
    async with hold_term_with_state(newest, parse_voters_target(settings).seed_access) as won_term:
        await store_change(won_term, transform, event)
        return won_term.state


async def store_change(won_term: WonTerm, transform: Callable[[QuorumState], QuorumState], event: str = "") -> None:
    """Store `transform(state)` at the voters as their new state, and add `event` to its events unless that is empty.

    Raises `StorageError` if too few voters confirm the change. It may then be stored or not.
    """

    def transform_with_event(state: QuorumState) -> QuorumState:
        new_state = transform(state)
        return new_state.with_event(int(time.time() * 1000), event) if event else new_state

    if not await won_term.change(transform_with_event):
        raise command_error(
            "It is unknown whether the change was stored, because too few voters have replied."
            " fix: look at `redbroker cluster status`, then repeat the command",
            ErrorCode.REQUEST_TIMED_OUT,
        )
