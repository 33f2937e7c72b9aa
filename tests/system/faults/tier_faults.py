"""Faults of runs with tiered topics: the bucket fails, or a worker does while it copies records to it."""

from tests.support.bad_bucket import BadBucket
from tests.support.servers import wait_until
from tests.system.faults.nemesis import Begin, Fault, Nemesis, Skipped
from tests.system.faults.nemesis import kill_worker as kill
from tests.system.faults.nemesis import pause_worker as pause

COPY_S = 10.0
"""A copy begins within this time."""


def bucket(nemesis: Nemesis) -> BadBucket:
    """The proxy in front of the bucket."""
    if nemesis.world.bucket is None:
        raise Skipped("needs tiered topics")
    return nemesis.world.bucket


def bucket_away(nemesis: Nemesis) -> Fault:
    """Connections to the bucket are reset."""
    bad = bucket(nemesis)
    bad.fail("away")
    return Fault("bucket", lambda: bad.fail(None))


def bucket_silent(nemesis: Nemesis) -> Fault:
    """Half of the requests get no answer."""
    bad = bucket(nemesis)
    bad.fail("silent", share=0.5)
    return Fault("bucket", lambda: bad.fail(None))


def bucket_slow(nemesis: Nemesis) -> Fault:
    """Each 64 KiB take half a second."""
    bad = bucket(nemesis)
    bad.fail("slow", delay_s=0.5)
    return Fault("bucket", lambda: bad.fail(None))


def bucket_throttled(nemesis: Nemesis) -> Fault:
    """Three of four requests are answered with 503."""
    bad = bucket(nemesis)
    bad.fail("busy", share=0.75)
    return Fault("bucket", lambda: bad.fail(None))


def bucket_damaged(nemesis: Nemesis) -> Fault:
    """One bit is wrong in each third answer, also where a worker reads what it has just written."""
    bad = bucket(nemesis)
    bad.fail("flipped", share=0.34)
    return Fault("bucket", lambda: bad.fail(None))


def bucket_cut(nemesis: Nemesis) -> Fault:
    """Each third answer ends in the middle."""
    bad = bucket(nemesis)
    bad.fail("cut", share=0.34)
    return Fault("bucket", lambda: bad.fail(None))


def during_a_copy(begin: Begin, nemesis: Nemesis) -> Fault:
    """Begin another fault while an object is being written."""
    bad = bucket(nemesis)
    bad.fail("slow", delay_s=0.5)
    try:
        before = len(bad.requests)
        wait_until(lambda: any(is_copy(each) for each in bad.requests[before:]), COPY_S, "a worker copies records")
    finally:
        bad.fail(None)  # the request that has begun stays slow
    return begin(nemesis)


def is_copy(request: str) -> bool:
    """Whether a request writes records."""
    return request.startswith("PUT ") and "/log/" in request


def kill_worker_copying(nemesis: Nemesis) -> Fault:
    """kill -9 during a copy: its object may be complete, but it is not recorded."""
    return during_a_copy(kill, nemesis)


def pause_worker_copying(nemesis: Nemesis) -> Fault:
    """SIGSTOP during a copy, often until another worker copies the same records; then it continues."""
    return during_a_copy(pause, nemesis)


TIER_FAULTS: dict[str, Begin] = {
    each.__name__.replace("_", "-"): each
    for each in (
        bucket_away,
        bucket_silent,
        bucket_slow,
        bucket_throttled,
        bucket_damaged,
        bucket_cut,
        kill_worker_copying,
        pause_worker_copying,
    )
}
