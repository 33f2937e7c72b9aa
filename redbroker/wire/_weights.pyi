"""The functions of `_weights.c`."""

def heaviest(hashed: int, seeds: bytes, /) -> int:
    """As `weights.heaviest_in_python`."""

def is_heaviest(hashed: int, seeds: bytes, place: int, /) -> bool:
    """As `weights.is_heaviest_in_python`."""
