"""A voter, as in the Raft paper (figure 2), with a log of one entry.

Each entry contains the whole state (see `state.py`), so a voter keeps only the newest one. Terms, one vote per term and
"only a candidate that knows the newest entry leads" are Raft's. Log matching, truncation and snapshots have nothing
left to do.

    Raft                                       here
    currentTerm, votedFor                      term, leader
    log[]                                      entry: its term, version and state
    RequestVote: the voter compares the logs   vote: it returns its entry, and the candidate continues with the newest
    AppendEntries                              store: replaces the entry; without a new one, it is the heartbeat

The term and the entry must be on disk before the voter replies.
"""

import hashlib
from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple


class Entry(NamedTuple):
    """One version of the state. Entries compare by term, then by version: the greatest is the newest."""

    term: int = 0
    version: int = 0
    state: str = ""


NOTHING = Entry()


@lru_cache(8)
def compute_state_digest(state: str) -> bytes:
    """Return the SHA-256 of a state's JSON, in hex. A process that has this state need not receive it again."""
    return hashlib.sha256(state.encode()).hexdigest().encode()


class Rejected(NamedTuple):
    """The voter has promised `term` to `leader`."""

    term: int
    leader: str


@dataclass(slots=True)
class Voter:
    """What one voter has promised and stored."""

    term: int = 0
    leader: str = ""
    """The candidate that has this voter's vote in `term`."""
    entry: Entry = NOTHING
    renewed_ms: float = float("-inf")
    """When the leader has last stored something here. It decides only when others may try, never what is safe."""

    def vote(self, term: int, candidate: str, now_ms: float, quiet_ms: float) -> Entry | Rejected:
        """Promise `term` to a candidate, and return the newest entry.

        The vote is rejected if this term is promised to another candidate, or a newer one is. It is also rejected if
        another leader has stored something within `quiet_ms`: a candidate that is cut off would replace it in vain.
        An operator's command does not wait for any silence, and passes `quiet_ms=0`.
        """
        if term < self.term or (term == self.term and candidate != self.leader):
            return Rejected(self.term, self.leader)
        leader_is_active = now_ms - self.renewed_ms < quiet_ms
        if term > self.term and candidate != self.leader and leader_is_active:
            return Rejected(self.term, self.leader)
        self.term = term
        self.leader = candidate
        return self.entry

    def store(self, term: int, leader: str, version: int, state: str, now_ms: float) -> Rejected | None:
        """Store an entry of the leader of `term`, unless this voter has promised a newer term.

        It may have voted for another candidate of the same term, which then was not elected.
        """
        if term < self.term:
            return Rejected(self.term, self.leader)
        self.term = term
        self.leader = leader
        self.renewed_ms = now_ms
        if (term, version) > (self.entry.term, self.entry.version):
            self.entry = Entry(term, version, state)
        return None

    def resign(self, term: int, leader: str) -> None:
        """End the term of this leader, so that other candidates need not wait for its silence (KRaft: EndQuorumEpoch).

        Nothing happens if the voter has another term or leader.
        """
        if (term, leader) == (self.term, self.leader):
            self.renewed_ms = float("-inf")
