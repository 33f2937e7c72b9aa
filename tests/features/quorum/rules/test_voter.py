"""A voter promises one term to one candidate, and keeps the newest entry."""

from redbroker.features.quorum.rules.voter import Entry, Rejected, Voter

QUIET_MS = 1_000


def test_one_vote_per_term() -> None:
    voter = Voter()
    assert voter.vote(3, "a", 0, 0) == Entry()
    assert voter.vote(3, "b", 0, 0) == Rejected(3, "a")
    assert voter.vote(3, "a", 0, 0) == Entry(), "the same request again"
    assert voter.vote(2, "b", 0, 0) == Rejected(3, "a")
    assert voter.vote(4, "b", 0, 0) == Entry()


def test_an_active_leader_is_not_replaced() -> None:
    """A process that is cut off from the leader would otherwise replace it again and again."""
    voter = Voter()
    voter.store(3, "a", 1, "state", now_ms=0)
    assert voter.vote(4, "b", QUIET_MS - 1, QUIET_MS) == Rejected(3, "a")
    assert voter.vote(4, "a", QUIET_MS - 1, QUIET_MS) == Entry(3, 1, "state")
    voter.store(4, "a", 2, "state", now_ms=0)
    assert voter.vote(5, "b", QUIET_MS, QUIET_MS) == Entry(4, 2, "state")


def test_a_command_replaces_an_active_leader() -> None:
    voter = Voter()
    voter.store(3, "a", 1, "state", now_ms=0)
    assert voter.vote(4, "command", 0, quiet_ms=0) == Entry(3, 1, "state")


def test_a_late_entry_does_not_replace_a_newer_one() -> None:
    voter = Voter()
    voter.store(3, "a", 2, "new", 0)
    assert voter.store(3, "a", 1, "old", 0) is None, "it is accepted: the voter has a newer one"
    assert voter.entry == Entry(3, 2, "new")


def test_a_replaced_leader_stores_nothing() -> None:
    voter = Voter()
    voter.vote(4, "b", 0, 0)
    assert voter.store(3, "a", 9, "old", 0) == Rejected(4, "b")
    assert voter.entry == Entry()


def test_the_elected_leader_replaces_the_candidate_that_had_this_vote() -> None:
    voter = Voter()
    voter.vote(4, "b", 0, 0)
    assert voter.store(4, "a", 1, "state", 0) is None
    assert (voter.leader, voter.entry) == ("a", Entry(4, 1, "state"))
