"""Freed memory stays in the process. The tests count page faults of separate processes."""

import platform

import pytest

from tests.support.programs import run_program

pytestmark = pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc returns freed memory so early")

PROGRAM = """
import resource, sys
from redbroker.client.consumer.freed_memory import keep_freed_memory

keep_freed_memory(int(sys.argv[1]))

def read():  # ten megabytes of records of 1 KiB, in blocks of a megabyte each, as a consumer reads them
    blocks = [b"x" * (1 << 20) for _ in range(10)]
    return [block[at : at + 1024] for block in blocks for at in range(0, 1 << 20, 1024)]

read()
before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
for _ in range(5):
    read()
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""


def faults(nbytes: int) -> int:
    return int(run_program(PROGRAM, str(nbytes)))


def test_freed_memory_is_used_again() -> None:
    kept = faults(16 * 1024 * 1024)
    returned = faults(0)
    assert kept * 10 < returned, (kept, returned)


def test_the_size_is_limited_to_what_glibc_allows() -> None:
    assert faults(1 << 40) * 10 < faults(0)
