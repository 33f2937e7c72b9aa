"""The rules of the voters, each broken once. A test must notice each of them."""

from redbroker.features.quorum.rules.leader import Leadership
from redbroker.features.quorum.rules.state import QuorumState
from redbroker.features.quorum.rules.voter import Entry, Rejected, Voter
from tests.features.quorum.rules.voters_model import Rules


class VotesTwice(Voter):
    """Votes for several candidates in one term."""

    def vote(self, term: int, candidate: str, now_ms: float, quiet_ms: float) -> Entry | Rejected:
        self.leader = candidate if term == self.term else self.leader
        return super().vote(term, candidate, now_ms, quiet_ms)


class AcceptsOldTerms(Voter):
    """Stores what a replaced leader sends."""

    def store(self, term: int, leader: str, version: int, state: str, now_ms: float) -> Rejected | None:
        promised = self.term, self.leader
        self.term = min(term, self.term)
        super().store(term, leader, version, state, now_ms)
        self.term, self.leader = max(promised, (self.term, self.leader))
        return None


class OneVoterIsEnough(Leadership):
    """Is elected by one voter."""

    def accept_vote(self, voter: int, entry: Entry) -> None:
        super().accept_vote(voter, entry)
        if self.state is not None and not self.elected:
            self.elected = True
            self.version = entry.version + 1


class ReliesOnWhatItRead(Leadership):
    """Does not store the newest entry again under its own term."""

    def accept_vote(self, voter: int, entry: Entry) -> None:
        before = self.elected
        super().accept_vote(voter, entry)
        if self.elected and not before and self.state is not None:
            self._stored = set(self.state.voters)


class NewestByVersion(Leadership):
    """Ignores the terms of the entries."""

    def accept_vote(self, voter: int, entry: Entry) -> None:
        super().accept_vote(voter, entry._replace(term=0))


class ChangesAnyVoters(Leadership):
    """Adds and removes several voters at once, and uses ids again."""

    def change(self, state: QuorumState) -> None:
        self.state = state
        self.version = self.version + 1
        self._stored = set()


FOUND_BY_CHANCE = {
    "a voter votes twice in a term": Rules(voter=VotesTwice),
    "a voter accepts old terms": Rules(voter=AcceptsOldTerms),
    "one voter is enough": Rules(leadership=OneVoterIsEnough),
}
"""Random schedules notice these. For the others, `test_leader.py` has a history."""
