"""Computes with sorted ranges of offsets, and packs them into few bytes. A range is its start and its exclusive end."""

import itertools
from collections.abc import Iterable, Iterator, Sequence

Range = tuple[int, int]


def collect_ranges(offsets: Iterable[int]) -> list[Range]:
    """Return the runs of ascending offsets."""
    ranges: list[Range] = []
    for offset in offsets:
        start = ranges.pop()[0] if ranges and ranges[-1][1] == offset else offset
        ranges.append((start, offset + 1))
    return ranges


def clip_ranges(ranges: Iterable[Range], start: int, end: int) -> list[Range]:
    """Return the parts of these ranges that lie between `start` and `end`."""
    if start >= end:
        return []
    return [(max(first, start), min(stop, end)) for first, stop in ranges if stop > start and first < end]


def subtract_ranges(ranges: Iterable[Range], removed: Sequence[Range]) -> list[Range]:
    """Return the parts of `ranges` that are not in `removed`."""
    remaining = []
    index = 0
    for first, end in ranges:
        start = first
        while index < len(removed) and removed[index][0] < end:
            removed_start, removed_end = removed[index]
            if start < removed_start:
                remaining.append((start, removed_start))
            start = max(start, removed_end)
            if removed_end > end:  # it may also cover the next range
                break
            index += 1
        if start < end:
            remaining.append((start, end))
    return remaining


def count_offsets(ranges: Iterable[Range]) -> int:
    """Return how many offsets these ranges have."""
    return sum(end - start for start, end in ranges)


def list_distances(offsets: Iterable[int]) -> list[int]:
    """Return the first of some ascending offsets, and how far each further one is from the one before."""
    return [offset - previous for previous, offset in itertools.pairwise([0, *offsets])]


def encode_varints(numbers: Iterable[int]) -> bytes:
    """Return numbers that are not negative, each in as few bytes as it needs."""
    data = bytearray()
    for number in numbers:
        rest = number
        while rest >= 0x80:
            data.append(rest & 0x7F | 0x80)
            rest >>= 7
        data.append(rest)
    return bytes(data)


def encode_ranges(ranges: Iterable[Range]) -> bytes:
    """Return the bounds of ranges as distances, without their number."""
    return encode_varints(list_distances(itertools.chain.from_iterable(ranges)))


def read_varint(data: Iterator[int]) -> int:
    """Read one number of `encode_varints`. Raises ValueError if the data ends early."""
    number = 0
    shift = 0
    for byte in data:
        number |= (byte & 0x7F) << shift
        if byte < 0x80:
            return number
        shift += 7
        if shift > 63:
            break
    raise ValueError("The data ends within a number.")


def read_offsets(data: Iterator[int], count: int) -> list[int]:
    """Read offsets that were stored as `list_distances`."""
    return list(itertools.accumulate(read_varint(data) for _ in range(count)))


def read_ranges(data: Iterator[int], count: int) -> list[Range]:
    """Read what `encode_ranges` has written."""
    bounds = read_offsets(data, 2 * count)
    return list(zip(bounds[::2], bounds[1::2], strict=True))
