"""The rule for a job that this process has locked: start it, hold it, or give it back. It has no state, and no I/O.

Limits, outages and lent slots only report facts. `dispatcher.py` collects them, and carries out the decision.
"""

from enum import Enum, auto
from typing import NamedTuple

HOLD_S_MAX = 1.0
"""After so long without a slot, a job goes back, so that another process can start it."""


class Slot(Enum):
    """Where the next job of this process could run."""

    NONE = auto()
    FREE = auto()
    LENT = auto()
    """By a job that waits for a result."""


class Keep(Enum):
    """The job stays locked by this process."""

    START = auto()
    HOLD = auto()


class GiveBack(NamedTuple):
    """The job goes back to its queue, and loses no attempt.

    Any process can lock it again after `delay_ms`. With a `line`, it is parked there instead, until it is woken.
    The later jobs of its key wait for it, unless it `ends_turn`.
    """

    delay_ms: int = 0
    line: str | None = None
    ends_turn: bool = False


class Facts(NamedTuple):
    """What is known of a job that has not begun. With the defaults, it only lacks a slot."""

    slot: Slot = Slot.NONE
    held_s: float = 0.0
    may_borrow: bool = False
    """A running job may be waiting for it."""
    expects_lent_slot: bool = False
    """It may borrow, and a lent slot will be free soon. If it went back, it would be behind the whole backlog."""
    rest_ms: int | None = None
    """For how long it should wait for an outage."""
    may_be_overtaken: bool = False
    """An awaited job may be behind it in the line of its key, and need not keep the order."""
    full_line: str | None = None
    """The line of its function or key, if that limit has no room for it."""
    lacks_permit: bool = False
    """The limit of the queue has no room, or the limits cannot be checked."""
    is_second_suspect: bool = False
    """It may have killed its last process, and so may another job that is here. They must not share the blame."""
    is_stopping: bool = False


def decide(facts: Facts) -> Keep | GiveBack:
    """Return what happens to a job. The first line that applies wins."""
    if facts.is_stopping or facts.is_second_suspect:
        return GiveBack()
    if facts.rest_ms is not None:
        return GiveBack(delay_ms=facts.rest_ms)
    if facts.full_line is not None:
        return GiveBack(line=facts.full_line)
    if facts.lacks_permit:
        return GiveBack()
    if facts.slot is Slot.FREE or (facts.slot is Slot.LENT and facts.may_borrow):
        return Keep.START
    if facts.slot is Slot.LENT:  # the awaited job may be behind it
        return GiveBack(ends_turn=facts.may_be_overtaken)
    if facts.held_s < HOLD_S_MAX or facts.expects_lent_slot:
        return Keep.HOLD
    return GiveBack()
