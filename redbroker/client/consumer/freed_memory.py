"""Keeps freed memory in the process, for the next fetched records.

Fetched records take megabytes, and are freed together. glibc would return that memory to the kernel: it maps blocks of
128 KiB and more one by one, and returns free memory of twice that. Mapping and clearing it again takes more than half
of the time to read records of 1 KiB.

Both limits grow with the largest mapped block that was freed, up to 32 MiB (mallopt(3), M_MMAP_THRESHOLD: "dynamic").
So this module allocates and frees one large block, without writing to it.
"""

NBYTES_MAX = 31 * 1024 * 1024
"""With its header, the block must be smaller than 32 MiB."""

largest_block_bytes = 0


def keep_freed_memory(nbytes: int) -> None:
    """Let glibc keep up to twice `nbytes` of freed memory for reuse. Has no effect with other C libraries.

    Returning memory to the kernel and mapping it again is slow. glibc keeps up to twice the size of the largest block
    that was ever freed (mallopt(3)). So this allocates one block of `nbytes`, and frees it at once.
    """
    global largest_block_bytes
    nbytes = min(nbytes, NBYTES_MAX)
    if nbytes <= largest_block_bytes:
        return  # the limit is high enough; such a block would now come from the heap, where clearing it takes time
    largest_block_bytes = nbytes
    bytes(nbytes)  # cheap: calloc maps the block, and it is freed without a write
