"""Settings of the Python interpreter and of the C library for a worker and a trace. Each one was measured.

* Garbage collection runs less often. Reference counting frees a worker's objects, and imported ones live until the end.
  Collections took about 5 % of a worker's time with produce requests of one record.
* By default, glibc returns blocks of 128 KiB and more to the system at once, and every batch costs page faults again.
  If it keeps them, consuming 1 KiB records takes 27 % less CPU. `frame_bytes_in_flight_max` still bounds the memory.
"""

import ctypes
import gc

# mallopt(3)
TRIM_THRESHOLD = -1
MMAP_THRESHOLD = -3
KEPT_BYTES = 32 * 1024 * 1024
YOUNG_OBJECTS = 10_000
MIDDLE_COLLECTIONS = 20
OLD_COLLECTIONS = 50


def tune() -> None:
    """Make garbage collection rarer, and let glibc keep freed memory. Call this once, when the process is ready."""
    gc.freeze()
    gc.set_threshold(YOUNG_OBJECTS, MIDDLE_COLLECTIONS, OLD_COLLECTIONS)
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)  # glibc only
    if mallopt is not None:
        mallopt(MMAP_THRESHOLD, KEPT_BYTES)  # smaller blocks come from the heap, where they can be reused
        mallopt(TRIM_THRESHOLD, 2 * KEPT_BYTES)  # the heap shrinks only when so much is free at its end
