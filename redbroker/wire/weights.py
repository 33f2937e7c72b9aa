"""Compares the weights of rendezvous hashing: with `_weights.c`, if it could be compiled.

`hashed` is the hash of a key. `seeds` has a hash for each worker. All have 64 bits, in the byte order of this machine.
The weights must never change: processes of all versions must find the same owners.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

try:  # optional: needs a C compiler and Python's headers at installation
    from redbroker.wire import _weights as compiled
except ImportError:
    compiled = None  # type: ignore[assignment]


MASK = 2**64 - 1


def heaviest_in_python(hashed: int, seeds: bytes) -> int:
    """The place of the seed with the highest weight. There must be one."""
    weights = [*_weights(hashed, memoryview(seeds).cast("Q"))]
    return weights.index(max(weights))


def is_heaviest_in_python(hashed: int, seeds: bytes, place: int) -> bool:
    """Whether the seed at this place has the highest weight. Usually one of the first few has a higher one."""
    numbers = memoryview(seeds).cast("Q")
    (own,) = _weights(hashed, [numbers[place]])
    return not any(map(own.__lt__, _weights(hashed, numbers)))


def _weights(hashed: int, seeds: Iterable[int]) -> Iterator[int]:
    # After only one round of multiply and fold, the weights of two workers would be correlated.
    for seed in seeds:
        once = (hashed ^ seed) * 0x9E3779B97F4A7C15 & MASK
        yield (once ^ once >> 32) * 0xD6E8FEB86659FD93 & MASK


heaviest = heaviest_in_python if compiled is None else compiled.heaviest
is_heaviest = is_heaviest_in_python if compiled is None else compiled.is_heaviest
