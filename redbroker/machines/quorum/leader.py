"""A candidate, and the leader that it becomes, without I/O.

    candidate, term 5        voter 1          voter 2          voter 3
    VOTE 5          ──────►  stopped          promised 5       promised 5
    accept_vote     ◄──────                   entry (4, 17)    entry (4, 18)    a majority: elected, with the newest
    STORE (5, 19)   ──────►                   stored           stored
    accept_store    ◄──────                                                     a majority: stored, the leader may act
    change, STORE (5, 20) …

The leader continues with the newest entry that its voters have. First it stores this entry again under its own term: an
entry of an older term can still be replaced (Raft, section 5.4.2 and figure 8). Until then `stored` is False, and
nothing may be done that relies on the state.

Voters are added and removed one at a time (Raft, section 4.1 of the dissertation), so that two majorities always share
a voter.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from redbroker.machines.quorum.state import QuorumState
from redbroker.machines.quorum.voter import Entry


def is_majority(some: Iterable[int], voters: Collection[int]) -> bool:
    """Whether `some` are more than half of the voters."""
    return 2 * len(set(some) & set(voters)) > len(voters)


class Leadership:
    """One term of one candidate."""

    def __init__(self, term: int) -> None:
        self.term = term
        self.state: QuorumState | None = None
        """The newest state that is known; its voters decide."""
        self.elected = False
        self.version = 0
        self._newest = Entry()
        self._entry = Entry()
        self._votes: set[int] = set()
        self._stored: set[int] = set()  # the voters that have `version`

    def accept_vote(self, voter: int, entry: Entry) -> None:
        """A voter has promised the term and returned its entry. `elected` becomes True with a majority.

        The entry can name more voters than the candidate knew: it must ask these, too.
        """
        if self.elected:
            return
        self._votes.add(voter)
        if entry.state and entry > self._newest:
            self._newest, self.state = entry, QuorumState.from_json(entry.state)
        if self.state is not None and is_majority(self._votes, self.state.voters):
            self.elected = True
            self.version = self._newest.version + 1

    @property
    def entry(self) -> Entry:
        """The entry that all voters must store now."""
        assert self.state is not None
        if self._entry.version != self.version or not self._entry.state:
            self._entry = Entry(self.term, self.version, self.state.to_json())
        return self._entry

    def has_entry(self, voter: int) -> bool:
        """Whether a voter has confirmed the present entry. Its heartbeats then need no state."""
        return voter in self._stored

    @property
    def stored(self) -> bool:
        """Whether a majority has the present state, so that it can be relied on."""
        return self.state is not None and is_majority(self._stored, self.state.voters)

    def accept_store(self, voter: int, version: int) -> None:
        """A voter has stored this version."""
        if version == self.version:
            self._stored.add(voter)

    def change(self, state: QuorumState) -> None:
        """Replace the state. The one before must be stored, and at most one voter may be new or removed."""
        if not self.stored or self.state is None:
            raise ValueError("the state before is not stored yet")
        if len(self.state.voters.keys() ^ state.voters.keys()) > 1:
            raise ValueError("add or remove one voter at a time")
        if any(voter < self.state.next_voter for voter in state.voters.keys() - self.state.voters.keys()):
            raise ValueError("a new voter needs a new id")
        self.state = state
        self.version = self.version + 1
        self._stored = set()
