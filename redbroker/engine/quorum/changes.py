"""How `redbroker cluster` changes the state: by a short reign, which wins a term, stores the state and resigns.

The voters then elect a leader again, and its keeper carries out what the new state needs.

    copy_changes.py    add, remove, promote copies
    voter_changes.py   add and remove voters
    creation.py        the first state

All functions raise `StorageError` if the change is impossible, or if too few voters reply.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, closing
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode
from redbroker.engine.quorum.reign import Reign, VoterConnections, claim
from redbroker.engine.redis.discovery import ask, read_status, reason
from redbroker.engine.redis.target import Access, Target, parse_target
from redbroker.engine.storage import Address, StorageError, read_address
from redbroker.engine.storage_url import is_embedded, storage_name
from redbroker.machines.quorum.report import VoterStatus
from redbroker.machines.quorum.state import QuorumState

if TYPE_CHECKING:
    from redbroker.settings.config import Settings

TERMS_TRIED = 10


def failure(sentence: str, code: ErrorCode = ErrorCode.INVALID_REQUEST) -> StorageError:
    """An error of a command."""
    return StorageError(code, sentence)


def target_of(settings: Settings) -> Target:
    """The voters of `storage_url`, and how to log in."""
    url = settings.storage_url
    target = None if is_embedded(url) else parse_target(settings)
    if target is None or not target.voters:
        raise failure(
            f"{storage_name(url)} has no voters. fix: --storage redis+voters://HOST:PORT,HOST:PORT,HOST:PORT",
            ErrorCode.INVALID_CONFIG,
        )
    return target


async def ask_voters(addresses: Iterable[Address], access: Access) -> dict[str, VoterStatus | Exception]:
    """The status of each voter, or its error, by its address."""
    asked = list(addresses)
    calls = (read_status(address, access) for address in asked)
    replies = await asyncio.gather(*calls, return_exceptions=True)
    found: dict[str, VoterStatus | Exception] = {}
    for address, reply in zip(asked, replies, strict=True):
        if not isinstance(reply, tuple | OSError | StorageError):
            raise reply
        found[str(address)] = reply
    return found


async def newest_state(settings: Settings) -> QuorumState:
    """The newest state that a voter has."""
    state = (await newest_status(settings)).state
    assert state is not None
    return state


async def newest_status(settings: Settings) -> VoterStatus:
    """The status of the voter that has the newest state. This can be a moment old."""
    target = target_of(settings)
    voters = await ask_voters(target.seeds, target.seed_access)
    found = [status for status in voters.values() if isinstance(status, VoterStatus) and status.state]
    clusters = {status.cluster_id for status in found}
    if len(clusters) > 1:
        named = ", ".join(f"{voter} of {each.cluster_id}" for voter, each in voters.items() if each in found)
        raise failure(f"These voters belong to {len(clusters)} clusters: {named}. fix: name those of one cluster")
    if not found:
        for error in voters.values():
            if isinstance(error, StorageError):
                raise error
        errors = "; ".join(f"{voter}: {reason(each)}" for voter, each in voters.items() if isinstance(each, Exception))
        if errors:
            raise failure(f"No voter with a cluster replies ({errors})", ErrorCode.BROKER_NOT_AVAILABLE)
        raise failure("These voters belong to no cluster yet. fix: redbroker cluster init")
    return max(found, key=lambda status: status.entry)


async def join(voter: str, status: VoterStatus, cluster_id: str, number: int, access: Access) -> None:
    """Make a voter without a state a member. It may still be one since an interrupted command: it forgets that."""
    address = read_address(voter)
    if status.cluster_id:
        await ask(address, access, ("LEAVE", status.cluster_id, status.voter))
    await ask(address, access, ("JOIN", cluster_id, number, ""))


@asynccontextmanager
async def reign(settings: Settings) -> AsyncIterator[Reign]:
    """Win a term, also while a keeper leads, and resign at the end."""
    async with reign_of(await newest_state(settings), target_of(settings).seed_access) as won:
        yield won


@asynccontextmanager
async def reign_of(state: QuorumState, access: Access) -> AsyncIterator[Reign]:
    """The same, if the state is known."""
    with closing(VoterConnections(access)) as connections:
        won = await _win(connections, state)
        try:
            yield won
        finally:
            await won.resign()


async def _win(connections: VoterConnections, state: QuorumState) -> Reign:
    term = 1
    for _ in range(TERMS_TRIED):
        won = await claim(connections, state.cluster_id, state.voters, candidate=0, term=term, quiet_ms=0)
        if isinstance(won, Reign):
            return won
        term = won + 1
    errors = "; ".join(f"{voter}: {error}" for voter, error in connections.errors.items())
    raise failure(
        f"Nothing was changed: most voters must accept a change, and too few do ({errors or 'another command runs'})."
        " fix: start them",
        ErrorCode.BROKER_NOT_AVAILABLE,
    )


async def change(settings: Settings, changed: Callable[[QuorumState], QuorumState], event: str = "") -> QuorumState:
    """Store a changed state, and note an event. `changed` may raise `StorageError` if the state does not allow it."""
    newest = await newest_state(settings)
    changed(newest)  # a wrong command does not replace the leader
    async with reign_of(newest, target_of(settings).seed_access) as won:
        await store(won, changed, event)
        return won.state


async def store(won: Reign, changed: Callable[[QuorumState], QuorumState], event: str = "") -> None:
    """Store a changed state in this reign."""

    def noted(state: QuorumState) -> QuorumState:
        new = changed(state)
        return new.with_event(int(time.time() * 1000), event) if event else new

    if not await won.change(noted):
        raise failure(
            "It is unknown whether the change was stored, because too few voters have replied."
            " fix: look at redbroker cluster status, then repeat the command",
            ErrorCode.REQUEST_TIMED_OUT,
        )
