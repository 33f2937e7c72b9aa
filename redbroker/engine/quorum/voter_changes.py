"""Adds and removes voters, one at a time: `redbroker cluster add-voter` and `remove-voter`."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from redbroker.engine.quorum.changes import ask_voters, change, failure, join, newest_state, reign, store, target_of
from redbroker.engine.redis.discovery import ask, read_report, reason
from redbroker.engine.storage import StorageError, read_address
from redbroker.machines.quorum.leader import is_majority
from redbroker.machines.quorum.state import QuorumState

if TYPE_CHECKING:
    from redbroker.settings.config import Settings


async def add_voter(settings: Settings, voter: str) -> QuorumState:
    """Add a running voter. It receives a new number, even if it was a voter before."""
    access = target_of(settings).seed_access
    status = (await ask_voters([read_address(voter)], access))[voter]
    if isinstance(status, StorageError):
        raise status
    if isinstance(status, Exception):
        raise failure(f"The voter {voter} does not reply ({reason(status)}). fix: start it: redbroker voter")
    async with reign(settings) as won:
        state = won.state
        if voter in state.voters.values():
            lost = f", and has lost its data. fix: first redbroker cluster remove-voter {voter}"
            raise failure(f"{voter} is already a voter of this cluster{'' if status.cluster_id else lost}")
        if status.cluster_id == state.cluster_id and status.voter in state.voters:
            raise failure(f"{voter} is already a voter of this cluster, as {state.voters[status.voter]}")
        if status.cluster_id not in ("", state.cluster_id) or status.entry.state:
            raise failure(
                f"{voter} is a voter of another cluster, or was removed while it was stopped."
                " fix: stop it, delete its folder, and start it again"
            )
        await join(voter, status, state.cluster_id, state.next_voter, access)
        await store(won, lambda now: now.with_voter(voter), f"{voter} is a voter")
        return won.state


async def remove_voter(settings: Settings, voter: str) -> QuorumState:
    """Remove a voter, also one that does not reply. It forgets the cluster."""
    access = target_of(settings).seed_access
    newest = await newest_state(settings)
    report = await read_report(newest, access)
    voters = report.state.voters
    number = next((number for number, address in voters.items() if address == voter), None)
    if number is None:
        raise failure(f"{voter} is no voter of this cluster. Its voters: {', '.join(voters.values())}")
    others = voters.keys() - {number}
    if not others:
        raise failure(f"{voter} is the last voter. fix: first redbroker cluster add-voter HOST:PORT")
    if not is_majority(report.voters, others):
        missing = ", ".join(voters[other] for other in sorted(others & report.errors.keys()))
        raise failure(f"Without {voter}, most voters would not reply. fix: first start or remove {missing}")

    def removed(state: QuorumState) -> QuorumState:
        if state.voters != voters:
            raise failure("Another command has changed the voters meanwhile. fix: repeat this one")
        return state.without_voter(number)

    state = await change(settings, removed, f"{voter} is no longer a voter")
    with suppress(OSError, StorageError):  # it may be lost
        await ask(read_address(voter), access, ("LEAVE", state.cluster_id, number))
    return state
