"""Adds and removes voters, one at a time: `redbroker cluster add-voter` and `remove-voter`."""

from contextlib import suppress
from typing import TYPE_CHECKING

from redbroker.engine.redis.queries import ask, describe_connection_error
from redbroker.engine.storage import StorageError, parse_address
from redbroker.features.quorum.changes import (
    ask_voters,
    change_state,
    command_error,
    hold_term,
    join_cluster,
    newest_state,
    parse_voters_target,
    store_change,
)
from redbroker.features.quorum.redis.discovery import read_report
from redbroker.features.quorum.rules.leader import is_majority
from redbroker.features.quorum.rules.state import QuorumState

if TYPE_CHECKING:
    from redbroker.settings.config import Settings


async def add_voter(settings: Settings, voter: str) -> QuorumState:
    """Add a running voter. It receives a new id, even if it was a voter before."""
    access = parse_voters_target(settings).seed_access
    statuses = await ask_voters([parse_address(voter)], access)
    status = statuses[voter]
    if isinstance(status, StorageError):
        raise status
    if isinstance(status, Exception):
        raise command_error(
            f"The voter {voter} does not reply ({describe_connection_error(status)}). fix: start it: redbroker voter"
        )
    async with hold_term(settings) as won_term:
        state = won_term.state
        if voter in state.voters.values():
            message = f"{voter} is already a voter of this cluster"
            if not status.cluster_id:
                message += f", and has lost its data. fix: first redbroker cluster remove-voter {voter}"
            raise command_error(message)
        if status.cluster_id == state.cluster_id and status.voter in state.voters:
            raise command_error(f"{voter} is already a voter of this cluster, as {state.voters[status.voter]}")
        if status.cluster_id not in ("", state.cluster_id) or status.entry.state:
            raise command_error(
                f"{voter} is a voter of another cluster, or was removed while it was stopped."
                " fix: stop it, delete its folder, and start it again"
            )
        await join_cluster(voter, status, state.cluster_id, state.next_voter, access)
        await store_change(won_term, lambda current: current.with_voter(voter), f"{voter} is a voter")
        return won_term.state


async def remove_voter(settings: Settings, voter: str) -> QuorumState:
    """Remove the voter at this address, also one that does not reply, and ask it to forget the cluster.

    Returns the stored state. Raises `StorageError` if most of the remaining voters would not reply.
    """
    access = parse_voters_target(settings).seed_access
    newest = await newest_state(settings)
    report = await read_report(newest, access)
    voters = report.state.voters
    voter_id = next((voter_id for voter_id, address in voters.items() if address == voter), None)
    if voter_id is None:
        raise command_error(f"{voter} is no voter of this cluster. Its voters: {', '.join(voters.values())}")
    others = voters.keys() - {voter_id}
    if not others:
        raise command_error(f"{voter} is the last voter. fix: first redbroker cluster add-voter HOST:PORT")
    if not is_majority(report.voters, others):
        missing = ", ".join(voters[other] for other in sorted(others & report.errors.keys()))
        raise command_error(f"Without {voter}, most voters would not reply. fix: first start or remove {missing}")

    def remove_from_state(state: QuorumState) -> QuorumState:
        if state.voters != voters:
            raise command_error("Another command has changed the voters meanwhile. fix: repeat this one")
        return state.without_voter(voter_id)

    state = await change_state(settings, remove_from_state, f"{voter} is no longer a voter")
    with suppress(OSError, StorageError):  # it may be lost
        await ask(parse_address(voter), access, ("LEAVE", state.cluster_id, voter_id))
    return state
