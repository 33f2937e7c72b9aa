"""What the voters report at one moment: who leads them, and which voter is down, emptied or behind."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from redbroker.features.quorum.rules.leader import is_majority
from redbroker.features.quorum.rules.state import QuorumState
from redbroker.features.quorum.rules.voter import Entry

SILENT_MS_MAX = 3_000
"""A leader that has sent no heartbeat for so long has stopped. It sends about three a second."""


class VoterStatus(NamedTuple):
    """What one voter knows."""

    cluster_id: str
    voter: int
    term: int
    leader: str
    """The candidate that has its vote: the id of the candidate's voter, a colon and a random part."""
    silent_ms: int
    """The time since the leader has stored something there."""
    entry: Entry
    current: bool = False
    """It has just confirmed a heartbeat, so other voters are unlikely to know more."""

    @property
    def state(self) -> QuorumState | None:
        """The state in its entry. It may be old, or stored by a minority only: a hint, never a proof."""
        return QuorumState.from_json(self.entry.state) if self.entry.state else None


@dataclass(frozen=True, slots=True)
class QuorumReport:
    """The replies of all voters."""

    state: QuorumState
    """The newest state that is known."""
    voters: Mapping[int, VoterStatus]
    """The voters that have replied, by id."""
    errors: Mapping[int, str]
    """Why the others are missing: they do not reply, or belong to no cluster or to another one."""
    emptied_voters: frozenset[int] = frozenset()
    """Those of the missing voters that belong to no cluster, because their disk was emptied."""

    @property
    def term(self) -> int:
        """The highest term that a voter has promised."""
        return max((status.term for status in self.voters.values()), default=0)

    @property
    def leader(self) -> int | None:
        """The id of the voter that leads; 0 while a command of `redbroker cluster` does, and None if nothing leads.

        A candidate leads if a majority has promised it the highest term, and has had its heartbeat lately.
        """
        term = self.term
        supporters: dict[str, list[int]] = {}
        for voter, status in self.voters.items():
            if status.term == term and status.silent_ms < SILENT_MS_MAX:
                supporters.setdefault(status.leader, []).append(voter)
        for candidate, voters in supporters.items():
            if candidate and is_majority(voters, self.state.voters):
                voter_id, _, _ = candidate.partition(":")
                return int(voter_id)
        return None
