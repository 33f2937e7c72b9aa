"""The functions of `_weights.c`."""

def heaviest(key_hash: int, seeds: bytes, /) -> int:
    """Return the index of the 64-bit seed that has the highest weight for a key."""

def is_heaviest(key_hash: int, seeds: bytes, index: int, /) -> bool:
    """Return whether no seed has a higher weight for a key than the one at `index`."""
