"""Wins a term at the voters, and stores changes of the state there.

`Leadership` (`redbroker/machines/quorum/leader.py`) has the rules; this module sends the commands. The keeper of each
voter leads in this way, and so does an operator's command, for as long as it runs.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from typing import Any

from redbroker.base.background import Tasks
from redbroker.engine.redis.connection import CommandRejected, Connection, open_connection
from redbroker.engine.redis.discovery import reason
from redbroker.engine.redis.target import Access
from redbroker.engine.storage import Argument, StorageError, read_address
from redbroker.machines.quorum.leader import Leadership
from redbroker.machines.quorum.state import QuorumState
from redbroker.machines.quorum.voter import Entry

REPLY_S = 0.5
"""How long one voter may take to reply."""
MAJORITY_S = 0.8
"""How long a leader waits for a majority. Soon after that, another voter may lead."""
AGAIN_S = 0.05

_running = Tasks()


class VoterConnections:
    """One connection to each voter, opened again when it is lost."""

    def __init__(self, access: Access) -> None:
        self._access = access
        self._open: dict[str, Connection] = {}
        self._is_closed = False
        self.errors: dict[str, str] = {}
        """The last error of each voter that did not reply as it should."""

    async def ask(self, voter: str, *command: Argument) -> Any:
        """Send one command, and return the reply; None after an error."""
        try:
            reply = await self._ask(voter, command)
        except (OSError, StorageError, CommandRejected) as error:
            self.errors[voter] = reason(error)
            if isinstance(error, OSError) and voter in self._open:
                self._open.pop(voter).abort(error)  # commands without a reply must not pile up
            return None
        self.errors.pop(voter, None)
        return reply

    async def _ask(self, voter: str, command: Sequence[Argument]) -> Any:
        if not self._is_open(voter):
            connection = await open_connection(read_address(voter), self._access, timeout_s=REPLY_S)
            if self._is_closed or self._is_open(voter):  # no call waits for a slow voter, so several can connect to it
                connection.abort(ConnectionError("not needed"))
            else:
                self._open[voter] = connection
        if self._is_closed:
            raise ConnectionError("done")
        (reply,) = await self._open[voter].request(command, timeout_s=REPLY_S)
        return reply

    def _is_open(self, voter: str) -> bool:
        return voter in self._open and not self._open[voter].closed.is_set()

    def close(self) -> None:
        """Close all connections."""
        self._is_closed = True
        for connection in self._open.values():
            connection.abort(ConnectionError("done"))


class Reign:
    """A term that was won. It ends when a majority of the voters no longer accepts it."""

    def __init__(self, voters: VoterConnections, name: str, leadership: Leadership) -> None:
        self._voters = voters
        self.name = name
        self._leadership = leadership
        self._changing = asyncio.Lock()
        self.ended = False
        self.promised = leadership.term
        """The highest term that a voter has promised. If it is not `term`, that voter stores nothing of this reign."""

    @property
    def term(self) -> int:
        """Its term."""
        return self._leadership.term

    @property
    def state(self) -> QuorumState:
        """The state that a majority has stored."""
        assert self._leadership.state is not None
        return self._leadership.state

    async def change(self, change: Callable[[QuorumState], QuorumState | None]) -> bool:
        """Replace the state by what `change` returns for the present one; None: leave it.

        Returns True if a majority has stored it. Otherwise the reign has ended: it is unknown whether the change will
        survive, so nothing may be done that relies on it.
        """
        async with self._changing:
            if self.ended:
                return False
            state = change(self.state)
            if state is None:
                return False
            self._leadership.change(state)
            return await self._push()

    async def renew(self) -> bool:
        """Send the heartbeat: the number of the present entry. Returns False if the reign has ended."""
        async with self._changing:
            return not self.ended and await self._push()

    async def resign(self) -> None:
        """End the reign. The voters elect another leader at once, instead of after a silence."""
        self.ended = True
        resigned: set[int] = set()

        async def resign(voter: int, address: str) -> None:
            if await self._voters.ask(address, "RESIGN", self.state.cluster_id, voter, self.term, self.name):
                resigned.add(voter)

        calls = (resign(voter, address) for voter, address in self.state.voters.items())
        await until(calls, lambda: 2 * len(resigned) > len(self.state.voters))

    async def _push(self) -> bool:
        """Send the entry to all voters, until a majority has it.

        Late replies alone do not end the reign: the entry is sent again, until another voter may lead.
        """
        leadership = self._leadership
        entry = self._leadership.entry
        missing: set[int] = set(self.state.voters)
        rejected = False

        async def store(voter: int, address: str) -> None:
            nonlocal rejected
            known = leadership.has_entry(voter) and address not in self._voters.errors
            state = "" if known and entry.version == leadership.version else entry.state
            command = ("STORE", self.state.cluster_id, voter, entry.term, self.name, entry.version, state)
            reply = await self._voters.ask(address, *command)
            if reply and reply[0]:
                missing.discard(voter)
                leadership.accept_store(voter, entry.version)
            elif reply:
                rejected = True
                self.promised = max(self.promised, reply[1])

        def accepted() -> bool:
            return 2 * len(missing) < len(self.state.voters)

        give_up_s = asyncio.get_running_loop().time() + MAJORITY_S
        while not await until([store(voter, self.state.voters[voter]) for voter in missing], accepted):
            if rejected or asyncio.get_running_loop().time() > give_up_s:
                break
            await asyncio.sleep(AGAIN_S)
        self.ended |= not (accepted() and leadership.stored)
        return not self.ended


async def claim(
    voters: VoterConnections, cluster_id: str, known: Mapping[int, str], *, candidate: int, term: int, quiet_ms: int
) -> Reign | int:
    """Try to win a term. Returns the reign, or the highest term that a voter has promised.

    `candidate` is the id of the voter that this process belongs to; 0 for a command.
    """
    leadership = Leadership(term)
    name = f"{candidate}:{secrets.token_hex(4)}"
    highest = term
    asked: set[int] = set()

    async def vote(voter: int, address: str) -> None:
        nonlocal highest
        reply = await voters.ask(address, "VOTE", cluster_id, voter, term, name, quiet_ms)
        if reply and reply[0]:
            leadership.accept_vote(voter, Entry(reply[1], reply[2], reply[3].decode()))
        elif reply:
            highest = max(highest, reply[1])

    wanted = dict(known)
    while not leadership.elected and (new := wanted.keys() - asked):
        asked |= new
        await until([vote(voter, wanted[voter]) for voter in new], lambda: leadership.elected)
        if leadership.state is not None:
            wanted.update(leadership.state.voters)
    if not leadership.elected:
        return highest
    reign = Reign(voters, name, leadership)
    return reign if await reign.renew() else highest


async def until(calls: Iterable[Coroutine[Any, Any, None]], done: Callable[[], bool]) -> bool:
    """Run the calls until `done` returns True. The others continue: each ends after `REPLY_S`."""
    pending = set(map(_running.start, calls))
    while pending and not done():
        _, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
    return done()
