"""Whether the voters and the copies of a cluster are well, in one sentence."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from redbroker.operations.wording import counted

if TYPE_CHECKING:
    from collections.abc import Sequence

    from redbroker.engine.quorum.overview import Copy, Overview
    from redbroker.machines.quorum.state import Shard

WELL = 0
MISSING = 3
STOPPED = 4


class Health(NamedTuple):
    """The exit code of `redbroker cluster status`, and the reason."""

    code: int
    sentence: str


def health(seen: Overview) -> Health:
    """The worst that is wrong."""
    report = seen.report
    state = seen.report.state
    voters = len(report.state.voters)
    missing = len(report.errors)
    copies = [copy for shard in seen.shards for copy in shard]
    behind = [copy for copy in copies if not (copy.in_sync and copy.replies)]
    for number, shard in enumerate(seen.shards):
        least = state.copies_needed(state.shards[number])
        in_sync = sum(copy.in_sync and copy.replies for copy in shard)
        if lost := _lost_data(number, state.shards[number], shard):
            return Health(STOPPED, lost)
        if restored := next((copy.address for copy in shard if copy.restored), None):
            return Health(
                STOPPED,
                f"shard {number} has no master: {restored} has the data of other voters, as after a restored backup."
                f" fix: to continue with them: redbroker cluster elect {number} {restored} --accept-loss",
            )
        if not any(copy.is_master and copy.replies for copy in shard):
            return Health(STOPPED, f"shard {number} has no master that replies")
        if not any(copy.is_master and copy.in_sync for copy in shard):
            return Health(STOPPED, f"shard {number} waits for its new master")
        if in_sync < least:
            return Health(STOPPED, f"writes with acks=all to shard {number} wait: {in_sync} of {least} copies in sync")
    if 2 * (voters - missing) <= voters:
        return Health(
            STOPPED,
            f"writes continue, but {missing} of {voters} voters are missing, so no other master can be selected",
        )
    if behind or missing:
        parts = [f"{copy.address} is not in sync" for copy in behind[:1]]
        parts += [f"{len(behind) - 1} more are not"] if behind[1:] else []
        parts += [f"{counted(missing, 'voter')} missing"] if missing else []
        return Health(MISSING, f"writes continue, but {', '.join(parts)}")
    if report.leader is None:
        return Health(MISSING, "the voters elect a leader")
    elections = ". Redis still selects the masters: `redbroker cluster adopt --finish`" * state.elections_by_redis
    return Health(WELL, f"all is well: {len(copies)} copies in sync, {counted(voters, 'voter')}{elections}")


def _lost_data(number: int, stored: Shard, copies: Sequence[Copy]) -> str:
    """What to do if the copies with all acknowledged writes are empty; no text if they are not."""
    complete = [copy for copy in copies if copy.address in stored.in_sync]
    if not complete or not all(copy.empty for copy in complete):
        return ""
    other = next((copy.address for copy in copies if copy.replies and not copy.empty), None)
    has = f"{other} has data, but may lack the last writes" if other else "to begin without the data"
    return (
        f"shard {number} has lost its data: {', '.join(stored.in_sync)} started empty. fix: restore a backup;"
        f" {has}: redbroker cluster elect {number} {other or stored.master} --accept-loss"
    )
