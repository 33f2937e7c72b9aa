"""All connections together stay within the memory limit, and at least one can always continue."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from redbroker.broker.state.frame_budget import FrameBudget

pytestmark = pytest.mark.slow


class Paused:
    """A connection for the budget."""

    def __init__(self) -> None:
        self.unfinished_bytes = 0
        self.complete_bytes = 0
        self.user_or_machine = ""
        self.budget: FrameBudget | None = None
        self.reads = True
        self.stalled = 0.0
        self.closed = ""

    @property
    def held_bytes(self) -> int:
        """The memory of all its frames."""
        return self.unfinished_bytes + self.complete_bytes

    def measure_stall_s(self, now_s: float) -> float:
        """As the test says."""
        return self.stalled

    def close(self, reason: str) -> None:
        """Remember the reason."""
        self.closed = reason

    def update_reading(self) -> None:
        """Update `reads` from the budget."""
        assert self.budget is not None
        self.reads = self.budget.may_read(self)

    def receive(self, nbytes: int) -> None:
        """Receive a part of a frame."""
        assert self.budget is not None
        self.unfinished_bytes += nbytes
        self.budget.add_frame_bytes(nbytes, 0)

    def complete(self) -> int:
        """Complete the frame, and return its size."""
        assert self.budget is not None
        nbytes = self.unfinished_bytes
        self.unfinished_bytes = 0
        self.complete_bytes += nbytes
        self.budget.add_frame_bytes(-nbytes, nbytes)
        return nbytes

    def release(self, nbytes: int) -> None:
        """Free the memory of a complete frame."""
        assert self.budget is not None
        self.complete_bytes -= nbytes
        self.budget.add_frame_bytes(0, -nbytes)


def budget_of(count: int, bytes_max: int) -> tuple[FrameBudget, list[Paused]]:
    receivers = [Paused() for _ in range(count)]
    budget = FrameBudget(bytes_max, receivers)
    for number, receiver in enumerate(receivers):
        receiver.budget = budget
        receiver.user_or_machine = f"user {number % 3}"
    return budget, receivers


def test_all_connections_pause_at_the_limit_and_continue_when_a_quarter_is_free() -> None:
    budget, receivers = budget_of(3, 1_000)
    budget.add_frame_bytes(0, 1_001)
    assert [receiver.reads for receiver in receivers] == [False] * 3
    budget.add_frame_bytes(0, -100)
    assert [receiver.reads for receiver in receivers] == [False] * 3
    budget.add_frame_bytes(0, -200)
    assert [receiver.reads for receiver in receivers] == [True] * 3


def test_incomplete_frames_may_use_half_of_the_memory() -> None:
    budget, receivers = budget_of(4, 1_000)
    for receiver, nbytes in zip(receivers[:3], (160, 180, 170), strict=True):
        receiver.receive(nbytes)
    assert budget.crowded
    assert [receiver.reads for receiver in receivers] == [False, True, False, True]
    budget.add_frame_bytes(0, 200)
    assert receivers[3].reads
    budget.add_frame_bytes(0, -200)
    receivers[1].receive(200)
    held = receivers[1].complete()
    assert [receiver.reads for receiver in receivers] == [True] * 4
    budget.add_frame_bytes(0, -held)


def test_the_largest_incomplete_frame_is_received_if_no_open_request_releases_memory() -> None:
    budget, receivers = budget_of(3, 1_000)
    budget.add_frame_bytes(0, 100)  # a delayed request, which may take long
    for receiver, nbytes in zip(receivers, (300, 400, 300), strict=True):
        receiver.receive(nbytes)
    assert budget.full
    assert [receiver.reads for receiver in receivers] == [False, True, False]
    receivers[1].receive(200)
    held = receivers[1].complete()
    assert not receivers[1].reads  # its request will release enough memory, so no other connection may receive now
    budget.add_frame_bytes(0, -held)
    assert not budget.full


@given(st.integers(0, 2**32), st.integers(1, 8), st.integers(100, 2_000))
def test_at_least_one_connection_can_always_continue(seed: int, count: int, bytes_max: int) -> None:
    chance = random.Random(seed)
    budget, receivers = budget_of(count, bytes_max)
    running: list[tuple[Paused, int]] = []
    for _ in range(200):
        readable = [receiver for receiver in receivers if receiver.reads]
        assert readable or running
        if running and (not readable or chance.random() < 0.4):
            receiver, nbytes = running.pop()
            receiver.release(nbytes)
        else:
            receiver = chance.choice(readable)
            receiver.receive(chance.randint(1, 300))
            if chance.random() < 0.3:
                running.append((receiver, receiver.complete()))
        assert budget.held_bytes == sum(receiver.held_bytes for receiver in receivers)


def test_a_user_with_most_of_the_memory_leaves_the_rest_to_others() -> None:
    _, (greedy, second, other) = budget_of(3, 1_000)
    second.user_or_machine = greedy.user_or_machine
    for _ in range(8):
        greedy.receive(100)
        greedy.complete()
    assert [each.reads for each in (greedy, second, other)] == [False, False, True]
    greedy.release(300)
    assert [each.reads for each in (greedy, second, other)] == [True] * 3


def test_a_user_cannot_take_the_memory_that_others_free_while_it_is_short() -> None:
    budget, (greedy, busy, other) = budget_of(3, 1_000)
    for receiver in (busy, greedy):
        receiver.receive(380)
        receiver.complete()
    assert budget.short
    assert budget.heavy_user is None
    for _ in range(7):
        busy.release(50)
        if greedy.reads:
            greedy.receive(50)
            greedy.complete()
    assert greedy.held_bytes < 600
    assert [each.reads for each in (greedy, busy, other)] == [False, True, True]


def test_a_user_with_most_of_the_memory_can_complete_its_frames() -> None:
    budget, (first, second, other) = budget_of(3, 1_000)
    first.user_or_machine = "greedy"
    second.user_or_machine = "greedy"
    other.receive(30)
    other.complete()  # others always need a little
    for each in (first, second):
        each.receive(140)
        each.complete()
        each.receive(240)
    assert budget.heavy_user == "greedy"
    for each in (first, second):
        each.release(140)
    assert budget.short and not budget.crowded
    assert [each.reads for each in (first, second, other)] == [True, False, True]
    first.release(first.complete())
    assert all(each.reads for each in (first, second, other))


def test_the_user_with_most_unread_responses_loses_the_slowest_connection() -> None:
    budget, receivers = budget_of(4, 100)
    for receiver, holder, stalled, unread in zip(receivers, "abab", (1, 9, 2, 0), (80, 10, 80, 40), strict=True):
        receiver.user_or_machine = holder
        receiver.stalled = stalled
        budget.set_unread_bytes(receiver, unread, 0.0)
    assert [each.closed for each in receivers] == ["", "", "unread", ""]
