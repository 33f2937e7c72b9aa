"""Wins a term at the voters, and stores changes of the state there.

`Leadership` (`rules/leader.py`) has the rules; this module sends the commands. The keeper of each
voter leads in this way, and so does an operator's command, for as long as it runs.
"""

import asyncio
import secrets
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from typing import Any

from redbroker.base.background import TaskSet
from redbroker.base.backoff import Backoff
from redbroker.engine.redis.connection import CommandRejected, Connection, open_connection
from redbroker.engine.redis.queries import describe_connection_error
from redbroker.engine.redis.target import Access
from redbroker.engine.storage import Argument, StorageError, parse_address
from redbroker.features.quorum.rules.leader import Leadership
from redbroker.features.quorum.rules.state import QuorumState
from redbroker.features.quorum.rules.voter import Entry

REPLY_S = 0.5
"""How long one voter may take to reply."""
MAJORITY_S = 0.8
"""How long a leader waits for a majority. Soon after that, another voter may lead."""
RETRY_S = 0.05

_background_tasks = TaskSet()


class VoterConnections:
    """One connection to each voter, opened again when it is lost."""

    def __init__(self, access: Access) -> None:
        self._access = access
        self._connections: dict[str, Connection] = {}
        self._is_closed = False
        self.errors: dict[str, str] = {}
        """The last error of each voter that did not reply as it should."""

    async def ask(self, voter: str, *command: Argument) -> Any:
        """Send one command to the voter at this address, and return the reply.

        After an error, return None, and keep its reason in `errors`.
        """
        try:
            reply = await self._request(voter, command)
        except (OSError, StorageError, CommandRejected) as error:
            self.errors[voter] = describe_connection_error(error)
            if isinstance(error, OSError) and voter in self._connections:
                self._connections.pop(voter).abort(error)  # commands without a reply must not pile up
            return None
        self.errors.pop(voter, None)
        return reply

    async def _request(self, voter: str, command: Sequence[Argument]) -> Any:
        """Send one command, after connecting if necessary, and return the reply. Errors are raised."""
        if not self._is_open(voter):
            connection = await open_connection(parse_address(voter), self._access, timeout_s=REPLY_S)
            # Requests to a slow voter can overlap, so another one may have connected meanwhile.
            if self._is_closed or self._is_open(voter):
                connection.abort(ConnectionError("not needed"))
            else:
                self._connections[voter] = connection
        if self._is_closed:
            raise ConnectionError("done")
        (reply,) = await self._connections[voter].request(command, timeout_s=REPLY_S)
        return reply

    def _is_open(self, voter: str) -> bool:
        return voter in self._connections and not self._connections[voter].closed.is_set()

    def close(self) -> None:
        """Close all connections."""
        self._is_closed = True
        for connection in self._connections.values():
            connection.abort(ConnectionError("done"))


class WonTerm:
    """The leadership of the voters during one term. It ends when a majority of them no longer accepts it.

    `name` identifies this leader: the id of its voter, a colon and a random part.
    """

    def __init__(self, voters: VoterConnections, name: str, leadership: Leadership) -> None:
        self._voters = voters
        self.name = name
        self._leadership = leadership
        self._change_lock = asyncio.Lock()
        self.ended = False
        self.highest_promised_term = leadership.term
        """The highest term that a voter has promised. If it is not `term`, that voter stores nothing of this leader."""

    @property
    def term(self) -> int:
        """The number of this term."""
        return self._leadership.term

    @property
    def state(self) -> QuorumState:
        """The state that a majority has stored."""
        assert self._leadership.state is not None
        return self._leadership.state

    async def change(self, transform: Callable[[QuorumState], QuorumState | None]) -> bool:
        """Store the state that `transform` returns for the present one. If it returns None, nothing happens.

        Returns True if a majority has stored a new state. If too few have, the term has ended: it is unknown whether
        the change will survive, so nothing may be done that relies on it.
        """
        async with self._change_lock:
            if self.ended:
                return False
            state = transform(self.state)
            if state is None:
                return False
            self._leadership.change(state)
            return await self._send_entry()

    async def renew(self) -> bool:
        """Send the heartbeat, which repeats the present entry, to the voters. Returns False if the term has ended."""
        async with self._change_lock:
            return not self.ended and await self._send_entry()

    async def resign(self) -> None:
        """End the term, and notify the voters. They then elect another leader at once, instead of after a silence."""
        self.ended = True
        notified: set[int] = set()

        async def notify(voter: int, address: str) -> None:
            if await self._voters.ask(address, "RESIGN", self.state.cluster_id, voter, self.term, self.name):
                notified.add(voter)

        calls = (notify(voter, address) for voter, address in self.state.voters.items())
        await run_until(calls, lambda: 2 * len(notified) > len(self.state.voters))

    async def _send_entry(self) -> bool:
        """Send the present state to all voters, and return whether a majority has stored it. If not, the term ends.

        It is sent again to the voters that have not confirmed it, for up to `MAJORITY_S`, unless one has rejected it.
        """
        leadership = self._leadership
        entry = leadership.entry
        unconfirmed: set[int] = set(self.state.voters)
        rejected = False

        async def store(voter: int, address: str) -> None:
            nonlocal rejected
            is_confirmed = leadership.has_entry(voter) and address not in self._voters.errors
            has_state = is_confirmed and entry.version == leadership.version
            state = "" if has_state else entry.state  # without a state, STORE is only a heartbeat
            command = ("STORE", self.state.cluster_id, voter, entry.term, self.name, entry.version, state)
            reply = await self._voters.ask(address, *command)
            if not reply:
                return
            was_accepted = reply[0]
            if was_accepted:
                unconfirmed.discard(voter)
                leadership.accept_store(voter, entry.version)
            else:
                rejected = True
                promised_term = reply[1]
                self.highest_promised_term = max(self.highest_promised_term, promised_term)

        def has_majority() -> bool:
            return 2 * len(unconfirmed) < len(self.state.voters)

        loop = asyncio.get_running_loop()
        give_up_s = loop.time() + MAJORITY_S
        backoff = Backoff(RETRY_S)
        while True:
            calls = [store(voter, self.state.voters[voter]) for voter in unconfirmed]
            if await run_until(calls, has_majority):
                break
            if rejected or loop.time() > give_up_s:
                break
            await backoff.sleep()
        if not (has_majority() and leadership.stored):
            self.ended = True
        return not self.ended


async def claim_term(
    voters: VoterConnections,
    cluster_id: str,
    known_addresses: Mapping[int, str],
    *,
    candidate: int,
    term: int,
    quiet_ms: int,
) -> WonTerm | int:
    """Ask the voters to elect this process as their leader in `term`.

    Returns a `WonTerm` if a majority has voted for it, and has then stored the newest state again. Otherwise it returns
    the number of the highest term that is known.

    `candidate` is the id of the voter that this process belongs to, or 0 for a command. Voters refuse if another leader
    was active within `quiet_ms`.
    """
    leadership = Leadership(term)
    name = f"{candidate}:{secrets.token_hex(4)}"
    highest_term = term

    async def request_vote(voter: int, address: str) -> None:
        nonlocal highest_term
        reply = await voters.ask(address, "VOTE", cluster_id, voter, term, name, quiet_ms)
        if not reply:
            return
        was_granted = reply[0]
        if was_granted:
            leadership.accept_vote(voter, Entry(term=reply[1], version=reply[2], state=reply[3].decode()))
        else:
            promised_term = reply[1]
            highest_term = max(highest_term, promised_term)

    addresses = dict(known_addresses)
    asked_voters: set[int] = set()
    while not leadership.elected:
        new_voters = addresses.keys() - asked_voters
        if not new_voters:
            return highest_term
        asked_voters |= new_voters
        calls = [request_vote(voter, addresses[voter]) for voter in new_voters]
        await run_until(calls, lambda: leadership.elected)
        if leadership.state is not None:  # a newer entry can name more voters
            addresses.update(leadership.state.voters)
    won_term = WonTerm(voters, name, leadership)
    if await won_term.renew():
        return won_term
    return highest_term


async def run_until(calls: Iterable[Coroutine[Any, Any, None]], is_done: Callable[[], bool]) -> bool:
    """Run the calls concurrently until `is_done` returns True or all have ended. Returns its last result.

    Calls that have not ended continue in the background: each ends after `REPLY_S`.
    """
    pending = set(map(_background_tasks.start, calls))
    while pending and not is_done():
        _, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
    return is_done()
