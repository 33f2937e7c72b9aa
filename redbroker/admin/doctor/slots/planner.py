"""Chooses a few slots whose moves even out the memory of masters. Pure arithmetic."""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

FULLER_FACTOR = 1.5
FULLER_SHARE = 0.1
"""A master is much fuller than another if it is `FULLER_FACTOR` times as full, and by this share of its capacity."""
MOVE_GAIN_MIN = 0.01
PLAN_GAIN_MIN = 0.1
"""A plan must take this share of its data from a master that is much fuller. Each move must gain `MOVE_GAIN_MIN`."""
MOVES_MAX = 20


class MasterLoad(NamedTuple):
    """The data of a master. `slot_bytes` has only the slots that may move."""

    name: str
    used_bytes: int
    capacity_bytes: int
    slot_bytes: Mapping[int, int]

    @property
    def share(self) -> float:
        """How full it is: 1 at its capacity."""
        return self.used_bytes / self.capacity_bytes


class Move(NamedTuple):
    """A slot, its size, and the names of two masters."""

    slot: int
    nbytes: int
    source: str
    target: str


def plan_moves(masters: Sequence[MasterLoad], room_factor: float = 1) -> list[Move]:
    """Return the moves, or none if no master is much fuller than another, or if moves would help little.

    No master both gives and takes, so the moves can run in any order. During a move, its target needs `room_factor`
    times the size of the slot.
    """
    loads = {master.name: master for master in masters}
    moves: list[Move] = []
    lowest_share = min(master.share for master in masters)
    full_share = max(lowest_share * FULLER_FACTOR, lowest_share + FULLER_SHARE)
    full_masters = [master for master in masters if master.share >= full_share]
    if not full_masters:
        return []
    for _ in range(MOVES_MAX):
        move = _choose_move(list(loads.values()), moves, room_factor)
        if move is None:
            break
        moves.append(move)
        source = loads[move.source]
        target = loads[move.target]
        other_slots = {slot: nbytes for slot, nbytes in source.slot_bytes.items() if slot != move.slot}
        loads[move.source] = source._replace(used_bytes=source.used_bytes - move.nbytes, slot_bytes=other_slots)
        # Without `slot_bytes`, the target gives nothing away in a later move.
        loads[move.target] = target._replace(used_bytes=target.used_bytes + move.nbytes, slot_bytes={})
    helps = any(loads[master.name].share <= master.share * (1 - PLAN_GAIN_MIN) for master in full_masters)
    return moves if helps else []


def _choose_move(masters: Sequence[MasterLoad], earlier_moves: Sequence[Move], room_factor: float) -> Move | None:
    """Return the best move of the fullest master that has a useful one."""
    source_names = {move.source for move in earlier_moves}
    targets = [master for master in masters if master.name not in source_names]
    for source in sorted(masters, key=lambda master: -master.share):
        if best := min(_rate_moves(source, targets, room_factor), default=None):
            return best[-1]
    return None


def _rate_moves(
    source: MasterLoad, targets: Sequence[MasterLoad], room_factor: float
) -> Iterator[tuple[float, float, Move]]:
    """Yield each useful move as (used share of the fuller of its two masters, that of its target, the move).

    The shares are those after the move, so the smallest tuple is the best.
    """
    for slot, nbytes in source.slot_bytes.items():
        if nbytes <= source.used_bytes * MOVE_GAIN_MIN:
            continue
        source_share = (source.used_bytes - nbytes) / source.capacity_bytes
        for target in targets:
            target_share = (target.used_bytes + nbytes) / target.capacity_bytes
            fits = target.used_bytes + nbytes * room_factor <= target.capacity_bytes
            # A large move must gain more than a small one: sizes are estimates, and a swap of roles helps no master.
            margin = nbytes / 4 / target.capacity_bytes
            if fits and target_share + margin < source.share:
                yield max(source_share, target_share), target_share, Move(slot, nbytes, source.name, target.name)
