"""The commands of a voter. `voter_port.py` receives them.

    AUTH password                                    if the voters have a password
    PING                                             for health checks
    NODE                                             the name of its Kubernetes node, or an empty string
    STATUS                                           member, term, leader, newest entry; see `read_status`
    STATUS digest                                    the same, and `current`, 1; state 0 if it has this digest
    JOIN cluster_id voter state                      become a voter of a cluster; only if it belongs to none
    LEAVE cluster_id voter                           forget everything
    VOTE cluster_id voter term candidate quiet_ms    [1, entry term, version, state] or [0, term, leader]
    STORE cluster_id voter term leader version state [1] or [0, term, leader]; no state is needed if the voter has it
    RESIGN cluster_id voter term leader              [1]; the leader ends its term, so others may try at once

`redis-cli -p 6400 STATUS` works, too. A voter answers VOTE and STORE only if both ids are its own: a voter whose disk
was emptied has lost its promises, and must not vote.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from redbroker.base.background import await_shielded, ensure_own_future
from redbroker.features.quorum.rules.state import QuorumState
from redbroker.features.quorum.rules.voter import Entry, Rejected, Voter, compute_state_digest
from redbroker.features.quorum.voter_file import Member, VoterFile
from redbroker.features.quorum.voter_port import CommandError

log = logging.getLogger(__name__)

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
    """Runs the commands that a voter receives, and saves each change to the voter's file before it replies."""

    def __init__(self, file: VoterFile, clock_ms: Callable[[], float], node_name: str = "") -> None:
        self._file = file
        self._node_name = node_name
        self._clock_ms = clock_ms
        self.member, self.voter = file.load()
        self.voter.renewed_ms = clock_ms()  # a leader may be active, so count its silence only from this start
        self._change_lock = asyncio.Lock()
        self._disk_error = ""
        self._current_until_ms = float("-inf")

    @property
    def silent_ms(self) -> float:
        """The milliseconds since a leader last sent a heartbeat or a new state to this voter."""
        return self._clock_ms() - self.voter.renewed_ms

    async def run(self, name: str, arguments: Sequence[bytes]) -> Any:
        """Run one command and return its reply. Raises `CommandError`, or ValueError for a wrong argument."""
        match name, arguments:
            case "PING", _:
                return b"PONG"
            case "CLIENT", _:
                return b"OK"
            case "NODE", []:
                return self._node_name.encode()
            case "STATUS", []:
                return self._build_status()
            case "STATUS", [digest]:
                # The reply has 0 instead of the state if the client has that state already. The next item says whether
                # the state is current: a leader has confirmed it within `CURRENT_MS`.
                *fields, state_json = self._build_status()
                client_has_state = digest == compute_state_digest(state_json)
                is_current = self._clock_ms() < self._current_until_ms
                can_pause = True  # other processes of a rolling update refuse `pause-failover` without this item
                return [*fields, 0 if client_has_state else state_json, is_current, can_pause]
            case "JOIN", [cluster_id, voter, state]:
                return await self._run_exclusively(self._join(_parse_member(cluster_id, voter), state))
            case "LEAVE", [cluster_id, voter]:
                return await self._run_exclusively(self._leave(_parse_member(cluster_id, voter)))
            case "VOTE", [cluster_id, voter, term, candidate, quiet_ms]:
                vote = partial(self._vote, term, candidate, quiet_ms)
                return await self._run_exclusively(self._change_voter(_parse_member(cluster_id, voter), vote))
            case "STORE", [cluster_id, voter, term, leader, version, state]:
                store = partial(self._store, term, leader, version, state)
                reply = await self._run_exclusively(self._change_voter(_parse_member(cluster_id, voter), store))
                was_accepted = reply[0]
                if was_accepted:
                    self._current_until_ms = self._clock_ms() + CURRENT_MS
                return reply
            case "RESIGN", [cluster_id, voter, term, leader]:
                resign = partial(
                    Voter.resign, term=_parse_number(term, maximum=self.voter.term), leader=_parse_name(leader)
                )
                return await self._run_exclusively(self._change_voter(_parse_member(cluster_id, voter), resign))
        raise CommandError("ERR this is a voter of RedBroker, no Redis server. fix: use redis+voters:// as storage_url")

    def _build_status(self) -> list[Any]:
        """Return the reply to STATUS.

        It has the cluster id, the voter id, the promised term, its leader, the ms since the last heartbeat, and the
        term, version and state of the stored entry. Without a cluster, the two ids are "" and 0.
        """
        cluster_id, voter_id = self.member or Member(cluster_id="", voter=0)
        voter = self.voter
        silent_ms = round(min(self.silent_ms, SILENT_MS_MAX))
        return [cluster_id, voter_id, voter.term, voter.leader, silent_ms, *voter.entry]

    def _vote(self, term: bytes, candidate: bytes, quiet_ms: bytes, voter: Voter) -> Entry | Rejected:
        """Parse the arguments of VOTE, and apply it to `voter`. Raises ValueError for a wrong argument."""
        requested_term = _parse_number(term, voter.term + STEP_MAX)
        return voter.vote(
            requested_term, _parse_name(candidate), self._clock_ms(), _parse_number(quiet_ms, QUIET_MS_MAX)
        )

    def _store(self, term: bytes, leader: bytes, version: bytes, state: bytes, voter: Voter) -> Rejected | None:
        """Parse the arguments of STORE, and apply it to `voter`. Raises ValueError for a wrong argument."""
        entry_term = _parse_number(term, maximum=voter.term + STEP_MAX)
        entry_version = _parse_number(version, maximum=voter.entry.version + STEP_MAX)
        is_newer = (entry_term, entry_version) > (voter.entry.term, voter.entry.version)
        state_json = _parse_state(state) if is_newer else ""  # otherwise it is a heartbeat: the voter has this state
        return voter.store(entry_term, _parse_name(leader), entry_version, state_json, self._clock_ms())

    # --- changes: one at a time, and on disk before the reply ------------------------------------------------------

    async def _run_exclusively[T](self, change: Coroutine[Any, Any, T]) -> T:
        """Run a change while no other one runs, and return its result. Raises BUSY if it cannot begin within `BUSY_S`.

        It runs to its end even if the client disconnects, because a thread may be writing the file.
        """
        try:
            async with asyncio.timeout(BUSY_S):
                await self._change_lock.acquire()
        except TimeoutError:
            change.close()
            raise CommandError("BUSY the disk of this voter is slow") from None
        running = ensure_own_future(change)
        running.add_done_callback(lambda _: self._change_lock.release())
        return await await_shielded(running)

    async def _join(self, member: Member, state: bytes) -> bytes:
        """Join a cluster with the ids in `member`, and save that. `state` is the first state as JSON, or empty.

        The same JOIN can be repeated until this voter has taken part in an election. After that, or if this voter has
        other ids already, it raises `CommandError`.
        """
        if self.member is not None and (self.member != member or self.voter.term):
            raise CommandError(f"OTHER this is voter {self.member.voter} of the cluster {self.member.cluster_id}")
        voter = Voter()
        state_json = _parse_state(state) if state else ""
        voter.store(term=0, leader="", version=1 if state else 0, state=state_json, now_ms=self._clock_ms())
        await self._save(member, voter)
        self.member = member
        self.voter = voter
        return b"OK"

    async def _leave(self, member: Member) -> bytes:
        """Delete the file and forget the cluster, if this is that voter of that cluster. Otherwise do nothing."""
        if self.member == member:
            await asyncio.to_thread(self._file.delete)
            self.member = None
            self.voter = Voter(renewed_ms=self._clock_ms())
        return b"OK"

    async def _change_voter(self, member: Member, change: Callable[[Voter], Any]) -> list[Any]:
        """Apply `change` to a copy of the voter, and use the copy once any new term, leader or entry is saved to disk.

        Returns the reply for the client: `[0, term, leader]` if the voter rejects the command, or else 1 followed by
        the items that `change` has returned. Raises `CommandError` if `member` is not this voter, or if the file cannot
        be written.
        """
        if self.member is None:
            raise CommandError(
                "EMPTY this voter belongs to no cluster. If it did, its disk was emptied."
                " fix: `redbroker cluster remove-voter HOST:PORT`, then add-voter"
            )
        if self.member != member:
            raise CommandError(f"OTHER this is voter {self.member.voter} of the cluster {self.member.cluster_id}")
        old = self.voter
        new = replace(old)
        result = change(new)
        has_new_entry = (new.entry.term, new.entry.version) != (old.entry.term, old.entry.version)
        if has_new_entry or new.term != old.term or new.leader != old.leader:
            # If saving fails, `old` stays in use. It must still know that the leader is active.
            old.renewed_ms = new.renewed_ms
            await self._save(member, new)
        self.voter = new
        if isinstance(result, Rejected):
            return [0, *result]
        return [1, *(result or ())]

    async def _save(self, member: Member, voter: Voter) -> None:
        """Write the file in a thread. If that fails, raise `CommandError`, and log the error unless it is repeated."""
        # Other voters may store the change sooner, so STATUS must no longer report this voter's state as current.
        self._current_until_ms = float("-inf")
        try:
            await asyncio.to_thread(self._file.save, member, voter)
        except OSError as error:
            reason = error.strerror or str(error)
            if reason != self._disk_error:
                log.error("The voter cannot store its state, so it does not vote: %s. fix: check --data-dir", reason)
                self._disk_error = reason
            raise CommandError(f"DISK this voter cannot store its state: {reason}") from None
        self._disk_error = ""


def _parse_member(cluster_id: bytes, voter: bytes) -> Member:
    return Member(_parse_name(cluster_id), _parse_number(voter, VOTER_MAX))


def _parse_number(argument: bytes, maximum: int) -> int:
    """Parse a number from 0 to `maximum`. Raises ValueError."""
    if not argument.isdigit() or len(argument) > DIGITS_MAX or int(argument) > maximum:
        raise ValueError("not a number, or too large")
    return int(argument)


def _parse_name(argument: bytes) -> str:
    """Decode the id of a cluster or of a candidate. Raises ValueError if it is too long, or is not UTF-8."""
    if len(argument) > NAME_BYTES_MAX:
        raise ValueError("too long")
    return argument.decode()


def _parse_state(argument: bytes) -> str:
    """Return the JSON of a state as a string. Raises ValueError if it is unusable, and must not replace a good one."""
    try:
        state = QuorumState.from_json(argument)
        is_usable = state.voters and all(shard.master in shard.copies and shard.slots for shard in state.shards)
    except KeyError, TypeError, AttributeError, RecursionError:
        is_usable = False
    if not is_usable:
        raise ValueError("not a state")
    return argument.decode()
