"""Limits the memory for the request frames, and for the unread responses, of all connections of a worker."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from typing import Protocol

FRAME_OVERHEAD_BYTES = 100
"""The memory that a frame needs besides its bytes."""


class Receiver(Protocol):
    """The methods of a connection that `FrameBudget` needs."""

    @property
    def unfinished_bytes(self) -> int:
        """The memory that its incomplete frame needs."""
        ...

    @property
    def held_bytes(self) -> int:
        """The memory that all its frames need."""
        ...

    @property
    def holder(self) -> str:
        """The user, or without a login the machine."""
        ...

    def update_reading(self) -> None:
        """Pause or resume receiving, as the budget allows."""
        ...

    def stalled_s(self, now_s: float) -> float:
        """Return for how long the client has not read its responses."""
        ...

    def close(self, reason: str) -> None:
        """Close the connection now."""
        ...


class FrameBudget:
    """Limits the memory for request frames of all connections of a worker.

    | state | begins when | ends when | may receive |
    |---|---|---|---|
    | short | all frames need three quarters of `bytes_max` | they need half | other users than `heavy` |
    | crowded | incomplete frames need half of `bytes_max` | they need three eighths | other connections |
    | full | all frames need `bytes_max` | they need three quarters | none |

    `heavy` is the user whose frames need more than half of this memory, if there is one. Its requests may wait for a
    long time, for example behind one that is delayed. Others can still use the rest. While memory is short, the worker
    looks for it again whenever a sixteenth of `bytes_max` has arrived.

    If incomplete frames need the memory, waiting does not free it. Therefore the connection with the largest one (of
    `heavy`, if only that may not receive) is `preferred`: it may receive until its frame is complete. The limit is
    `bytes_max`, plus one frame, plus what each connection receives in one iteration of the event loop. In the last two
    states, the server closes connections whose frame takes too long.
    """

    def __init__(self, bytes_max: int, receivers: Collection[Receiver]) -> None:
        self.bytes_max = bytes_max
        self.unfinished_bytes = 0
        self.complete_bytes = 0
        self.crowded = False
        self.full = False
        self.short = False
        self.heavy: str | None = None
        self._arrived_bytes = 0  # since the last search for `heavy`
        self.preferred: Receiver | None = None
        self._receivers = receivers
        self.unread_bytes = 0
        self._unread: dict[Receiver, int] = {}

    @property
    def held_bytes(self) -> int:
        """The memory that all frames need."""
        return self.unfinished_bytes + self.complete_bytes

    def may_read(self, receiver: Receiver) -> bool:
        """Return True if this connection may receive."""
        if self.full or (self.crowded and receiver.unfinished_bytes):
            return self.preferred is receiver
        return self.heavy is None or receiver.holder != self.heavy or self.preferred is receiver

    def count(self, unfinished: int, complete: int) -> None:
        """Add the bytes of incomplete and complete frames. Negative numbers mean that they are released."""
        self.unfinished_bytes += unfinished
        self.complete_bytes += complete
        most = self.bytes_max
        held = self.unfinished_bytes + self.complete_bytes
        if held * 2 <= most and not (self.short or self.crowded):
            return  # no state begins or ends, as for almost all requests
        crowded = self.unfinished_bytes > (most * 3 // 8 if self.crowded else most // 2)
        full = held > (most * 3 // 4 if self.full else most)
        short = held > (most // 2 if self.short else most * 3 // 4)
        heavy = self.heavy
        self._arrived_bytes += max(0, unfinished + complete)
        if short != self.short or self._arrived_bytes * 16 > most:
            self._arrived_bytes, heavy = 0, self._find_heavy() if short else None
        self._set_state(crowded, full, short, heavy)

    def count_unread(self, receiver: Receiver, nbytes: int, now_s: float) -> None:
        """Set the size of the responses that a client has not read yet. 0 means that it has read enough.

        Fetch responses become smaller when all clients together reach `bytes_max`. If they reach twice as much, the
        user with most of them loses the connection whose client has read nothing for the longest time. Otherwise,
        clients could use up the memory, because a request of 100 bytes can have a response of 50 MB.
        """
        self.unread_bytes += nbytes - self._unread.pop(receiver, 0)
        if nbytes:
            self._unread[receiver] = nbytes
        while self.unread_bytes > 2 * self.bytes_max and len(self._unread) > 1:
            of_user = Counter[str]()
            for each, size in self._unread.items():
                of_user[each.holder] += size
            slowest = max(self._unread, key=lambda each: (of_user[each.holder], each.stalled_s(now_s)))
            self.unread_bytes -= self._unread.pop(slowest)
            slowest.close("unread")

    def _set_state(self, crowded: bool, full: bool, short: bool, heavy: str | None) -> None:
        """Set the states, and update the connections that they affect."""
        changed = (crowded, full, heavy) != (self.crowded, self.full, self.heavy)
        self.crowded = crowded
        self.full = full
        self.short = short
        self.heavy = heavy
        before = self.preferred
        self.preferred = self._choose_preferred()
        for receiver in list(self._receivers) if changed else {before, self.preferred} - {None}:
            if receiver is not None:
                receiver.update_reading()

    def _find_heavy(self) -> str | None:
        held = Counter[str]()
        for receiver in self._receivers:
            held[receiver.holder] += receiver.held_bytes
        return next((holder for holder, nbytes in held.items() if nbytes * 2 > self.held_bytes), None)

    def _choose_preferred(self) -> Receiver | None:
        """Return the connection that may always receive, or None if open requests will release enough memory."""
        only_heavy = self.heavy is not None and not (self.crowded or self.full)
        stuck = self.complete_bytes * 4 < self.bytes_max if self.full or only_heavy else self.crowded
        if not self.unfinished_bytes or not stuck:
            return None
        if self.preferred is not None and self.preferred.unfinished_bytes:
            return self.preferred
        waiting = [each for each in self._receivers if not only_heavy or each.holder == self.heavy]
        return max(waiting, key=lambda receiver: receiver.unfinished_bytes, default=None)
