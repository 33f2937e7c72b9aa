"""Keeps freed memory in the process, for the next fetched records.

Fetched records take megabytes, and are freed together. glibc would return that memory to the kernel: it maps blocks of
128 KiB and more one by one, and returns free memory of twice that. Mapping and clearing it again takes more than half
of the time to read records of 1 KiB.

Both limits grow with the largest mapped block that was freed, up to 32 MiB (mallopt(3), M_MMAP_THRESHOLD: "dynamic").
So this module allocates and frees one large block, without writing to it.
"""

from __future__ import annotations

NBYTES_MAX = 31 * 1024 * 1024
"""With its header, the block must be smaller than 32 MiB."""

largest_block_bytes = 0


def keep_freed_memory(nbytes: int) -> None:
    """Let glibc keep up to twice `nbytes` of free memory. Has no effect with other C libraries."""
    global largest_block_bytes
    nbytes = min(nbytes, NBYTES_MAX)
    if nbytes > largest_block_bytes:  # a second block of this size would not be mapped, and clearing it takes time
        largest_block_bytes = nbytes
        bytes(nbytes)  # allocated with calloc: mapped, never written to, and freed
