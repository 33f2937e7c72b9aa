"""Compares the weights of rendezvous hashing: with `_weights.c`, if it could be compiled.

`key_hash` is the hash of a key. `seeds` has a hash for each worker. All have 64 bits, in the byte order of this
machine. The weights must never change: processes of all versions must find the same owners.
"""

from collections.abc import Iterable, Iterator

try:  # optional: needs a C compiler and Python's headers at installation
    from redbroker.wire import _weights as compiled
except ImportError:
    compiled = None  # type: ignore[assignment]


MASK = 2**64 - 1


def find_heaviest_in_python(key_hash: int, seeds: bytes) -> int:
    """Return the index of the worker that owns a key by rendezvous hashing: the one with the highest weight for it.

    `seeds` has one 64-bit hash for each worker, and at least one. A weight is a mix of a seed and `key_hash`.
    """
    seed_values = memoryview(seeds).cast("Q")
    weights = list(_compute_weights(key_hash, seed_values))
    return weights.index(max(weights))


def is_heaviest_in_python(key_hash: int, seeds: bytes, index: int) -> bool:
    """Return whether the worker at `index` owns a key by rendezvous hashing: no other has a higher weight for it.

    `seeds` has one 64-bit hash for each worker. This stops at the first higher weight, which is usually among the first
    few.
    """
    seed_values = memoryview(seeds).cast("Q")
    (candidate_weight,) = _compute_weights(key_hash, [seed_values[index]])
    return not any(weight > candidate_weight for weight in _compute_weights(key_hash, seed_values))


def _compute_weights(key_hash: int, seeds: Iterable[int]) -> Iterator[int]:
    """Yield the rendezvous weight of each worker's seed for a key: a 64-bit hash of both."""
    # Multiply by a large odd constant, fold the high half into the low one, and multiply again. Without the second
    # multiplication, the weights of two workers would be correlated.
    for seed in seeds:
        mixed = ((key_hash ^ seed) * 0x9E3779B97F4A7C15) & MASK
        folded = mixed ^ (mixed >> 32)
        yield (folded * 0xD6E8FEB86659FD93) & MASK


find_heaviest = find_heaviest_in_python if compiled is None else compiled.heaviest
is_heaviest = is_heaviest_in_python if compiled is None else compiled.is_heaviest
