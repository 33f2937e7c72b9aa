"""Limits the memory for the request frames, and for the unread responses, of all connections of a worker."""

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
    def user_or_machine(self) -> str:
        """The principal of the client, or without a login its machine."""
        ...

    def update_reading(self) -> None:
        """Pause or resume receiving, as the budget allows."""
        ...

    def measure_stall_s(self, now_s: float) -> float:
        """Return for how long the client has not read its responses, or not continued an incomplete frame."""
        ...

    def close(self, reason: str) -> None:
        """Close the connection now."""
        ...


class FrameBudget:
    """Limits the memory for request frames of all connections of a worker.

    | state | begins when | ends when | may receive |
    |---|---|---|---|
    | short | all frames need three quarters of `bytes_max` | they need half | other users than `heavy_user` |
    | crowded | incomplete frames need half of `bytes_max` | they need three eighths | other connections |
    | full | all frames need `bytes_max` | they need three quarters | none |

    `heavy_user` is the user whose frames need more than half of this memory, if there is one. Its requests may wait for
    a long time, for example behind one that is delayed. Others can still use the rest. While memory is short, the
    worker looks for it again whenever a sixteenth of `bytes_max` has arrived.

    If incomplete frames need the memory, waiting does not free it. Therefore the connection with the largest one (of
    `heavy_user`, if only that may not receive) is `preferred`: it may receive until its frame is complete. The limit is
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
        self.heavy_user: str | None = None
        self._arrived_bytes = 0  # since the last search for `heavy_user`
        self.preferred: Receiver | None = None
        self._receivers = receivers
        self.unread_bytes = 0
        self._unread_by_receiver: dict[Receiver, int] = {}

    @property
    def held_bytes(self) -> int:
        """The memory that all frames need."""
        return self.unfinished_bytes + self.complete_bytes

    def may_read(self, receiver: Receiver) -> bool:
        """Return True if the memory for request frames allows this connection to receive more.

        The `preferred` connection may always receive, so that at least one frame gets complete. Any other connection
        must pause in three cases:

        * The memory is used up (`full`).
        * Incomplete frames take too much of it (`crowded`), and this connection has an incomplete frame.
        * The memory is nearly used up, and this connection belongs to the user who takes most of it (`heavy_user`).
        """
        if receiver is self.preferred:
            return True
        if self.full or (self.crowded and receiver.unfinished_bytes):
            return False
        return self.heavy_user is None or receiver.user_or_machine != self.heavy_user

    def add_frame_bytes(self, unfinished: int = 0, complete: int = 0) -> None:
        """Add bytes of incomplete and of complete frames; negative numbers release them.

        If a state of the budget begins or ends, pause or resume the connections that it affects.
        """
        self.unfinished_bytes += unfinished
        self.complete_bytes += complete
        bytes_max = self.bytes_max
        held_bytes = self.unfinished_bytes + self.complete_bytes
        if held_bytes * 2 <= bytes_max and not (self.short or self.crowded):
            return  # no state begins or ends, as for almost all requests

        # There are three states: `crowded` if incomplete frames need too much, `short` if all frames near the limit,
        # and `full` if they exceed it. Each ends at a lower level than it begins, so that it does not flip with every
        # frame.
        crowded_above = bytes_max * 3 // 8 if self.crowded else bytes_max // 2
        full_above = bytes_max * 3 // 4 if self.full else bytes_max
        short_above = bytes_max // 2 if self.short else bytes_max * 3 // 4
        short = held_bytes > short_above

        # Searching for the user with most of the memory is slow, so repeat it only after a sixteenth of the budget.
        heavy_user = self.heavy_user
        self._arrived_bytes += max(0, unfinished + complete)
        if short != self.short or self._arrived_bytes * 16 > bytes_max:
            self._arrived_bytes = 0
            heavy_user = self._find_heavy_user() if short else None
        self._set_state(
            crowded=self.unfinished_bytes > crowded_above,
            full=held_bytes > full_above,
            short=short,
            heavy_user=heavy_user,
        )

    def set_unread_bytes(self, receiver: Receiver, nbytes: int, now_s: float) -> None:
        """Set how many bytes of responses wait for a slow client to read them. 0 means that it has caught up.

        A request of 100 bytes can have a response of 50 MB, so clients that do not read could use up the memory.
        Therefore Fetch responses become smaller when the unread bytes of all clients reach `bytes_max`. Above twice as
        much, this closes connections: first the longest stalled one of the user with the most unread bytes.
        """
        self.unread_bytes += nbytes - self._unread_by_receiver.pop(receiver, 0)
        if nbytes:
            self._unread_by_receiver[receiver] = nbytes
        while self.unread_bytes > 2 * self.bytes_max and len(self._unread_by_receiver) > 1:
            self._close_slowest_reader(now_s)

    def _close_slowest_reader(self, now_s: float) -> None:
        """Close the longest stalled connection of the user with the most unread bytes."""
        unread_by_user = Counter[str]()
        for receiver, nbytes in self._unread_by_receiver.items():
            unread_by_user[receiver.user_or_machine] += nbytes
        slowest = max(
            self._unread_by_receiver,
            key=lambda receiver: (unread_by_user[receiver.user_or_machine], receiver.measure_stall_s(now_s)),
        )
        self.unread_bytes -= self._unread_by_receiver.pop(slowest)
        slowest.close("unread")

    def _set_state(self, *, crowded: bool, full: bool, short: bool, heavy_user: str | None) -> None:
        """Store how scarce the memory is, and have the connections that this affects pause or resume receiving.

        This also chooses the `preferred` connection, which may go on receiving so that its frame gets complete.
        """
        affects_all = (crowded, full, heavy_user) != (self.crowded, self.full, self.heavy_user)
        self.crowded = crowded
        self.full = full
        self.short = short
        self.heavy_user = heavy_user
        previously_preferred = self.preferred
        self.preferred = self._choose_preferred()
        affected_receivers = list(self._receivers) if affects_all else {previously_preferred, self.preferred}
        for receiver in affected_receivers:
            if receiver is not None:
                receiver.update_reading()

    def _find_heavy_user(self) -> str | None:
        """Return the user whose frames need more than half of the memory of all frames, or None."""
        bytes_by_user = Counter[str]()
        for receiver in self._receivers:
            bytes_by_user[receiver.user_or_machine] += receiver.held_bytes
        for user, nbytes in bytes_by_user.items():
            if nbytes * 2 > self.held_bytes:
                return user
        return None

    def _choose_preferred(self) -> Receiver | None:
        """Choose the one connection that may go on receiving while others are paused, or None if that is not needed.

        An incomplete frame frees its memory only after it is complete and answered. So if such frames have most of the
        memory, pausing all their connections would be a deadlock. The paused connection with the largest incomplete
        frame is chosen then, and it stays chosen until that frame is complete.
        """
        only_heavy_user_is_paused = self.heavy_user is not None and not (self.crowded or self.full)
        requests_release_too_little = self.complete_bytes * 4 < self.bytes_max
        # Answering the complete requests can end these two pauses. But only completing a frame ends `crowded`.
        responses_can_end_pause = self.full or only_heavy_user_is_paused
        is_stuck = requests_release_too_little if responses_can_end_pause else self.crowded
        if not self.unfinished_bytes or not is_stuck:
            return None
        if self.preferred is not None and self.preferred.unfinished_bytes:
            return self.preferred
        candidates = self._receivers
        if only_heavy_user_is_paused:
            candidates = [receiver for receiver in candidates if receiver.user_or_machine == self.heavy_user]
        return max(candidates, key=lambda receiver: receiver.unfinished_bytes, default=None)
