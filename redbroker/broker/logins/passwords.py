"""Checks passwords in few threads, because a check takes some ms or more, and slows down those who guess.

Only a password that is new to this process is checked, or waits:

    was correct from this address    accepted at once, even if others try many passwords
    was wrong from this address      rejected at once, so a service with an old password does not slow down others
    new                              waits for the other new passwords of the same user from this address

After a wrong password, the next new one of this user from this address waits for `FAILURE_S`. More connections are no
faster, and neither is a client that disconnects. Other users of the address do not wait for that: a proxy has one
address for all of them.

Passwords are not remembered themselves, but as hashes with a key that only this process has.
"""

import asyncio
import hashlib
import secrets
import time
from collections import OrderedDict
from collections.abc import Callable
from weakref import WeakValueDictionary

import anyio
import anyio.to_thread

from redbroker.security.addresses import identify_machine

FAILURE_S = 0.1
"""Every failed login takes this long, so that its time does not show the reason. Kafka waits as long."""
REMEMBERED_MAX = 10_000
"""So many correct passwords are remembered, and as many wrong ones."""
MACHINE_CHECKS_MAX = 2


class PasswordChecks:
    """Runs password checks in at most `threads` threads, and remembers their results.

    If all threads are busy, further checks wait. They are never rejected, because an attacker with many connections
    could then lock out a real user at the same address. After a wrong password, a thread pauses for as long as the
    check took, so failed logins use at most half of its time.
    """

    def __init__(self, threads: int) -> None:
        self._threads = anyio.CapacityLimiter(threads)
        # One semaphore for each machine, and one for each user at a machine. It disappears when no check uses it.
        self._semaphores: WeakValueDictionary[bytes | str, anyio.Semaphore] = WeakValueDictionary()
        self._key = secrets.token_bytes(hashlib.blake2b.MAX_KEY_SIZE)
        self._correct: OrderedDict[bytes, None] = OrderedDict()
        self._wrong: OrderedDict[bytes, None] = OrderedDict()

    async def check(self, stored: bytes, password: bytes, verify: Callable[[], bool], host: str) -> bool:
        """Return True if the password is correct. Unless the result is remembered, `verify` decides that in a thread.

        `stored` identifies the stored credential, for example by its hash. It must differ for each user and change with
        the password: results are remembered under it, so they become invalid when the password changes.

        `host` is the address of the client. To slow down guessing, new passwords of one user from one machine are
        checked one after another, and after a wrong one, the next must wait for `FAILURE_S`.
        """
        machine = identify_machine(host)
        password_digest = self._digest(stored, password)
        attempt_digest = self._digest(stored, password, machine)  # this password, from this machine
        if recall_digest(self._correct, attempt_digest):
            return True
        if recall_digest(self._wrong, attempt_digest):
            return False
        user_lock = self._semaphores.setdefault(self._digest(stored, machine), anyio.Semaphore(1))
        await user_lock.acquire()
        release_delay_s = 0.0
        try:
            if recall_digest(self._wrong, attempt_digest):  # another connection has tried it while this one waited
                return False
            if not recall_digest(self._correct, password_digest):
                # Few checks of one machine run, so that it cannot keep out others with many connections.
                async with self._semaphores.setdefault(machine, anyio.Semaphore(MACHINE_CHECKS_MAX)), self._threads:
                    release_delay_s = FAILURE_S  # reset below if the password is correct
                    with anyio.CancelScope(shield=True):  # disconnecting must not speed up guessing
                        is_correct = await self._verify_in_thread(verify)
                if not is_correct:
                    remember_digest(self._wrong, attempt_digest)
                    return False
                release_delay_s = 0.0
                remember_digest(self._correct, password_digest)
            remember_digest(self._correct, attempt_digest)
            return True
        finally:
            asyncio.get_running_loop().call_later(release_delay_s, user_lock.release)

    async def _verify_in_thread(self, verify: Callable[[], bool]) -> bool:
        """Return the result of `verify`, which runs in a thread. If it is False, first wait as long as it has taken."""
        began_s = time.monotonic()
        is_correct = await anyio.to_thread.run_sync(verify)
        if not is_correct:
            await anyio.sleep(time.monotonic() - began_s)
        return is_correct

    def _digest(self, *parts: bytes | str) -> bytes:
        """Return a hash of these values, with a key that only this process has."""
        return hashlib.blake2b(repr(parts).encode(), key=self._key).digest()


def recall_digest(remembered: OrderedDict[bytes, None], digest: bytes) -> bool:
    """Return True if this hash is remembered, and then mark it as recently used."""
    if digest not in remembered:
        return False
    remembered.move_to_end(digest)
    return True


def remember_digest(remembered: OrderedDict[bytes, None], digest: bytes) -> None:
    """Add a hash. If there are too many, forget the one that was not used for the longest time."""
    remembered[digest] = None
    if len(remembered) > REMEMBERED_MAX:
        remembered.popitem(last=False)
