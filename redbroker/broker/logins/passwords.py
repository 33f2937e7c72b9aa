"""Checks passwords in few threads, because a check takes some ms or more, and slows down those who guess.

Only a password that is new to this process is checked, or waits:

    was right from this address    accepted at once, even if others try many passwords
    was wrong from this address    rejected at once, so a service with an old password does not slow down others
    new                            waits for the other new passwords of the same user from this address

After a wrong password, the next new one of this user from this address waits for `FAILURE_S`. More connections are no
faster, and neither is a client that disconnects. Other users of the address do not wait for that: a proxy has one
address for all of them.

Passwords are not remembered themselves, but as hashes with a key that only this process has.
"""

from __future__ import annotations

import asyncio
import hashlib
import secrets
import time
from collections import OrderedDict
from collections.abc import Callable
from weakref import WeakValueDictionary

import anyio
import anyio.to_thread

from redbroker.security.addresses import machine_of

FAILURE_S = 0.1
"""Every failed login takes this long, so that its time does not show the reason. Kafka waits as long."""
REMEMBERED_MAX = 10_000
"""So many right passwords are remembered, and as many wrong ones."""
CLIENT_CHECKS_MAX = 2


class PasswordChecks:
    """At most `threads` checks run at the same time. All others wait: if some were rejected, a guesser with many
    connections could lock out a user at its address.

    After a wrong password, a thread pauses as long as it has worked. So failed logins use at most half of its time.
    """

    def __init__(self, threads: int) -> None:
        self._threads = anyio.CapacityLimiter(threads)
        self._turns: WeakValueDictionary[bytes | str, anyio.Semaphore] = WeakValueDictionary()
        self._key = secrets.token_bytes(hashlib.blake2b.MAX_KEY_SIZE)
        self._remembered: OrderedDict[bytes, None] = OrderedDict()
        self._wrong: OrderedDict[bytes, None] = OrderedDict()

    async def check(self, stored: bytes, password: bytes, matches: Callable[[], bool], client: str) -> bool:
        """Return what `matches` returns, which compares the password with its hash.

        `stored` differs for each user, and changes with the password. So a remembered password ends with it. `client`
        is an address.
        """
        client = machine_of(client)
        proof = self._digest(stored, password)
        proof_here = self._digest(stored, password, client)
        if recall(self._remembered, proof_here):
            return True
        if recall(self._wrong, proof_here):
            return False
        turn = self._turns.setdefault(self._digest(stored, client), anyio.Semaphore(1))
        await turn.acquire()
        pause_s = 0.0
        try:
            if recall(self._wrong, proof_here):  # another connection was first
                return False
            if not recall(self._remembered, proof):
                # Few checks of one machine run, so that it cannot keep out others with many connections.
                async with self._turns.setdefault(client, anyio.Semaphore(CLIENT_CHECKS_MAX)), self._threads:
                    pause_s = FAILURE_S
                    with anyio.CancelScope(shield=True):  # a client that disconnects uses as much time
                        permission = await self._compare(matches)
                if not permission:
                    remember(self._wrong, proof_here)
                    return False
                pause_s = 0.0
                remember(self._remembered, proof)
            remember(self._remembered, proof_here)
            return True
        finally:
            asyncio.get_running_loop().call_later(pause_s, turn.release)

    async def _compare(self, matches: Callable[[], bool]) -> bool:
        began_s = time.monotonic()
        permission = await anyio.to_thread.run_sync(matches)
        if not permission:
            await anyio.sleep(time.monotonic() - began_s)
        return permission

    def _digest(self, *parts: bytes | str) -> bytes:
        return hashlib.blake2b(repr(parts).encode(), key=self._key).digest()


def recall(remembered: OrderedDict[bytes, None], proof: bytes) -> bool:
    """Return True if this hash is remembered."""
    if proof not in remembered:
        return False
    remembered.move_to_end(proof)
    return True


def remember(remembered: OrderedDict[bytes, None], proof: bytes) -> None:
    """Add a hash. If there are too many, forget the one that was not used for the longest time."""
    remembered[proof] = None
    if len(remembered) > REMEMBERED_MAX:
        remembered.popitem(last=False)
