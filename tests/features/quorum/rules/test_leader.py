"""No state that a majority of the voters has stored is ever lost: random schedules, and histories that are rare."""

import os
from dataclasses import replace

import pytest

from redbroker.features.quorum.rules.leader import Leadership
from redbroker.features.quorum.rules.state import QuorumState
from redbroker.features.quorum.rules.voter import Entry, Rejected, Voter
from tests.features.quorum.rules.voters_model import Rules, Violation, run
from tests.features.quorum.rules.voters_sabotage import (
    FOUND_BY_CHANCE,
    ChangesAnyVoters,
    NewestByVersion,
    ReliesOnWhatItRead,
)
from tests.support.repetitions import long_seeds, quick_and_long

SCHEDULES = int(os.environ.get("QUORUM_SCHEDULES", "200"))


@pytest.mark.slow
@pytest.mark.parametrize("seeds", quick_and_long(range(SCHEDULES), long_seeds(SCHEDULES, 5 * SCHEDULES)))
def test_stored_changes_survive_every_schedule(seeds: range) -> None:
    worlds = [run(seed) for seed in seeds]
    assert sum(len(world.acknowledged) for world in worlds) > 2 * len(seeds)
    assert sum(len(world.voters) for world in worlds) > 3.5 * len(seeds), "voters were added"


@pytest.mark.slow
@pytest.mark.parametrize("rules", FOUND_BY_CHANCE.values(), ids=FOUND_BY_CHANCE.keys())
def test_schedules_notice_a_broken_rule(rules: Rules) -> None:
    with pytest.raises(Violation):
        for seed in range(200):
            run(seed, rules)


# --- histories -------------------------------------------------------------------------------------------------


class Voters:
    """Voters 1, 2 and 3, and leaders that reach only some of them."""

    def __init__(self, rules: type[Leadership] = Leadership) -> None:
        self.rules = rules
        first = QuorumState("cluster", {1: "", 2: "", 3: ""}, ())
        self.voters = {voter: Voter(entry=Entry(0, 1, first.to_json())) for voter in first.voters}

    def ask(self, leader: Leadership, *voters: int) -> None:
        """These voters promise the term."""
        for voter in voters:
            reply = self.voters[voter].vote(leader.term, f"leader of {leader.term}", 0, 0)
            assert not isinstance(reply, Rejected)
            leader.accept_vote(voter, reply)

    def elect(self, term: int, *voters: int) -> Leadership:
        """A candidate wins the term with these votes."""
        leader = self.rules(term)
        self.ask(leader, *voters)
        assert leader.elected
        return leader

    def store(self, leader: Leadership, *voters: int, text: str = "") -> bool:
        """The present entry, or one with another event, reaches only these voters. Returns whether it is stored."""
        if text:
            assert leader.state is not None
            leader.change(leader.state.with_event(0, text))
        for voter in voters:
            if self.voters[voter].store(leader.term, f"leader of {leader.term}", *leader.entry[1:], 0) is None:
                leader.accept_store(voter, leader.version)
        return leader.stored


def events(leader: Leadership) -> list[str]:
    assert leader.state is not None
    return [event.text for event in leader.state.events]


@pytest.mark.parametrize("rules", [Leadership, ReliesOnWhatItRead])
def test_a_leader_stores_what_it_has_read_before_it_relies_on_it(rules: type[Leadership]) -> None:
    """Raft, figure 8: an entry of an older term can still be replaced, although a leader has read it.

                term 2        term 3                  term 4                  term 5
    voter 1     a                                     read, and stored again
    voter 2                                           read, and stored again  read: a
    voter 3                   the state without a                             read
    """
    voters = Voters(rules)
    old = voters.elect(2, 1, 2, 3)
    voters.store(old, 1, 2, 3)
    assert not voters.store(old, 1, text="a")
    voters.store(voters.elect(3, 2, 3), 3)
    leader = voters.elect(4, 1, 2)
    assert events(leader) == ["a"]
    relies = leader.stored or voters.store(leader, 1, 2)
    assert relies
    assert events(voters.elect(5, 2, 3)) == (["a"] if rules is Leadership else [])


@pytest.mark.parametrize("rules", [Leadership, NewestByVersion])
def test_the_newest_entry_is_that_of_the_newest_term(rules: type[Leadership]) -> None:
    """Leaders that reach one voter only store the same state there again and again, with higher versions."""
    voters = Voters(rules)
    voters.store(voters.elect(2, 1, 2, 3), 1, 2, 3)
    for term in range(3, 8):
        assert not voters.store(voters.elect(term, 1, 2), 1)
    leader = voters.elect(8, 2, 3)
    assert voters.store(leader, 2, 3)
    assert voters.store(leader, 2, 3, text="acknowledged")
    assert events(voters.elect(9, 1, 2)) == (["acknowledged"] if rules is Leadership else [])


@pytest.mark.parametrize("forgets", [False, True])
def test_a_voter_must_not_forget_its_promise(forgets: bool) -> None:
    voters = Voters()
    leader = voters.elect(2, 1, 2, 3)
    voters.store(leader, 1, 2, 3)
    candidate = Leadership(3)
    voters.ask(candidate, 2)
    if forgets:
        voters.voters[2] = Voter(entry=voters.voters[2].entry)
    assert voters.store(leader, 1, 2, text="acknowledged") == forgets
    voters.ask(candidate, 3)
    assert candidate.elected
    assert not events(candidate), "it would be lost"


def test_an_emptied_voter_gets_a_new_id() -> None:
    """With its old id, it could elect a candidate by a vote that it has forgotten."""
    for rules in Leadership, ChangesAnyVoters:
        voters = Voters(rules)
        leader = voters.elect(2, 1, 2, 3)
        voters.store(leader, 1, 2, 3)
        candidate = Leadership(3)
        voters.ask(candidate, 3)
        voters.voters[3] = Voter()  # its disk is lost, so it is removed and added again
        assert leader.state is not None
        leader.change(leader.state.without_voter(3))
        assert voters.store(leader, 1, 2)
        same_id = replace(leader.state, voters={1: "", 2: "", 3: ""})
        if rules is Leadership:
            with pytest.raises(ValueError, match="new id"):
                leader.change(same_id)
            assert leader.state.with_voter("").voters.keys() == {1, 2, 4}
            continue
        leader.change(same_id)
        assert voters.store(leader, 2, 3)
        assert voters.store(leader, 1, 3, text="acknowledged")
        voters.ask(candidate, 2)
        assert candidate.elected
        assert not events(candidate), "it would be lost"


def test_voters_change_one_at_a_time() -> None:
    """Otherwise, a majority of the old ones and a majority of the new ones need not share a voter."""
    for rules in Leadership, ChangesAnyVoters:
        voters = Voters(rules)
        leader = voters.elect(2, 1, 2, 3)
        voters.store(leader, 1, 2, 3)
        assert leader.state is not None
        five = leader.state.with_voter("").with_voter("")
        if rules is Leadership:
            with pytest.raises(ValueError, match="one voter at a time"):
                leader.change(five)
            continue
        voters.voters |= {4: Voter(), 5: Voter()}
        leader.change(five.with_event(0, "acknowledged"))
        assert voters.store(leader, 1, 4, 5)
        assert not events(voters.elect(3, 2, 3)), "it would be lost"


def test_a_change_waits_for_the_one_before() -> None:
    voters = Voters()
    leader = voters.elect(2, 1, 2)
    with pytest.raises(ValueError, match="not stored yet"):
        voters.store(leader, 1, 2, text="too early")
