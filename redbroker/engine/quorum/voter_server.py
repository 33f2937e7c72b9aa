"""The commands of a voter. `voter_port.py` receives them.

    AUTH password                                    if the voters have a password
    PING                                             for health checks
    STATUS                                           member, term, leader, newest entry; see `read_status`
    STATUS digest                                    the same, and 1 if it is current; state 0 if it has this digest
    JOIN cluster_id voter state                      become a voter of a cluster; only if it belongs to none
    LEAVE cluster_id voter                           forget everything
    VOTE cluster_id voter term candidate quiet_ms    [1, entry term, version, state] or [0, term, leader]
    STORE cluster_id voter term leader version state [1] or [0, term, leader]; no state is needed if the voter has it
    RESIGN cluster_id voter term leader              [1]; the leader ends its term, so others may try at once

`redis-cli -p 6400 STATUS` works, too. A voter answers VOTE and STORE only if both ids are its own: a voter whose disk
was emptied has lost its promises, and must not vote.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar

from redbroker.base.background import shielded
from redbroker.base.timeouts import timeout
from redbroker.engine.quorum.voter_file import Member, VoterFile
from redbroker.engine.quorum.voter_port import CommandError
from redbroker.machines.quorum.state import QuorumState
from redbroker.machines.quorum.voter import Entry, Rejected, Voter, digest_of

log = logging.getLogger(__name__)
T = TypeVar("T")

STEP_MAX = 10_000_000
"""A term or version may be so much higher than the last one. Otherwise one wrong command could use up all numbers."""
VOTER_MAX = 1_000_000
QUIET_MS_MAX = 60_000
SILENT_MS_MAX = 1_000_000_000
NAME_BYTES_MAX = 64
DIGITS_MAX = 19
CURRENT_MS = 500
"""A voter is current for so long after a heartbeat. The leader sends one every 0.3 s."""
BUSY_S = 1.0
"""How long a command waits for the disk."""


class VoterServer:
    """One voter, and its file."""

    def __init__(self, file: VoterFile, clock_ms: Callable[[], float]) -> None:
        self._file = file
        self._clock_ms = clock_ms
        self.member, self.voter = file.load()
        self.voter.renewed_ms = clock_ms()  # a leader may be active
        self._changing = asyncio.Lock()
        self._disk_error = ""
        self._current_until_ms = float("-inf")

    @property
    def silent_ms(self) -> float:
        """How long no leader has stored anything here."""
        return self._clock_ms() - self.voter.renewed_ms

    async def run(self, name: str, arguments: Sequence[bytes]) -> Any:
        """Run one command and return its reply. Raises `CommandError`, or ValueError for a wrong argument."""
        match name, arguments:
            case "PING", _:
                return b"PONG"
            case "CLIENT", _:
                return b"OK"
            case "STATUS", []:
                return self._status()
            case "STATUS", [digest]:
                *fields, text = self._status()
                return [*fields, 0 if digest == digest_of(text) else text, self._clock_ms() < self._current_until_ms]
            case "JOIN", [cluster_id, voter, state]:
                return await self._alone(self._join(_member(cluster_id, voter), state))
            case "LEAVE", [cluster_id, voter]:
                return await self._alone(self._leave(_member(cluster_id, voter)))
            case "VOTE", [cluster_id, voter, term, candidate, quiet_ms]:
                vote = partial(self._vote, term, candidate, quiet_ms)
                return await self._alone(self._change(_member(cluster_id, voter), vote))
            case "STORE", [cluster_id, voter, term, leader, version, state]:
                store = partial(self._store, term, leader, version, state)
                reply = await self._alone(self._change(_member(cluster_id, voter), store))
                if reply[0]:
                    self._current_until_ms = self._clock_ms() + CURRENT_MS
                return reply
            case "RESIGN", [cluster_id, voter, term, leader]:
                resign = partial(Voter.resign, term=_number(term, self.voter.term), leader=_name(leader))
                return await self._alone(self._change(_member(cluster_id, voter), resign))
        raise CommandError("ERR this is a voter of RedBroker, no Redis server. fix: use redis+voters:// as storage_url")

    def _status(self) -> list[Any]:
        cluster_id, number = self.member or ("", 0)
        voter = self.voter
        return [cluster_id, number, voter.term, voter.leader, round(min(self.silent_ms, SILENT_MS_MAX)), *voter.entry]

    def _vote(self, term: bytes, candidate: bytes, quiet_ms: bytes, voter: Voter) -> Entry | Rejected:
        number = _number(term, voter.term + STEP_MAX)
        return voter.vote(number, _name(candidate), self._clock_ms(), _number(quiet_ms, QUIET_MS_MAX))

    def _store(self, term: bytes, leader: bytes, version: bytes, state: bytes, voter: Voter) -> Rejected | None:
        entry = _number(term, voter.term + STEP_MAX), _number(version, voter.entry.version + STEP_MAX)
        text = _state(state) if entry > voter.entry[:2] else ""  # a heartbeat: the voter has this state
        return voter.store(entry[0], _name(leader), entry[1], text, self._clock_ms())

    # --- changes: one at a time, and on disk before the reply ------------------------------------------------------

    async def _alone(self, change: Coroutine[Any, Any, T]) -> T:
        """Run a change to its end, even if the client disconnects: a thread may be writing the file."""
        try:
            async with timeout(BUSY_S):
                await self._changing.acquire()
        except TimeoutError:
            change.close()
            raise CommandError("BUSY the disk of this voter is slow") from None
        running = asyncio.ensure_future(change)
        running.add_done_callback(lambda _: self._changing.release())
        return await shielded(running)

    async def _join(self, member: Member, state: bytes) -> bytes:
        if self.member is not None and (self.member != member or self.voter.term):
            raise CommandError(f"OTHER this is voter {self.member.voter} of the cluster {self.member.cluster_id}")
        voter = Voter()
        voter.store(0, "", 1 if state else 0, _state(state) if state else "", self._clock_ms())
        await self._save(member, voter)
        self.member = member
        self.voter = voter
        return b"OK"

    async def _leave(self, member: Member) -> bytes:
        if self.member == member:
            await asyncio.to_thread(self._file.delete)
            self.member, self.voter = None, Voter(renewed_ms=self._clock_ms())
        return b"OK"

    async def _change(self, member: Member, change: Callable[[Voter], Any]) -> list[Any]:
        if self.member is None:
            raise CommandError(
                "EMPTY this voter belongs to no cluster. If it did, its disk was emptied."
                " fix: redbroker cluster remove-voter, then add-voter"
            )
        if self.member != member:
            raise CommandError(f"OTHER this is voter {self.member.voter} of the cluster {self.member.cluster_id}")
        old = self.voter
        new = replace(old)
        result = change(new)
        if (new.term, new.leader, new.entry[:2]) != (old.term, old.leader, old.entry[:2]):
            old.renewed_ms = new.renewed_ms  # also if the disk is full: the leader is active
            await self._save(member, new)
        self.voter = new
        if isinstance(result, Rejected):
            return [0, *result]
        return [1, *(result or ())]

    async def _save(self, member: Member, voter: Voter) -> None:
        self._current_until_ms = float("-inf")  # other voters may store it earlier
        try:
            await asyncio.to_thread(self._file.save, member, voter)
        except OSError as error:
            reason = error.strerror or str(error)
            if reason != self._disk_error:
                log.error("The voter cannot store its state, so it does not vote: %s. fix: check --data-dir", reason)
                self._disk_error = reason
            raise CommandError(f"DISK this voter cannot store its state: {reason}") from None
        self._disk_error = ""


def _member(cluster_id: bytes, voter: bytes) -> Member:
    return Member(_name(cluster_id), _number(voter, VOTER_MAX))


def _number(text: bytes, most: int) -> int:
    """Read a number from 0 to `most`. Raises ValueError."""
    if not text.isdigit() or len(text) > DIGITS_MAX or int(text) > most:
        raise ValueError("not a number, or too large")
    return int(text)


def _name(text: bytes) -> str:
    """Read an id of a cluster or of a candidate. Raises ValueError."""
    if len(text) > NAME_BYTES_MAX:
        raise ValueError("too long")
    return text.decode()


def _state(text: bytes) -> str:
    """Check a state before it replaces a good one. Raises ValueError."""
    try:
        state = QuorumState.from_json(text)
        complete = state.voters and all(shard.master in shard.copies and shard.slots for shard in state.shards)
    except (KeyError, TypeError, AttributeError, RecursionError):
        complete = False
    if not complete:
        raise ValueError("not a state")
    return text.decode()
