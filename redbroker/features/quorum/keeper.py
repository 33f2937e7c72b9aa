"""The keeper: each voter has one, and the keeper whose candidate the voters have elected leads the shards.

    wait until the voters have been quiet ──► claim a term ──► one task per shard, and a heartbeat to the voters
          ▲                                                          │
          └──────── a majority no longer accepts the term, or no data server can be seen ◄┘

The task of each shard is in `shard_keeper.py`.
"""

import asyncio
import logging
import random
import time
from collections.abc import Mapping

from redbroker.base.background import cancel_and_wait, start_own_task
from redbroker.engine.redis.target import Access
from redbroker.features.quorum.rules.leader import is_majority
from redbroker.features.quorum.rules.state import QuorumState
from redbroker.features.quorum.shard_keeper import ShardKeeper
from redbroker.features.quorum.voter_server import VoterServer
from redbroker.features.quorum.won_term import VoterConnections, WonTerm, claim_term

log = logging.getLogger(__name__)

QUIET_MS = 1_200
"""Without a heartbeat for so long, another keeper may lead."""
UNREACHED_MS = 4_000
"""No election takes so long: if no heartbeat has come by then, the leader does not reach this process."""
HEARTBEAT_S = 0.3
BLIND_BACKOFF_S = 3.0
"""How long a leader that reaches no data server leaves the next election to other voters."""


class Keeper:
    """Makes its voter stand for election when no leader is active, and leads the shards if it wins."""

    def __init__(self, server: VoterServer, voters: VoterConnections, access: Access, copy_timeout_ms: int) -> None:
        self._server = server
        self._voters = voters
        self._access = access
        self._copy_timeout_s = copy_timeout_ms / 1000
        self._highest_term = 0
        self._unreached_since_s: float | None = None  # since when another keeper leads without reaching this process
        self._reported_unreached = False

    async def run(self) -> None:
        """Try to win a term after each random delay, and lead while it lasts. Never returns."""
        while True:
            await asyncio.sleep(random.uniform(0.1, 0.4))
            won_term = await self._stand_for_election()
            if won_term is not None:
                voter_id = self._server.member.voter if self._server.member else 0
                log.info("Voter %d leads in term %d", voter_id, won_term.term)
                await self._lead(won_term)

    async def _stand_for_election(self) -> WonTerm | None:
        """Try to win the next term if no leader has reached this voter for `QUIET_MS`. Returns the term, or None.

        If the winner learns that it was removed from the cluster, it resigns, and its voter forgets the cluster.
        """
        member = self._server.member
        entry = self._server.voter.entry
        if member is None or not entry.state or self._server.silent_ms < QUIET_MS:
            self._unreached_since_s = None
            return None
        addresses = QuorumState.from_json(entry.state).voters
        if member.voter not in addresses:
            return None
        term = max(self._highest_term, self._server.voter.term) + 1
        outcome = await claim_term(
            self._voters, member.cluster_id, addresses, candidate=member.voter, term=term, quiet_ms=QUIET_MS
        )
        if not isinstance(outcome, WonTerm):  # the election is lost, and `outcome` is the highest known term
            self._highest_term = outcome
            self._report_silence(member.voter, addresses)
            return None
        self._highest_term = term
        self._unreached_since_s = None
        if member.voter not in outcome.state.voters:
            log.warning("This voter was removed from its cluster while it was unreachable")
            await outcome.resign()
            await self._server.run("LEAVE", (member.cluster_id.encode(), b"%d" % member.voter))
            return None
        return outcome

    def _report_silence(self, voter: int, addresses: Mapping[int, str]) -> None:
        """Log once if this voter keeps losing elections for `UNREACHED_MS` although most voters reply.

        Then the others have a leader, whose heartbeats do not reach this process.
        """
        if self._unreached_since_s is None:
            self._unreached_since_s = time.monotonic()
        silent_ms = (time.monotonic() - self._unreached_since_s) * 1000
        replying = [voter_id for voter_id, address in addresses.items() if address not in self._voters.errors]
        if silent_ms > UNREACHED_MS and is_majority(replying, addresses) and not self._reported_unreached:
            self._reported_unreached = True
            log.error(
                "The leader does not reach this process. It looks for voter %d at %s. fix: if --data-dir is"
                " a copy of the folder of another voter, delete it; otherwise check the network",
                voter,
                addresses[voter],
            )

    async def _lead(self, won_term: WonTerm) -> None:
        """Run a `ShardKeeper` for each shard, and send heartbeats to the voters, until the term ends. Then resign.

        The term ends if most voters no longer accept it. This leader also gives up in two other cases. If a voter has
        promised a higher term, it rejects all heartbeats until there is a new election. And if no data server replies
        for twice `copy_timeout_ms`, another voter may be able to reach them.
        """
        shard_count = len(won_term.state.shards)
        keepers = [ShardKeeper(won_term, index, self._access, self._copy_timeout_s) for index in range(shard_count)]
        tasks = [start_own_task(keeper.run()) for keeper in keepers]
        last_reply_s = time.monotonic()
        try:
            while await won_term.renew() and won_term.highest_promised_term == won_term.term:
                await asyncio.sleep(HEARTBEAT_S)
                if any(keeper.sees_servers for keeper in keepers):
                    last_reply_s = time.monotonic()
                elif time.monotonic() - last_reply_s > 2 * self._copy_timeout_s:
                    log.warning("No data server replies to this voter. Another voter may lead.")
                    await won_term.resign()
                    await asyncio.sleep(BLIND_BACKOFF_S)
                    return
        finally:
            self._highest_term = won_term.highest_promised_term
            await cancel_and_wait(*tasks)
            await won_term.resign()
            log.info("The term %d has ended", won_term.term)
