"""Whether the voters and the copies of a cluster are well, in one sentence."""

from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.units import format_count

if TYPE_CHECKING:
    from collections.abc import Sequence

    from redbroker.features.quorum.overview import Copy, Overview
    from redbroker.features.quorum.rules.state import Shard

# The exit codes of `redbroker cluster status`. With MISSING, writes continue although a voter or a copy is missing.
# With STOPPED, writes have stopped, or no other master can be selected.
WELL = 0
MISSING = 3
STOPPED = 4
RESUME = "redbroker cluster resume-failover"


class Health(NamedTuple):
    """The exit code of `redbroker cluster status`, and the reason."""

    code: int
    sentence: str
    stops_writes: bool = False


def assess_health(overview: Overview) -> Health:
    """Return the worst problem of a cluster with voters, or that all is well."""
    report = overview.report
    state = report.state
    for shard_index, shard_copies in enumerate(overview.shards):
        shard = state.shards[shard_index]
        if reason := _explain_needed_election(shard_index, shard, shard_copies):
            return Health(STOPPED, reason, stops_writes=True)
        if reason := _explain_waiting_writes(shard_index, shard_copies, state.copies_needed(shard)):
            if state.failover_paused:
                reason += f", and failovers are paused. fix: start its servers, then {RESUME}"
            return Health(STOPPED, reason, stops_writes=True)

    voter_count = len(state.voters)
    missing_voters = len(report.errors)
    has_majority = 2 * (voter_count - missing_voters) > voter_count
    if not has_majority:
        return Health(
            STOPPED,
            f"writes continue, but {missing_voters} of {voter_count} voters are missing, so no other master can be"
            " selected",
        )

    copies = [copy for shard_copies in overview.shards for copy in shard_copies]
    lagging_copies = [copy for copy in copies if not copy.in_sync or not copy.replies]
    problems = []
    if lagging_copies:
        problems.append(f"{lagging_copies[0].address} is not in sync")
    if len(lagging_copies) > 1:
        problems.append(f"{len(lagging_copies) - 1} more are not")
    if missing_voters:
        problems.append(f"{format_count(missing_voters, 'voter')} missing")
    if state.failover_paused:
        problems.append(f"failovers are paused. fix: when the slots have moved, {RESUME}")
    if problems:
        return Health(MISSING, f"writes continue, but {', '.join(problems)}")
    if report.leader is None:
        return Health(MISSING, "the voters elect a leader")

    sentence = f"all is well: {len(copies)} copies in sync, {format_count(voter_count, 'voter')}"
    if state.elections_by_redis:
        sentence += ". Redis still selects the masters: `redbroker cluster adopt URL --voters VOTERS --finish`"
    return Health(WELL, sentence)


def _explain_needed_election(shard_index: int, shard: Shard, copies: Sequence[Copy]) -> str:
    """Return why a person must elect the master of a shard, with the command, or an empty string if none must."""
    if reason := _explain_lost_data(shard_index, shard, copies):
        return reason
    if restored_address := next((copy.address for copy in copies if copy.restored), None):
        return (
            f"shard {shard_index} has no master: {restored_address} has the data of other voters, as after a restored"
            f" backup. fix: to continue with them: redbroker cluster elect {shard_index} {restored_address}"
            " --accept-loss"
        )
    return ""


def _explain_waiting_writes(shard_index: int, copies: Sequence[Copy], copies_needed: int) -> str:
    """Return for which servers the writes with acks=all to a shard wait, or an empty string if they do not."""
    if not any(copy.is_master and copy.replies for copy in copies):
        return f"shard {shard_index} has no master that replies"
    if not any(copy.is_master and copy.in_sync for copy in copies):
        return f"shard {shard_index} waits for its new master"
    in_sync_count = sum(1 for copy in copies if copy.in_sync and copy.replies)
    if in_sync_count < copies_needed:
        return f"writes with acks=all to shard {shard_index} wait: {in_sync_count} of {copies_needed} copies in sync"
    return ""


def _explain_lost_data(shard_index: int, shard: Shard, copies: Sequence[Copy]) -> str:
    """Return a message with a fix if a shard has lost its data, else an empty string.

    The data is lost if all in-sync copies have restarted empty, because only they had every acknowledged write.
    """
    in_sync_copies = [copy for copy in copies if copy.address in shard.in_sync]
    if not in_sync_copies or not all(copy.empty for copy in in_sync_copies):
        return ""
    address_with_data = next((copy.address for copy in copies if copy.replies and not copy.empty), None)
    if address_with_data:
        alternative = f"{address_with_data} has data, but may lack the last writes"
    else:
        alternative = "to begin without the data"
    return (
        f"shard {shard_index} has lost its data: {', '.join(shard.in_sync)} started empty. fix: restore a backup;"
        f" {alternative}: redbroker cluster elect {shard_index} {address_with_data or shard.master} --accept-loss"
    )
