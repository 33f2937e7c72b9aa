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

from collections.abc import Collection, Iterable

from redbroker.features.quorum.rules.state import QuorumState
from redbroker.features.quorum.rules.voter import Entry


def is_majority(supporters: Iterable[int], voters: Collection[int]) -> bool:
    """Return whether `supporters` include more than half of `voters`. Supporters that are no voters do not count."""
    return 2 * len(set(supporters) & set(voters)) > len(voters)


class Leadership:
    """One term of one candidate."""

    def __init__(self, term: int) -> None:
        self.term = term
        self.state: QuorumState | None = None
        """The newest state that is known; its voters decide."""
        self.elected = False
        self.version = 0
        self._newest_entry = Entry()
        self._cached_entry = Entry()
        self._votes: set[int] = set()
        self._stored: set[int] = set()  # the voters that have `version`

    def accept_vote(self, voter: int, entry: Entry) -> None:
        """Count the vote of a voter, and adopt its entry if it is the newest. `elected` becomes True with a majority.

        The entry can name more voters than the candidate knew: it must ask these, too.
        """
        if self.elected:
            return
        self._votes.add(voter)
        if entry.state and entry > self._newest_entry:
            self.state = QuorumState.from_json(entry.state)
            self._newest_entry = entry
        if self.state is not None and is_majority(self._votes, self.state.voters):
            self.elected = True
            self.version = self._newest_entry.version + 1

    @property
    def entry(self) -> Entry:
        """The entry that all voters must store now."""
        assert self.state is not None
        if self._cached_entry.version != self.version or not self._cached_entry.state:
            self._cached_entry = Entry(self.term, self.version, self.state.to_json())
        return self._cached_entry

    def has_entry(self, voter: int) -> bool:
        """Return whether a voter has confirmed the present entry. Its heartbeats then need no state."""
        return voter in self._stored

    @property
    def stored(self) -> bool:
        """Whether a majority has the present state, so that it can be relied on."""
        return self.state is not None and is_majority(self._stored, self.state.voters)

    def accept_store(self, voter: int, version: int) -> None:
        """Note that a voter has stored this version, unless the state has changed since."""
        if version == self.version:
            self._stored.add(voter)

    def change(self, state: QuorumState) -> None:
        """Replace the state by a new version, which no voter has stored yet.

        Raises ValueError if the present one is not stored yet, if more than one voter is added or removed, or if a new
        voter has an id that was used before.
        """
        if not self.stored or self.state is None:
            raise ValueError("the state before is not stored yet")
        if len(self.state.voters.keys() ^ state.voters.keys()) > 1:
            raise ValueError("add or remove one voter at a time")
        new_voters = state.voters.keys() - self.state.voters.keys()
        if any(voter < self.state.next_voter for voter in new_voters):
            raise ValueError("a new voter needs a new id")
        self.state = state
        self.version = self.version + 1
        self._stored = set()
