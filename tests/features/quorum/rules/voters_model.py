"""Voters, and processes that want to lead them. Their network loses, doubles and delays messages.

The rules are the real ones: `Voter` and `Leadership`. Each change of the state is a number in its list of events. So
two states contradict each other if neither list begins with the other.

    change ─► store ─► a majority has it: `stored` ─► no later state may lack it
"""

import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import NamedTuple

from redbroker.features.quorum.rules.leader import Leadership
from redbroker.features.quorum.rules.state import Event, QuorumState
from redbroker.features.quorum.rules.voter import Entry, Rejected, Voter

STEPS = 400
MESSAGES_MAX = 50
PROCESSES = 3
HEALING_ROUNDS = 50


class Violation(AssertionError):
    """A promise of the voters was broken."""


class Message(NamedTuple):
    """A request to a voter, or its reply."""

    candidate: Candidate
    voter: int
    version: int = 0
    """0: it asks for a vote. Otherwise it stores this version."""
    state: str = ""
    reply: Entry | Rejected | None = None
    is_reply: bool = False


@dataclass(frozen=True)
class Rules:
    """The classes under test. Sabotaged ones must cause a violation."""

    voter: type[Voter] = Voter
    leadership: type[Leadership] = Leadership


class Candidate:
    """One term of one process. It acts as `claim_term` and `WonTerm` do (`redbroker/features/quorum/won_term.py`)."""

    def __init__(self, world: World, name: str, term: int, known: Iterable[int]) -> None:
        self.world = world
        self.name = name
        self.leadership = world.rules.leadership(term)
        self.asked: set[int] = set()
        self.own: set[int] = set()
        """Its changes that are not stored yet."""
        self.ask(known)

    def ask(self, voters: Iterable[int]) -> None:
        """Ask those for a vote that it has not asked."""
        for voter in set(voters) - self.asked:
            self.asked.add(voter)
            self.world.messages.append(Message(self, voter))

    def push(self) -> None:
        """Send the present entry to all voters."""
        entry = self.leadership.entry
        assert self.leadership.state is not None
        for voter in self.leadership.state.voters:
            self.world.messages.append(Message(self, voter, entry.version, entry.state))

    def receive(self, message: Message) -> bool:
        """Handle a reply. Returns False if a newer leader is active."""
        leadership = self.leadership
        reply = message.reply
        if isinstance(reply, Rejected):
            self.world.highest_term = max(self.world.highest_term, reply.term)
            return not message.version
        if message.version:
            leadership.accept_store(message.voter, message.version)
        elif reply is not None and not leadership.elected:
            leadership.accept_vote(message.voter, reply)
            if leadership.state is not None:
                self.ask(leadership.state.voters)
            if leadership.elected:
                self.push()
        if leadership.elected and leadership.stored:
            assert leadership.state is not None
            self.world.note_stored([event.time_ms for event in leadership.state.events], self.own)
        return True

    def change(self) -> None:
        """Add a number to the state, and sometimes add or remove a voter."""
        leadership = self.leadership
        world = self.world
        if not leadership.elected or not leadership.stored or leadership.state is None:
            return
        world.changes += 1
        state = replace(leadership.state, events=(*leadership.state.events, Event(world.changes, "")))
        if world.random.random() < 0.2:
            state = world.change_voters(state)
        leadership.change(state)
        self.own.add(world.changes)
        self.push()


class World:
    """Everything. One seed is one schedule of events."""

    def __init__(self, seed: int, rules: Rules) -> None:
        self.random = random.Random(seed)
        self.rules = rules
        first = QuorumState("cluster", {1: "", 2: "", 3: ""}, ())
        self.loss = self.random.choice((0.02, 0.1, 0.2))
        self.elections = self.random.choice((0.002, 0.01, 0.03))
        self.voters = {voter: rules.voter(entry=Entry(0, 1, first.to_json())) for voter in first.voters}
        self.stopped: set[int] = set()
        self.cut: set[tuple[int, int]] = set()
        """Pairs of a process and a voter that cannot reach each other."""
        self.candidates: list[Candidate | None] = [None] * PROCESSES
        self.messages: list[Message] = []
        self.highest_term = 0
        self.terms = 0
        self.changes = 0
        self.stored: list[int] = []
        """The changes that a majority has stored."""
        self.acknowledged: set[int] = set()
        """Those of which the process that made them knows it."""

    # --- what happens --------------------------------------------------------------------------------------------

    def step(self) -> None:
        """One event."""
        chance = self.random.random()
        if self.messages and chance < 0.80:
            self.deliver_one()
        elif chance < 0.88:
            self.lead(Candidate.change)
        elif chance < 0.91:
            self.lead(Candidate.push)
        elif chance < 0.91 + self.elections:
            self.stand(self.random.randrange(PROCESSES))
        else:
            self.fail()
        del self.messages[:-MESSAGES_MAX]

    def lead(self, action: Callable[[Candidate], None]) -> None:
        """A leader does something. Without one, a process stands for election."""
        leaders = [each for each in self.candidates if each and each.leadership.elected]
        if leaders:
            action(self.random.choice(leaders))
        elif self.random.random() < 0.1:
            self.stand(self.random.randrange(PROCESSES))

    def stand(self, process: int) -> None:
        """A process begins a new term. It knows the voters from the file of any voter."""
        self.terms += 1
        self.highest_term += self.random.randint(0, 1) if self.highest_term else 1
        entry = self.random.choice([voter.entry for voter in self.voters.values() if voter.entry.state])
        known = QuorumState.from_json(entry.state).voters
        self.candidates[process] = Candidate(self, f"{process}:{self.terms}", self.highest_term, known)

    def deliver_one(self) -> None:
        """Deliver the oldest message or any other. It can be lost, and it can arrive again later."""
        place = self.random.randrange(len(self.messages)) if self.random.random() < 0.5 else 0
        message = self.messages[place] if self.random.random() < 0.05 else self.messages.pop(place)
        if self.random.random() > self.loss:
            self.deliver(message)

    def deliver(self, message: Message) -> None:
        """A message arrives, unless the receiver is stopped or cut off."""
        candidate = message.candidate
        if candidate not in self.candidates:
            if message.is_reply:
                return  # its process has stopped
            process = int(candidate.name.partition(":")[0])
        else:
            process = self.candidates.index(candidate)
        if (process, message.voter) in self.cut:
            return
        if message.is_reply:
            if not candidate.receive(message):
                self.candidates[process] = None
        elif message.voter not in self.stopped:
            voter = self.voters[message.voter]
            term = candidate.leadership.term
            reply: Entry | Rejected | None
            if message.version:
                reply = voter.store(term, candidate.name, message.version, message.state, 0)
            else:
                reply = voter.vote(term, candidate.name, 0, 0)
            self.messages.append(message._replace(reply=reply, is_reply=True))

    def fail(self) -> None:
        """A process or a voter stops or starts, or a connection is cut or repaired."""
        fault = self.random.random()
        voter = self.random.choice(list(self.voters))
        if fault < 0.2:
            self.candidates[self.random.randrange(PROCESSES)] = None
        elif fault < 0.6:
            self.stopped ^= {voter}
        elif self.random.random() < 0.6:
            self.cut.discard((self.random.randrange(PROCESSES), voter))
        else:
            self.cut.add((self.random.randrange(PROCESSES), voter))

    def change_voters(self, state: QuorumState) -> QuorumState:
        """Add an empty voter, or remove one."""
        if len(state.voters) <= 3 or (len(state.voters) < 6 and self.random.random() < 0.5):
            self.voters[state.next_voter] = self.rules.voter()
            return state.with_voter("")
        return state.without_voter(self.random.choice(list(state.voters)))

    # --- what must hold ------------------------------------------------------------------------------------------

    def note_stored(self, changes: list[int], own: set[int]) -> None:
        """A majority has this state. It must continue, or be a part of, what was stored before."""
        shorter, longer = sorted((self.stored, changes), key=len)
        if longer[: len(shorter)] != shorter:
            raise Violation(f"stored {self.stored[-3:]}, then {changes[-3:]}")
        self.stored = longer
        self.acknowledged |= own
        own.clear()

    def heal(self) -> None:
        """All faults end: a process must win, and have every acknowledged change."""
        self.stopped.clear()
        self.cut.clear()
        self.messages.clear()
        self.candidates = [None] * PROCESSES
        for _ in range(HEALING_ROUNDS):
            self.stand(0)
            while self.messages:
                self.deliver(self.messages.pop(0))
            leader = self.candidates[0]
            if leader is not None and leader.leadership.elected and leader.leadership.stored:
                missing = self.acknowledged - set(self.stored)
                if missing:
                    raise Violation(f"acknowledged changes are missing: {sorted(missing)[:3]}")
                return
        raise Violation("no process is elected after all faults have ended")


def run(seed: int, rules: Rules = Rules(), steps: int = STEPS) -> World:
    """Run one schedule. Raises `Violation`."""
    world = World(seed, rules)
    for _ in range(steps):
        world.step()
    world.heal()
    return world
